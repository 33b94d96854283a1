"""Download a pending file when a plain statement needs it."""

# ruff: noqa: PTH111, PTH112, PTH113, PTH118, PTH207 - unlike `pathlib`, `os.path` accepts any string
from __future__ import annotations

import contextlib
import fnmatch
import functools
import glob
import inspect
import os
import re
import sys
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from itertools import islice
from pathlib import Path
from types import BuiltinFunctionType, CodeType, FrameType, FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore import settings
from lakeshore.analysis import bytecode, effects, modules, parsing
from lakeshore.analysis.object_graph import is_text
from lakeshore.base.locks import RLock
from lakeshore.base.patching import Patches, Wrapper, tolerating
from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.text import size, some
from lakeshore.cell_jobs.returned.download import download, hold_jobs
from lakeshore.errors import LakeshoreError
from lakeshore.notebook.planes import named_planes
from lakeshore.planes.contract import Plane
from lakeshore.planes.default import agent_url, chosen_plane, default_plane
from lakeshore.planes.ssh.address import SshAddress
from lakeshore.shipping.returned import (
    HostFile,
    names_by_reason,
    pending_list,
    read_pending,
    real_place,
    state_of,
    update_pending,
)
from lakeshore.shipping.standby import PRUNED, source_of
from lakeshore.tracking import accesses
from lakeshore.tracking.places import possible_paths

_LIKELY_BYTES: Final = 1024 * 1024 * 1024
"""The most that is downloaded because a statement names a directory or a pattern. It may need none of it."""
_OBSERVERS: Final = ("lakeshore.tracking.accesses", "lakeshore.tracking.patches", "lakeshore.tracking.native")
"""Our modules whose frames may lie between the user's call and this module."""
_MOST_VALUES: Final = 2000
_MOST_FOLDERS: Final = 20
_FIELD: Final = re.compile(r"\{[^{}/]*\}|%\d*[sd]|\$\w+")
_READS_NOTHING: Final = re.compile(r"\s*(ls|rm)\s[^;&|`$]*")
"""A shell command that should not cause a download."""


class Needs:
    """The pending files of this user, as a kernel sees them."""

    def __init__(self) -> None:
        self._lock = RLock()
        self._pid = os.getpid()
        self._list_state: str | None = None
        self._files: dict[str, HostFile] = {}
        self._last_names: set[str] = set()
        self._told: set[HostFile] = set()
        self._failed: set[HostFile] = set()
        self._fetching_first = functools.cache(functools.partial(_Stat, self._before_stat))

    @contextlib.contextmanager
    def served(self, code: CodeType, namespace: dict[str, Any]) -> Iterator[None]:
        """Download what a statement names, and then the files that it uses from Python during the block."""
        self._failed.clear()
        with tolerating("look for the files that a statement needs"), accesses.unobserved():
            self._refresh()
            self._serve_mentions(texts_of(code, namespace))
        with Patches() as patches:
            for name in ("stat", "lstat"):  # `exists`, `isfile` and `getsize` call these, without an event
                patches.add(lambda: os, name, self._fetching_first, on_top=True)
            with accesses.watching_events(self._on_event):
                yield
        with tolerating("keep the jobs of pending files"), accesses.unobserved():
            for plane in _open_planes():  # the statement may have deleted a placeholder
                hold_jobs(plane, self._files.values())

    def explain(self, error: BaseException | None) -> None:
        """Say how to get the pending files that an error names. C code may have computed their paths."""
        with tolerating("look for files in an error"):
            text = str(error)
            named = [file for file in self._files.values() if file.name in text]
            named = named or [file for path, file in self._files.items() if Path(path).name in text]
            _tell(self._still_pending(named), "not downloaded from the host yet")

    def _refresh(self) -> None:
        if state_of(pending_list()) != self._list_state:
            update_pending()
            self._list_state = state_of(pending_list())
            self._files = read_pending()
            self._last_names = {Path(path).name for path in self._files}

    def _still_pending(self, files: Iterable[HostFile]) -> list[HostFile]:
        return [file for file in files if file not in self._failed and state_of(file.path) == file.link]

    def _serve_mentions(self, texts: set[str]) -> None:
        found = files_named(texts, self._files.keys())
        self._fetch(self._files[path] for path in found.certain)
        self._serve_likely(found.likely)

    def _serve_likely(self, paths: Iterable[str]) -> None:
        likely = self._still_pending(self._files[path] for path in paths)
        n_bytes = sum(file.size_bytes for file in likely)
        if n_bytes <= _LIKELY_BYTES:
            self._fetch(likely)
        elif not self._told.issuperset(likely):
            self._told.update(likely)
            _tell(likely, f"this statement may miss {size(n_bytes)} of files that are still on the host")

    def _before_stat(self, path: Any, caller: FrameType | None) -> None:
        self._fetch(self._needed_at(path, caller))

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        caller = sys._getframe().f_back
        if event == "open" and arguments[2] & os.O_TRUNC:
            for file in self._needed_at(arguments[0], caller):  # its content is about to be replaced
                Path(file.path).unlink()
        elif event in ("open", "sqlite3.connect"):
            self._fetch(self._needed_at(arguments[0], caller))
        elif event == "os.rename" and _is_users_call(caller):  # a pending file is known by its path
            moved = Path(real_place(os.fsdecode(arguments[0])))
            self._fetch(file for path, file in self._files.items() if Path(path).is_relative_to(moved))
        elif event == "os.scandir" and _is_users_direct_call(caller):
            # An entry's `is_file` raises no event. The standard library's own scans do not depend on it.
            folder = os.path.realpath(str(arguments[0] or os.curdir))
            self._serve_likely(path for path in self._files if path.rpartition(os.sep)[0] == folder)
        elif event in accesses.COMMANDS and _is_users_call(caller):
            with accesses.unobserved():
                self._serve_mentions(set(accesses.texts_of(arguments[accesses.COMMANDS[event]])))

    def _needed_at(self, given: Any, caller: FrameType | None) -> list[HostFile]:
        """Return the pending file at a path that the user's code passes to a function, if there is one."""
        try:
            path = os.fsdecode(given)
        except TypeError:  # a descriptor
            return []
        if path.rpartition(os.sep)[2] not in self._last_names:
            return []
        # A forked process cannot use our connection.
        if os.getpid() != self._pid or not _is_users_call(caller):
            return []
        file = self._files.get(real_place(path))
        return [] if file is None else self._still_pending([file])

    def _fetch(self, files: Iterable[HostFile]) -> None:
        """Download files, or say why that is not possible. The read that follows then fails."""
        wanted = list(files)
        if not wanted:
            return
        with self._lock, accesses.unobserved():
            wanted = self._still_pending(wanted)
            for url in {file.origin.url for file in wanted}:
                self._fetch_from(url, [file for file in wanted if file.origin.url == url])

    def _fetch_from(self, url: str, files: list[HostFile]) -> None:
        host = _host_of(url)
        planes = [plane for plane in _open_planes() if _host_of(source_of(plane)) == host]
        command = "plane" if agent_url(url) is None else "connect"
        why = f"this kernel is not connected to it; first run %lakeshore {command} {host}"
        problems = dict.fromkeys((file.name for file in files), why)
        if planes:
            try:
                problems = download(planes[0], files, is_exact=False)
            except LakeshoreError as error:
                problems = dict.fromkeys(problems, str(error).removesuffix("."))
        for why, names in names_by_reason(problems).items():
            failed = [file for file in files if file.name in names]
            self._failed.update(failed)
            if why == PRUNED:
                sys.stderr.write(f"lakeshore: could not download {some(names)}, because {why}\n")
            else:
                _tell(failed, f"could not download from the host ({why})")


class _Stat(Wrapper):
    """A wrapper for `os.stat` or `os.lstat`. Code that keeps it can still be sent with a job."""

    def __init__(self, before: Callable[[Any, FrameType | None], None], original: Callable[..., Any]) -> None:
        super().__init__(original, f"os:{original.__name__}")
        self._before = before
        # `shutil` looks functions up in these: https://docs.python.org/3/library/os.html#os.supports_dir_fd
        for functions in (os.supports_dir_fd, os.supports_fd, os.supports_follow_symlinks):
            if original in functions:
                functions.add(self)

    def __call__(self, path: Any, **options: Any) -> Any:
        if options.get("dir_fd") is None:
            self._before(path, sys._getframe().f_back)
        return self.__wrapped__(path, **options)


def _open_planes() -> list[Plane]:
    """Return the planes that the user has chosen. A new kernel has not opened that of LAKESHORE_URL yet."""
    default = chosen_plane()
    with contextlib.suppress(LakeshoreError, ValueError):  # the kernel's first command reports that
        if default is None and (settings.read().url or "").startswith("http"):
            default = default_plane()
    return [plane for plane in (default, *named_planes()) if plane is not None]


def _host_of(url: str | None) -> str | None:
    return url if url is None or agent_url(url) is None else SshAddress.read(url).name


def _tell(files: list[HostFile], problem: str) -> None:
    for job in sorted({file.origin.job for file in files}):
        names = some([file.name for file in files if file.origin.job == job])
        sys.stderr.write(
            f"lakeshore: {problem}: {names}. To download, run %lakeshore fetch {shorten_ids(job)}\n"
        )


def _calling_packages(caller: FrameType | None) -> Iterator[str]:
    """Yield the package of each frame, starting at the call that caused an event."""
    while caller is not None:
        module = str(caller.f_globals.get("__name__"))
        if module not in _OBSERVERS:
            yield module.partition(".")[0]
        caller = caller.f_back


def _is_users_call(caller: FrameType | None) -> bool:
    """Return whether the nearest caller outside the standard library is not lakeshore."""
    packages = (name for name in _calling_packages(caller) if name not in sys.stdlib_module_names)
    return next(packages, None) != "lakeshore"


def _is_users_direct_call(caller: FrameType | None) -> bool:
    package = next(_calling_packages(caller), None)
    return package != "lakeshore" and package not in sys.stdlib_module_names


class Named(NamedTuple):
    """The files that are named individually, and those in a directory or pattern that is named."""

    certain: set[str]
    likely: set[str]


def texts_of(code: CodeType, namespace: Mapping[str, Any]) -> set[str]:
    """Return the strings that a statement may pass to C code or a program.

    Unlike a `Search`, this follows only the keys and attributes that the code names. Otherwise `cfg.lr` would
    download every file whose path is in `cfg`.
    """
    texts = set(bytecode.string_literals(code))
    names = set(effects.effects_of(code).loads)
    if "get_ipython" in names:
        if "lakeshore" in texts or any(map(_READS_NOTHING.fullmatch, texts)):
            return set()
        names = names.union(*map(parsing.WORD.findall, texts))
    if names:  # a comprehension or a lambda is inner code, but a definition loads nothing
        names |= bytecode.globals_read(code)
    values = [namespace[name] for name in names if name in namespace]
    attributes = {*bytecode.identifiers(code), *names}
    if all(map(_is_standard, values)):  # its uses of files are seen as they happen
        return set()
    seen = set()
    for value in islice(values, _MOST_VALUES):  # the list grows
        if id(value) in seen:
            continue
        seen.add(id(value))
        if is_text(value):
            texts.add(str(value))
        elif type(value) is not FunctionType:
            values += _parts(value, attributes | texts)
        elif value.__globals__ is namespace or modules.is_own(sys.modules.get(value.__module__)):
            texts |= bytecode.string_literals(value.__code__)
            attributes |= bytecode.identifiers(value.__code__)
            values += [value.__globals__.get(name) for name in bytecode.globals_read(value.__code__)]
            values += value.__defaults__ or ()
    return texts


def _is_standard(value: object) -> bool:
    """Return whether a value is plain data, or a module, class or function of the standard library."""
    if type(value) is ModuleType:
        module = modules.namespace_of(value).get("__name__")
    elif type(value) in (FunctionType, BuiltinFunctionType, MethodType) or issubclass(type(value), type):
        module = value.__module__
    else:
        module = getattr(type(value), "__module__", "")
    return str(module).partition(".")[0] in sys.stdlib_module_names


def _parts(value: Any, keys: set[str]) -> list[Any]:
    """Return the paths in a list, or the items and attributes that the code names, as in ``cfg.out``."""
    if type(value) in (list, tuple, set):
        return list(filter(is_text, islice(value, _MOST_VALUES)))
    if issubclass(type(value), dict):
        return [dict.get(value, key) for key in keys if dict.__contains__(value, key)]
    found = (inspect.getattr_static(value, key, None) for key in keys if key.isidentifier())
    return [part for part in found if part is not None]


def files_named(texts: set[str], files: Collection[str]) -> Named:
    """Return those of the files that strings name, alone or joined, or in a script that they name."""
    words = _words(texts)
    words |= _words(_texts_of_scripts(words))
    named = Named(set(), set())
    if not words:
        return named
    here = str(Path.cwd())
    folders = [here]
    for folder in islice(folders, _MOST_FOLDERS):  # the list grows
        is_on_the_way = folder == here
        for word in sorted(words):
            path = os.path.normpath(os.path.join(folder, word))
            if "*" in word or "?" in word:
                pattern = os.path.normpath(os.path.join(glob.escape(folder), word))
                named.likely.update(_matching(pattern, files))
                is_on_the_way = is_on_the_way or any(glob.iglob(pattern))
            elif os.path.lexists(path) and not Path(folder).is_relative_to(path):
                is_on_the_way |= path.startswith(folder + os.sep)
                if real_place(path) in files:
                    named.certain.add(real_place(path))
                elif os.path.isdir(path) and os.path.realpath(path) not in folders:
                    folders.append(os.path.realpath(path))
        if not is_on_the_way:  # as "out" is in Path("out") / "scores.csv"
            named.likely.update(path for path in files if path.startswith(folder + os.sep))
    return named


def _matching(pattern: str, files: Collection[str]) -> list[str]:
    """Return the files that a pattern matches, and those in the directories that it matches."""
    if "**" in pattern:  # in `fnmatch`, a single star also matches slashes
        return fnmatch.filter(files, pattern.replace(f"**{os.sep}", "*"))
    depth = len(pattern.split(os.sep))  # noqa: PTH206 - strings are faster
    starts = {path: os.sep.join(path.split(os.sep)[:depth]) for path in files}  # noqa: PTH206 - as above
    return [path for path, start in starts.items() if fnmatch.fnmatch(start, pattern)]


def _words(texts: Iterable[str]) -> set[str]:
    """Return the possible paths in strings, which may be commands or queries. A field becomes a wildcard."""
    words = set()
    for word in possible_paths(texts):
        if any(map(str.isalnum, word)):
            path = os.path.expanduser(_FIELD.sub("*", word))
            words |= {path, path.lstrip("/")}  # as in f"{folder}/train.csv"
    return {word for word in words if word.strip("*?/")}


def _texts_of_scripts(words: set[str]) -> Iterator[str]:
    for word in words:
        if word.endswith(".py") and os.path.isfile(word):
            code = parsing.compile_source(Path(word).read_bytes())
            if code is not None:
                yield from bytecode.string_literals(code)
