"""Download the files of jobs through an agent. A later job may have changed them, or left only a copy."""

from __future__ import annotations

import functools
import os
import posixpath
import sys
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

from lakeshore.errors import NotSupported, UnknownInvocation
from lakeshore.keys import KeyNotFound
from lakeshore.operations.stored import StoredFacts, key_of
from lakeshore.planes.content.progress import Bar
from lakeshore.planes.contract import Plane
from lakeshore.planes.host_files import BATCH_BYTES, AgentFiles, Piece, Range
from lakeshore.shipping import packs
from lakeshore.shipping.chunks import Chunk, Download, Drafts, Part, Target, length_of
from lakeshore.shipping.conflicts import back_up
from lakeshore.shipping.holds import update_holds
from lakeshore.shipping.returned import (
    HostFile,
    Returned,
    noting_problem,
    state_of,
    update_pending,
)
from lakeshore.shipping.standby import PRUNED, is_control_plane
from lakeshore.tracking.accesses import unobserved

_DRAFTS: Final = Drafts("jobs")
_CHANGING: Final = "it was being changed on the host"
_CHANGED: Final = "the host no longer has this version"
_LOST: Final = "the server's storage has lost it, and its administrator may have a backup"


def download(
    plane: Plane, files: Sequence[HostFile], *, is_exact: bool, own: Container[str] = ()
) -> dict[str, str]:
    """Put files in their local places. Return the reason for each name that could not be downloaded.

    Parameters
    ----------
    is_exact : bool
        Whether only the job's own version will do, even if the host's file has changed since.
    own : container of str
        The names whose local versions are the user's work, and are kept under another name.

    Raises
    ------
    PlaneUnavailable
        If the host cannot be reached. The next download continues where this one has stopped.
    """
    with unobserved(), Bar("fetching", max(1, sum(file.size_bytes for file in files))) as bar:
        return _JobDownload(plane, files, own, bar).run(is_exact=is_exact)


class _JobDownload:
    """One call of `download`. Files are known by their local paths, as they may be in several projects."""

    def __init__(self, plane: Plane, files: Sequence[HostFile], own: Container[str], bar: Bar) -> None:
        self._plane = plane
        self._own = own
        self._bar = bar
        self._missing = {file.path: file for file in files}
        self._states = {path: state_of(path) for path in self._missing}  # the user may save one meanwhile
        self._records = {project: Returned(Path(project)) for project in {file.project for file in files}}
        self._problems: dict[str, str] = {}
        self._kept: set[str] = set()

    def run(self, *, is_exact: bool) -> dict[str, str]:
        try:
            if is_control_plane(self._plane):
                self._unpack()
            # Small files are usually unchanged, so asking for their versions first would waste a round trip.
            self._transfer(
                {path: file for path, file in self._missing.items() if file.size_bytes <= BATCH_BYTES}
            )
            self._transfer_rest(is_exact=is_exact)
        finally:
            for record in self._records.values():
                record.save()
            update_pending()
            hold_jobs(self._plane)
        return {file.name: self._problems.get(path, _CHANGING) for path, file in self._missing.items()}

    def _unpack(self) -> None:
        """Take the files that their jobs have stored in packs."""
        paths = defaultdict[str, dict[str, str]](dict)
        for path, file in self._missing.items():
            if file.is_stored and file.size_bytes <= packs.SMALL_BYTES:
                paths[file.origin.job][file.name] = path
        for job, of_job in paths.items():
            for name, data in packs.unpack(StoredFacts.of(self._plane, job), of_job):
                with noting_problem(self._problems, of_job[name]):
                    if data is None:
                        raise OSError(_LOST)
                    self._place(of_job[name], _stored_copy(self._plane, self._missing[of_job[name]], data))

    def _transfer_rest(self, *, is_exact: bool) -> None:
        """Take each remaining file from the host's directory if its version will do, or else from its job."""
        paths = [path for path in self._missing if path not in self._problems]
        present = {}
        if is_exact:
            self._find_kept([path for path in paths if not self._missing[path].is_stored])
        for path, piece in zip(paths, self._read([self._range(path, 0, 0) for path in paths]), strict=True):
            if piece is None or (is_exact and _version(piece) != _version(self._missing[path])):
                with noting_problem(self._problems, path):
                    self._place(path, _stored_copy(self._plane, self._missing[path]))
            else:
                present[path] = piece
        self._transfer(present)

    def _find_kept(self, paths: list[str]) -> None:
        """Note which of these files the host has kept for their jobs, where no later job replaces them."""
        self._kept = set(paths)
        pieces = zip(paths, self._read([self._range(path, 0, 0) for path in paths]), strict=True)
        self._kept = {
            path for path, each in pieces if each and _version(each) == _version(self._missing[path])
        }

    def _transfer(self, versions: Mapping[str, HostFile | Piece]) -> None:
        targets = {path: Target(Path(path), _version(each)) for path, each in versions.items()}
        transfer = Download(_DRAFTS, targets, self._place, self._problems)
        for parts in transfer.requests():
            transfer.store(self._chunks(parts))

    def _chunks(self, parts: list[Part]) -> Iterator[Chunk]:
        ranges = [self._range(path, start, length_of(version, start)) for path, version, start in parts]
        for (path, version, start), piece in zip(parts, self._read(ranges), strict=True):
            if piece is not None and _version(piece) == version:
                file = self._missing[path]
                self._bar.begin(functools.partial(str, file.name), 0)
                self._bar.advance(min(start, file.size_bytes))
                yield Chunk(path, version, start, piece.data, piece.is_program)

    def _range(self, path: str, start: int, n_bytes: int) -> Range:
        file = self._missing[path]
        place = posixpath.join(file.origin.folder, file.name)
        return Range(
            file.origin.job + posixpath.normpath(place) if path in self._kept else place, start, n_bytes
        )

    def _read(self, ranges: list[Range]) -> list[Piece | None]:
        try:
            return AgentFiles(self._plane).read(ranges) if ranges else []
        except NotSupported:  # a control plane or an old agent only has the stored copies
            return [None] * len(ranges)

    def _place(self, path: str, draft: Path) -> None:
        file = self._missing[path]
        if state_of(path) != self._states[path]:
            draft.unlink()
            raise OSError("the local file has changed during the download")
        back_up(Path(path), "own" if file.name in self._own else "replaceable")
        draft.replace(path)
        del self._missing[path]
        self._records[file.project].note(file.name, file.origin)
        self._bar.begin(functools.partial(str, file.name), file.size_bytes)  # it counts from the next chunk


def _version(file: HostFile | Piece) -> str:
    return f"{file.size_bytes} {file.modified_ns}"


def _stored_copy(plane: Plane, file: HostFile, data: bytes | None = None) -> Path:
    """Download the copy that a job has stored, unless its `data` is given, and return its draft."""
    from lakeshore.queues.fetching import fetch  # few files come from the plane

    if not file.is_stored:
        raise OSError(_CHANGED)
    draft = _DRAFTS.place_of(Path(file.path), _version(file))
    draft.parent.mkdir(parents=True, exist_ok=True)
    try:
        if data is None:
            fetch(plane, file.origin.job, key_of(file.name), draft, is_listed=True)
        else:
            draft.write_bytes(data)
    except (KeyNotFound, UnknownInvocation) as error:
        why = PRUNED if isinstance(error, UnknownInvocation) else _LOST
        raise OSError(why if is_control_plane(plane) else _CHANGED) from None
    os.utime(draft, ns=(file.modified_ns, file.modified_ns))  # so that it never seems newer than it is
    return draft


def hold_jobs(plane: Plane, pending: Iterable[HostFile] | None = None) -> None:
    """Call `update_holds`, and show its warnings."""
    for warning in update_holds(plane, pending):
        sys.stderr.write(f"lakeshore: {warning}\n")
