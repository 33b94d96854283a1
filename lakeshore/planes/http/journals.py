"""The HTTP client's methods for journals and checkpoints."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, cast

from lakeshore.errors import PlaneUnavailable
from lakeshore.planes import protocol
from lakeshore.planes.base import Newest
from lakeshore.planes.contract import CHECKPOINT_SUFFIX, SIBLINGS, JobRow
from lakeshore.planes.http.base import HttpBase
from lakeshore.planes.http.stream import JournalStream, iterate
from lakeshore.planes.remote import Looked


class HttpJournals(HttpBase):
    """The part of `HttpDispatch` that reads and writes journals."""

    def _journal_read(
        self, journal: str, since: int, timeout: float | None, poll: float | None
    ) -> Iterator[tuple[int, bytes]]:
        # `poll` is not needed, because the control plane pushes each frame.
        stream = JournalStream(self._client, self._client.blocking, journal, since=since, timeout=timeout)
        return iterate(stream.rows())

    def look(
        self, journals: Mapping[str, tuple[int, bool]], rows: Mapping[str, int | None], *, hold: float
    ) -> Looked:
        """Wait until any of many journals and jobs changes, and return the changes.

        Parameters
        ----------
        journals : mapping
            For each journal id, the cursor (-1 for the start), and whether the previous call reported the
            journal as finished.
        rows : mapping
            For each job id, the version that the previous call returned, or None in the first call.
        hold : float
            The maximum time to wait, in seconds. The result is empty if nothing changed.

        Raises
        ------
        NotSupported
            If the control plane is too old.
        """
        body = {
            "journals": [[id, since, finished] for id, (since, finished) in journals.items()],
            "rows": [[id, version] for id, version in rows.items()],
            "timeout_s": hold,
        }
        reply = self._request("look", protocol.LOOK, body, expect=(404, 405))
        if reply.error is not None:
            raise self._client.not_supported("look")
        read, found = self._client.read_field, Looked({}, {})
        for id, journal in read("look", reply.body, "journals", dict, {}).items():
            frames = [(seq, data) for seq, data in read("look", journal, "frames", list, [])]
            found.journals[id] = frames, read("look", journal, "finished", bool)
        for id, row in read("look", reply.body, "rows", dict, {}).items():
            found.rows[id] = self._read_change("look", row)
        return found

    def _read_newest(self, rows: Mapping[str, int | None], journals: Mapping[str, int], most: int) -> Newest:
        body = {"rows": list(rows.items()), "journals": list(journals.items()), "most": most}
        response = self._request("newest", protocol.NEWEST, body).body
        read = self._client.read_field
        found = Newest({}, {}, read("newest", response, "is_all", bool))
        for id, row in read("newest", response, "rows", dict).items():
            found.rows[id] = self._read_change("newest", row)
        for id, frames in read("newest", response, "journals", dict).items():
            found.journals[id] = [(seq, data) for seq, data in frames]
        return found

    def _read_change(self, method: str, change: Mapping[str, Any]) -> tuple[int, JobRow | None]:
        """Return the version and the row of a changed job in a response."""
        read = self._client.read_field
        return read(method, change, "mark", int), cast(
            "JobRow | None", read(method, change, "row", dict, None)
        )

    def _journal_append(
        self,
        journal: str,
        seq: int | None,
        frame: bytes,
        final: bool,
        worker_id: str | None,
        fence: int | None,
    ) -> int:
        writer = self._writer_fields(journal, worker_id, fence)
        body = {**writer, "seq": seq, "bytes": frame, "final": final}
        if seq is not None:
            return self._append(body)
        if fence is None:
            return self._append_once(body)
        return self._append_fenced(journal, fence, [frame], body, lambda seqs: {**body, "seq": seqs[0]})

    def _journal_extend(
        self, journal: str, frames: list[bytes], worker_id: str | None, fence: int | None
    ) -> int:
        writer = self._writer_fields(journal, worker_id, fence)

        def body(seqs: Sequence[int | None]) -> dict[str, Any]:
            return {**writer, "frames": [[seq, data, False] for seq, data in zip(seqs, frames, strict=True)]}

        unnumbered = body([None] * len(frames))
        if fence is None:
            return self._append_once(unnumbered)
        return self._append_fenced(journal, fence, frames, unnumbered, body)

    def _append(self, body: dict[str, Any], retry_body: dict[str, Any] | None = None) -> int:
        """Append frames, and return the seq of the last one."""
        is_checkpoint = body["invocation_id"].endswith(CHECKPOINT_SUFFIX)
        route = protocol.CHECKPOINT_CHUNK if is_checkpoint else protocol.CHUNK
        return self._ask("seq", int, "journal_append", route, body, retry_body=retry_body)

    def _append_once(self, body: dict[str, Any]) -> int:
        """Append to a journal that may have other writers. A nonce identifies a retried request."""
        first = {**body, "nonce": secrets.token_bytes(protocol.NONCE_BYTES)}
        return self._append(first, {**first, "again": True})

    def _append_fenced(
        self,
        journal: str,
        fence: int,
        frames: list[bytes],
        body: dict[str, Any],
        with_seqs: Callable[[Sequence[int]], dict[str, Any]],
    ) -> int:
        """Append as the only writer. A retried request specifies the seqs that the first one would get."""
        counter = self._counters.of(journal)
        with counter.lock:
            counter.use_fence(fence)
            seqs = counter.next_seqs(len(frames))
            retry_body = None if seqs is None else with_seqs(seqs)
            if retry_body is not None and counter.unanswered == tuple(frames):
                body = retry_body
            try:
                last = self._append(body, retry_body)
            except PlaneUnavailable:
                counter.unanswered = tuple(frames)
                raise
            counter.appended(last)
            return last

    def _writer_fields(self, journal: str, worker_id: str | None, fence: int | None) -> dict[str, Any]:
        body: dict[str, Any] = {"invocation_id": journal, "namespace": self._client.namespace}
        if worker_id is not None or fence is not None:
            body |= {"worker_id": worker_id, "fence": fence}
        return body

    def _store_checkpoint(
        self, inv_id: str, worker_id: str, fence: int | None, frame: bytes | None, pieces: int
    ) -> None:
        body = {**self._claim_fields(inv_id, worker_id, fence), "frame": frame, "pieces": pieces}
        own, saved = self._counters.of(inv_id), self._counters.of(inv_id + CHECKPOINT_SUFFIX)
        with own.lock, saved.lock:  # the control plane also writes to both journals
            seqs = self._ask("next_seqs", list, "checkpoint", protocol.CHECKPOINT, body)
            if fence is not None:
                own.start(fence, seqs[0])
                saved.start(fence, seqs[1 + SIBLINGS.index(CHECKPOINT_SUFFIX)])

    def _cut_log(self, inv_id: str, worker_id: str, fence: int | None, after: int, before: int) -> None:
        body = {**self._claim_fields(inv_id, worker_id, fence), "after": after, "before": before}
        self._request("cut_log", protocol.CUT_LOG, body)

    def _journal_trim(self, journal: str, keep_last: int) -> int:
        return self._ask("count", int, "journal_trim", protocol.TRIM, {"keep_last": keep_last}, id=journal)
