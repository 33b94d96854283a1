"""A round trip to a host is slow, and the link may break. So files travel in batches of resumable chunks.

A file arrives in a hidden draft, which takes the file's place only when it is complete. Jobs and kernels use
the same `Download`, and differ only in how they ask the host for a batch.
"""

from __future__ import annotations

import contextlib
import os
import stat
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore.base import posix
from lakeshore.base.file_version import FileVersion
from lakeshore.planes.host_files import BATCH_BYTES
from lakeshore.planes.place import short_id
from lakeshore.shipping.kernel_copies import FOLDER
from lakeshore.shipping.returned import ABSENT, LINK_PREFIX, noting_problem

_BATCH_FILES: Final = 2000

Part = tuple[str, str, int]
"""The first three fields of a `Chunk`."""


class Chunk(NamedTuple):
    """Some bytes of one version of a file."""

    name: str
    version: str
    start: int
    data: bytes
    is_program: bool


def version_of(path: str | os.PathLike[str]) -> str:
    """Return the size, time and inode of a file as a text, or else `FOLDER` or `ABSENT`."""
    try:
        found = os.stat(path)  # noqa: PTH116 - strings are faster
    except (OSError, ValueError):
        return ABSENT
    if stat.S_ISREG(found.st_mode):
        version = FileVersion.of(found)
        return f"{version.portable} {version.inode}"
    return FOLDER if stat.S_ISDIR(found.st_mode) else ABSENT


def is_file(version: str) -> bool:
    """Return whether a version or a `state_of` is that of a file."""
    return " " in version and version.partition(" ")[0].isdigit()


def size_in(version: str) -> int:
    """Return the size in a version or a `state_of`."""
    return int(version.split()[0]) if is_file(version) else 0


def time_in(version: str) -> int:
    """Return the time in a version or a `state_of`, in nanoseconds."""
    return int(version.split()[1]) if is_file(version) else 0


def length_of(version: str, start: int) -> int:
    """Return the number of bytes in the chunk that begins at `start`."""
    return min(size_in(version) - start, BATCH_BYTES)


def batches(files: Iterable[Part]) -> Iterator[list[Part]]:
    """Divide the rest of each file into the parts for one round trip after another."""
    batch: list[Part] = []
    n_bytes = 0
    for name, version, first in files:
        for start in range(first, max(size_in(version), first + 1), BATCH_BYTES):
            if n_bytes + length_of(version, start) > BATCH_BYTES or len(batch) == _BATCH_FILES:
                yield batch
                batch = []
                n_bytes = 0
            batch.append((name, version, start))
            n_bytes += length_of(version, start)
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
    """The files that are arriving for one `owner`. Each is in `folder`, or else hidden beside its place."""

    def __init__(self, owner: str, folder: Path | None = None) -> None:
        self._owner = owner
        self._folder = folder

    def place_of(self, path: Path, version: str) -> Path:
        """Return the draft of a file."""
        folder = path.parent
        if self._folder is not None and self._folder.stat().st_dev == folder.stat().st_dev:
            folder = self._folder
        return folder / f"{LINK_PREFIX}{short_id(self._owner, str(path))}-{short_id(version)}.part"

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
            # Nothing is truncated, since another notebook may be writing the same bytes to this draft.
            draft.touch()
            with draft.open("r+b") as file:
                file.seek(chunk.start)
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


class Target(NamedTuple):
    """The local place of a file, and the version to download."""

    path: Path
    version: str


class Download:
    """The transfer of some files from a host. Pass the reply to each of the `requests` to `store`.

    If that loop is interrupted, the drafts remain, and the next download continues them.

    Parameters
    ----------
    place : callable
        Gets the name and the complete draft of a file. The draft is deleted unless this moves it.
    problems : dict
        Receives the reason for each file that cannot be written on this machine.
    """

    def __init__(
        self,
        drafts: Drafts,
        targets: Mapping[str, Target],
        place: Callable[[str, Path], None],
        problems: dict[str, str],
    ) -> None:
        self._drafts = drafts
        self._targets = targets
        self._place = place
        self._problems = problems
        # The number of bytes that have arrived of each file.
        self._ends = {name: drafts.start_of(*target) for name, target in targets.items()}

    @property
    def left_bytes(self) -> int:
        """The size of what has not arrived."""
        return sum(size_in(self._targets[name].version) - end for name, end in self._ends.items())

    def requests(self) -> Iterator[list[Part]]:
        """Yield the parts to ask for in each round trip. A file is given up once a part of it is missing."""
        for batch in batches([(name, self._targets[name].version, end) for name, end in self._ends.items()]):
            if parts := [
                (name, version, start) for name, version, start in batch if start == self._ends[name]
            ]:
                yield parts
        for target in self._targets.values():
            with contextlib.suppress(OSError):  # it has been moved to its place
                self._drafts.place_of(*target).unlink()

    def store(self, chunks: Iterable[Chunk]) -> None:
        """Add chunks to their drafts, and `place` those that are complete."""
        for chunk in chunks:
            with noting_problem(self._problems, chunk.name):
                draft = self._drafts.add(self._targets[chunk.name].path, chunk)
                self._ends[chunk.name] += len(chunk.data)
                if draft is not None:
                    self._place(chunk.name, draft)
