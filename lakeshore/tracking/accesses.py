"""Report the files and other inputs that code uses, through Python's audit events.

Libraries that open files in C raise no audit event, so strings in the code that name a file also count.
`lakeshore.tracking.patches` and `lakeshore.tracking.native` report the calls that have no event.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import os
import re
import site
import sys
import threading
from collections.abc import Callable, Container, Iterable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from pathlib import Path
from types import FrameType
from typing import Any, Final, Literal
from urllib.parse import unquote, urlsplit

from lakeshore import settings
from lakeshore.base import posix
from lakeshore.base.file_names import words_of
from lakeshore.ids import NEW_ID_EVENT
from lakeshore.tracking import stamps

Access = Literal[
    "read",
    "write",
    "append",
    "remove",
    "mkdir",
    "look",
    "time",
    "name",
    "argument",
    "database",
    "outside",
    "setting",
    "import's setting",
]
"""The kind of an access.

``look`` checks whether a file exists, and ``time`` asks when it was changed. ``name`` expands a path, which
pandas, pyarrow and polars do before they open it in C. ``argument`` is an existing file that a command names.
``database`` precedes the ``read`` of a SQLite file that may also be written. ``outside`` is an input that is
not a file: the network, another program, a job, or `input`.
``setting`` sets an environment variable, and ``import's setting`` does so during an import."""
Listener = Callable[[Access, str], None]
"""Receives the kind of an access, and the path, the event or the environment variable that it concerns."""
EventListener = Callable[[str, tuple[Any, ...]], None]
"""Receives the name and the arguments of an audit event: https://docs.python.org/3/library/audit_events.html"""

LONGEST_PATH: Final = 1024
"""A string of this length or more is not taken for a path."""
OWN_TREE: Final = ".lakeshore-tree"
"""The directory below which a job of a sweep has its counterpart of each absolute path."""
_REDIRECTION: Final = re.compile(
    r"""(?P<operator>>>|>|\btee\s+(?:-a|--append)\s|\btee\s)\s*(?P<word>"[^"]+"|'[^']+'|[^\s;|&<>()'"]+)""",
    re.ASCII,
)
_OWN_RECORDS: Final = re.compile(r"/lakeshore-(attempts|copies)-|/\.lakeshore-(outputs|files)/")
"""Matches the private directories that a job's process writes to: those of its programs, copies and keys."""
_VERSIONS: Final = re.compile(r"lakeshore-outputs/(?:\w+/)?jobs/\w+/(?:own|fetched)/")
"""Matches the paths that `run.write` and `q.fetch` return if jobs share a key. They are the user's files."""
_PATH_MAX: Final = 4096
_NAME_MAX: Final = 255
_SHARED_MEMORY: Final = "/dev/shm/"  # noqa: S108 - people keep data sets there
_OUTSIDE: Final = frozenset({"socket.connect", "builtins.input", NEW_ID_EVENT})
COMMANDS: Final = {"subprocess.Popen": 1, "os.system": 0, "os.exec": 1, "os.posix_spawn": 1}
"""The events that start a program, each with the index of the command among its arguments."""
COMMAND_ENDED: Final = "lakeshore.command_ended"
"""The event for the end of a program, from `lakeshore.tracking.native`. It has no arguments."""
GLOBS: Final = frozenset({"glob.glob", "pathlib.Path.glob"})
"""The events that precede the listings for a pattern. Their arguments are understood by `glob_of`."""
_READS: Final = frozenset({"os.listdir", "os.scandir", "sqlite3.connect"})
_CHANGES: Final[dict[str, tuple[Access, ...]]] = {
    "os.rename": ("remove", "write"),
    "os.remove": ("remove",),
    "os.rmdir": ("remove",),
    "os.mkdir": ("mkdir",),
    "os.truncate": ("write",),
}
"""For each event, what happens to the paths with which its arguments begin."""
_OTHER_CHANGES: Final = ("os.link", "os.symlink", "os.utime", "os.chmod", "shutil.rmtree")
_UNREPORTED: Final = frozenset(
    {*_OTHER_CHANGES, "socket.getaddrinfo", "http.client.send", COMMAND_ENDED, *GLOBS}
)
"""The events that only an `EventListener` receives."""
_ALL_EVENTS: Final = frozenset(
    {"open", "os.chdir", "os.putenv", *_OUTSIDE, *COMMANDS, *_READS, *_CHANGES, *_UNREPORTED}
)
_READ_OF_CODE: Final = "object.__getattr__"
"""The event for reading a function's ``__code__``. Frames raise it too, so it is only heard on request."""
_heard: Final = set(_ALL_EVENTS)
_REPEATS: Final = "repeated open"
_IMPORTERS: Final = ("importlib", "_frozen_importlib", "pkgutil", "pkg_resources")
"""Modules that list the directories of `sys.path` to find packages. These reads are not data inputs."""
_IMPORTLIB: Final = vars(sys.modules["_frozen_importlib"])
_LOADERS: Final = vars(sys.modules["_frozen_importlib_external"])
WRITING: Final = os.O_WRONLY | os.O_RDWR
_WITHOUT_OLD_CONTENT: Final = os.O_WRONLY | os.O_TRUNC | os.O_EXCL
_OF_FOLDER: Final = getattr(os, "O_DIRECTORY", 0)


@dataclass(slots=True)
class _Pause:
    """An `unobserved` block. A thread that was started in the block may outlive it."""

    is_over: bool = False


_listeners: dict[Listener, Container[str]] = {}
_event_listeners: dict[EventListener, Container[str]] = {}
_wanting_reads: list[Listener | EventListener] = []
shortcuts: dict[tuple[Any, ...], Callable[[], object]] = {}
_set_by_imports: dict[str, str] = {}
"""The environment variables that still have the value which an import gave them."""
_pause: ContextVar[_Pause | None] = ContextVar("lakeshore_unobserved", default=None)
_has_hook = False


@functools.cache
def _prepare() -> None:
    with contextlib.suppress(Exception):  # such as a user without a home directory
        _not_the_users()  # it expands a path itself, which must not be reported
    posix.after_fork(_listeners.clear)
    posix.after_fork(_event_listeners.clear)


def install_hook() -> None:
    """Install the audit hook, unless this process has it."""
    global _has_hook
    _prepare()
    if not _has_hook:
        _has_hook = True
        sys.addaudithook(audit)  # Python cannot remove it again, so it does nothing without a listener


def has_hook() -> bool:
    """Return whether this process has the audit hook."""
    return _has_hook


def watching(listener: Listener, *, needs_repeats: bool = False) -> contextlib.AbstractContextManager[None]:
    """Call `listener` before accesses to the user's files, in any thread. See `add_shortcut` for repeats."""
    install_hook()
    return _listed(listener, _listeners, ("open", _REPEATS) if needs_repeats else _ALL_EVENTS)


def watching_events(
    listener: EventListener, events: Container[str] = _ALL_EVENTS
) -> contextlib.AbstractContextManager[None]:
    """Call `listener` with these events about any file or command, before the listeners of `watching`."""
    install_hook()
    return receiving_events(listener, events)


def receiving(listener: Listener) -> contextlib.AbstractContextManager[None]:
    """Act like `watching` and `skip_reads`, but install no hook. See `lakeshore.tracking.wrapped_calls`."""
    return _listed(listener, _listeners, ())


def receiving_events(
    listener: EventListener, events: Container[str] = _ALL_EVENTS
) -> contextlib.AbstractContextManager[None]:
    """Act like `watching_events`, but install no hook."""
    return _listed(listener, _event_listeners, events)


@contextlib.contextmanager
def _listed(listener: Any, listeners: dict[Any, Container[str]], events: Container[str]) -> Iterator[None]:
    _prepare()
    if "open" in events:
        _wanting_reads.append(listener)
    listeners[listener] = events
    shortcuts.clear()
    if _READ_OF_CODE in events:
        _heard.add(_READ_OF_CODE)
    try:
        yield
    finally:
        shortcuts.clear()
        listeners.pop(listener, None)  # a forked process has none
        skip_reads(listener)
        if _READ_OF_CODE in events and not any(_READ_OF_CODE in each for each in listeners.values()):
            _heard.discard(_READ_OF_CODE)


def add_shortcut(arguments: tuple[Any, ...], shortcut: Callable[[], object]) -> None:
    """Call only `shortcut` when the running ``open`` event is repeated, as for each line of a log.

    This lasts until the listeners or the working directory change, or `shortcuts` is cleared.
    """
    if not any(_REPEATS in wanted for wanted in tuple(_listeners.values())):
        shortcuts[arguments] = shortcut


def skip_reads(listener: Listener | EventListener) -> None:
    """Declare that a listener needs no further reads, except those of imports. It may still get them.

    Reporting a read takes longer than reading a small file, and a data set may have millions of them.
    """
    if listener in _wanting_reads:
        _wanting_reads.remove(listener)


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
    return bool(_listeners or _event_listeners) and not is_unobserved()


def is_unobserved() -> bool:
    """Return whether this thread is in an `unobserved` block."""
    pause = _pause.get()
    return pause is not None and not pause.is_over


def report(access: Access, subject: str) -> None:
    """Tell all listeners about an access."""
    if not is_watched():
        return
    for listener in tuple(_listeners):  # another thread may remove its own meanwhile
        listener(access, subject)


def is_tracking_itself(caller: FrameType) -> bool:
    """Return whether a call comes from this package, which looks at files in order to report them."""
    return caller.f_globals is globals() or caller.f_globals is vars(stamps)


def audit(event: str, arguments: tuple[Any, ...], events: Container[str] = _heard) -> None:
    """Report an audit event to the listeners. This is the hook for `sys.addaudithook`."""
    # Every call of `id` gets here. `events` is a parameter because Python sets the globals to None at exit.
    if event not in events:
        return
    if not (_listeners or _event_listeners):
        return
    try:
        if event == "open" and (shortcut := shortcuts.get(arguments)):
            shortcut()
            return
        if event == "os.chdir":
            shortcuts.clear()
            return
        caller = sys._getframe(1)
        while caller.f_globals.get("__name__") == "lakeshore.job_files.patches" and caller.f_back:
            caller = caller.f_back
        if event == "open" and not (_wanting_reads or arguments[2] & WRITING):
            # An ``import`` holds a lock, which is much faster to rule out than its frames.
            may_import = _IMPORTLIB.get("_module_locks", True) or caller.f_globals is _LOADERS
            if not (may_import and is_importing()):
                return
        if is_tracking_itself(caller) or is_unobserved():
            return
        for listener, wanted in _event_listeners.copy().items():
            try:
                if event in wanted:
                    listener(event, arguments)
            except Exception:  # noqa: BLE001, S112 - the other listeners still need the event
                continue
        if event in _UNREPORTED or event == _READ_OF_CODE:
            return
        if event == "os.putenv":
            _report_setting(*map(os.fsdecode, arguments))
        elif event in _OUTSIDE:
            report("outside", event)
        elif event in COMMANDS:
            report("outside", event)
            _report_command(arguments[COMMANDS[event]])
        elif event in _CHANGES:
            _report_change(event, arguments)
        elif _listeners:
            is_import = str(caller.f_globals.get("__name__")).startswith(_IMPORTERS)
            _report_file(event, arguments, is_import=is_import)
    except Exception:  # noqa: BLE001 - it would be raised by the user's call, and `suppress` is too slow
        return


def _report_setting(name: str, value: str) -> None:
    if is_importing() and os.environ.get(name) == value and _set_by_imports.get(name) != value:
        return  # PyTorch, for example, assigns the user's own value again
    # `mock.patch.dict`, which Datasets uses, ends by setting every variable again.
    if is_importing() or _set_by_imports.get(name) == value:
        _set_by_imports[name] = value
        report("import's setting", name)
    else:
        _set_by_imports.pop(name, None)
        report("setting", name)


def set_by_imports() -> list[str]:
    """Return the environment variables that still have the value which an observed import gave them."""
    return [name for name, value in _set_by_imports.copy().items() if os.environ.get(name) == value]


def texts_of(command: Any) -> list[str]:
    """Return the arguments of the command in one of the events of `COMMANDS`."""
    if isinstance(command, (str, bytes, os.PathLike)):
        command = [command]
    return [os.fsdecode(argument) for argument in command]


def redirections_in(texts: Iterable[str]) -> Iterator[tuple[str, bool]]:
    """Yield each path to which a shell command may send output, and whether it appends to that file."""
    for match in _REDIRECTION.finditer(" ".join(texts)):
        path = os.path.expanduser(match["word"].strip("'\""))  # noqa: PTH111 - it raises no error
        yield path, match["operator"] == ">>" or "-a" in match["operator"]


def glob_of(event: str, arguments: tuple[Any, ...]) -> tuple[str, str]:
    """Return the absolute directory and the last part of the pattern in one of the events of `GLOBS`."""
    parts = arguments[:1] if event == "glob.glob" else arguments
    folder, pattern = os.path.split(os.path.join(*map(os.fsdecode, parts)))  # noqa: PTH118 - keeps a last "/"
    return os.path.abspath(folder), pattern  # noqa: PTH100 - without resolving links


def database_of(given: Any) -> tuple[str, str]:
    """Return the path and the options in the argument of ``sqlite3.connect``, which may be a URI."""
    path, _, options = os.fsdecode(given).partition("?")
    if path.startswith("file:"):
        path = unquote(urlsplit(path).path)
    return path, options


def _report_command(command: Any) -> None:
    """Report the files that a command names, and the directories in which it expands a pattern."""
    texts = texts_of(command)
    for path in named_in(texts):
        report("argument", path)
    for word in words_of(" ".join(texts)):
        if "*" in word:
            folder = Path(word.strip("'\"")).parent.absolute()
            if is_users_file(str(folder)) and folder.is_dir():
                report("read", str(folder))


def _report_change(event: str, arguments: tuple[Any, ...]) -> None:
    if event != "os.truncate" and arguments[-1] not in (-1, None):
        return  # the path is relative to a descriptor, as in `shutil.rmtree`
    for access, target in zip(_CHANGES[event], arguments, strict=False):
        path = absolute(target)
        if is_users_file(path):
            report(access, path)


def _report_file(event: str, arguments: tuple[Any, ...], *, is_import: bool) -> None:
    target = arguments[0]
    flags = arguments[2] if event == "open" else os.O_RDONLY
    if isinstance(target, int):  # a descriptor, whose file was reported when it was opened
        return
    if is_in_packages(target):
        return
    if target is None:  # `os.listdir()` without an argument
        target = "."
    options = ""
    if event == "sqlite3.connect" and os.fsdecode(target).startswith("file:"):  # a plain name may have a "?"
        target, options = database_of(target)
        if "mode=memory" in options:
            return
    path = absolute(target)
    if is_import:
        # An import depends only on the module's source, whether it reads that or the cached bytecode.
        if event != "open" or flags & WRITING:
            return
        if path.endswith(".pyc"):
            path = importlib.util.source_from_cache(path)
    if not is_users_file(path):
        return
    if "mode=ro" in options:  # any change is another program's, and may only reach the write-ahead log
        report("read", f"{path}-wal")
    elif event == "sqlite3.connect":  # whether it writes is only known afterwards
        report("database", path)
    for access in accesses_of(flags):
        for listener in tuple(_listeners):
            listener(access, path)


def absolute(given: Any) -> str:
    """Return what `os.path.abspath` would, several times as fast."""
    name = given if type(given) is str else os.fsdecode(given)
    if os.sep != "/" or name.startswith("/"):
        return os.path.abspath(name)  # noqa: PTH100 - without resolving links
    return os.path.normpath(f"{os.getcwd().rstrip('/')}/{name}")  # noqa: PTH109 - faster


def accesses_of(flags: int) -> list[Access]:
    """Return what opening a file with these flags of `os.open` amounts to."""
    found: list[Access] = []
    if flags & _OF_FOLDER:
        return found
    if not flags & _WITHOUT_OLD_CONTENT:
        found.append("read")
    if flags & WRITING:
        found.append("append" if flags & os.O_APPEND else "write")
    return found


def is_in_background() -> bool:
    """Return whether this is one of lakeshore's threads, such as a worker, which run beside any statement.

    Other threads may work for the statement, so their accesses count as its own.
    """
    return threading.current_thread().name.startswith("lakeshore-")


def is_importing() -> bool:
    """Return whether this thread is importing a module."""
    frame = sys._getframe().f_back
    # Reading `f_code` instead would raise an audit event for each frame.
    while frame is not None and frame.f_globals is not _IMPORTLIB and frame.f_globals is not _LOADERS:
        frame = frame.f_back
    return frame is not None


@functools.cache
def _not_the_users() -> re.Pattern[str]:
    """Return the pattern of the directories of the system, of packages and of caches. The innermost wins."""
    # The rest of ~/Library may have the user's data, such as the folders of Dropbox, OneDrive and iCloud.
    of_macos = ("Caches", "Fonts", "Jupyter", "Keychains", "Logs", "Preferences", "Python")
    caches = (".cache", ".config", ".ipython", ".matplotlib", *(f"Library/{name}" for name in of_macos))
    libraries = (Path(os.__file__).parent, *site.getsitepackages(), site.getusersitepackages())
    configured = filter(None, map(os.getenv, ("IPYTHONDIR", "MPLCONFIGDIR")))
    own = (Path(__file__).parents[1], settings.read().home, *configured)
    system = ("/etc", "/usr/share", "/usr/lib", "/System")
    folders = (*map(Path.home().joinpath, caches), *libraries, *own, *system)
    prefixes = sorted((re.escape(f"{each}".rstrip(os.sep) + os.sep) for each in folders), reverse=True)
    return re.compile("|".join([r".*/(?:site-packages|ipykernel_\d+)/", *prefixes]), re.DOTALL)


def _working_folder() -> str:
    """Return the working directory with a final separator, or an empty string if it has been removed."""
    try:
        return os.getcwd().rpartition(OWN_TREE)[2] + os.sep  # noqa: PTH109 - faster
    except OSError:
        return ""


_real_folder = functools.lru_cache(maxsize=1024)(lambda path: os.path.realpath(path) + os.sep)


def _is_of_project(path: str, excluded: str) -> bool:
    """Return whether a path in an excluded directory belongs to a project that is there.

    A notebook in ``~/.cache/thesis/notebooks`` has all of ``~/.cache/thesis``, but no other cache.
    """
    top = excluded + path.removeprefix(excluded).partition(os.sep)[0]
    working = _working_folder()
    return working.startswith(_real_folder(top)) or (working == excluded and Path(working) != settings.home())


def _can_be_path(text: str) -> bool:
    """Return False for a text that names no file anywhere. ``HTML(page)`` tries its argument as a path."""
    if "\0" in text or len(text) > _PATH_MAX:
        return False
    return len(text) <= _NAME_MAX or all(len(name) <= _NAME_MAX for name in text.split(os.sep))  # noqa: PTH206 - faster


def is_in_packages(given: object) -> bool:
    """Return whether a path is evidently that of an installed file, of which an import opens thousands.

    This is a shortcut for `is_users_file`, which needs a normalized path.
    """
    if type(given) is not str or "/site-packages/" not in given:
        return False
    return not (".." in given or given.startswith(_SHARED_MEMORY) or "/site-packages/" in _working_folder())


def is_users_file(path: str) -> bool:
    """Return whether a file may be the user's data or code, rather than a system, package or cache file."""
    if not _can_be_path(path) or "/__pycache__" in path:
        return False
    if path.startswith(_SHARED_MEMORY) or _VERSIONS.search(path):
        return True
    path = path.rpartition(OWN_TREE)[2] + os.sep
    if path.startswith(("/proc/", "/sys/", "/dev/")) or _OWN_RECORDS.search(path):
        return False
    excluded = _not_the_users().match(path)
    return excluded is None or _is_of_project(path, excluded[0])


def named_in(texts: Iterable[str]) -> set[str]:
    """Return the existing files that these strings name, either as a whole or in one of their words."""
    words: set[str] = set()
    for text in texts:
        if len(text) < LONGEST_PATH:
            words.update(word.strip("'\"") for word in (text, *words_of(text)))
    files = set()
    for word in words:
        if not word or "\0" in word:
            continue
        # `os.path` raises no error for a word that cannot be a path, unlike `pathlib`.
        path = os.path.abspath(os.path.expanduser(word))  # noqa: PTH100, PTH111 - as above
        if os.path.isfile(path) and is_users_file(path):  # noqa: PTH113 - as above
            files.add(path)
    return files
