"""Download files from the host: many small ones per request, and a large one in pieces."""

from __future__ import annotations

import functools
import os
import posixpath
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final

from lakeshore.errors import LakeshoreError, NotSupported, UnknownInvocation
from lakeshore.keys import KeyNotFound
from lakeshore.operations.stored import key_of
from lakeshore.planes.content.progress import Bar
from lakeshore.planes.contract import Plane
from lakeshore.planes.host_files import BATCH_BYTES, AgentFiles, Piece, Range
from lakeshore.planes.place import short_id
from lakeshore.queues.sync import SyncQueue
from lakeshore.shipping.returned import LINK_PREFIX, HostFile, Returned, state_of, update_pending
from lakeshore.tracking.accesses import unobserved

_BATCH_FILES: Final = 2000
_CHANGED: Final = "the host no longer has this version"


def download(plane: Plane, files: Sequence[HostFile], *, is_exact: bool) -> dict[str, str]:
    """Put files in their local places. Return the reason for each name that could not be downloaded.

    Parameters
    ----------
    is_exact : bool
        Whether only the job's own version will do, even if the host's file has changed since.

    Raises
    ------
    PlaneUnavailable
        If the host cannot be reached. The next download continues where this one has stopped.
    """
    problems = {}
    with unobserved(), Bar("fetching", max(1, sum(file.size_bytes for file in files))) as bar:
        states = {file: state_of(file.path) for file in files}  # the user may save one meanwhile
        records = {project: Returned(Path(project)) for project in {file.project for file in files}}
        try:
            for file, first in _first_pieces(plane, files):
                bar.begin(functools.partial(str, file.name), file.size_bytes)
                try:
                    draft = _draft(plane, file, first, bar, is_exact=is_exact)
                    if state_of(file.path) != states[file]:
                        draft.unlink()
                        raise _Unavailable("the local file has changed during the download")
                    draft.replace(file.path)
                except (OSError, _Unavailable) as error:
                    problems[file.name] = getattr(error, "strerror", None) or str(error)
                else:
                    records[file.project].note(file.name, file.origin)
        finally:
            for record in records.values():
                record.save()
            update_pending()
    return problems


class _Unavailable(LakeshoreError):
    """One file cannot be downloaded, although others may be."""


def _range(file: HostFile, start: int, n_bytes: int) -> Range:
    return Range(posixpath.join(file.origin.folder, file.name), start, n_bytes)


def _first_size(file: HostFile) -> int:
    """Return how much of a file to read in a batch. The start of a large one may be here already."""
    return file.size_bytes if file.size_bytes <= BATCH_BYTES else 0


def _batches(files: Sequence[HostFile]) -> Iterator[list[HostFile]]:
    batch: list[HostFile] = []
    room_bytes = BATCH_BYTES
    for file in files:
        if _first_size(file) > room_bytes or len(batch) == _BATCH_FILES:
            yield batch
            batch = []
            room_bytes = BATCH_BYTES
        batch.append(file)
        room_bytes -= _first_size(file)
    if batch:
        yield batch


def _first_pieces(plane: Plane, files: Sequence[HostFile]) -> Iterator[tuple[HostFile, Piece | None]]:
    for batch in _batches(files):
        try:
            pieces = AgentFiles(plane).read([_range(file, 0, _first_size(file)) for file in batch])
        except NotSupported:  # an old agent only has the stored copies
            pieces = [None] * len(batch)
        yield from zip(batch, pieces, strict=True)


def _version(file: HostFile | Piece) -> tuple[int, int]:
    return file.size_bytes, file.modified_ns


def _draft(plane: Plane, file: HostFile, first: Piece | None, bar: Bar, *, is_exact: bool) -> Path:
    """Download a file to a hidden place beside its own, and return that place."""
    if first is not None and is_exact and _version(first) != _version(file):
        first = None
    size_bytes, modified_ns = _version(first or file)
    draft = Path(file.path).with_name(
        f"{LINK_PREFIX}{short_id(file.name, f'{size_bytes} {modified_ns}')}.part"
    )
    draft.parent.mkdir(parents=True, exist_ok=True)
    if first is None:
        _take_stored_copy(plane, file, draft)
    else:
        _take_pieces(plane, file, first, draft, bar)
    os.utime(draft, ns=(modified_ns, modified_ns))  # so that it never seems newer than it is
    return draft


def _take_stored_copy(plane: Plane, file: HostFile, draft: Path) -> None:
    if not file.is_stored:
        raise _Unavailable(_CHANGED)
    try:
        SyncQueue("-", dispatch=plane).fetch(file.origin.job, key_of(file.name), draft)
    except (KeyNotFound, UnknownInvocation):  # the job has been pruned
        raise _Unavailable(_CHANGED) from None


def _take_pieces(plane: Plane, file: HostFile, first: Piece, draft: Path, bar: Bar) -> None:
    with draft.open("ab") as output:
        output.write(first.data[output.tell() :])
        while output.tell() < first.size_bytes:
            bar.advance(min(output.tell(), file.size_bytes))
            (piece,) = AgentFiles(plane).read([_range(file, output.tell(), BATCH_BYTES)])
            if piece is None or _version(piece) != _version(first) or not piece.data:
                draft.unlink()
                raise _Unavailable("it was being changed on the host")
            output.write(piece.data)
    if first.is_program:
        draft.chmod(draft.stat().st_mode | 0o100)
