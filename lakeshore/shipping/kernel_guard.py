"""`FileGuard`: ask the relay for a file before this process uses it.

Programs run this file through `lakeshore.tracking.startup`, so it must work on Python 3.8 without lakeshore.
Unlike the listeners of `lakeshore.tracking`, it can fail a call, and keeps working in forked processes.
"""

# ruff: noqa: PTH100, PTH108, PTH115, PTH120, PTH123 - `pathlib` calls the replaced functions

from __future__ import annotations

import contextlib
import errno
import functools
import json
import os
import pathlib
import re
import stat
import sys
import time
import zlib
from collections.abc import Callable, Iterator, Sequence
from importlib.machinery import ModuleSpec, PathFinder
from typing import Any, Final, Literal, NamedTuple

VARIABLE: Final = "LAKESHORE_KERNEL_FILES"
"""The environment variable with the kernel's directory, which has the `INDEX` and a link to the `KEEPER`."""
INDEX: Final = "files.json"
KEEPER: Final = "calls"
TARGET_PREFIX: Final = ".lakeshore-unsent-"
_COMMANDS: Final = {"subprocess.Popen": 1, "os.system": 0}
_IMPORTERS: Final = re.compile("importlib|pkgutil|pkg_resources")
"""These list every directory of `sys.path`. `find_spec` provides what an import needs."""
_PATH_MODULES: Final = frozenset("os posixpath genericpath pathlib glob shutil importlib lakeshore".split())  # noqa: SIM905
"""These build paths for their own use, which the other hooks see."""
_UNUSABLE: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff]")
"""The same as `lakeshore.base.file_names.UNUSABLE`."""
_RETRY_SECONDS: Final = 0.5
LISTED_BYTES: Final = 50 * 1024 * 1024
"""A larger file is not sent merely because code goes through its large directory."""
UNSENT: Final = (
    "some files, such as {}, have not been sent to the host yet. Python gets them on demand, but a library "
    "that opens files in C may not find them. To send them, write their paths, their directory or a pattern "
    "as a string in a cell."
)

Need = Literal["look", "import", "read", "list", "remove", "tree", "write"]
"""What is about to happen to a path. With ``tree``, code that cannot be observed may read all of it."""
_NEEDS: Final[dict[str, Need]] = {
    "open": "read",
    "sqlite3.connect": "read",
    "os.truncate": "read",
    "os.chmod": "look",
    "os.chdir": "look",
    "os.listdir": "list",
    "os.scandir": "list",
    "shutil.rmtree": "remove",
    "os.rename": "tree",
    "os.link": "read",
}
_open = os.open
_stat = os.stat
_scandir = os.scandir


class Index(NamedTuple):
    """What the host knows about the user's machine. All keys are paths on the host.

    Attributes
    ----------
    folder, top : str
        The counterpart of the notebook's directory, and the directory in which every path has one.
    known : dict
        Whether a path is up to date, apart from placeholders. The nearest entry above a path applies to it.
    withheld : dict
        Why a path is not sent.
    above : dict
        The `digest` of each name in the directories above the notebook's.
    packages : dict
        The directory from which each editable package is imported, by its name.
    local : list of str
        The notebook's directory and the home directory on the user's machine.
    """

    folder: str
    top: str
    known: dict[str, bool]
    withheld: dict[str, str]
    above: dict[str, list[int]]
    packages: dict[str, str]
    local: list[str]

    def tracks(self, path: str) -> bool:
        """Return whether the kernel has been told about a path."""
        return bool(self.known.get(path) or self.known.get(os.path.dirname(path)))


def digest(entry: str) -> int:
    """Return a number by which the host can tell that a name is absent, without learning the others."""
    return zlib.crc32(os.fsencode(entry))


def is_within(path: str, folder: str) -> bool:
    """Return whether a path is a directory, or is below it."""
    return f"{path}/".startswith(f"{folder}/")


def is_placeholder(path: str) -> bool:
    """Return whether a path is a placeholder to which no program has written."""
    try:
        return os.readlink(path).startswith(TARGET_PREFIX) and not os.access(path, os.F_OK)
    except (OSError, ValueError):
        return False


def _stat_of(placeholder: str) -> os.stat_result:
    """Return the status of the file that a placeholder stands for. The depot has put it into the target."""
    link = _stat(placeholder, follow_symlinks=False)
    label = re.search(r"-(\d+)-(\d+)$", os.readlink(placeholder))
    if label is None:
        return _stat(placeholder)
    size_bytes, time_ns = map(int, label.groups())
    times = {f"st_{kind}time": time_ns / 1e9 for kind in "amc"}
    times.update({f"st_{kind}time_ns": time_ns for kind in "amc"})
    fields = (stat.S_IFREG | 0o644, *link[1:6], size_bytes, *[time_ns // 10**9] * 3)
    return os.stat_result(fields, times)


def _is_folder(path: str) -> bool:
    return os.access(f"{path}/", os.F_OK)


def _path_of(given: Any) -> str:
    """Return an absolute path, or an empty string for a descriptor or an invalid argument."""
    try:
        path = os.path.abspath(os.fsdecode("." if given is None else given))
    except (TypeError, OSError):
        return ""
    return "" if _UNUSABLE.search(path) else path


class FileGuard:
    """The guard of one process. It asks for nothing while `is_exempt` returns True."""

    def __init__(self, kernel_folder: str, is_exempt: Callable[[], bool] = bool) -> None:
        self._kernel_folder = kernel_folder
        self._is_exempt = is_exempt
        self._index = Index("\0", "\0", {}, {}, {}, {}, [])
        self._stamp = b""
        self._near: tuple[str, ...] = ()
        self._answered: set[tuple[Need, str]] = set()
        self._listed: set[str] = set()
        self._said: set[str] = set()
        self._explained: set[str] = set()
        self._refresh()

    def begin_cell(self) -> None:
        """Take note of what was sent with a cell."""
        self._answered.clear()
        self._listed.clear()
        self._said.clear()
        self._refresh()

    def _refresh(self) -> None:
        with contextlib.suppress(OSError):
            revalidate(self._kernel_folder)
            with open(f"{self._kernel_folder}/{INDEX}", "rb") as file:
                stamp = file.readline()
                if stamp == self._stamp:
                    return
                index = self._index = Index(*json.load(file))
            self._near = (index.top, *(path for path in index.known if not is_within(path, index.top)))
            for path in {*index.known, *index.above} if self._stamp else ():
                revalidate(path)
                sys.path_importer_cache.pop(path, None)
            self._stamp = stamp

    # What to ask for

    def provide(self, need: Need, path: str) -> None:
        """Make a path like its counterpart, or raise `OSError`."""
        index = self._index
        if not path.startswith(self._near):
            self._explain_absolute(path)
            return
        if path.startswith(self._kernel_folder) or (need, path) in self._answered:
            return
        nearest = path
        while nearest and nearest not in index.known and nearest not in index.withheld:
            nearest = nearest.rpartition("/")[0]
        is_known = index.known.get(nearest, not is_within(path, index.top))
        rest = path[len(nearest or os.path.commonpath([path, index.folder])) :]
        if need == "write":
            self._explain_outside(path)
        elif nearest in index.withheld and index.known.get(nearest, True):
            self._explain_withheld(need, path, index.withheld[nearest])
        elif is_placeholder(path):
            # Code that examines each entry of a listing must not wait for files that it will never open.
            self._ask(need, path, waits=need != "look" or os.path.dirname(path) not in self._listed)
        elif "/." in rest or "__pycache__" in rest:
            return
        elif _is_folder(path) or (need == "list" and not is_known):
            self._provide_folder(need, path, is_known=is_known)
        elif not is_known:
            may_exist = self._may_exist(path)
            if may_exist or need != "import":
                self._ask(need, path, waits=may_exist)

    def _provide_folder(self, need: Need, path: str, *, is_known: bool) -> None:
        is_inner = not is_within(self._index.folder, path)
        if need in ("list", "remove", "tree"):
            self._listed.add(path)
            if not is_known:
                self._ask(need, path, waits=self._may_exist(path))
            elif is_inner and self._lacks(path, is_deep=need != "list"):
                self._ask(need, path, waits=need == "tree")
            elif need == "tree" and path == self._index.folder and self._lacks(path, is_deep=True):
                self.say(
                    "some files of the notebook's directory have not been sent, so this command sees them as "
                    "broken links. To send them, name them or their directories in the command."
                )
            if need == "list":
                self._explain_unsent(path)
            for each, reason in self._index.withheld.items():
                folder, _, entry = each.rpartition("/")
                if need == "list" and folder == path and not entry.startswith("."):
                    self._explain_withheld("look", each, reason)

    def _lacks(self, folder: str, *, is_deep: bool) -> str | None:
        """Return a placeholder in a directory that could be replaced, or an unlisted directory."""
        known = self._index.known
        for each in [path for path in known if is_within(path, folder)] if is_deep else [folder]:
            if known.get(each) is False:
                return each
            with contextlib.suppress(OSError), _scandir(each) as entries:
                links = {entry.path for entry in entries if entry.is_symlink()}
                links = {link for link in links if not link.endswith(".ipynb")}  # no directory brings these
                for link in filter(is_placeholder, sorted(links.difference(self._index.withheld))):
                    return link
        return None

    def _may_exist(self, path: str) -> bool:
        entry = ""
        while path and path not in self._index.above:
            path, _, entry = path.rpartition("/")
        return not (path and entry) or digest(entry) in self._index.above[path]

    def provide_named(self, text: str) -> list[str]:
        """Provide the paths in a command or an error message, and return those that have now appeared."""
        words = {*re.split(r"""[\s='"<>|;:,()]+""", text, flags=re.ASCII), *re.split(r"""['"\n]""", text)}
        appeared = []
        for word in sorted(words - {""}):
            path = _path_of(os.path.dirname(word.partition("*")[0]) if "*" in word else word)
            was_absent = not os.access(path, os.F_OK)
            self.provide("tree", path)
            if was_absent and os.access(path, os.F_OK):
                appeared.append(word)
        return appeared

    # The keeper and the user

    def _name_of(self, path: str) -> str:
        return os.path.relpath(path, self._index.folder)

    def _call(self, verb: str, argument: object) -> Any:
        """Do what `KeeperLink.call` does."""
        import socket

        try:
            import msgpack
        except ImportError:
            raise OSError(f"this Python needs msgpack to reach lakeshore's kernel: {argument!r}") from None

        with socket.socket(socket.AF_UNIX) as keeper:
            keeper.settimeout(None)
            keeper.connect(os.readlink(f"{self._kernel_folder}/{KEEPER}"))
            keeper.sendall(msgpack.packb([verb, argument]))
            with keeper.makefile("rb", buffering=0) as replies:
                return next(msgpack.Unpacker(replies), None)

    def say(self, text: str) -> None:
        """Show a note, once for each cell."""
        if text not in self._said and not self._is_exempt():
            self._said.add(text)
            with contextlib.suppress(OSError):
                self._call("note", text)

    def _ask(self, need: Need, path: str, *, waits: bool) -> None:
        if self._is_exempt():
            return
        stamp = self._stamp
        self._refresh()
        if stamp != self._stamp:  # it may have been sent with a later cell
            self.provide(need, path)
            return
        name = self._name_of(path)
        question = json.dumps([need, name]).encode()
        while (problem := self._call("ask_relay", question)) is None and waits:
            self.say(
                f"waiting for {name} from your own machine, which is not connected. The cell continues when "
                "the notebook is open and connected again. A path that is written in a cell is sent ahead."
            )
            time.sleep(_RETRY_SECONDS)
        self._refresh()
        if problem:
            self.say(problem.decode())  # `os.path.exists` hides the error
            raise OSError(errno.EIO, problem.decode())
        if path in self._index.withheld:
            self._explain_withheld(need, path, self._index.withheld[path])
        elif _is_folder(path) or not os.access(path, os.F_OK):
            self._answered.add((need, path))

    def _explain_withheld(self, need: Need, path: str, reason: str) -> None:
        text = f"{self._name_of(path)} was not sent, because {reason}."
        if is_placeholder(path):
            if need in ("read", "tree", "import"):
                self.say(text)
        elif not os.access(path, os.F_OK):
            self.say(text)

    def _explain_unsent(self, folder: str) -> None:
        """Say that a listing has placeholders, at most once for each directory and for each cell."""
        if folder in self._explained or UNSENT in self._said or self._is_exempt():
            return
        if example := self._lacks(folder, is_deep=False):
            self._explained.add(folder)
            self._said.add(UNSENT)
            self.say(UNSENT.format(self._name_of(example)))

    def _explain_outside(self, path: str) -> None:
        """Name a new file in a directory in which the depot does not look for changes."""
        index = self._index
        folder = os.path.dirname(path)
        if is_within(folder, index.folder) or "__pycache__" in folder or os.access(path, os.F_OK):
            return
        if is_within(index.folder, folder) or not index.known.get(folder):
            self.say(
                f"the new files in {self._name_of(folder)}/ stay on the host, because they are outside the "
                "notebook's directory. To download: %lakeshore kernel fetch PATH"
            )

    def _explain_absolute(self, path: str) -> None:
        for folder in self._index.local:
            is_data = is_within(path, folder) and not path.endswith(".ipynb")
            if is_data and not os.access(folder, os.F_OK):
                self.say(
                    f"{folder} is a directory on your own machine, but this kernel runs on a host. Write "
                    "paths relative to the notebook's directory instead."
                )
                return

    # The hooks

    def install(self) -> None:
        """Guard this process for the rest of its life."""
        events = {*_NEEDS, *_COMMANDS}
        is_exiting = sys.is_finalizing

        def audit(event: str, arguments: tuple[Any, ...]) -> None:
            if event in events and not is_exiting():
                self._on_event(event, arguments)

        sys.addaudithook(audit)
        sys.meta_path.insert(sys.meta_path.index(PathFinder), self)
        _replace(os, "stat", self._look)
        _replace(os, "lstat", self._look)
        _replace(os, "scandir", self._scan)
        _replace(os.path, "expanduser", self._expand)
        _replace(os.path, "join", self._spell)
        for name in ("__str__", "__fspath__", "as_posix"):
            _replace(pathlib.PurePath, name, self._spell)

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event in _NEEDS:
            frame = sys._getframe(1).f_back
            if frame is not None and frame.f_code.co_name in ("_lacks", "revalidate"):
                return
            need = _NEEDS[event]
            if need == "list" and frame and _IMPORTERS.search(str(frame.f_globals.get("__name__"))):
                return
            path = _path_of(arguments[0])
            if event == "open" and arguments[2] & (os.O_TRUNC | os.O_EXCL):
                need = "write"
                if arguments[2] & os.O_TRUNC and is_placeholder(path):
                    os.unlink(path)
            self.provide(need, path)
        else:
            command = arguments[_COMMANDS[event]]
            words = command if isinstance(command, (list, tuple)) else [command]
            self.provide_named("\n".join(map(os.fsdecode, words)))

    def _look(self, original: Callable[..., Any], path: Any, **options: Any) -> Any:
        place = _path_of(path) if options.get("dir_fd") is None else ""
        if not (place.startswith(self._near) and is_placeholder(place)) or self._is_exempt():
            self.provide("look", place)
            return original(path, **options)
        caller = sys._getframe(2)
        if not {caller.f_code.co_name, (caller.f_back or caller).f_code.co_name} & {"isdir", "is_dir"}:
            self.provide("look", place)  # code that cannot be observed may open it next
        return _stat_of(place) if is_placeholder(place) else original(path, **options)

    def _scan(self, original: Callable[..., Any], path: Any = None) -> Any:
        entries = original(path)
        is_guarded = _path_of(path).startswith(self._near) and not self._is_exempt()
        return _Entries(entries) if is_guarded else entries

    def _expand(self, original: Callable[..., Any], path: Any) -> Any:
        """Provide a path that is expanded, as pandas, pyarrow and polars do before they read it in C."""
        expanded = original(path)
        self.provide("tree", _path_of(expanded))
        return expanded

    def _spell(self, original: Callable[..., Any], /, *parts: Any, **options: Any) -> Any:
        """Provide a file whose path is being built, since code that cannot be observed may open it next."""
        text = original(*parts, **options)
        caller = sys._getframe(1).f_back
        module = str(caller and caller.f_globals.get("__name__"))
        if module.partition(".")[0] in _PATH_MODULES or module == __name__ or sys.is_finalizing():
            return text
        with contextlib.suppress(OSError, ValueError):  # `_ask` has shown the problem
            path = "" if os.access(text, os.F_OK) else _path_of(text)
            is_listed = os.path.dirname(path) in self._listed and is_placeholder(path)
            if path.startswith(self._near) and not (is_listed and _stat_of(path).st_size > LISTED_BYTES):
                self.provide("look", path)
        return text

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: Any = None
    ) -> ModuleSpec | None:
        """Provide the files that an import may use, and find an editable package among the sent files."""
        package = self._index.packages.get(name)
        for entry in [package] if package else list(sys.path if path is None else path):
            stem = f"{_path_of(entry)}/{name.rpartition('.')[2]}"
            if stem.startswith(self._near):
                stamp = self._stamp
                self.provide("import", f"{stem}.py")
                self.provide("import", f"{stem}/__init__.py")
                if stamp != self._stamp or sys.path_importer_cache.get(entry) is None:
                    sys.path_importer_cache.pop(entry, None)
        return PathFinder.find_spec(name, [package]) if package else None


def revalidate(folder: str) -> None:
    """Make NFS look for the changes of other nodes to a directory. See "Close-to-open" in nfs(5)."""
    with contextlib.suppress(OSError):
        os.close(_open(folder, os.O_RDONLY | os.O_DIRECTORY))


def _replace(owner: Any, name: str, call: Callable[..., Any]) -> None:
    original = getattr(owner, name)

    @functools.wraps(original)
    def replacement(*args: Any, **kwargs: Any) -> Any:
        return call(original, *args, **kwargs)

    replacement.__module__ = getattr(owner, "__module__", owner.__name__)  # where a pickle finds it
    replacement.__qualname__ = f"{owner.__name__}.{name}" if isinstance(owner, type) else name
    for functions in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
        if original in functions:
            functions.add(replacement)
    setattr(owner, name, replacement)


class _Entries:
    """The result of `os.scandir`, in which placeholders appear as the files that they stand for."""

    def __init__(self, entries: Any) -> None:
        self._entries = entries
        self.close = entries.close

    def __iter__(self) -> Iterator[Any]:
        return self

    def __next__(self) -> Any:
        entry = next(self._entries)
        return _Unsent(entry) if entry.is_symlink() and is_placeholder(os.fsdecode(entry)) else entry

    def __enter__(self) -> Iterator[Any]:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


class _Unsent:
    """The `os.DirEntry` of a placeholder."""

    def __init__(self, entry: os.DirEntry[str]) -> None:
        self._entry = entry

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_entry"), name)

    def __fspath__(self) -> str:
        return self._entry.path

    def is_file(self, *, follow_symlinks: bool = True) -> bool:
        return True

    def is_symlink(self) -> bool:
        return False

    def stat(self, *, follow_symlinks: bool = True) -> os.stat_result:
        path = os.fsdecode(self)
        return _stat_of(path) if is_placeholder(path) else _stat(path)


if __name__ == "_lakeshore_script" and VARIABLE in os.environ:
    FileGuard(os.environ[VARIABLE]).install()
