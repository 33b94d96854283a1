"""Reading the changes in many jobs and journals with few queries."""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from lakeshore.planes.base import ANSWER_BYTES, FRAME_BYTES, OUTLINED_BYTES, Newest, small_envelope
from lakeshore.planes.contract import check_id, invocation_of
from lakeshore.planes.store.base import StoreBase
from lakeshore.planes.store.engine import Row
from lakeshore.states import TERMINAL
from lakeshore.wire.frames import CHUNK_SIZE, only_numbers

_JOURNALS_AT_ONCE: Final = 100
"""The number of journals per query for frames, so that a result does not exceed `ANSWER_BYTES` by much."""
_LARGE_VALUES: Final = 64
"""The number of large values per journal whose numbers are read. A sweep relies on getting that many."""


class ChangeStore(StoreBase):
    """The part of a store that reads the changes in many jobs and journals at once."""

    def _read_newest(self, rows: Mapping[str, int | None], journals: Mapping[str, int], most: int) -> Newest:
        found, size = Newest({}, {}), 0
        for id, version in self.marks(list(rows)).items():
            if version == rows[id]:
                continue
            if size >= ANSWER_BYTES:
                return found._replace(is_all=False)
            row = self._get(id) if version else None
            if row is not None and rows[id] is None:
                row["envelope"] = self._small_envelope(id)
            found.rows[id] = version, row
            if row is not None:
                size += len(row.get("result") or b"") + len(row.get("envelope") or b"")
        spans = self.spans(list(journals.items()), in_attempt=True)
        names = {jid: journal for journal, (jid, *_) in zip(journals, spans, strict=True)}
        changed = [(jid, since, last) for jid, since, last, _ in spans if since < last]
        for start in range(0, len(changed), _JOURNALS_AT_ONCE):
            if size >= ANSWER_BYTES:
                return found._replace(is_all=False)
            some = changed[start : start + _JOURNALS_AT_ONCE]
            runs = [(jid, *run) for jid, since, last in some for run in _runs(since, last, most)]
            for frame in self._frames_in(runs):
                found.journals.setdefault(names[frame.jid], []).append((frame.seq, bytes(frame.body)))
                size += len(frame.body)
            for jid, since, last in some:
                if invocation_of(names[jid]) == names[jid]:
                    self._add_large_values(found, names[jid], jid, _runs(since, last, most))
        return found

    def _add_large_values(
        self, found: Newest, journal: str, jid: int | None, runs: Iterator[tuple[int, int]]
    ) -> None:
        """Add the numbers of the latest values that the sample has omitted because of their size."""
        frames = dict(found.journals.get(journal, ()))
        omitted = [seq for first, last in runs for seq in range(first, last + 1) if seq not in frames]
        if not omitted:
            return
        for frame in self._frames_in([(jid, seq, seq) for seq in omitted[-_LARGE_VALUES:]], 2 * CHUNK_SIZE):
            if (small := only_numbers(bytes(frame.body))) is not None:
                frames[frame.seq] = small
                found.journals[journal] = sorted(frames.items())

    def marks(self, ids: Sequence[str]) -> dict[str, int]:
        """Return a version for each job, or 0 if the job does not exist.

        The version changes with the job's state, claim, error and priority.
        """
        return {**dict.fromkeys(ids, 0), **{row.id: _version(row) for row in self._row_states(ids)}}

    def unfinished(self, ids: Sequence[str]) -> set[str]:
        """Return those of the jobs that are queued or running."""
        return {row.id for row in self._row_states(ids) if row.state not in TERMINAL}

    def _row_states(self, ids: Sequence[str]) -> list[Row]:
        if not ids:
            return []
        params = {"ns": self._ns, "names": json.dumps([check_id(id) for id in ids])}
        return self._read(lambda tx: tx.rows("row_states", params))

    def spans(self, cursors: Sequence[tuple[str, int]], *, in_attempt: bool = False) -> list[Span]:
        """Return the span after each journal's cursor. `in_attempt` excludes earlier attempts."""
        if not cursors:
            return []
        names = json.dumps([[journal, invocation_of(journal)] for journal, _ in cursors])
        rows = self._read(lambda tx: tx.rows("journal_states", {"ns": self._ns, "names": names}))
        found = {row.ordinal: row for row in rows}
        return [span(since, found[n], in_attempt=in_attempt) for n, (_, since) in enumerate(cursors)]

    def _frames_in(self, runs: list[tuple[int | None, int, int]], largest: int = FRAME_BYTES) -> list[Row]:
        """Return the small frames in the given ranges, each a journal number, a first and a last seq."""
        params = {"runs": json.dumps(runs), "largest": largest}
        return self._read(lambda tx: tx.rows("frames_in", params))

    def _small_envelope(self, inv_id: str) -> bytes | None:
        params = {"ns": self._ns, "id": inv_id, "largest": OUTLINED_BYTES}
        rows = self._read(lambda tx: tx.rows("small_envelope", params))
        return small_envelope(bytes(rows[0].envelope)) if rows and rows[0].envelope is not None else None


Span = tuple[int | None, int, int, bool]
"""A journal's number, the seq before its unread frames, its last seq, and whether it is finished."""


def _version(row: Row) -> int:
    """Return a checksum of a row of ``row_states``, without its id."""
    values = [value for column, value in row._asdict().items() if column != "id"]
    return zlib.crc32(repr(values).encode()) or 1  # 0 means that there is no job


def span(since: int, journal: Row, *, in_attempt: bool = False) -> Span:
    """Return the span of frames after the cursor `since`, given a row of ``journal_state``."""
    finished = journal.state in TERMINAL or journal.closed is not None
    if journal.jid is None:
        return None, 0, 0, finished
    last = journal.next_seq - 1 if journal.closed is None else min(journal.closed, journal.next_seq - 1)
    if since == -1 or (in_attempt and since < journal.attempt_seq - 1):
        since = journal.attempt_seq - 1
    return journal.jid, since, last, finished


def _runs(since: int, last: int, most: int) -> Iterator[tuple[int, int]]:
    """Yield the ranges of frames after `since` that `BasePlane.newest` returns, as first and last seq."""
    newest = max(since, last - most // 2) + 1
    n_before = min(most - most // 2, newest - since - 1)
    for n in range(n_before):
        seq = since + 1 + n * (newest - since - 1) // n_before
        yield seq, seq
    yield newest, last
