"""`Appends`: find the files to which a job only adds rows, and add those rows to the project's version."""

from __future__ import annotations

import contextlib
import json
import re
import shutil
from collections import Counter, defaultdict
from pathlib import Path, PurePosixPath
from typing import Final, Literal

from lakeshore.base import copying
from lakeshore.outputs import recorded_changes, rows
from lakeshore.planes.place import short_id
from lakeshore.shipping.own_folders.layout import Area, JobFolder, discard

MOST_BYTES: Final = 256 * 1024 * 1024
"""If a job appends more to one file, that file is its own, like one that it has replaced."""
RESULTS: Final = (
    *rows.ROWS,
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
        is_extended_table = rows.has_suffix(name, rows.ROWS) and ("write" not in uses or "read" in uses)
        return (is_added or is_extended_table) and rows.have_same_start(own, original, first_bytes)

    def may_collect_results(self, name: str) -> bool:
        """Return whether a file that the job has written is a database, or results that it has updated."""
        if self.uses_of(name) & {"look", "read"}:
            return not self.was_removed(name)
        with contextlib.suppress(OSError), (self._job.own / name).open("rb") as file:
            return re.match(rb"SQLite format 3\0|.{8}DUCK", file.read(16), re.DOTALL) is not None
        return False

    def merge(self, name: str, added: bytes, *, is_new: bool, is_last: bool = False) -> None:
        """Make `added` the job's part of the project's file. A resumed job may have taken back some rows.

        `is_new` says that the job has begun the file, and `is_last` that its own version is now discarded.
        """
        area = self._job.area
        recorded_changes.recover(area.path)
        shared = self._job.project / name
        record = self._job.merged / short_id(name)
        merged = record.read_bytes() if record.exists() else b""
        if added == merged:
            return
        record.parent.mkdir(exist_ok=True)
        shared.parent.mkdir(parents=True, exist_ok=True)
        if shared.exists() and shared.stat().st_nlink > 1:  # the baseline has it too
            copying.put(shared, shared)
        is_conditional = "look" in self.uses_of(name)
        if not added.startswith(merged):
            # Other jobs may rely on the header.
            n_kept = rows.preamble_bytes(merged, shared, is_conditional=is_conditional) if is_new else 0
            kept, unwanted = merged[:n_kept], merged[n_kept:]
            merged = kept if added.startswith(kept) else b""
            if unwanted and shared.exists():
                _remove_merged(area, shared, unwanted, record=record, merged=merged)
        offset = len(merged)
        if is_new and not merged:
            may_continue = not is_last and self._job.record.state != "succeeded"
            if may_continue and rows.may_be_only_preamble(added, shared, is_conditional=is_conditional):
                return
            offset = rows.preamble_bytes(added, shared, is_conditional=is_conditional)
        if not merged or merged.endswith(b"\n"):  # otherwise the job continues its own line
            rows.end_last_line(shared, added[offset:], follows_preamble=is_new and offset > 0)
        recorded_changes.append(area.path, shared, added[offset:], record=record, merged=added)

    def has_merged(self, name: str) -> bool:
        """Return whether the project's file has rows of this job."""
        recorded_changes.recover(self._job.area.path)
        return (self._job.merged / short_id(name)).exists()


def _remove_merged(area: Area, file: Path, rows: bytes, *, record: Path, merged: bytes) -> None:
    """Remove `rows` from a file, and store `merged` in `record`."""
    file = file.resolve()
    content = _without_rows(file.read_bytes(), rows)
    draft = file.with_name(f".lakeshore-{record.name}")
    with recorded_changes.replacing(area.path, file, len(content), record=record, merged=merged):
        try:
            draft.write_bytes(content)
            shutil.copymode(file, draft)
            draft.replace(file)
        finally:
            draft.unlink(missing_ok=True)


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
