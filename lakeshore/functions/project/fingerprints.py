"""Computes a checksum of all of a value, which shows whether the value has changed since the import.

The value is pickled into a fast hash, so arrays are read without a copy. A library's object is read through
its own pickle, which omits its caches. No method of the user's classes is called, because a plain kernel
would not call one either.
"""

from __future__ import annotations

import collections
import contextlib
import copyreg
import enum
import mmap
import pickle
from collections.abc import Callable, Hashable, Iterator
from contextvars import ContextVar
from functools import cached_property
from itertools import chain
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

import xxhash

from lakeshore.analysis.modules import is_users_definition, is_users_module
from lakeshore.analysis.parsing import without_warnings
from lakeshore.analysis.parts import (
    CONTAINERS,
    CONTENTS,
    attributes_of_class,
    closure_of,
    container_base,
    instance_dict,
    is_of_the_process,
    slots_of,
)
from lakeshore.analysis.primitives import ATOMS
from lakeshore.analysis.referents import referents_of
from lakeshore.base import panics
from lakeshore.base.integrations.features import HEAP_TYPE, Feature
from lakeshore.base.patching import Assigned
from lakeshore.functions.layouts import LAYOUTS
from lakeshore.functions.project.mentions import is_long, parts_of

_PROTOCOL: Final = 5
CHANGED_BY_PICKLING: Final = Feature[bool]("functions")
"""The classes whose own pickles change the original object, so that only its attributes may be read."""

_HOOKS: Final = frozenset({
    "__reduce_ex__", "__reduce__", "__getstate__", "__getnewargs__", "__getnewargs_ex__", "__iter__", "items",
    "__getattribute__",
})  # fmt: skip
"""The methods that pickling may call."""
_CONNECTIONS: Final = ("_thread.", "_socket.", "socket.", "_ssl.", "ssl.", "select.", "selectors.")
"""A library's object that holds one of these is a client, which each process creates for itself."""
_OF_THE_PROCESS: Final = (
    "_abc.", "_asyncio.", "_contextvars.", "asyncio.", "concurrent.", "ipywidgets.", "lakeshore.",
    "multiprocessing.", "threading.", "typing.", "weakref.ReferenceType.",
)  # fmt: skip
_SIGNS: Final[dict[str, Callable[[Any], object]]] = {
    "_hashlib.HASH": lambda hasher: hasher.digest(),
    "_struct.Struct": lambda layout: layout.format,
    "builtins.generator": lambda generator: generator.gi_frame and generator.gi_frame.f_lasti,
    "itertools.count": repr,
    "sqlite3.Connection": lambda connection: connection.total_changes,
}
"""What shows a change to those common objects that have no pickle."""


class Fingerprint(NamedTuple):
    """A checksum of data. For plain data and arrays, it is valid in other processes too.

    Attributes
    ----------
    is_complete : bool
        Whether it covers all parts. It cannot cover the inside of an extension's object without a pickle.
    """

    number: int
    is_complete: bool


Known = dict[int, tuple[object, Fingerprint]]
"""Values with their fingerprints, by their `id`."""

_known: Final[ContextVar[Known | None]] = ContextVar("lakeshore_fingerprints", default=None)


def remembering(known: Known) -> contextlib.AbstractContextManager[object]:
    """Return a context that reads each value only once. `known` is valid until the user's code runs."""
    return Assigned(_known, known) if _known.get() is None else contextlib.nullcontext()


def fingerprint(value: object) -> Fingerprint:
    """Return the checksum of a value. Functions, classes and parts of the process count by their identity."""
    known = _known.get()
    if known is None:
        return _read(value)
    if id(value) not in known:
        known[id(value)] = value, _read(value)
    return known[id(value)][1]


def _read(value: object) -> Fingerprint:
    try:
        with without_warnings(), panics.AsErrors():
            try:
                return Reader(Hash()).read(value)
            except _HasConnection:
                return Reader(Hash(), looks_for_clients=True).read(value)
    except Exception:  # noqa: BLE001 - the value is nested too deeply, or another thread is changing it
        return Fingerprint(id(value), is_complete=False)


class _HasConnection(Exception):
    """Ends the first reading of a value, which is faster because it does not look for clients."""


class Hash:
    """The file of a `Reader`."""

    def __init__(self) -> None:
        self.hasher = xxhash.xxh3_128()
        self.is_complete = True

    def write(self, data: Any) -> None:
        """Add some bytes to the hash."""
        self.hasher.update(pickle.PickleBuffer(data).raw())


class Reader(pickle.Pickler):
    """Writes a pickle that nobody loads, so each object is reduced to its parts alone."""

    def __init__(self, file: Hash, *, looks_for_clients: bool = False) -> None:
        super().__init__(file, _PROTOCOL, buffer_callback=file.write)
        self._file = file
        self._looks_for_clients = looks_for_clients
        self._ways: dict[int, Callable[[Reader, Any], object]] = {}  # by `id`, as a class may be unhashable

    def read(self, value: object) -> Fingerprint:
        """Return the checksum of a value."""
        self.fast = _is_flat(value)  # the memo would take most of the time
        self.dump(value)
        return Fingerprint(self._file.hasher.intdigest(), self._file.is_complete)

    def reducer_override(self, obj: Any) -> Any:
        """Return the parts of an object that the checksum covers."""
        if obj is tuple:
            return NotImplemented
        kind = type(obj)
        way = self._ways.get(id(kind))
        if way is None:
            way = self._ways[id(kind)] = self._way_for(obj)
        return tuple, (), (kind.__name__, way(self, obj))  # as a state, the parts may refer to the object

    def _way_for(self, obj: object) -> Callable[[Reader, Any], object]:
        """Return the method that finds the parts of all objects of this one's class."""
        kind = type(obj)
        if issubclass(kind, (type, FunctionType)):
            return Reader._definition
        if _is_connection(kind) and not self._looks_for_clients:
            raise _HasConnection
        if issubclass(kind, (ModuleType, CodeType)) or _is_connection(kind) or _belongs_to_process(kind):
            return Reader._identity
        users = list(filter(is_users_definition, kind.__mro__))
        if len(users) == len(kind.__mro__) - 1:
            has_slots = any("__slots__" in attributes_of_class(base) for base in users)
            return Reader._stored if has_slots else Reader._attributes
        if issubclass(kind, enum.Enum):
            return Reader._member
        has_users_hooks = any(_HOOKS & attributes_of_class(base).keys() for base in users)
        if has_users_hooks or CHANGED_BY_PICKLING.for_class(kind):
            return Reader._stored
        if self._looks_for_clients and not users and _is_client(obj):
            return Reader._settings
        return Reader._with_attributes if users else Reader._reduced

    def _definition(self, obj: Any) -> object:
        is_local = "<" in obj.__qualname__
        is_users = is_users_module(getattr(obj, "__module__", None))
        if type(obj) is FunctionType and is_users and is_local:  # no place of a module has its variables
            return id(obj), closure_of(obj), obj.__defaults__, vars(obj)
        return obj.__qualname__, id(obj) if is_users or is_local else str(getattr(obj, "__module__", ""))

    def _identity(self, obj: object) -> object:
        return id(obj)

    def _member(self, obj: object) -> object:
        return instance_dict(obj).get("_value_")

    def _attributes(self, obj: object) -> object:
        return instance_dict(obj)

    def _with_attributes(self, obj: object) -> object:
        return self._reduced(obj), instance_dict(obj)  # the pickle of an array has only its items

    def _settings(self, client: object) -> object:
        """Return a client's public numbers, strings and arrays, and what its properties let the user assign.

        Its other parts change with each use.
        """
        attributes = instance_dict(client)
        public = [each for name, each in attributes.items() if not name.startswith("_")]
        settings = [each for each in public if type(each) in ATOMS or hasattr(type(each), "__array__")]
        settings += [each for name, each in attributes.items() if _is_behind_setter(type(client), name)]
        return id(client), settings

    def _reduced(self, obj: Any) -> object:
        """Return the parts of a library's object."""
        kind = type(obj)
        if kind is BuiltinFunctionType and type(obj.__self__) is ModuleType:
            return obj.__qualname__
        if _maps_file(obj):  # each import maps the same file, so reading it would show nothing
            return id(obj)
        try:
            reduced = _reduction_of(obj)
        except Exception:  # noqa: BLE001 - a library may raise anything
            return id(obj), self._stored(obj)
        if type(reduced) is str:
            return reduced
        make, arguments, state, items, entries = [*reduced, None, None, None][:5]
        states = [self._state(kind, part) for part in (state if type(state) is tuple else [state])]
        return make, arguments, states, list(items or ()), list(chain.from_iterable(entries or ()))

    def _state(self, kind: type, part: object) -> object:
        """Return a part of the state in the pickle of a library's object, without the object's caches."""
        if _is_flat(part):  # such as the items of an array of strings
            return Reader(self._file).read(part).number
        if type(part) is not dict:
            return part
        return {name: value for name, value in part.items() if not _is_cache(kind, name)}

    def _stored(self, obj: Any) -> object:
        """Return what an object stores, without asking the object."""
        kind = type(obj)
        parts: list[object] = [instance_dict(obj), slots_of(obj)]
        base = container_base(kind)
        if base is not None:
            ordered = collections.OrderedDict if issubclass(kind, collections.OrderedDict) else base
            return parts, list(ordered.items(obj) if hasattr(base, "items") else base.__iter__(obj))
        if all(each is object or _is_written_in_python(each) for each in kind.__mro__):
            return parts
        with contextlib.suppress(TypeError, ValueError, BufferError), memoryview(obj) as view:
            self._file.write(view if view.contiguous else view.tobytes())
            return parts
        home = getattr(kind, "__module__", "")
        sign = _SIGNS.get(f"{home}.{kind.__name__}")
        if sign is not None:
            with contextlib.suppress(Exception):  # it is closed, or belongs to another thread
                parts.append(sign(obj))
        if home == "builtins" and not kind.__flags__ & HEAP_TYPE:  # such as a view of a dict
            return parts, referents_of(kind, obj)
        if sign is None and not callable(obj) and home != "_io":
            self._file.is_complete = False
        return parts


def _reduction_of(obj: Any) -> Any:
    """Return the result of ``__reduce_ex__``, or an equivalent that copies no data."""
    kind = type(obj)
    layout = LAYOUTS.for_class(kind)
    as_buffer = None if layout is None else layout.as_buffer(obj, 1)
    if as_buffer is None:
        registered = copyreg.dispatch_table.get(kind) if isinstance(kind, Hashable) else None
        return obj.__reduce_ex__(_PROTOCOL) if registered is None else registered(obj)
    owners = list(_owners_of(obj))
    interface = getattr(obj, "__array_interface__", None) if owners else None
    if interface is not None and interface["strides"] and owners[-1].__class__ is kind:
        return kind, (repr(interface), owners[-1])  # a copy of a broadcast array might not fit into memory
    return as_buffer()


def _owners_of(obj: object) -> Iterator[Any]:
    """Yield the objects of whose memory an array is a view, from the nearest to the last."""
    while True:
        contents = CONTENTS.for_class(type(obj))
        # The sliding windows of NumPy have a plain object between two arrays.
        obj = contents.owner(obj) if contents and contents.owner else instance_dict(obj).get("base")
        if obj is None:
            return
        yield obj


def _maps_file(obj: object) -> bool:
    """Return whether an object is a memory map whose content is always that of its file."""
    contents = CONTENTS.for_class(type(obj))
    layers = [obj, *_owners_of(obj)] if contents and contents.owner else [obj]
    if not issubclass(type(layers[-1]), mmap.mmap):
        return False
    writes_through = any(instance_dict(each).get("mode") in ("r+", "w+") for each in layers)
    memory: Any = layers[-1]
    return writes_through or memory.closed or memoryview(memory).readonly


def _is_cache(kind: type, attribute: str) -> bool:
    if attribute == "_cache":
        return hasattr(kind, "__array__")
    return any(type(attributes_of_class(base).get(attribute)) is cached_property for base in kind.__mro__)


def _is_behind_setter(kind: type, attribute: str) -> bool:
    """Return whether a private attribute has a property with a setter, as the ``_headers`` of a client do."""
    members = (attributes_of_class(base).get(attribute[1:]) for base in kind.__mro__)
    return attribute[:1] == "_" and any(type(each) is property and each.fset is not None for each in members)


def _is_flat(value: Any) -> bool:
    """Return whether a value is a long container of nothing but numbers and strings."""
    if type(value) not in CONTAINERS or not is_long(value):
        return False
    items = chain(value, value.values()) if type(value) is dict else value
    return ATOMS.issuperset(map(type, items))


def _is_written_in_python(kind: type) -> bool:
    """Return whether a class adds nothing but a dictionary and slots to the instances of its bases."""
    names = attributes_of_class(kind)
    has_python_layout = "__slots__" in names or "__weakref__" in names
    return has_python_layout or kind.__basicsize__ == (kind.__base__ or object).__basicsize__


def _is_connection(kind: type) -> bool:
    return f"{getattr(kind, '__module__', '')}.".startswith(_CONNECTIONS)


def _belongs_to_process(kind: type) -> bool:
    name = f"{getattr(kind, '__module__', '')}.{kind.__name__}."
    return is_of_the_process(kind) or name.startswith(_OF_THE_PROCESS)


def _is_client(obj: object) -> bool:
    kind = type(obj)
    home = getattr(kind, "__module__", "")
    is_data = home in ("builtins", "collections", "queue", "types", "argparse", "functools")
    if is_data or container_base(kind) is not None or hasattr(kind, "__array__"):
        return False
    return any(_is_connection(type(part)) for part in parts_of([obj]))
