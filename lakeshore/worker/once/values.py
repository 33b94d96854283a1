"""The values that `run.once` keeps in this process."""

from __future__ import annotations

import contextlib
import enum
import functools
import gc
import inspect
import math
import os
import re
import sys
import threading
import time
import weakref
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path, PurePath
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis import bytecode, dynamic, parts
from lakeshore.analysis.code_objects import function_content, is_same_code
from lakeshore.analysis.module_source import modules_imported
from lakeshore.analysis.modules import (
    is_own,
    is_standard_or_ours,
    is_users_module,
    loaded_own_modules,
    names_installed_module,
    namespace_of,
)
from lakeshore.analysis.parsing import without_warnings
from lakeshore.analysis.parts import attributes_of_class, held_by
from lakeshore.analysis.primitives import ATOMS
from lakeshore.analysis.search import DEFINITIONS, Search
from lakeshore.base import once_hooks, panics, posix
from lakeshore.base.file_version import FileVersion
from lakeshore.base.locks import RLock
from lakeshore.base.once_hooks import Borrower
from lakeshore.base.patching import Wrapper
from lakeshore.base.warning import warn_user
from lakeshore.errors import CaptureError
from lakeshore.functions.project import sources
from lakeshore.functions.project.fingerprints import Fingerprint, Hash, Reader
from lakeshore.functions.project.import_path import stamp_of
from lakeshore.functions.project.mentions import IMPORTS_BY_NAME
from lakeshore.functions.submitter import of_job
from lakeshore.planes.place import working_folder
from lakeshore.worker import os_process
from lakeshore.worker.children import gpu_use, keeper
from lakeshore.worker.running import gpu_memory

_WAIT_SECONDS: Final = 0.05
"""A thread that waits for another one's load can be cancelled this often."""
_OF_WEIGHTS: Final = re.compile(r"^(\w+_)?model[.-]|\.(bin|pth?|ckpt|h5)$")
_TAKES_ANY_ATTRIBUTE: Final = frozenset({"getattr", "vars", "__dict__", "attrgetter", "methodcaller", "eval"})
_OF_IPYTHON: Final = frozenset({"In", "Out", "exit", "quit", "get_ipython", "open"})
_LONGEST_NAME: Final = 200


class _Call(NamedTuple):
    """A call of a loader. The instance of a method and the values of a `partial` are arguments."""

    loader: Callable[..., Any]
    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]

    @property
    def name(self) -> str:
        """The loader's name, which stays the same when it is edited."""
        named = self.loader if hasattr(self.loader, "__qualname__") else type(self.loader)
        return f"{getattr(named, '__module__', None)}.{named.__qualname__}"


@dataclass(eq=False)
class _Kept:
    """One loaded value.

    Attributes
    ----------
    classes : set of type
        The user's classes of which it has instances.
    ties : list of Tie
        The globals that the user's functions within it use.
    files : dict
        The version of each file that an argument names, and of the weights in a directory that one names.
    opaque : object
        The arguments, if their checksum contains addresses, which no other object must get.
    loaded_by : Borrower or None
        The job that has loaded it.
    borrowers : list of Borrower
        The latest job that has used it, and any others that were still running then.
    """

    arguments: Hashable
    value: object
    classes: set[type]
    ties: list[Tie]
    files: dict[str, FileVersion | None]
    opaque: object
    loaded_by: Borrower | None
    borrowers: list[Borrower] = field(default_factory=list)

    @property
    def returned_at(self) -> float:
        """When the last job that has used the value ended. It is infinite while one runs."""
        return max((each.ended_at for each in self.borrowers), default=-math.inf)


@dataclass(eq=False)
class _Version:
    """One version of a loader, with its values.

    Attributes
    ----------
    checksums : set of int
        Those before and after its loads, since a load may change a counter or import a module.
    code : object
        Its own code object, if it is a function.
    scope : object
        The job or the cell that has last used it.
    """

    checksums: set[int]
    code: object
    scope: object
    values: list[_Kept] = field(default_factory=list)


@dataclass(eq=False)
class _Loader:
    """The versions of the loaders with one name. The lock is held during a load."""

    versions: list[_Version] = field(default_factory=list)
    lock: Any = field(default_factory=RLock)


class _Holder(NamedTuple):
    """Who may share values: the jobs of one owner, or else the code outside of jobs."""

    is_job: bool
    owner: str | None


_loaders: Final[dict[tuple[_Holder, str], _Loader]] = {}
_timer: threading.Timer | None = None
own_threads: Final[weakref.WeakSet[threading.Thread]] = weakref.WeakSet()  # no job waits for these


def value_of(load: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> Any:
    """Implement `RunContext.once`."""
    _check(load)
    call = _unbound(load, args, kwargs)
    job = once_hooks.borrower.get()
    holder = _Holder(job is not None, None if job is None else job.owner)
    loader = _loaders.setdefault((holder, call.name), _Loader())
    with _turn_at(loader):
        return _kept_for(call, loader, job).value


@contextlib.contextmanager
def _turn_at(loader: _Loader) -> Iterator[None]:
    lock = loader.lock
    try:
        while not lock.acquire(timeout=_WAIT_SECONDS):
            continue
        yield
    finally:
        with contextlib.suppress(RuntimeError):  # a cancellation has come while another thread held it
            lock.release()


def _check(load: object) -> None:
    if not callable(load):
        raise TypeError(
            f"run.once: expected a function, got a {type(load).__name__}. Pass the function and its "
            "arguments separately, as in run.once(load, path), instead of calling it."
        )


def _unbound(load: Callable[..., Any], args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> _Call:
    if type(load) is functools.partial:
        return _unbound(load.func, (*load.args, *args), {**load.keywords, **kwargs})
    if inspect.ismethod(load):
        return _unbound(load.__func__, (load.__self__, *args), kwargs)
    return _Call(load, args, kwargs)


def _kept_for(call: _Call, loader: _Loader, job: Borrower | None) -> _Kept:
    version = _version_of(call, loader, job or getattr(os_process.shell(), "execution_count", None))
    given = [_checksum(call, each) for each in (*call.args, *map(call.kwargs.get, sorted(call.kwargs)))]
    arguments = working_folder(), tuple(sorted(call.kwargs)), *(each.number for each in given)
    kept = _find(call, version, arguments, job)
    if kept is None:
        value = _load(call) if job is None else _load_in_job(call)
        version.checksums.add(_checksum(call, call.loader).number)
        contents = contents_of(value)
        own_classes = set(map(type, contents.instances))
        opaque = None if all(each.is_complete for each in given) else call
        kept = _Kept(arguments, value, own_classes, contents.ties, _files_named(call), opaque, job)
        version.values.append(kept)
    if job is not None and job not in kept.borrowers:
        kept.borrowers = [job, *(each for each in kept.borrowers if each.ended_at == math.inf)]
    return kept


def _checksum(call: _Call, value: object) -> Fingerprint:
    try:
        return checksum(value)
    except Exception as error:
        raise CaptureError(
            f"run.once cannot tell whether {call.loader!r:.80} and its arguments have changed, because a "
            f"{type(value).__name__} cannot be read ({type(error).__name__}). Pass plain values such as a "
            "path or a name, and create that object inside the function."
        ) from error


def _version_of(call: _Call, loader: _Loader, scope: object) -> _Version:
    """Return the present version of a loader. If that is new, free the values of the earlier ones."""
    number = _checksum(call, call.loader).number
    version = next((each for each in loader.versions if number in each.checksums), None)
    if version is None:
        function = inspect.unwrap(call.loader)
        version = _Version({number}, getattr(function, "__code__", None), scope)
        others = [each for each in loader.versions if _is_sibling(each, function, scope)]
        had_values = any(each.values for each in loader.versions if each not in others)
        loader.versions = [*others, version]
        if had_values:
            _give_memory_back()
    version.scope = scope
    return version


def _is_sibling(other: _Version, function: object, scope: object) -> bool:
    """Return whether a version belongs to another loader of the same name, rather than to an earlier edit."""
    if other.scope != scope:
        return False
    if not inspect.isfunction(function):
        return not inspect.isclass(function)  # another instance of a callable class
    has_same_maker = bool(function.__closure__) and is_same_code(function.__code__, other.code)
    return has_same_maker or function.__name__ == "<lambda>"


def _find(call: _Call, version: _Version, arguments: Hashable, job: Borrower | None) -> _Kept | None:
    """Return a value that the caller can use, and free those that nobody can use any more."""
    n_values = len(version.values)
    found = next((each for each in list(version.values) if _suits(each, call, version, arguments, job)), None)
    if len(version.values) < n_values:
        _give_memory_back()
    return found


def _suits(kept: _Kept, call: _Call, version: _Version, arguments: Hashable, job: Borrower | None) -> bool:
    """Return whether a value is that of a call, after giving it the caller's classes if necessary."""
    if any(stamp_of(path) != loaded for path, loaded in kept.files.items()):
        version.values.remove(kept)
        return False
    if kept.arguments != arguments:
        return False
    is_new_job = job is not None and job not in kept.borrowers
    outdated = next((each.description for each in kept.ties if is_new_job and not each.is_current), None)
    if outdated is None and all(successor_of(each) is each for each in kept.classes):
        return True
    if any(each.ended_at == math.inf and each is not job for each in kept.borrowers):
        return False  # a job on another thread needs the present classes
    contents = contents_of(kept.value)
    obstacle = outdated or renew_classes(contents)
    if obstacle is not None:
        version.values.remove(kept)
        warn_user(
            f"run.once calls {call.name} again, because its value holds {obstacle}. Each job has its own "
            "copies of a notebook's classes and globals. To keep the value, move that code into an editable "
            "package"
        )
        return False
    kept.classes = set(map(type, contents.instances))
    return True


def _load_in_job(call: _Call) -> object:
    """Load a value, and free the unused ones if that lacks memory."""
    try:
        return _load(call)
    except Exception as error:
        if not (isinstance(error, MemoryError) or gpu_memory.is_shortage(error)) or not _free_unused(0.0):
            raise
    _give_memory_back()  # the traceback has held a part of the value until now
    return _load(call)


def _load(call: _Call) -> object:
    earlier = threading.enumerate()
    value = call.loader(*call.args, **call.kwargs)
    own_threads.update(set(threading.enumerate()).difference(earlier))
    if inspect.iscoroutine(value) or inspect.isgenerator(value) or inspect.isasyncgen(value):
        if inspect.iscoroutine(value):
            value.close()
        raise TypeError(
            f"run.once: {call.name} has returned a {type(value).__name__}, which only one job could use. "
            "Pass a plain function that returns the finished value."
        )
    return value


def _files_named(call: _Call) -> dict[str, FileVersion | None]:
    given: Iterable[object] = (*call.args, *call.kwargs.values())
    paths = [str(each) for each in given if issubclass(type(each), (str, PurePath))]
    for folder in list(filter(os.path.isdir, paths)):
        with contextlib.suppress(OSError):  # its other files may be logs, which every job changes
            paths += [str(each) for each in Path(folder).iterdir() if _OF_WEIGHTS.search(each.name)]
    return {path: stamp_of(path) for path in paths if os.path.isfile(path)}  # noqa: PTH113 - it raises no error


def free_after_job() -> bool:
    """Free the values that jobs no longer use, and return whether any values of jobs remain."""
    _free_unused(keeper.hold_seconds())
    return any(holder.is_job and _count(loader) for (holder, _), loader in _loaders.copy().items())


def free_after_worker(*, may_return: bool) -> None:
    """Free the values that a stopped worker leaves. A worker for one job `may_return` for the next."""
    global _timer
    if not may_return:
        _free_unused(0.0)
        return
    if _timer is not None:
        _timer.cancel()
    _timer = threading.Timer(keeper.hold_seconds(), free_after_job)
    _timer.name = "lakeshore-once"
    _timer.daemon = True
    _timer.start()


def _free_unused(seconds: float) -> bool:
    """Free the values of jobs that are replaced, or unused for this long. Return whether there were any."""
    before = time.monotonic() - seconds
    has_freed = False
    for (holder, _), loader in _loaders.copy().items():
        if holder.is_job and loader.lock.acquire(blocking=False):
            try:
                has_freed |= _keep_later(loader, before)
            finally:
                loader.lock.release()
    if has_freed:
        _give_memory_back()
    return has_freed


def _keep_later(loader: _Loader, before: float) -> bool:
    """Drop the values that were returned before a time or replaced, and return whether there were any."""
    n_values = _count(loader)
    for version in loader.versions:
        # Only the end of a job that has loaded a value shows which of the earlier ones it needs too.
        ends = [kept.loaded_by.ended_at for kept in version.values if kept.loaded_by is not None]
        last = max(filter(math.isfinite, ends), default=-math.inf)
        version.values = [kept for kept in version.values if before < kept.returned_at >= last]
    # A version of the calling job may be about to get its value.
    job = once_hooks.borrower.get()
    loader.versions = [version for version in loader.versions if version.values or version.scope is job]
    return n_values > _count(loader)


def _count(loader: _Loader) -> int:
    return sum(len(version.values) for version in loader.versions)


def _give_memory_back() -> None:
    gc.collect()  # models have reference cycles
    gpu_use.free_caches()


def _renew_locks() -> None:
    for loader in _loaders.values():  # another thread may have held one
        loader.lock = RLock()


posix.after_fork(_renew_locks)


# Gives a kept value the running job's classes, so that ``isinstance``, ``==`` and `pickle` work with it. A
# function cannot be given other globals. A value with a function that uses those of an earlier job, such as a
# hook that appends to a list in the notebook, is therefore of no use to a later job.


class Tie(NamedTuple):
    """The globals of one of the user's modules that a value uses, and how a message names that use."""

    names: Any
    description: str

    @property
    def is_current(self) -> bool:
        """Whether the calling code sees the same globals in that module."""
        return names_in_module(self.names["__name__"]) is self.names


class Contents(NamedTuple):
    """The instances of the user's classes in a value, and why they must keep those classes, if they must."""

    instances: list[object]
    obstacle: str | None
    ties: list[Tie]


def contents_of(value: object) -> Contents:
    """Search a value. This calls none of its methods."""
    instances: list[object] = []
    obstacle = None
    ties: list[Tie] = []
    for kind, objects in Search(code=_held_by_function).by_class([value]):
        if issubclass(kind, ModuleType):
            ties += filter(None, map(_tie_of_module, objects))
        elif kind is FunctionType:
            ties += filter(None, map(_tie_of_function, objects))
            obstacle = obstacle or next(filter(None, map(_obstacle_in, objects)), None)
        elif not issubclass(kind, DEFINITIONS) and is_users(getattr(kind, "__module__", "")):
            instances += objects
            if issubclass(kind, enum.Enum):
                obstacle = f"a member of your enum {kind.__qualname__}"
    return Contents(instances, obstacle, ties)


def _held_by_function(definition: Any) -> list[Any]:
    """Return the closure and the defaults of a function that the loader has created, or of the user's."""
    if type(definition) is not FunctionType:
        return []
    is_own = "<locals>" in definition.__qualname__ or _is_users_namespace(definition.__globals__)
    return held_by(definition) if is_own else []


def _is_users_namespace(names: Any) -> bool:
    return type(names.get("__name__")) is str and is_users(names["__name__"])


def _tie_of_module(module: object) -> Tie | None:
    names = namespace_of(module)
    return Tie(names, f"your module {names['__name__']}") if _is_users_namespace(names) else None


def _tie_of_function(function: FunctionType) -> Tie | None:
    names = function.__globals__
    if not _is_users_namespace(names):
        return None
    code = function.__code__
    read = (name for name in bytecode.globals_read(code) if name in names and not _is_of_library(names[name]))
    used = min({*read, *bytecode.globals_assigned(code)}, default=None)
    return None if used is None else Tie(names, f"the function {function.__qualname__}, which uses `{used}`")


def _is_of_library(value: Any) -> bool:
    """Return whether a global is a module, a class or a function that every job shares."""
    if issubclass(type(value), ModuleType):
        return not _is_users_namespace(namespace_of(value))
    return issubclass(type(value), (*DEFINITIONS, BuiltinFunctionType)) and not is_users(value.__module__)


def _obstacle_in(function: FunctionType) -> str | None:
    if "__class__" in bytecode.closure_variables(function.__code__) and is_users(function.__module__):
        return f"the method {function.__qualname__}, which calls super()"
    return None


def successor_of(cls: type) -> type:
    """Return the class that the calling code knows by the name of this one, or else this one."""
    first, *inner = cls.__qualname__.split(".")
    found = names_in_module(cls.__module__).get(first)
    for name in inner:
        found = attributes_of_class(found).get(name) if isinstance(found, type) else None
    return found if isinstance(found, type) and found.__qualname__ == cls.__qualname__ else cls


def renew_classes(contents: Contents) -> str | None:
    """Give the instances the successors of their classes. Return what prevents that, or None."""
    if contents.obstacle is not None:
        return contents.obstacle
    successors = {cls: successor_of(cls) for cls in set(map(type, contents.instances))}
    for obj in contents.instances:
        try:
            object.__setattr__(obj, "__class__", successors[type(obj)])  # its own may refuse any assignment
        except TypeError:
            return f"an instance of {type(obj).__qualname__}, whose class cannot be replaced"
    return None


def checksum(value: object) -> Fingerprint:
    """Return the checksum of a value, including the user's code in it and the globals which that code reads.

    This may raise any error of a library that refuses to be read.
    """
    with without_warnings(), panics.AsErrors():
        return _ContentReader(Hash(), looks_for_clients=True).read(value)


def is_users(module: object) -> bool:
    """Return whether a module name is that of the notebook, or of a module that the user may edit."""
    return is_users_module(module) or not names_installed_module(module)


def names_in_module(name: str) -> Any:
    """Return the globals of a module, without importing it."""
    return namespace_of(sys.modules.get(name))


class _ContentReader(Reader):
    """Reads the user's definitions by their content, where its base class takes their identity."""

    def persistent_id(self, obj: object) -> object:
        """Make equal strings and sets alike, whichever of them are the same object."""
        kind = type(obj)
        if kind is str:
            return _of_text(obj)  # type: ignore[arg-type]
        if (kind is set or kind is frozenset) and ATOMS.issuperset(map(type, obj)):  # type: ignore[call-overload]
            return kind.__name__, sorted(map(repr, obj))  # type: ignore[call-overload]
        return None

    def _way_for(self, obj: object) -> Callable[[Reader, Any], object]:
        kind = type(obj)
        if issubclass(kind, type):
            return lambda _, cls: _of_class(cls)
        if kind is FunctionType:
            return lambda _, function: _of_function(function)
        if kind is CodeType:
            return lambda _, code: function_content(code)
        if issubclass(kind, ModuleType):  # `_of_function` adds the attributes that are used
            return lambda _, module: namespace_of(module).get("__name__")
        if kind is parts.CACHED_FUNCTION or kind in (staticmethod, classmethod):
            return lambda _, wrapper: wrapper.__wrapped__
        if kind is property:
            return lambda _, accessors: (accessors.fget, accessors.fset)
        return super()._way_for(obj)


def _of_text(text: str) -> object:
    """Return a string, with the value of the environment variable that it may name."""
    encoded = bytearray(text.encode("utf-8", "surrogatepass"))
    if len(text) <= _LONGEST_NAME and text.isidentifier() and text in os.environ:
        encoded += b"=" + os.fsencode(os.environ.get(text, ""))
    return encoded


def _of_class(cls: type) -> object:
    if not is_users(cls.__module__):
        return cls.__module__, cls.__qualname__
    # Libraries keep records in special attributes, which differ between two copies of a class.
    members = parts.attributes_of_class(cls).items()
    kept = {name: each for name, each in members if type(each) is FunctionType or not _is_special(name)}
    return cls.__module__, cls.__qualname__, cls.__bases__, sorted(kept.items())


def _is_special(name: str) -> bool:
    return name.startswith(("__", "_abc_"))


def _of_function(function: FunctionType) -> object:
    names = function.__globals__
    code = function.__code__
    if not is_users(names.get("__name__")):
        wrapped = vars(function).get("__wrapped__")
        held = parts.closure_of(function) if wrapped is None else wrapped
        importable = _own_sources(_own_modules()) if function.__name__ in IMPORTS_BY_NAME else {}
        return function.__module__, function.__qualname__, code, held, importable
    words = bytecode.identifiers(code)
    wanted = _public_names(names) if dynamic.reads_any_global(code) else bytecode.globals_read(code)
    read = {name: _unwrapped(names[name]) for name in sorted(wanted) if name in names}
    held = [function.__defaults__, function.__kwdefaults__, parts.closure_of(function)]
    imports = [*modules_imported(code, names.get("__package__") or "")]
    imported = _own_sources(imports if words.isdisjoint(IMPORTS_BY_NAME) else [*imports, *_own_modules()])
    modules = [*read.values(), *parts.closure_of(function).values()]
    namespaces = [*map(_names_if_users, modules), *map(names_in_module, imported)]
    attributes = _attributes(namespaces, words if words.isdisjoint(_TAKES_ANY_ATTRIBUTE) else None)
    variables = [] if words.isdisjoint(("environ", "getenv")) else sorted(bytecode.string_literals(code))
    return code, read, held, imported, attributes, variables


def _unwrapped(value: Any) -> object:
    """Return what counts of a global. In a plain kernel, only some jobs have a wrapper for `open`."""
    while issubclass(type(value), Wrapper):
        value = value.__wrapped__
    original = sys.modules["_io"].open  # a global with this value would get a wrapper itself
    if type(value) is FunctionType and value.__name__ == "open" and "__wrapped__" in vars(value):
        # A job may have loaded its copy of IPython's `open` while another job had the wrapper in place.
        return "open" if _unwrapped(vars(value)["__wrapped__"]) == "open" else value
    return "open" if value is original else value  # its ``__module__`` varies too


def _public_names(names: Any) -> list[str]:
    return [name for name in list(names) if type(name) is str and name[:1] != "_" and name not in _OF_IPYTHON]


def _own_modules() -> Iterable[str]:
    """Return the user's modules that the calling code may import by a name which it computes."""
    return list(of_job.modules or loaded_own_modules())


def _names_if_users(value: object) -> Any:
    if not issubclass(type(value), ModuleType):
        return {}
    name = namespace_of(value).get("__name__")
    return names_in_module(str(name)) if is_own(value) or is_users(name) else {}


def _attributes(namespaces: list[Any], used: Collection[str] | None) -> list[object]:
    """Return the globals of the user's modules that code may use, such as ``config.MODEL``, or else all."""
    found: list[object] = []
    seen = set()
    for names in namespaces:  # the list grows in this loop
        if id(names) in seen:
            continue
        seen.add(id(names))
        wanted = sorted(map(str, list(names)) if used is None else used)
        values = {name: _unwrapped(names[name]) for name in wanted if name in names and name[:2] != "__"}
        namespaces += filter(None, map(_names_if_users, values.values()))
        found += values.items()
    return found


def _own_sources(imports: Iterable[str]) -> dict[str, bytes]:
    """Return the sources of the user's modules that some imports lead to, which may not have run yet."""
    found: dict[str, bytes] = {}
    names = sorted(imports)
    for name in names:  # the list grows in this loop
        module = None if name in found or is_standard_or_ours(name) else sources.source_of(name)
        if module is not None:
            found[name] = module.source
            names += sorted(module.imports(name))
    return found
