"""Find the sources and configuration files that a submission records, with a bounded effort."""

from __future__ import annotations

import contextlib
import heapq
import os
import re
import stat
import sys
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path
from typing import Any, Final

from lakeshore import settings
from lakeshore.analysis import modules
from lakeshore.analysis.editable import roots_of
from lakeshore.base.file_version import FileVersion
from lakeshore.errors import TransportError
from lakeshore.job_files.view import SUFFIXES
from lakeshore.shipping.credentials import is_credential, may_be_credential

ALSO_OF_DATA: Final = (".json", ".txt", ".xml")
FILE_BYTES: Final = 256 * 1024
LARGE_FILE_BYTES: Final = 4 * 1024**2
"""The limit for a Python source, and for a file that the job names."""
MOST_FILES: Final = 5000
MOST_BYTES: Final = 64 * 1024**2
MOST_ENTRIES: Final = 25_000
"""The effort for whatever may be data. Listing an entry costs 1."""
_OPENING_COST: Final = 10
DATA_FILES: Final = 500
"""A directory with more files than this that may be data gives none of them."""
_LISTED: Final = 3000
_TURN: Final = 100
_SKIPPED: Final = (".", "__pycache__", "node_modules", "site-packages")
_OF_ENVIRONMENTS: Final = frozenset({"pyvenv.cfg", "conda-meta", "CACHEDIR.TAG"})
_SEPARATORS: Final = re.compile(r"[\s='\",;<>|]+")
_LITERAL: Final = re.compile(rb"""["']([\w./~-]*+/[\w./-]*+)["'{]""")
_BESIDE: Final = re.compile(r"(\.\./)+\w[\w/-]*")


def _real(entry: os.DirEntry[str]) -> str:
    return os.path.realpath(entry) if entry.is_symlink() else entry.path


class ProjectFiles:
    """The files around the working directory, and around the user's modules among those that are `used`."""

    def __init__(self, used: Iterable[str]) -> None:
        self.folder = ""
        with contextlib.suppress(OSError):  # it was deleted
            self.folder = os.path.realpath(os.curdir)
        self._above = {str(each) for each in Path(os.path.realpath(os.path.expanduser("~/x"))).parents}  # noqa: PTH111 - it raises no error
        self.root = self._top_of(self.folder)
        self._own = os.path.realpath(settings.home()) + os.sep
        self._seen = {self._own[:-1]}
        self._new: dict[str, FileVersion] = {}
        self._n_files = self._n_bytes = self._n_entries = 0
        tops = sorted({name.partition(".")[0] for name in used})
        self._scan([self.folder, *(each for top in tops for each in self._folders_of(top)), self.root])

    def _top_of(self, folder: str) -> str:
        for each in (Path(folder), *Path(folder).parents):
            if str(each) in self._above:
                break
            if os.path.lexists(each / ".git") or os.path.lexists(each / "pyproject.toml"):
                return str(each)
        return folder

    def _folders_of(self, top: str) -> list[str]:
        """Return the directories of one of the user's modules, and the top of an editable one's project."""
        editable = roots_of(top)
        location = None if editable or modules.is_standard_or_ours(top) else modules.find_own(top)
        places = map(os.path.realpath, editable or (location.folders or location.places if location else ()))
        folders = [each if os.path.isdir(each) else str(Path(each).parent) for each in places]  # noqa: PTH112 - it raises no error
        folders += [self._top_of(each) for each in folders if editable]
        return [each for each in folders if each not in self._above]

    def _scan(self, folders: list[str]) -> None:
        for cost in self._in_turns(folders):
            self._n_entries += cost
            if self._is_full():
                return

    def _is_full(self) -> bool:
        return self._n_entries > MOST_ENTRIES or self._n_files >= MOST_FILES or self._n_bytes > MOST_BYTES

    def _in_turns(self, folders: list[str]) -> Iterator[int]:
        """Walk whichever directory has cost least so far, so that data cannot crowd out its siblings."""
        waiting = [(0, n, self._walk(each)) for n, each in enumerate(folders)]
        while waiting:
            spent, n, walk = heapq.heappop(waiting)
            if (cost := next(walk, None)) is not None:
                yield cost
                heapq.heappush(waiting, (spent + cost, n, walk))

    def _walk(self, folder: str) -> Iterator[int]:
        """Add the files in and below a directory, and yield the cost of each directory."""
        if folder in self._seen or (
            folder != self.folder and is_credential(f"{folder.rpartition(os.sep)[2]}/")
        ):
            return
        self._seen.add(folder)
        folders, files, doubtful = [], [], []
        is_top = folder in (self.folder, self.root)
        with contextlib.suppress(OSError), os.scandir(folder) as listing:
            n_others = 0
            for each in islice(listing, None if is_top else _LISTED):
                name = each.name
                if name in _OF_ENVIRONMENTS and not is_top:
                    return
                if name.startswith(_SKIPPED):
                    continue
                if name.endswith(ALSO_OF_DATA):
                    doubtful.append(each)
                elif name.endswith(SUFFIXES):
                    files.append(each)
                    continue
                elif each.is_dir(follow_symlinks=False) or (each.is_symlink() and os.path.isdir(each)):  # noqa: PTH112 - as above
                    folders.append(_real(each))
                    continue
                n_others += 1
                if n_others % _TURN == 0 and not is_top:
                    yield _TURN
        for path in sorted(map(_real, files))[:_LISTED]:
            self._add(path, LARGE_FILE_BYTES if path.endswith(".py") else FILE_BYTES)
        yield 1 if files else _OPENING_COST
        for path in sorted(map(_real, doubtful if len(doubtful) <= DATA_FILES else ())):
            self._add(path, FILE_BYTES)
            yield _OPENING_COST
        if sys.platform != "darwin" or folder not in self._above:  # macOS would ask about ~/Documents
            yield from self._in_turns(sorted(set(folders) - self._above))

    def _add(self, path: str, most_bytes: int) -> None:
        if self._n_bytes > 2 * MOST_BYTES:
            return
        name = path.rpartition(os.sep)[2]
        is_secret = may_be_credential if name.endswith(".txt") else is_credential
        if path in self._seen or is_secret(name.removesuffix(".py")):
            return
        try:
            status = os.stat(path)  # noqa: PTH116 - twice as fast
        except (OSError, ValueError):
            return
        if stat.S_ISREG(status.st_mode) and status.st_size <= most_bytes and not path.startswith(self._own):
            self._seen.add(path)
            self._new[path] = FileVersion.of(status)
            self._n_files += 1
            self._n_bytes += status.st_size

    def take_new(self, texts: Iterable[str], sources: Iterable[bytes]) -> dict[str, FileVersion]:
        """Add the files that some texts and sources name. Return those that no earlier call has returned."""
        texts = [*texts, *(each.decode() for source in sources for each in _LITERAL.findall(source))]
        short = [text for text in texts if len(text) < 4096 and "." in text and "\0" not in text]
        words = sorted({*short, *(word for text in short for word in _SEPARATORS.split(text))})
        for word in islice((each for each in words if each.endswith(SUFFIXES)), DATA_FILES):
            with contextlib.suppress(OSError, ValueError):
                if not is_credential(word.replace(os.sep, "/")):
                    self._add(os.path.realpath(os.path.expanduser(word)), LARGE_FILE_BYTES)  # noqa: PTH111 - as above
        # As in ``Path("../configs") / name``, in a project without a top.
        beside = [os.path.realpath(word) for word in words if self.folder and _BESIDE.fullmatch(word)]
        self._scan([each for each in beside if each not in self._above and not self._is_full()])
        new, self._new = self._new, {}
        return new

    def commit(self) -> Any:
        """Return the entries of `Record` about the commit."""
        folders = [
            each for each in (Path(self.folder), *Path(self.folder).parents) if str(each) not in self._above
        ]
        if top := next((each for each in folders if os.path.lexists(each / ".git")), None):
            from lakeshore.shipping.git_trees.git import Repository  # other projects do not need it

            with contextlib.suppress(OSError, TransportError):  # git is not installed, or hangs
                commit, is_dirty = Repository(top).head(with_status=not self._is_full())
                return {"commit": commit} | ({"is_dirty": True} if is_dirty else {}) if commit else {}
        return {}
