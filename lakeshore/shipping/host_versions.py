"""Decide which version of a file is newer if the job's directory on the host already has one."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Literal, NamedTuple

from lakeshore.base import posix
from lakeshore.base.file_version import FileVersion
from lakeshore.planes.place import short_id
from lakeshore.shipping.manifest import content_name
from lakeshore.shipping.placed_files import Copy
from lakeshore.wire.content import size_of

Verdict = Literal["same", "host's", "sent", "conflict"]
"""Which version a job must use. In a conflict, the host's is a file of the user's, which has to stay."""


class _Seen(NamedTuple):
    """A file on the host, the local version at that moment, and whether a job wrote the former."""

    size_bytes: int
    modified_ns: int
    content: str
    modified_at: float
    is_written: bool
    is_equal: bool = False


class HostVersions:
    """What earlier jobs have learned about the files in a directory. Use it while the ledger is locked."""

    def __init__(self, state: Path, folder: Path, *, is_users: bool) -> None:
        self._file = state / f"versions-{short_id(str(folder))}.json"
        self._is_users = is_users
        self._is_edited = False
        try:
            stored = json.loads(self._file.read_bytes())
        except FileNotFoundError:
            stored = {}
        self._seen = {path: _Seen(*fields) for path, fields in stored.items()}

    def verdict(self, path: str, sent: Copy, placed: Copy | None) -> Verdict:
        """Compare an existing file with the version that was sent. `placed` is the last copy put there."""
        found = os.stat(path) if os.path.exists(path) else os.lstat(path)  # noqa: PTH110, PTH116 - of strings
        version = FileVersion.of(found).ignoring_status()
        seen = self._seen.get(path)
        is_untouched = seen is not None and seen[:2] == version.portable
        is_written = seen is not None and is_untouched and seen.is_written
        is_known_equal = seen is not None and is_untouched and seen.is_equal and seen.content == sent.content
        if is_known_equal or (found.st_size == size_of(sent.content) and content_name(path) == sent.content):
            if version.is_settled():
                self._set(path, _Seen(*version.portable, *sent, is_written=is_written, is_equal=True))
            elif not is_written:  # the time is left out, since another edit may not change it
                self._set(path, _Seen(found.st_size, 0, *sent, is_written=False, is_equal=True))
            return "same"
        # If only the host's file has changed since, it is newer whatever the two clocks say.
        if placed == sent or (seen is not None and Copy(seen.content, seen.modified_at) == sent):
            return "host's"
        if self._is_users and not is_written:
            return "conflict"
        return "host's" if found.st_mtime > sent.modified_at else "sent"

    def has_had(self, path: str, sent: Copy, placed: Copy | None) -> bool:
        """Return whether the host's file was made from the content that was sent."""
        return any(
            each is not None and each.content == sent.content for each in (placed, self._seen.get(path))
        )

    def note_written(self, files: Mapping[str, os.stat_result], sent: Mapping[str, Copy]) -> None:
        """Record the files that a job has written, given the versions that were sent with it."""
        for path, found in files.items():
            local = sent.get(path, Copy("", 0.0))
            self._set(path, _Seen(*FileVersion.of(found).portable, *local, is_written=True))

    def _set(self, path: str, seen: _Seen) -> None:
        if self._seen.get(path) != seen:
            self._seen[path] = seen
            self._is_edited = True

    def save(self) -> None:
        """Store what was learned."""
        if self._is_edited:
            existing = {path: seen for path, seen in self._seen.items() if os.path.lexists(path)}
            posix.write_atomically(self._file, json.dumps(existing).encode())
