"""Examine a value for a bounded time, to find its code and its strings, and whether it is cheap to hash."""

from __future__ import annotations

import contextlib
import gc
import sys
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import islice
from pathlib import PurePath
from types import BuiltinFunctionType, CodeType, FrameType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis import bytecode, modules
from lakeshore.analysis.parsing import without_warnings
from lakeshore.analysis.primitives import ATOMS
from lakeshore.integrations.libraries import attributes_of, is_instance
from lakeshore.reuse.statement import digest_of_repr
from lakeshore.tracking.accesses import LONGEST_PATH

_BUDGET: Final = 6000
"""The cost of the largest small value, which takes a few milliseconds to hash. A number costs 1."""
_OBJECT_COST: Final = 5
_BYTES_PER_UNIT: Final = 512
_FIRST_ITEMS: Final = 100
"""How much is examined of a container that exceeds the budget."""
_CONTAINERS: Final[tuple[Any, ...]] = (dict, list, tuple, set, frozenset, deque)
_HOOKS: Final = frozenset({"__reduce__", "__reduce_ex__", "__getstate__", "__getattribute__"})
_PICKLED_CHEAPLY: Final = sys.stdlib_module_names | {"numpy", "pandas", "scipy", "sklearn", "torch"}
"""Packages whose own ways of pickling have no side effects. A plain cell must not run any others."""
_WITH_SHAPES: Final = ("numpy", "pandas", "polars", "pyarrow", "scipy", "torch", "jax", "jaxlib")
_OF_THE_PROCESS: Final = ("logging", "threading", "IPython", "ipykernel", "ipywidgets", "lakeshore")
_FILE_DATABASES: Final = ("sqlite3", "duckdb", "_duckdb", "apsw")
CODE: Final = (ModuleType, FunctionType, BuiltinFunctionType, type)


class Text(NamedTuple):
    """A string or a path in a value. `key` is its attribute or its key in a dict, if it has one."""

    key: str | None
    text: str


@dataclass(slots=True)
class Survey:
    """What is known about a value, or about the nearest parts of a large one.

    Attributes
    ----------
    definitions : list
        The user's functions, classes and modules that it refers to.
    kinds : dict
        The classes of its objects, by their `id`.
    is_connected : bool
        Whether it has a connection to a database server, whose driver raises no audit event.
    """

    cost: float = 0
    definitions: list[Any] = field(default_factory=list)
    texts: list[Text] = field(default_factory=list)
    kinds: dict[int, type] = field(default_factory=dict)
    has_set: bool = False
    is_connected: bool = False

    @property
    def is_small(self) -> bool:
        """Whether hashing the value takes little time, and has no side effects."""
        return self.cost <= _BUDGET


def home_of(definition: Any) -> str:
    """Return the name of the module of a function or a class, or the name of a module."""
    kind = type(definition)
    if kind is FunctionType:  # `functools.wraps` gives a library's wrapper the ``__module__`` of the user's
        return str(definition.__globals__.get("__name__"))
    if issubclass(kind, ModuleType):
        return str(modules.namespace_of(definition).get("__name__"))
    return str(definition.__module__)


def package_of(definition: Any) -> str:
    """Return the first part of `home_of`."""
    return home_of(definition).partition(".")[0]


def is_users(definition: Any) -> bool:
    """Return whether a function, a class or a module belongs to the notebook or to the user's modules."""
    home = home_of(definition)
    return home == "__main__" or modules.is_own(sys.modules.get(home))


def survey(value: object) -> Survey:
    """Examine a value without running any code of the user's."""
    found = Survey()
    seen: dict[int, object] = {}  # the references prevent the ids from being reused
    waiting: deque[tuple[Any, Any]] = deque([(None, value)])
    for _ in range(_BUDGET):
        if not waiting or len(seen) > _BUDGET / _OBJECT_COST:
            break
        key, obj = waiting.popleft()
        kind = type(obj)
        found.cost += 1
        if kind is str or kind is bytes:
            found.cost += len(obj) // _BYTES_PER_UNIT
        if (kind is str and len(obj) < LONGEST_PATH) or issubclass(kind, PurePath):
            found.texts.append(Text(key if type(key) is str else None, str(obj)))
        elif kind not in ATOMS and id(obj) not in seen:
            seen[id(obj)] = obj
            found.kinds[id(kind)] = kind
            found.cost += _OBJECT_COST
            # The items of a list have the key of that list.
            waiting.extend((name or key, part) for name, part in _parts(obj, found))
    if waiting:
        found.cost += _BUDGET
    return found


def _parts(obj: Any, found: Survey) -> Iterator[tuple[str | None, Any]]:
    """Yield the objects that an object refers to, each with its key. Add its own properties to `found`."""
    kind = type(obj)
    if kind in _CONTAINERS:
        yield from _items(obj, kind, found)
    elif issubclass(kind, (ModuleType, FunctionType, type)):
        yield from _definition_parts(obj, found)
    elif package_of(kind) in _OF_THE_PROCESS or kind is FrameType:
        if not is_instance(obj, "logging", "Logger"):  # that is pickled by its name
            found.cost += _BUDGET
    elif (size_bytes := _size_of_data(obj)) is not None:
        found.cost += size_bytes / _BYTES_PER_UNIT
        if is_instance(obj, "numpy", "ndarray") and obj.dtype.kind == "O":
            found.cost += max(0, obj.size - _FIRST_ITEMS)
            yield from ((None, item) for item in obj.flat[:_FIRST_ITEMS])
    elif kind is not CodeType and kind is not BuiltinFunctionType:
        yield from _instance_parts(obj, found)


def _items(container: Any, base: Any, found: Survey) -> Iterator[tuple[str | None, Any]]:
    found.has_set |= base in (set, frozenset)
    length = base.__len__(container)
    if length > _BUDGET:
        found.cost += length
        length = _FIRST_ITEMS
    if base is dict:
        found.cost += length
        for key, item in list(islice(dict.items(container), length)):
            yield (key if type(key) is str else None), item
    else:
        yield from ((None, item) for item in list(islice(base.__iter__(container), length)))


def _definition_parts(definition: Any, found: Survey) -> Iterator[tuple[str | None, Any]]:
    kind = type(definition)
    if is_users(definition):
        found.definitions.append(definition)
        if issubclass(kind, ModuleType):  # its pickle would contain all its data
            found.cost += _BUDGET
        elif home_of(definition) == "__main__":  # only the notebook's are pickled with their parts
            yield from parts_of_definition(definition).items()
    elif kind is FunctionType:  # a library's decorator may wrap a function of the user's
        parts = parts_of_definition(definition).items()
        yield from ((name, part) for name, part in parts if type(part) is FunctionType)


def parts_of_definition(definition: Any) -> dict[str, Any]:
    """Return the attributes and the bases of a class, or the defaults and the closure of a function."""
    parts = {}
    for name, value in list(vars(definition).items()):
        is_internal = name.startswith(("__", "_abc_")) and type(value) is not FunctionType
        if not is_internal:
            parts[name] = value
    if type(definition) is not FunctionType:
        return parts | {"__bases__": definition.__bases__}
    names = bytecode.closure_variables(definition.__code__)
    for name, cell in zip(names, definition.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # the cell is empty
            parts[name] = cell.cell_contents
    if definition.__defaults__ or definition.__kwdefaults__:
        parts[""] = (definition.__defaults__, definition.__kwdefaults__)
    return parts


def _size_of_data(obj: Any) -> float | None:
    """Return the number of bytes in an array, a tensor or a table that hides its parts, otherwise None."""
    package = package_of(type(obj))
    too_large = _BUDGET * _BYTES_PER_UNIT
    try:
        if is_instance(obj, "numpy", "memmap"):  # its pickle only has the name of its file
            return too_large
        if package == "torch" and is_instance(obj, "torch", "Tensor"):
            return int(obj.nbytes) if obj.is_cpu else too_large
        if package == "pyarrow" or is_instance(obj, "numpy", "ndarray"):
            return int(obj.nbytes)
        if package == "polars":
            return int(obj.estimated_size())
    except Exception:  # noqa: BLE001 - a lazy or sparse value has no size, and each library has its own error
        return too_large
    return len(obj) if type(obj) is bytearray else None


def _instance_parts(obj: Any, found: Survey) -> Iterator[tuple[str | None, Any]]:
    kind = type(obj)
    for owner in kind.__mro__[:-1]:
        members = vars(owner)
        package = package_of(owner)
        has_unknown_pickle = package not in _PICKLED_CHEAPLY and not _HOOKS.isdisjoint(members)
        if has_unknown_pickle or "__next__" in members:
            found.cost += _BUDGET
        if "cursor" in members and "commit" in members and package not in _FILE_DATABASES:
            found.is_connected = True
    yield None, kind
    attributes = attributes_of(obj)
    if type(attributes) is dict:
        yield from _items(attributes, dict, found)
    base = next((each for each in _CONTAINERS if issubclass(kind, each)), None)
    if base is not None:
        yield from _items(obj, base, found)
    elif not attributes:  # it has slots, or is written in C
        parts = gc.get_referents(obj)[:_BUDGET]
        yield from ((None, part) for part in parts if type(part) is not dict or "__builtins__" not in part)


def shape_of(value: Any) -> str:
    """Return the length of a container, or the shape and the type of an array or a table."""
    kind = type(value)
    if kind in _CONTAINERS:
        return str(len(value))
    if package_of(kind) in _WITH_SHAPES:
        with contextlib.suppress(Exception):  # it has none, or is lazy, and each library has its own error
            # The length of the strings in a NumPy array, as in "<U7", depends on the sample.
            return f"{value.shape} {getattr(value, 'dtype', '')}".partition("<U")[0]
    return ""


def content_of(value: object, found: Survey, namespace: dict[str, Any]) -> bytes | None:
    """Return the digest of a small value. Return None for a large one, or if it cannot be pickled."""
    if not found.is_small:
        return None
    if type(value) in ATOMS and type(value) is not int:
        return digest_of_repr(value)
    # These import cloudpickle, which `%load_ext lakeshore` should not wait for.
    from lakeshore.cells.pickling.input_digests import input_digest
    from lakeshore.cells.pickling.table import without_collections

    with without_collections(), without_warnings():
        return input_digest(value, namespace, 4 * _BUDGET * _BYTES_PER_UNIT)
