"""Download a pending file when a plain statement needs it."""

from __future__ import annotations

import contextlib
import functools
import os
import sys
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, Final

from lakeshore import settings
from lakeshore.base.locks import RLock
from lakeshore.base.patching import Patches, Wrapper, tolerating
from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.text import size, some
from lakeshore.cell_jobs.returned import mentions
from lakeshore.cell_jobs.returned.download import download
from lakeshore.cell_jobs.returned.holding import hold_jobs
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

_LIKELY_BYTES: Final = 1024 * 1024 * 1024
"""The most that is downloaded because a statement names a directory or a pattern. It may need none of it."""
_OBSERVERS: Final = ("lakeshore.tracking.accesses", "lakeshore.tracking.patches", "lakeshore.tracking.native")
"""Our modules whose frames may lie between the user's call and this module."""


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
            self._serve_mentions(mentions.texts_of(code, namespace))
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
        found = mentions.files_named(texts, self._files.keys())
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
