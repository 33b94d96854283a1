"""Move files in either direction: many small ones per round trip, and a large one in resumable pieces."""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from pathlib import Path

from lakeshore.base import posix
from lakeshore.kernel.files.records import BATCH_FILES, Chunk, size_in, time_in, version_of
from lakeshore.planes.host_files import BATCH_BYTES
from lakeshore.planes.place import short_id
from lakeshore.shipping.returned import LINK_PREFIX

Part = tuple[str, str, int]
"""The first three fields of a `Chunk`."""


def batches(files: Iterable[Part]) -> Iterator[list[Part]]:
    """Divide the rest of each file into the parts for one round trip after another."""
    batch: list[Part] = []
    n_bytes = 0
    for name, version, first in files:
        for start in range(first, max(size_in(version), first + 1), BATCH_BYTES):
            batch.append((name, version, start))
            n_bytes += size_in(version) - start
            if n_bytes >= BATCH_BYTES or len(batch) == BATCH_FILES:
                yield batch
                batch = []
                n_bytes = 0
    if batch:
        yield batch


def read_chunk(path: Path, name: str, version: str, start: int) -> Chunk | None:
    """Return a part of a file, or None if that no longer has this version."""
    with path.open("rb") as file:
        file.seek(start)
        data = file.read(BATCH_BYTES)
    if version_of(path).split()[:2] != version.split()[:2]:
        return None
    return Chunk(name, version, start, data, bool(path.stat().st_mode & 0o100))


class Drafts:
    """The files that are arriving for one kernel. Each is in `folder`, or else hidden beside its place."""

    def __init__(self, kernel: str, folder: Path | None = None) -> None:
        self._kernel = kernel
        self._folder = folder

    def place_of(self, path: Path, version: str) -> Path:
        """Return the draft of a file."""
        folder = path.parent
        if self._folder is not None and self._folder.stat().st_dev == folder.stat().st_dev:
            folder = self._folder
        return folder / f"{LINK_PREFIX}{short_id(self._kernel, str(path))}-{short_id(version)}.part"

    def start_of(self, path: Path, version: str) -> int:
        """Return how many bytes have arrived, and delete the drafts of other versions."""
        if size_in(version) <= BATCH_BYTES:
            return 0
        draft = self.place_of(path, version)
        for other in set(draft.parent.glob(f"{draft.name.rpartition('-')[0]}-*.part")) - {draft}:
            other.unlink(missing_ok=True)
        return size_in(version_of(draft))

    def add(self, path: Path, chunk: Chunk, *, syncs: bool = False) -> Path | None:
        """Store a chunk, and return the draft if that is now complete."""
        draft = self.place_of(path, chunk.version)
        if chunk.start and size_in(version_of(draft)) < chunk.start:  # an earlier chunk has failed
            return None
        draft.parent.mkdir(parents=True, exist_ok=True)
        try:
            with draft.open("ab") as file:
                file.truncate(chunk.start)
                file.write(chunk.data)
                if chunk.start + len(chunk.data) < size_in(chunk.version):
                    return None
                if syncs:
                    posix.flush_to_disk(file)
        except OSError:
            draft.unlink(missing_ok=True)
            raise
        mode = (path if path.is_file() else draft).stat().st_mode
        draft.chmod(mode | 0o100 if chunk.is_program else mode)
        os.utime(draft, ns=(time_in(chunk.version),) * 2)
        return draft
