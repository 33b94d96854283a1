"""`ProducerStore`: a namespace as the holder of a producer token may read it.

Every route and the web page read through `Call.plane`, which is this store for such a token. It overrides the
few methods on which all reads are built, so a new route cannot expose a job by accident. A request for one
private thing is refused with the reason. A request for many leaves the private ones out.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import cached_property
from typing import Final

from lakeshore import wire
from lakeshore.operations.summary import outlined
from lakeshore.planes.contract import RESULT_SUFFIX, JobRow, invocation_of
from lakeshore.planes.owners import SUBMITTER, WITHHELD, may_read, privacy_of
from lakeshore.planes.protocol import PRIVATE
from lakeshore.planes.schedules import NOTICE, Schedule
from lakeshore.planes.search import Search, is_name_tag
from lakeshore.planes.store.changes import Span
from lakeshore.planes.store.engine import Row, Transaction
from lakeshore.server.cache import QueryCache
from lakeshore.server.http import Refusal
from lakeshore.server.namespaces import Counts, Frames, NamespaceStore
from lakeshore.server.tokens import Token
from lakeshore.wire.envelope import short_text

_DELETIONS: Final = "lakeshore.deletions."
"""The start of `worker.children.keeper.deletions_topic`, which makes a worker drop the objects of a job."""
_DESCRIBING: Final[Sequence[str]] = ("kind", "qualname", "where", "source", "runtime", "uses", "ranks")
"""The entries of an envelope's `fn` that describe the function. The others may have environment variables."""
_SEARCHED_AT_ONCE: Final = 500


def job_of_journal(journal: str) -> str:
    """Return the id of the job that a journal belongs to. For another topic, no job has that id."""
    return invocation_of(journal.removeprefix(_DELETIONS))


class ProducerStore(NamespaceStore):
    """The namespace `whole`, without what `may_read` withholds from a token."""

    def __init__(self, whole: NamespaceStore, token: Token) -> None:
        super().__init__(whole._engine, whole._ns)
        self.whole = whole
        self._token = token

    def _may_read(self, job: Row) -> bool:
        tags = (job.tags or "").split(",")
        return may_read(self._token.user, job.owned_by or None, tags) or SUBMITTER + self._token.id in tags

    def _jobs(self, tx: Transaction, ids: Iterable[str]) -> list[Row]:
        """Return the id, the owner and the tags of those jobs that exist."""
        return tx.rows("readers_of", {"ns": self._ns, "ids": json.dumps(list(ids))})

    def _check(self, tx: Transaction, id: str) -> None:
        for job in self._jobs(tx, [id]):
            if not self._may_read(job):
                raise Refusal(PRIVATE, privacy_of(id, job.owned_by or None))

    def check_readable(self, id: str) -> None:
        """Raise `Refusal` if a job is private."""
        self._read(lambda tx: self._check(tx, id))

    def private_among(self, ids: Iterable[str]) -> set[str]:
        """Return those of the jobs that the caller may not read."""
        return {job.id for job in self._read(lambda tx: self._jobs(tx, ids)) if not self._may_read(job)}

    def check_content(self, name: str) -> None:
        """Raise `Refusal` if only the work of others uses a content."""
        user = self._token.user
        uses = self._read(lambda tx: tx.rows("uses_of", {"ns": self._ns, "name": name}))
        jobs = self._read(lambda tx: self._jobs(tx, [use.owner for use in uses if use.kind != "upload"]))
        names = {use.owner for use in uses if use.kind == "schedule"}
        schedules = [each for each in self.whole.schedules() if each.name in names] if names else []
        if jobs or schedules:
            is_readable = any(map(self._may_read, jobs)) or any(each.owner == user for each in schedules)
        else:  # anybody can hold any name as an upload, so an upload counts only while nothing else uses it
            is_readable = all(use.owner.partition("/")[2] == (user or "") for use in uses)
        if not is_readable:
            raise Refusal(PRIVATE, "this data belongs to a private job. Ask its owner to share that job.")

    def _job_row(self, row: Row) -> JobRow:
        job = super()._job_row(row)
        if self._may_read(row):
            return job
        # Without a result, the job would seem to have returned None. A client that loads this one is refused.
        result = wire.LargeResult(row.id + RESULT_SUFFIX, "result", "(private)", [[b"", 0, 0]])
        job["result"] = wire.pack(result) if row.state == "succeeded" else None
        job["error"] = job["error"] and "Private: only the job's owner and admins can read its error"
        job["tags"] = list(filter(is_name_tag, job["tags"]))
        job["key"] = job["traceback"] = None
        job["private"] = privacy_of(row.id, row.owned_by or None)
        return job

    def _invocations(self, search: Search, limit: int, before: str | None) -> list[JobRow]:
        if not (search.tags or search.args):
            return super()._invocations(search, limit, before)
        found: list[JobRow] = []  # a match would reveal a tag or an argument
        n_rows = limit
        while len(found) < limit:
            rows = super()._invocations(search, n_rows, before)
            found += [row for row in rows if "private" not in row]
            if len(rows) < n_rows:
                break
            before, n_rows = rows[-1]["id"], _SEARCHED_AT_ONCE
        return found[:limit]

    def keyed(self, key: str, queues: Sequence[str]) -> list[str]:
        """Return the ids of the readable jobs that were submitted to these queues with a key."""
        ids = super().keyed(key, queues)
        return list(set(ids) - self.private_among(ids))

    def tags(self) -> list[str]:
        """Return the tags of the newest jobs of the token's user."""
        rows = self.invocations(owner=self._token.user, limit=_SEARCHED_AT_ONCE)
        return sorted({tag for row in rows for tag in row["tags"]})

    def _change_tags(self, inv_id: str, add: tuple[str, ...], remove: tuple[str, ...]) -> list[str]:
        self.check_readable(inv_id)
        return super()._change_tags(inv_id, add, remove)

    def _envelope(self, inv_id: str) -> bytes | None:
        return self._shown(inv_id, super()._envelope(inv_id))

    def _small_envelope(self, inv_id: str) -> bytes | None:
        return self._shown(inv_id, super()._small_envelope(inv_id))

    def _shown(self, id: str, envelope: bytes | None) -> bytes | None:
        for job in self._read(lambda tx: self._jobs(tx, [id])):
            is_own = (job.owned_by or None) == self._token.user
            return envelope if is_own else envelope and _described(envelope, is_shared=self._may_read(job))
        return None

    def schedules(self) -> list[Schedule]:
        """Return all schedules. Those of others have only the names of their jobs."""
        return [
            each
            if each.owner == self._token.user
            else replace(each, envelope=_described(each.envelope, is_shared=False), tags=())
            for each in super().schedules()
        ]

    def _post_mortem(self, inv_id: str) -> tuple[bytes, bool] | None:
        self.check_readable(inv_id)
        return super()._post_mortem(inv_id)

    def _batch(self, tx: Transaction, journal: str, cursor: int, max_bytes: int) -> tuple[Frames, bool]:
        self._check(tx, job_of_journal(journal))
        return super()._batch(tx, journal, cursor, max_bytes)

    def spans(self, cursors: Sequence[tuple[str, int]], *, in_attempt: bool = False) -> list[Span]:
        """Return the span after each journal's cursor. That of a private journal is empty."""
        if not cursors:
            return []
        ids = [job_of_journal(journal) for journal, _ in cursors]
        private = self.private_among(set(ids))
        spans = zip(ids, super().spans(cursors, in_attempt=in_attempt), strict=True)
        return [(None, 0, 0, span[3]) if id in private else span for id, span in spans]

    @cached_property
    def job_counts(self) -> QueryCache[Counts]:
        """The counts, which are the same for all callers."""
        return self.whole.job_counts


def _described(data: bytes, *, is_shared: bool) -> bytes:
    """Return an envelope that describes a job, but cannot run.

    Even a shared one lacks the values of environment variables and the address of a notification.
    """
    whole = outlined(data)
    if whole is None:  # a plain payload, or a very large call, which starts with its version
        return data if is_shared and not data.startswith(b"\xa1v", 1) else b""
    fn = {name: whole.fn[name] for name in (_DESCRIBING if is_shared else ("ranks",)) if name in whole.fn}
    fn[WITHHELD] = True
    if not is_shared:
        return wire.Envelope(whole.id, fn, wire.pack([]), wire.pack({}), cfg={"name": whole.name}).to_bytes()
    whole.cfg.pop(NOTICE, None)
    fn.setdefault("where", f"{whole.fn.get('module')}:{whole.fn.get('qualname')}")
    # The real arguments of a cell have its environment, and those of a call may be credentials.
    args, kwargs = wire.pack([]), wire.pack(_without_arrays(whole.arguments()))
    whole.cfg.pop("shown", None)
    return wire.Envelope(whole.id, fn, args, kwargs, whole.prefix, whole.key, whole.cfg).to_bytes()


def _without_arrays(value: object) -> object:
    """Return an argument with a text in place of each part that the server has not decoded."""
    if type(value) is dict:
        return {key: _without_arrays(item) for key, item in value.items()}
    if type(value) is list or type(value) is tuple:
        return type(value)(map(_without_arrays, value))
    return value if value is None or type(value) in (bool, int, float) else short_text(value)
