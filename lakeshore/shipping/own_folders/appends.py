"""`Appends`: find the files to which a job only adds rows, and add those rows to the project's version."""

from __future__ import annotations

import contextlib
import json
import re
from collections import Counter, defaultdict
from pathlib import Path, PurePosixPath
from typing import Final, Literal

from lakeshore.base import copying
from lakeshore.planes.place import short_id
from lakeshore.shipping.own_folders import merged_rows
from lakeshore.shipping.own_folders.layout import JobFolder, discard

MOST_BYTES: Final = 256 * 1024 * 1024
"""If a job appends more to one file, that file is its own, like one that it has replaced."""
TABLES: Final = (".csv", ".tsv", ".jsonl")
RESULTS: Final = (
    *TABLES,
    ".json",
    ".pkl",
    ".pickle",
    ".p",
    ".joblib",
    ".parquet",
    ".feather",
    ".xlsx",
    ".yaml",
    ".yml",
    ".npy",
    ".pt",
)
_NUMBER: Final = re.compile(rb"(^|[\s,;:=|])[-+]?\.?\d[\d.e+-]*($|[\s,;:|}])")
_PIECE_BYTES: Final = 1 << 20

Use = Literal["append", "write", "remove", "look", "read", "share", "see"]
"""A path of which the job uses the project's version has ``share``, and another job's run has ``see``."""


class Appends:
    """How a job has used its files, over all of its attempts."""

    def __init__(self, job: JobFolder) -> None:
        self._job = job
        self._log = job.path / "uses"
        self._uses = defaultdict[str, set[Use]](set)
        with contextlib.suppress(OSError, ValueError):  # a killed attempt may have left half a line
            for use, name in map(json.loads, self._log.read_text().splitlines()):
                self._uses[name].add(use)

    def note(self, use: Use, name: str) -> None:
        """Record a use of a path. A look or a read only counts before the first write."""
        uses = self._uses[name]
        if use not in uses and not (use in ("look", "read") and "write" in uses):
            uses.add(use)
            with self._log.open("a") as log:
                log.write(f"{json.dumps([use, name])}\n")

    def uses_of(self, name: str) -> set[Use]:
        """Return how the job has used a path."""
        return self._uses.get(name, set())

    def names(self, use: Use) -> list[str]:
        """Return the paths that the job has used in some way."""
        return [name for name, uses in self._uses.copy().items() if use in uses]

    def was_removed(self, name: str) -> bool:
        """Return whether the job has removed a path or its directory, or would have."""
        return any("remove" in self.uses_of(str(each)) for each in (name, *PurePosixPath(name).parents))

    def clean_up(self) -> None:
        """Delete the log of uses and the copies of merged rows, which only a retry needs."""
        self._log.unlink(missing_ok=True)
        discard(self._job.merged)

    def is_append_only(self, name: str, original: Path | None, first_bytes: int) -> bool:
        """Return whether the job has only appended to a file, so that its rows can be merged with others'.

        The job started with the `first_bytes` of `original`, which is None for a new file.
        """
        uses = self.uses_of(name)
        if self.was_removed(name):
            return False
        own = self._job.own / name
        n_added = own.stat().st_size - first_bytes
        if not 0 <= n_added <= MOST_BYTES:
            return False
        # A job that finds no file often begins one with a header.
        is_added = "append" in uses and ("write" not in uses or "look" in uses or "read" in uses)
        if original is None:
            return is_added
        is_extended_table = name.endswith(TABLES) and ("write" not in uses or "read" in uses)
        return (is_added or is_extended_table) and _starts_with(own, original, first_bytes)

    def may_collect_results(self, name: str) -> bool:
        """Return whether a file that the job has written is a database, or results that it has updated."""
        if self.uses_of(name) & {"look", "read"}:
            return not self.was_removed(name)
        with contextlib.suppress(OSError), (self._job.own / name).open("rb") as file:
            return re.match(rb"SQLite format 3\0|.{8}DUCK", file.read(16), re.DOTALL) is not None
        return False

    def merge(self, name: str, added: bytes, *, is_new: bool) -> None:
        """Make `added` the job's part of the project's file. A resumed job may have taken back some rows."""
        area = self._job.area
        merged_rows.recover(area)
        shared = self._job.project / name
        record = self._job.merged / short_id(name)
        merged = record.read_bytes() if record.exists() else b""
        if added == merged:
            return
        record.parent.mkdir(exist_ok=True)
        shared.parent.mkdir(parents=True, exist_ok=True)
        if shared.exists() and shared.stat().st_nlink > 1:  # the baseline has it too
            copying.put(shared, shared)
        if not added.startswith(merged):
            # Other jobs may rely on the header.
            first = merged.splitlines(keepends=True)[0]
            kept = first if is_new and self._is_header(name, first) else b""
            unwanted = merged.removeprefix(kept)
            merged = kept if added.startswith(kept) else b""
            if unwanted and shared.exists():
                content = _without_rows(shared.read_bytes(), unwanted)
                merged_rows.replace(area, shared, content, record=record, merged=merged)
        rows = added.removeprefix(merged)
        with shared.open("a+b") as file:
            file.seek(0)
            first = file.readline(_PIECE_BYTES)
        if is_new and not merged and self._is_header(name, first):
            rows = rows.removeprefix(first)
        merged_rows.append(area, shared, rows, record=record, merged=added)

    def has_merged(self, name: str) -> bool:
        """Return whether the project's file has rows of this job."""
        merged_rows.recover(self._job.area)
        return (self._job.merged / short_id(name)).exists()

    def _is_header(self, name: str, line: bytes) -> bool:
        may_have_one = name.endswith((".csv", ".tsv")) or "look" in self._uses.get(name, ())
        return may_have_one and line.endswith(b"\n") and line[:1] != b"{" and not _NUMBER.search(line)


def _starts_with(path: Path, start: Path, size_bytes: int) -> bool:
    with path.open("rb") as whole, start.open("rb") as part:
        while piece := part.read(min(_PIECE_BYTES, size_bytes - part.tell())):
            if whole.read(len(piece)) != piece:
                return False
    return True


def _without_rows(content: bytes, rows: bytes) -> bytes:
    """Return a file's content without the last occurrence of each row."""
    before, found, after = content.rpartition(rows)
    if found and (before[-1:] in (b"", b"\n") or not rows.endswith(b"\n")):
        return before + after
    unwanted = Counter(rows.splitlines(keepends=True))
    kept = []
    for line in reversed(content.splitlines(keepends=True)):
        unwanted[line] -= 1
        if unwanted[line] < 0:
            kept.append(line)
    return b"".join(reversed(kept))
