"""Track the files that code reads and writes through Python's audit events, and detect changes to them.

Libraries that open files in C raise no audit event, so strings in the code that name a file also count.
"""

from __future__ import annotations

import contextlib
import functools
import genericpath
import importlib.util
import os
import site
import stat
import sys
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Final, Literal

from blake3 import blake3

from lakeshore import settings
from lakeshore.ids import NEW_ID_EVENT

Access = Literal["read", "write", "append", "look", "name", "outside", "setting", "import's setting"]
"""The kind of an access.

``look`` checks whether a file exists. ``name`` expands a path, which pandas, pyarrow and polars do before
they open it in C. ``outside`` is an input that is not a file: the network, another program, a job, or
`input`. ``setting`` sets an environment variable, and ``import's setting`` does so during an import."""
Stamp = list[Any]
"""A file's size, modification time and digest (which may be None), or ``[]`` for a missing file."""

_OUTSIDE: Final = frozenset({"socket.connect", "builtins.input", NEW_ID_EVENT})
_COMMANDS: Final = {"subprocess.Popen": 1, "os.system": 0, "os.exec": 1, "os.posix_spawn": 1}
"""The events that start a program, each with the index of the command among its arguments."""
_READS: Final = frozenset({"os.listdir", "os.scandir", "sqlite3.connect"})
_EVENTS: Final = frozenset({"open", "os.rename", "os.putenv", *_OUTSIDE, *_COMMANDS, *_READS})
_IMPORTERS: Final = ("importlib", "_frozen_importlib", "pkgutil", "pkg_resources")
"""Modules that list the directories of `sys.path` to find packages. These reads are not data inputs."""
_LONGEST_PATH: Final = 1024
_CLUTTER: Final = (".", "__pycache__")
"""Prefixes of the directory entries that editors and Python create."""

_listeners: list[Callable[[Access, str], None]] = []


@functools.cache
def _install() -> None:
    sys.addaudithook(_audit)  # it cannot be removed again
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=_listeners.clear)


@contextlib.contextmanager
def watching(listener: Callable[[Access, str], None]) -> Iterator[None]:
    """Call `listener` before each access to one of the user's files, in any thread."""
    _install()
    _listeners.append(listener)
    try:
        yield
    finally:
        with contextlib.suppress(ValueError):  # in a forked process
            _listeners.remove(listener)


def _report(access: Access, path: str) -> None:
    for listener in _listeners:
        listener(access, path)


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if not _listeners or event not in _EVENTS:  # in this order: at exit, Python sets both to None
        return
    frame = sys._getframe(1)
    if frame.f_globals is globals():  # `stamp` is reading the file
        return
    is_import = str(frame.f_globals.get("__name__")).startswith(_IMPORTERS)
    with contextlib.suppress(Exception):  # an error here would be raised by the user's call
        for access, path in _accesses(event, arguments, is_import=is_import):
            _report(access, path)


def _accesses(event: str, arguments: tuple[Any, ...], *, is_import: bool) -> Iterator[tuple[Access, str]]:
    if event == "os.putenv":
        yield "import's setting" if is_importing() else "setting", os.fsdecode(arguments[0])
        return
    if event in _OUTSIDE or event in _COMMANDS:
        yield "outside", event
        command = arguments[_COMMANDS[event]] if event in _COMMANDS else ()
        words = [command] if isinstance(command, (str, bytes, os.PathLike)) else command
        texts = list(map(os.fsdecode, words))
        patterns = (Path(word.strip("'\"")) for text in texts for word in text.split() if "*" in word)
        folders = (str(each.parent.absolute()) for each in patterns if each.parent.is_dir())
        yield from (("read", path) for path in (*named_in(texts), *filter(is_users, folders)))
        return
    target = arguments[1] if event == "os.rename" else arguments[0]
    if isinstance(target, int) or (is_import and event != "open"):
        return
    path = os.path.abspath(os.fsdecode("." if target is None else target))  # noqa: PTH100 - without resolving links
    flags = arguments[2] if event == "open" else os.O_WRONLY if event == "os.rename" else os.O_RDONLY
    if is_import:
        if flags & (os.O_WRONLY | os.O_RDWR):
            return
        path = importlib.util.source_from_cache(path) if path.endswith(".pyc") else path
    if is_users(path) and not flags & getattr(os, "O_DIRECTORY", 0):
        if not flags & (os.O_WRONLY | os.O_TRUNC | os.O_EXCL):
            yield "read", path
        if flags & (os.O_WRONLY | os.O_RDWR):
            yield "append" if flags & os.O_APPEND else "write", path


@functools.cache
def report_looks() -> None:
    """Patch the functions that check a file without raising an audit event, so that they are tracked too."""

    def reporting(ask: Callable[..., Any], access: Access) -> Callable[..., Any]:
        @functools.wraps(ask)
        def replacement(*args: Any, **kwargs: Any) -> Any:
            if _listeners and args and sys._getframe(1).f_globals is not globals():
                with contextlib.suppress(Exception):  # the original function reports an invalid path
                    given = ask(args[0]) if access == "name" else args[0]
                    if is_users(path := os.path.abspath(os.fsdecode(given))) and not is_importing():  # noqa: PTH100
                        _report(access, path)
            return ask(*args, **kwargs)

        return replacement

    asks: dict[str, Access] = {"exists": "look", "isfile": "look", "isdir": "look", "getsize": "read"}
    for name, access in asks.items():
        replacement = reporting(getattr(os.path, name), access)
        for owner in (os.path, genericpath):  # the second is where a pickle finds it
            setattr(owner, name, replacement)
    os.path.expanduser = reporting(os.path.expanduser, "name")
    for name in ("exists", "is_file", "is_dir"):
        setattr(Path, name, reporting(getattr(Path, name), "look"))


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


def is_users(path: str) -> bool:
    """Return whether a file may be the user's data or code, rather than a system, package or cache file."""
    is_shared_memory = path.startswith("/dev/shm/")  # noqa: S108 - people keep data sets there
    is_code_cache = "/site-packages/" in path or "/__pycache__" in path or "/ipykernel_" in path
    return is_shared_memory or not (is_code_cache or (path + os.sep).startswith(_not_the_users()))


def named_in(texts: Iterable[str]) -> set[str]:
    """Return the existing files that these strings name, either as a whole or in one of their words."""
    candidates = {
        word.strip("'\"") for text in texts if len(text) < _LONGEST_PATH for word in (text, *text.split())
    }
    paths = (os.path.abspath(os.path.expanduser(word)) for word in candidates if word and "\0" not in word)  # noqa: PTH100, PTH111
    return {path for path in paths if os.path.isfile(path) and is_users(path)}  # noqa: PTH113 - it raises no error


def stamp(path: str, most: float) -> Stamp:
    """Return a file's stamp, with a digest if it is at most `most` bytes. For a directory, hash its names."""
    try:
        found = os.stat(path)  # noqa: PTH116 - as below
        if stat.S_ISDIR(found.st_mode):
            names = (name for name in os.listdir(path) if not name.startswith(_CLUTTER))  # noqa: PTH208
            listing = os.fsencode("\0".join(sorted(name for name in names if not name.endswith(".ipynb"))))
            return [0, None, blake3(listing).digest(16)]
        digest = None
        if stat.S_ISREG(found.st_mode) and found.st_size <= most:
            content = blake3()
            with open(path, "rb") as file:  # noqa: PTH123 - `_audit` knows this module by the caller's frame
                while piece := file.read(1 << 20):
                    content.update(piece)
            digest = content.digest(16)
    except OSError:
        return []
    return [found.st_size, found.st_mtime_ns, digest]


def has_changed(path: str, before: Stamp) -> bool:
    """Return whether a file differs from its stamp. Rewriting the same content does not count."""
    now = stamp(path, -1 if not before or before[2] is None else before[0])
    if not now or not before:
        return now != before
    return bool(now[:2] != before[:2] if before[2] is None else now[2] != before[2])
