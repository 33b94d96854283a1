"""Compare a job's directories before and after it, on systems that do not report which files are opened.

Every file in them counts as one that the job may have read, and every change as one that it made.
"""

from __future__ import annotations

import time
from typing import Final

from lakeshore.base.processes import tree
from lakeshore.tracking.places import Listing, Places, walk
from lakeshore.tracking.reads import Reads
from lakeshore.tracking.stamps import Stamp, has_digest_of, is_unchanged, stamp_of

MOST_FILES: Final = 2000
"""The number of files that are compared one by one. Further ones are only checked for later changes."""
_HASHED_BYTES: Final = 32 * 1024 * 1024
_LONG_JOB_NS: Final = 10_000_000_000
"""During a job that lasts this long, the user may have edited one of its inputs."""

_stamps: dict[str, Stamp] = {}
"""The stamps from the last cell, whose digests need not be computed again."""


class ComparedFolders:
    """The directories of one job. The interface is that of `WatchedFolders`."""

    def __init__(self, places: Places, reads: Reads) -> None:
        self.unread: set[str] = set()
        self._places = places
        self._reads = reads
        self._started_ns = time.time_ns()
        self._roots = [places.project, *sorted(places.folders)]
        self._room = _HASHED_BYTES
        self._before: dict[str, Stamp] = {}
        self._folders: set[str] = set()
        self._skipped = walk(self._roots, places, self._enter)
        _stamps.clear()
        _stamps.update(self._before)
        for path, stamp in self._before.items():
            if not path.endswith(".py"):
                reads.note_possible(path, stamp)
        named = tuple(f"{folder}/" for folder in places.folders if folder != places.project)
        for folder in self._folders:
            if f"{folder}/".startswith(named) and folder != places.project:
                reads.note_observed_listing(folder)
        reads.note_unobserved(self._skipped, self._started_ns)

    def _enter(self, folder: str, listing: Listing) -> bool:
        if len(self._before) + len(self._folders) + len(listing.files) > MOST_FILES:
            return False
        self._folders.add(folder)
        for path in self._files_in(folder, listing):
            stamp = self._stamp(path)
            if stamp is not None:
                self._before[path] = stamp
        return True

    def _files_in(self, folder: str, listing: Listing) -> list[str]:
        return [path for name in listing.files if self._places.includes(path := f"{folder}/{name}")]

    def _stamp(self, path: str) -> Stamp | None:
        stamp = stamp_of(path)
        known = _stamps.get(path)
        if stamp is None or stamp.size_bytes > self._room:
            return stamp
        self._room -= stamp.size_bytes
        if known is not None and known.digest is not None and known.has_size_and_time_of(stamp):
            return known
        return stamp_of(path, hashed_bytes=stamp.size_bytes)

    def follow(self, path: str) -> None:
        """Do nothing, since the earlier state of a directory is unknown by now."""

    def poll(self) -> None:
        """Do nothing, since the comparison is made at the end."""

    def finish(self, *, counts_code: bool) -> None:
        """Record what has changed."""
        ended_ns = time.time_ns()
        present: set[str] = set()

        def enter(folder: str, listing: Listing) -> bool:
            if folder in self._skipped:
                return False
            present.update([folder, *self._files_in(folder, listing)])
            return True

        skipped = walk(self._roots, self._places, enter)
        self._reads.note_unobserved(skipped, self._started_ns, ended_ns)
        for path in present.difference(self._before, self._folders) | (self._folders - present):
            self._reads.note_observed_change(path)
        changed = {path for path, before in self._before.items() if not is_unchanged(path, before)}
        foreign = changed - self._reads.written()
        # The worker and the programs above it write their logs meanwhile.
        logs = tree.files_open_in(tree.ancestors()) & foreign if foreign else set()
        is_long = ended_ns - self._started_ns >= _LONG_JOB_NS
        for path, before in self._before.items():
            if path in logs:
                self._reads.note_unused(path)
            elif path.endswith(".py") and counts_code:
                self._reads.note_possible(path, before)
            elif path.endswith(".py") or path not in changed:
                continue
            elif is_long and path in foreign and not has_digest_of(path, before):
                self._reads.note_ambiguous(path)
            else:
                self._reads.note_observed_change(path)
