"""Report the files and other inputs that code uses, through Python's audit events.

Libraries that open files in C raise no audit event, so strings in the code that name a file also count.
`lakeshore.tracking.patches` reports the calls for which Python has no event.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import os
import site
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Any, Final, Literal

from lakeshore import posix, settings
from lakeshore.ids import NEW_ID_EVENT
from lakeshore.tracking import stamps

Access = Literal[
    "read", "write", "append", "look", "name", "outside", "entropy", "setting", "import's setting"
]
"""The kind of an access.

``look`` checks whether a file exists. ``name`` expands a path, which pandas, pyarrow and polars do before
they open it in C. ``outside`` is an input that is not a file: the network, another program, a job, or
`input`. ``entropy`` takes random bytes from the system. ``setting`` sets an environment variable, and
``import's setting`` does so during an import."""
Listener = Callable[[Access, str], None]
"""Receives the kind of an access, and the path, the event or the environment variable that it concerns."""
EventListener = Callable[[str, tuple[Any, ...]], None]
"""Receives the name and the arguments of an audit event: https://docs.python.org/3/library/audit_events.html"""

LONGEST_PATH: Final = 1024
"""A string of this length or more is not taken for a path."""
_OUTSIDE: Final = frozenset({"socket.connect", "builtins.input", NEW_ID_EVENT})
COMMANDS: Final = {"subprocess.Popen": 1, "os.system": 0, "os.exec": 1, "os.posix_spawn": 1}
"""The events that start a program, each with the index of the command among its arguments."""
_READS: Final = frozenset({"os.listdir", "os.scandir", "sqlite3.connect"})
_EVENTS: Final = frozenset({"open", "os.rename", "os.putenv", *_OUTSIDE, *COMMANDS, *_READS})
_CHANGES: Final = frozenset({"os.remove", "os.rmdir", "os.mkdir", "os.truncate", "os.link", "os.symlink"})
"""The events that only an `EventListener` receives."""
_ALL_EVENTS: Final = _EVENTS | _CHANGES
_IMPORTERS: Final = ("importlib", "_frozen_importlib", "pkgutil", "pkg_resources")
"""Modules that list the directories of `sys.path` to find packages. These reads are not data inputs."""
_WRITING: Final = os.O_WRONLY | os.O_RDWR
_WITHOUT_OLD_CONTENT: Final = os.O_WRONLY | os.O_TRUNC | os.O_EXCL
_OF_FOLDER: Final = getattr(os, "O_DIRECTORY", 0)


@dataclass(slots=True)
class _Pause:
    """An `unobserved` block. A thread that was started in the block may outlive it."""

    is_over: bool = False


_listeners: list[Listener] = []
_event_listeners: list[EventListener] = []
_pause: ContextVar[_Pause | None] = ContextVar("lakeshore_unobserved", default=None)


@functools.cache
def _install() -> None:
    with contextlib.suppress(Exception):  # such as a user without a home directory
        _not_the_users()  # it expands a path itself, which must not be reported
    sys.addaudithook(_audit)  # Python cannot remove it again, so it does nothing without a listener
    posix.after_fork(_listeners.clear)
    posix.after_fork(_event_listeners.clear)


def watching(listener: Listener) -> contextlib.AbstractContextManager[None]:
    """Call `listener` before each access to one of the user's files, in any thread."""
    return _listed(listener, _listeners)


def watching_events(listener: EventListener) -> contextlib.AbstractContextManager[None]:
    """Call `listener` with each event about any file or command, before the listeners of `watching`."""
    return _listed(listener, _event_listeners)


@contextlib.contextmanager
def _listed(listener: Any, listeners: list[Any]) -> Iterator[None]:
    _install()
    listeners.append(listener)
    try:
        yield
    finally:
        with contextlib.suppress(ValueError):  # in a forked process
            listeners.remove(listener)


@contextlib.contextmanager
def unobserved() -> Iterator[None]:
    """Hide this thread's accesses in the block from all listeners.

    Threads and thread pools inherit the context of a job, so there the block also covers the work that it
    passes to them.
    """
    pause = _Pause()
    token = _pause.set(pause)
    try:
        yield
    finally:
        pause.is_over = True
        _pause.reset(token)


def is_watched() -> bool:
    """Return whether a listener receives this thread's accesses."""
    pause = _pause.get()
    return bool(_listeners or _event_listeners) and (pause is None or pause.is_over)


def report(access: Access, subject: str) -> None:
    """Tell all listeners about an access."""
    if not is_watched():
        return
    for listener in tuple(_listeners):  # another thread may remove its own meanwhile
        listener(access, subject)


def is_tracking_itself(caller: FrameType) -> bool:
    """Return whether a call comes from this package, which looks at files in order to report them."""
    return caller.f_globals is globals() or caller.f_globals is vars(stamps)


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    # In this order: at exit, Python sets all three to None.
    if not (_listeners or _event_listeners) or event not in _ALL_EVENTS:
        return
    with contextlib.suppress(Exception):  # an error here would be raised by the user's call
        caller = sys._getframe(1)
        if is_tracking_itself(caller) or not is_watched():
            return
        for listener in tuple(_event_listeners):
            with contextlib.suppress(Exception):  # the other listeners still need the event
                listener(event, arguments)
        if event in _CHANGES:
            return
        if event == "os.putenv":
            _report_setting(os.fsdecode(arguments[0]))
        elif event in _OUTSIDE:
            report("outside", event)
        elif event in COMMANDS:
            report("outside", event)
            _report_command(arguments[COMMANDS[event]])
        else:
            is_import = str(caller.f_globals.get("__name__")).startswith(_IMPORTERS)
            _report_file(event, arguments, is_import=is_import)


def _report_setting(name: str) -> None:
    if is_importing():
        report("import's setting", name)
    else:
        report("setting", name)


def _report_command(command: Any) -> None:
    """Report the files that a command names, and the directories in which it expands a pattern."""
    if isinstance(command, (str, bytes, os.PathLike)):
        command = [command]
    texts = [os.fsdecode(argument) for argument in command]
    for path in named_in(texts):
        report("read", path)
    for word in " ".join(texts).split():
        if "*" in word:
            folder = Path(word.strip("'\"")).parent.absolute()
            if folder.is_dir() and is_users_file(str(folder)):
                report("read", str(folder))


def _report_file(event: str, arguments: tuple[Any, ...], *, is_import: bool) -> None:
    target = arguments[0]
    flags = os.O_RDONLY
    if event == "open":
        flags = arguments[2]
    elif event == "os.rename":
        target = arguments[1]
        flags = os.O_WRONLY
    if isinstance(target, int):  # a descriptor, whose file was reported when it was opened
        return
    if target is None:  # `os.listdir()` without an argument
        target = "."
    path = os.path.abspath(os.fsdecode(target))  # noqa: PTH100 - without resolving links
    if is_import:
        # An import depends only on the module's source, whether it reads that or the cached bytecode.
        if event != "open" or flags & _WRITING:
            return
        if path.endswith(".pyc"):
            path = importlib.util.source_from_cache(path)
    if not is_users_file(path) or flags & _OF_FOLDER:
        return
    if not flags & _WITHOUT_OLD_CONTENT:
        report("read", path)
    if flags & _WRITING:
        report("append" if flags & os.O_APPEND else "write", path)


def is_in_background() -> bool:
    """Return whether this is one of lakeshore's threads, such as a worker, which run beside any statement.

    Other threads may work for the statement, so their accesses count as its own.
    """
    return threading.current_thread().name.startswith("lakeshore-")


def is_importing() -> bool:
    """Return whether this thread is importing a module."""
    frame = sys._getframe().f_back
    while frame is not None and not frame.f_code.co_filename.startswith("<frozen importlib"):
        frame = frame.f_back
    return frame is not None


@functools.cache
def _not_the_users() -> tuple[str, ...]:
    home = Path.home()
    caches = (home / name for name in (".cache", ".config", ".ipython", ".matplotlib", "Library"))
    libraries = (Path(os.__file__).parent, *site.getsitepackages(), site.getusersitepackages())
    configured = filter(None, map(os.getenv, ("IPYTHONDIR", "MPLCONFIGDIR")))
    own = (Path(__file__).parents[1], settings.read().home, *configured)
    system = ("/proc", "/sys", "/dev", "/etc", "/usr/share", "/usr/lib", "/System")
    return tuple(f"{folder}".rstrip(os.sep) + os.sep for folder in (*caches, *libraries, *own, *system))


def is_users_file(path: str) -> bool:
    """Return whether a file may be the user's data or code, rather than a system, package or cache file."""
    if path.startswith("/dev/shm/"):  # noqa: S108 - people keep data sets there
        return True
    if "/site-packages/" in path or "/__pycache__" in path or "/ipykernel_" in path:
        return False
    return not (path + os.sep).startswith(_not_the_users())


def named_in(texts: Iterable[str]) -> set[str]:
    """Return the existing files that these strings name, either as a whole or in one of their words."""
    words: set[str] = set()
    for text in texts:
        if len(text) < LONGEST_PATH:
            words.update(word.strip("'\"") for word in (text, *text.split()))
    files = set()
    for word in words:
        if not word or "\0" in word:
            continue
        # `os.path` raises no error for a word that cannot be a path, unlike `pathlib`.
        path = os.path.abspath(os.path.expanduser(word))  # noqa: PTH100, PTH111 - as above
        if os.path.isfile(path) and is_users_file(path):  # noqa: PTH113 - as above
            files.add(path)
    return files
