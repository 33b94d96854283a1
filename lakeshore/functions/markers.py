"""Keeps the identity of the objects with which libraries mark a missing value or the like.

A *marker* is an object of an installed module that has no state, or only a few constants such as its name.
Code compares it with ``is``, so a copy gives wrong results without any error.

A marker cannot be told from a small object with settings, which the user may have changed. So the pickle has
both the name and a copy, and the loading process takes its own object only if that equals the copy. This also
covers a library version without the marker.
"""

from __future__ import annotations

import copyreg
import operator
import struct
import sys
import weakref
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import repeat
from types import FunctionType, MemberDescriptorType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.modules import is_own, names_installed_module, namespace_of
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base import posix
from lakeshore.base.integrations.features import HEAP_TYPE, Feature
from lakeshore.base.integrations.registry import package_of
from lakeshore.base.locks import RLock

Defer = Callable[[Callable[..., Any], tuple[Any, ...]], object]
"""Returns what a pickle loads as the result of a call."""
_Read = Callable[[str, Mapping[str, Any]], Iterator[tuple[object, "Place"]]]
_KindsIn = Callable[[str, object], Iterable[type]]

_NEVER_SOUGHT: Final = frozenset({FunctionType, type, *ATOMS})
_CONTAINERS: Final = (dict, list, set, defaultdict, OrderedDict)
_MOST_ATTRIBUTES: Final = 8
_POINTER_BYTES: Final = struct.calcsize("P")
_OWN_PICKLE: Final = ("__reduce_ex__", "__setstate__", "__del__")
_LAST_VALUES: Final = frozenset({"_", "__", "___", "last_value"})
"""The globals in which a shell keeps the user's objects."""

_verdicts: Final[dict[int, tuple[weakref.ref[type], bool]]] = {}


class Place(NamedTuple):
    """A global of a module, or a part of it. A number among the `steps` is an index into a tuple."""

    module: str
    steps: tuple[str | int, ...]

    def read(self) -> object:
        """Return the object that is there now, or None."""
        first, *others = self.steps
        value = namespace_of(sys.modules.get(self.module)).get(str(first))
        try:
            for step in others:
                value = _part_of(value, step)
        except (AttributeError, LookupError, TypeError):
            return None
        return value


TEXT_MARKERS: Final = Feature[Place]("functions")
"""The strings that a library or its users compare with ``is``. Only a parcel keeps their identity."""


def places_of_texts() -> list[Place]:
    """Return the places of the `TEXT_MARKERS` of Python and of the loaded libraries."""
    return [Place("argparse", ("SUPPRESS",)), *TEXT_MARKERS.active()]


def _part_of(value: Any, step: str | int) -> Any:
    return value[step] if type(value) in (tuple, dict) else getattr(value, str(step))


def may_have_markers(kind: type) -> bool:
    """Return whether a class is a library's, and its instances have no state but their attributes."""
    if kind is object:
        return True
    if kind in ATOMS or kind.__itemsize__ or kind in copyreg.dispatch_table:
        return False
    bases = kind.__mro__[:-1]
    if any(name in vars(base) for base in bases for name in _OWN_PICKLE):
        return False
    n_slots = sum(type(each) is MemberDescriptorType for base in bases for each in vars(base).values())
    n_pointers = n_slots + (kind.__dictoffset__ > 0) + (kind.__weakrefoffset__ > 0)
    is_python = all(base.__flags__ & HEAP_TYPE for base in bases) and _has_python_slots(bases)
    size_bytes = object.__basicsize__ + (n_pointers * _POINTER_BYTES if is_python else 0)
    return kind.__basicsize__ <= size_bytes and _names_library(getattr(kind, "__module__", None))


def _names_library(name: object) -> bool:
    """Return whether a name is that of a library's module. Our private names may differ on a worker."""
    is_ours = package_of(name) == package_of(__name__)
    return not is_ours and names_installed_module(name) and not is_own(sys.modules[str(name)])


def _has_python_slots(bases: tuple[type, ...]) -> bool:
    """Return whether all members come from ``__slots__``. Those of a compiled class are not in its pickle."""
    compiled = (base for base in bases if "__slots__" not in vars(base))
    return not any(type(each) is MemberDescriptorType for base in compiled for each in vars(base).values())


def _has_only_constants(obj: object) -> bool:
    state: Any = object.__getstate__(obj)
    tables = filter(None, state if type(state) is tuple else [state])
    values = [value for table in tables for value in table.values()]
    return len(values) <= _MOST_ATTRIBUTES and ATOMS.issuperset(map(type, values))


class _Index:
    """The places of the possible markers in the loaded libraries.

    PyTorch alone has thousands of modules. The index therefore lists each module under the classes that
    `kinds_in` finds in it, which is quick. Only a search for an instance of such a class calls `read`.
    """

    def __init__(self, read: _Read, kinds_in: _KindsIn | None = None) -> None:
        self._read = read
        self._kinds_in = kinds_in or _kinds_of_globals
        self._places: dict[int, Place] = {}
        self._unread: dict[int, list[str]] = {}  # by the `id` of a class
        self._seen: set[str] = set()
        self._n_modules = 0
        self._lock = RLock()
        posix.after_fork(self._renew_lock)

    def _renew_lock(self) -> None:
        self._lock = RLock()  # the thread that held it does not exist in the child

    def find(self, obj: object) -> Place | None:
        """Return where a library has an object."""
        kind = type(obj)
        if self._n_modules != len(sys.modules) or id(kind) in self._unread:
            with self._lock:
                self._list_new_modules()
                self._read_modules_with(kind)
        place = self._places.get(id(obj))
        return place if place is not None and place.read() is obj else None

    def _list_new_modules(self) -> None:
        modules = sys.modules.copy()
        for name, module in modules.items():
            if name in self._seen:
                continue
            names = namespace_of(module)
            if getattr(names.get("__spec__"), "_initializing", False):
                continue
            for kind in self._kinds_in(name, module):
                self._unread.setdefault(id(kind), []).append(name)
            self._seen.add(name)
        self._n_modules = len(modules)

    def _read_modules_with(self, kind: type) -> None:
        # A module comes after those that it imports, so the first place of a marker is its home.
        for name in self._unread.get(id(kind), ()):
            module = sys.modules.get(name)
            found = self._read(name, dict(namespace_of(module))) if _is_library(name, module) else ()
            for obj, place in found:
                known = self._places.get(id(obj))
                if type(obj) is kind and (known is None or known.read() is not obj):
                    self._places[id(obj)] = place
        self._unread.pop(id(kind), None)  # only now, because other threads check this without the lock


def _kinds_of_globals(_: str, module: object) -> Iterable[type]:
    kinds = list(map(type, list(namespace_of(module).values())))
    try:
        return set(kinds) - _NEVER_SOUGHT
    except Exception:  # noqa: BLE001 - a metaclass may refuse to be hashed, in any way
        return kinds


def _kinds_of_parts(name: str, module: object) -> Iterable[type]:
    """Return `object` if `parts_of_definitions` may find something, in half of its time."""
    if not _is_library(name, module):
        return ()
    values = list(namespace_of(module).values())
    for each in [each for each in values if issubclass(type(each), type)]:
        if vars(each).get("__module__") == name:
            values += vars(each).copy().values()
    for each in [each for each in values if type(each) is FunctionType and each.__module__ == name]:
        if defaults := each.__defaults__:
            values += defaults
        if keywords := each.__kwdefaults__:
            values += keywords.values()
    return [object] if any(map(operator.is_, map(type, values), repeat(object))) else ()


def _is_library(name: str, module: object) -> bool:
    """Return whether a module is installed and has run. Asking a lazy module for its file would load it."""
    names = namespace_of(module)
    is_lazy = type(module).__module__ == "importlib.util"
    has_run = name in sys.builtin_module_names or ("__file__" in names and not is_lazy)
    is_importable = getattr(names.get("__spec__"), "name", None) == name
    return has_run and is_importable and _names_library(name)


def _globals_in(module: str, names: Mapping[str, Any]) -> Iterator[tuple[object, Place]]:
    """Yield the globals that may be markers. Most are definitions, which the first test rules out quickly."""
    for name, value in names.items():
        kind = type(value)
        if kind is FunctionType or kind is type or type(name) is not str:
            continue
        if name[:2] != "__" and name not in _LAST_VALUES and _has_markers(kind):
            yield value, Place(module, (name,))


def _has_markers(kind: type) -> bool:
    """Remember `may_have_markers` by `id`, since a class may be unhashable."""
    key = id(kind)
    if key not in _verdicts:
        _verdicts[key] = weakref.ref(kind, lambda _: _verdicts.pop(key, None)), may_have_markers(kind)
    _, verdict = _verdicts[key]
    return verdict


def parts_of_definitions(module: str, names: Mapping[str, Any]) -> Iterator[tuple[object, Place]]:
    """Yield the bare objects among the class attributes and the defaults that a module defines."""
    left: list[tuple[tuple[str | int, ...], Any]] = [((name,), value) for name, value in names.items()]
    for steps, value in left:  # the list grows in this loop
        kind = type(value)
        if kind is object:
            yield value, Place(module, steps)
        elif kind is FunctionType and value.__module__ == module:
            if defaults := value.__defaults__:
                left += _bare_among(enumerate(defaults), (*steps, "__defaults__"))
            if keywords := value.__kwdefaults__:
                left += _bare_among(keywords.items(), (*steps, "__kwdefaults__"))
        elif len(steps) == 1 and issubclass(kind, type) and vars(value).get("__module__") == module:
            members = vars(value).copy().items()
            left += [((*steps, name), each) for name, each in members if type(each) in (object, FunctionType)]


def _bare_among(items: Any, steps: tuple[str | int, ...]) -> list[tuple[tuple[str | int, ...], Any]]:
    return [((*steps, key), value) for key, value in items if type(value) is object]


def _modules_in(module: str, names: Mapping[str, Any]) -> Iterator[tuple[object, Place]]:
    for name, value in names.items():
        if issubclass(type(value), ModuleType) and name not in _LAST_VALUES:
            yield value, Place(module, (name,))


def places_of_containers(values: Iterable[object]) -> dict[int, Place]:
    """Return, by `id`, the dicts, lists and sets that are globals of libraries, like Dask's ``config``."""
    ids = {id(value) for value in values if any(type(value) is kind for kind in _CONTAINERS)}
    found: dict[int, Place] = {}
    for home, module in sys.modules.copy().items() if ids else ():
        # `sys.path` and the like belong to one process.
        names = {} if package_of(home) in sys.stdlib_module_names else dict(namespace_of(module))
        if not ids.isdisjoint(map(id, names.values())) and _is_library(home, module):
            own = {
                id(value): Place(home, (name,)) for name, value in names.items() if name not in _LAST_VALUES
            }
            found = {key: own[key] for key in ids & own.keys()} | found
    return found


_MODULES: Final = _Index(_modules_in)
_GLOBALS: Final = _Index(_globals_in)
_PARTS: Final = _Index(parts_of_definitions, _kinds_of_parts)


def place_of(obj: object) -> Place | None:
    """Return where a library keeps an instance of a class that `may_have_markers`, if that is a marker."""
    if type(obj) is object:
        return _GLOBALS.find(obj) or _PARTS.find(obj)
    if not _has_only_constants(obj):  # this spares most calls the index
        return None
    place = _GLOBALS.find(obj) or _place_in_class(obj)
    return place if place is not None and not _is_rebuilt_by_class(obj) else None


def _is_rebuilt_by_class(obj: Any) -> bool:
    """Return whether a class says how to load its instances. A mere name may not be that of the global."""
    if not any("__reduce__" in vars(base) for base in type(obj).__mro__[:-1]):
        return False
    try:
        reduced = obj.__reduce__()
    except Exception:  # noqa: BLE001 - the class refuses to be pickled, in any way
        return False
    return type(reduced) is not str or Place(type(obj).__module__, (reduced,)).read() is obj


def _can_create(kind: type) -> bool:
    """Return whether another process can make a blank instance of a class."""
    try:
        object.__new__(kind)
    except TypeError:  # it is compiled
        return False
    return kind is object or Place(kind.__module__, tuple(kind.__qualname__.split("."))).read() is kind


def place_of_module(module: ModuleType) -> Place | None:
    """Return where a library keeps a module that no import gives, such as a lazy or a compiled one."""
    is_python = any(type(value) is FunctionType for value in list(namespace_of(module).values()))
    return None if type(module) is ModuleType and is_python else _MODULES.find(module)


def _place_in_class(obj: object) -> Place | None:
    """Return the place of an instance that is a constant of its own class, like ``Color.RED``."""
    kind = type(obj)
    for name, value in vars(kind).items():
        if value is obj:
            place = Place(kind.__module__, (kind.__name__, name))
            return place if place.read() is obj else None
    return None


def reduce_marker(obj: object, place: Place, defer: Defer) -> tuple[Any, ...]:
    """Return a reduction that loads as the object in a place if that equals `obj`, or else as a copy."""
    kind = type(obj)
    state = object.__getstate__(obj)
    if not state and not _can_create(kind):
        # Only Python or the library can make such an object, so it has no copy.
        return operator.attrgetter(".".join(map(str, place.steps))), (sys.modules[place.module],)
    own = _deferred_read(place, defer)
    own_kind = defer(getattr, (defer(type, (own,)), "__name__"))
    own_state = defer(object.__getstate__, (own,))
    is_equal = defer(operator.eq, ((own_kind, own_state), (kind.__name__, state)))
    return operator.getitem, ((_deferred_copy(kind, state, defer), own), is_equal)


def _deferred_read(place: Place, defer: Defer) -> object:
    """Return what loads as the object in a place. If the place does not exist, it loads as another object."""
    value: object = sys.modules[place.module]
    previous: str | int = ""
    for step in place.steps:
        if previous == "__defaults__":
            value = defer(dict.get, (defer(dict, (defer(enumerate, (value,)),)), step))
        elif previous == "__kwdefaults__":
            value = defer(dict.get, (defer(dict, (value,)), step))
        else:
            value = defer(getattr, (value, step, ()))
        previous = step
    return value


def _deferred_copy(kind: type, state: Any, defer: Defer) -> object:
    """Return what loads as a copy. A singleton's class would give the original, so its hooks do not run."""
    copy = defer(object.__new__, (kind,))
    tables = filter(None, state if type(state) is tuple else [state])
    assignments = [defer(object.__setattr__, (copy, *item)) for table in tables for item in table.items()]
    return defer(operator.getitem, ((copy, *assignments), 0))


class Deferred:
    """The `Defer` of a pickler that has no other."""

    def __init__(self, function: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
        self.reduced = function, arguments
