"""Report audit events from wrappers, so that a plain kernel needs no audit hook.

Python cannot remove an audit hook, and even an empty one slows down every call of `id`. A wrapper can be
removed again, but it misses the calls of C code, and those through a reference that is no global of a module.
Code that could lose data by missing an event must therefore use `lakeshore.tracking.accesses`.

`lakeshore.base.patching` does not apply these wrappers. It would also restore the patches below them.
"""

from __future__ import annotations

import contextlib
import functools
import os
import socket
import sys
from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager
from types import FrameType, FunctionType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.modules import is_users_module, loaded_own_modules, namespace_of
from lakeshore.base import posix
from lakeshore.base.locks import RLock
from lakeshore.base.patching import Patches, Wrapper
from lakeshore.tracking import accesses

_Event = tuple[str, tuple[Any, ...]]
_Describe = Callable[..., _Event]
"""Has the parameters of a function, and returns the audit event of the call."""

_FLAGS_OF_MODES: Final = {
    "w": os.O_WRONLY | os.O_CREAT | os.O_TRUNC,
    "a": os.O_WRONLY | os.O_CREAT | os.O_APPEND,
    "x": os.O_WRONLY | os.O_CREAT | os.O_EXCL,
}
_COMPILED: Final = (os.name, "_io", "_sqlite3")
"""The modules in which a pickle looks for the originals."""
_OPEN: Final = sys.modules["_io"].open
_MODULE_OF_OPEN: Final = _OPEN.__module__


def _open(file: Any, mode: str = "r", *_: Any, **__: Any) -> _Event:
    flags = next((flags for letter, flags in _FLAGS_OF_MODES.items() if letter in mode), os.O_RDONLY)
    if "+" in mode:
        flags = flags & ~os.O_WRONLY | os.O_RDWR
    return _os_open(file, flags)


def _os_open(path: Any, flags: int, *_: Any, **__: Any) -> _Event:
    return "open", (path if isinstance(path, int) else os.fspath(path), None, flags)


def _rename(src: Any, dst: Any, *, src_dir_fd: int | None = None, dst_dir_fd: int | None = None) -> _Event:
    return "os.rename", (src, dst, src_dir_fd, dst_dir_fd)


def _raised(event: str, *arguments: Any) -> _Event:
    return event, arguments


def _as(event: str) -> _Describe:
    return lambda *arguments, **_: (event, arguments)


class _Function(NamedTuple):
    """A function of the standard library that raises an audit event."""

    module: str
    name: str
    describe: _Describe


_OPENING: Final = (
    _Function("io", "open", _open),
    _Function("os", "open", _os_open),
    _Function("os", "rename", _rename),
    _Function("os", "replace", _rename),
)
_CHANGING: Final = ("chmod", "link", "mkdir", "remove", "rmdir", "symlink", "truncate", "utime")
_WITH_EFFECTS: Final = (
    *(_Function("os", name, _as(f"os.{name}")) for name in (*_CHANGING, "posix_spawn", "system")),
    _Function("os", "unlink", _as("os.remove")),
    _Function("os", "posix_spawnp", _as("os.posix_spawn")),
    _Function("sqlite3", "connect", _as("sqlite3.connect")),
    _Function("sqlite3.dbapi2", "connect", _as("sqlite3.connect")),
    _Function("sys", "audit", _raised),  # `subprocess` and `http.client` raise their events with this
)


class _Reporting(Wrapper):
    """Reports each call. It equals its original, because `shutil` looks for that in `os.supports_fd`."""

    def __init__(self, original: Callable[..., Any], function: _Function) -> None:
        super().__init__(original, f"{function.module}:{function.name}")
        self._describe = function.describe

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        __tracebackhide__ = True
        self._report(sys._getframe().f_back, args, kwargs)
        try:
            return self.__wrapped__(*args, **kwargs)
        except BaseException as error:
            # IPython shows the last frame of a traceback even if that frame is hidden.
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
            raise

    def _report(self, caller: FrameType | None, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        try:
            # A listener opens a file in order to hash it, and must not hear of that.
            is_of_listener = caller is not None and accesses.is_tracking_itself(caller)
            if not is_of_listener and not accesses.has_hook():
                accesses.audit(*self._describe(*args, **kwargs))
        except Exception:  # noqa: BLE001, S110 - the original reports an invalid argument
            pass

    def __repr__(self) -> str:
        return repr(self.__wrapped__)

    def __eq__(self, other: object) -> bool:
        return other is self or other is self.__wrapped__

    def __hash__(self) -> int:
        return hash(self.__wrapped__)


class _Connecting(_Reporting):
    """Reports `sqlite3.connect`, whose own patch records only the connections of the user's modules."""

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        __tracebackhide__ = True
        caller = sys._getframe().f_back
        self._report(caller, args, kwargs)
        module = None if caller is None else caller.f_globals.get("__name__")
        relay = FunctionType(_call.__code__, {"__name__": module})
        return relay(self.__wrapped__, args, kwargs)


def _call(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    __tracebackhide__ = True
    return function(*args, **kwargs)


class _Place(NamedTuple):
    """A global of a module that has one of the functions."""

    names: dict[str, Any]
    name: str
    function: _Function


class _Wrappers:
    """The wrappers of some functions, which are in place while any thread needs them."""

    def __init__(self, functions: Collection[_Function]) -> None:
        self._functions = functions
        self._aliases: list[_Place] = []
        self._searched: set[str] = set()
        self._n_modules = 0
        self._wrapped: list[tuple[_Place, _Reporting]] = []
        self._users: set[object] = set()  # unlike a count, this survives an interrupt at any line

    @contextlib.contextmanager
    def applied(self) -> Iterator[None]:
        user = object()
        try:
            with _lock:
                self._users.add(user)
                self._wrap()
            yield
        finally:
            with _lock:
                self._users.discard(user)
                if not self._users:
                    self._restore()

    def _wrap(self) -> None:
        for place in self._places():
            found = place.names.get(place.name)
            if callable(found) and not issubclass(type(found), _Reporting):
                kind = _Connecting if place.function.name == "connect" else _Reporting
                wrapper = kind(found, place.function)
                self._wrapped.append((place, wrapper))
                place.names[place.name] = wrapper

    def _restore(self) -> None:
        while self._wrapped:
            place, wrapper = self._wrapped.pop()
            if place.names.get(place.name) is wrapper:
                place.names[place.name] = wrapper.__wrapped__

    def _places(self) -> list[_Place]:
        if self._n_modules != len(sys.modules):
            self._find_aliases()
        homes = [_Place(_globals_of(each.module), each.name, each) for each in self._functions]
        return [*homes, *self._aliases]

    def _find_aliases(self) -> None:
        """Find the libraries that have their own names for the functions, as IPython has for `open`."""
        modules = sys.modules.copy()
        self._n_modules = len(modules)
        originals = _by_id(self._functions)
        for module in modules.keys() - self._searched:
            self._searched.add(module)
            found = _aliases_in(modules[module], originals)
            # A changed global in one of the user's modules would be sent to the jobs.
            if found and module not in _COMPILED and not is_users_module(module):
                self._aliases += found


class _Openers(_Wrappers):
    """Also lets `pickle` find the original of `open`, which Python 3.11 looks for in `io`."""

    def _wrap(self) -> None:
        _OPEN.__module__ = "_io"
        super()._wrap()

    def _restore(self) -> None:
        super()._restore()
        _OPEN.__module__ = _MODULE_OF_OPEN


class _OfOwnModules(_Wrappers):
    """The names that the user's modules have for the functions. A reload may change those names."""

    def _places(self) -> list[_Place]:
        originals = _by_id(self._functions)
        modules = map(sys.modules.get, loaded_own_modules())
        return [place for module in modules for place in _aliases_in(module, originals)]


def _aliases_in(module: object, originals: dict[int, _Function]) -> list[_Place]:
    names: Any = namespace_of(module)
    if originals.keys().isdisjoint(map(id, list(names.values()))):
        return []
    found = ((name, originals.get(id(value))) for name, value in list(names.items()))
    return [_Place(names, name, function) for name, function in found if function is not None]


def _globals_of(module: str) -> Any:
    return namespace_of(sys.modules.get(module))


def _by_id(functions: Collection[_Function]) -> dict[int, _Function]:
    return {id(each): function for function in functions for each in _originals_of(function)}


def _originals_of(function: _Function) -> Iterator[object]:
    """Yield what a module may have imported: the compiled function, or a patch of it, such as a worker's."""
    home = {"os": os.name, "io": "_io", "sqlite3": "_sqlite3"}.get(function.module)
    if home is None:
        return
    for module in home, function.module:
        found = _globals_of(module).get(function.name)
        if issubclass(type(found), _Reporting):
            found = found.__wrapped__
        if found is not None:
            yield found


def _renew_lock() -> None:
    global _lock
    _lock = RLock()  # the thread that held it does not exist in the child


_lock = RLock()
posix.after_fork(_renew_lock)
_of_the_process: Final = _Wrappers([_Function("os", "putenv", _as("os.putenv"))])
_opening: Final = _Openers(_OPENING)
_with_effects: Final = _Wrappers(_WITH_EFFECTS)
_of_own_modules: Final = _OfOwnModules((*_OPENING, *_WITH_EFFECTS))
_avoiding: Final[set[object]] = set()
"""The running `instead_of_hook` blocks."""


@contextlib.contextmanager
def instead_of_hook() -> Iterator[None]:
    """Let the other functions of this module use wrappers during the block, instead of the audit hook."""
    # A worker's patch for its GPUs recognizes its caller, so no wrapper may come between the two.
    is_patched = os.putenv is not _globals_of(os.name)["putenv"] and type(os.putenv) is not _Reporting
    if is_patched or accesses.has_hook():
        yield
        return
    block = object()
    try:
        _avoiding.add(block)
        with _of_the_process.applied():
            yield
    finally:
        _avoiding.discard(block)


def avoids_hook() -> bool:
    """Return whether this process uses wrappers, so that watching costs time even if nothing happens."""
    return bool(_avoiding) and not accesses.has_hook()


def watching_settings(listener: accesses.Listener) -> AbstractContextManager[None]:
    """Act like `accesses.watching`, but report at least the environment variables."""
    if not _avoiding:
        accesses.install_hook()
    return accesses.receiving(listener)


@contextlib.contextmanager
def watching_effects(listener: accesses.EventListener) -> Iterator[None]:
    """Call `listener` with the events of files, programs and connections."""
    if not avoids_hook():
        with accesses.watching_events(listener):
            yield
        return
    with (
        accesses.receiving_events(listener),
        _of_own_modules.applied(),  # the set-up function may be that of an editable package
        _opening.applied(),
        _with_effects.applied(),
        Patches() as patches,
    ):
        for name in ("connect", "connect_ex"):
            patches.add(lambda: socket.socket, name, _reporting_connection)
        yield


def _reporting_connection(original: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(original)
    def connect(self: socket.socket, address: Any) -> Any:
        accesses.audit("socket.connect", (self, address))
        return original(self, address)

    return connect
