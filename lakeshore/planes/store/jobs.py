"""`Store`: the methods of a plane, implemented with named SQL statements, in the order of a job's life.

`planes/sqlite` and `planes/postgres` subclass it to provide transactions, clocks and a notifier.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from itertools import groupby
from operator import attrgetter
from typing import Any, Final, NamedTuple, Self

from lakeshore.base.text import encodable
from lakeshore.errors import (
    ClaimLost,
    DispatchError,
    InvocationCancelled,
    InvocationFailed,
    PlaneUnavailable,
    UnknownInvocation,
    WaitTimeout,
)
from lakeshore.planes import notifier
from lakeshore.planes.contract import (
    PROGRESS_SUFFIX,
    VARIABLES_SUFFIX,
    Claimed,
    ClaimSpec,
    Ended,
    Ending,
    JobRow,
    Submission,
    check_id,
    check_name,
)
from lakeshore.planes.owners import FAIR, reason_to_wait
from lakeshore.planes.space import DROPPED_TAG, variables_deleted
from lakeshore.planes.store import journals, limits, rules
from lakeshore.planes.store.changes import ChangeStore
from lakeshore.planes.store.choice import ChoiceStore, HolderStore
from lakeshore.planes.store.engine import Row, Transaction
from lakeshore.planes.store.journals import JournalStore
from lakeshore.planes.store.lists import ListStore
from lakeshore.planes.store.owners import OwnerStore
from lakeshore.planes.store.rules import RuleStore
from lakeshore.planes.store.sentinels import BATCHED, WAITING
from lakeshore.planes.store.space import PostMortemStore, SpaceStore
from lakeshore.states import TERMINAL, State
from lakeshore.wire.envelope import content_in, version_in
from lakeshore.wire.versions import WIRE_VERSION

INLINE_BYTES = 1024
"""Envelopes and results up to this size are stored in the job's row, and larger ones in `payload`."""
PASSED_SECONDS = 0.25
"""The pause between a worker's claims while the only due jobs are ones that it does not accept."""
_FAILURES: Final = ("nack_retry", "nack_fail")


class Vanished(DispatchError):
    """A concurrent transaction has changed the rows that this one relied on. The PostgreSQL plane retries."""


_NEWEST_FIRST: Final = {"fifo": False, "priority": False, "filo": True}
"""The orders that `Transaction.claim_ready` supports, with their `newest`. `_next_row` supports all."""


class _EndingStep(NamedTuple):
    """One completion: its statement, and the data that is written with it."""

    statement: str
    target: State
    params: dict[str, Any]
    frame: bytes | None = None
    large_result: bytes | None = None

    @property
    def claims_after(self) -> str | None:
        """The key by which a retry of this completion finds its claims, or None without a fence."""
        id, fence = self.params["id"], self.params["fence"]
        return None if fence is None else f"{id}:{fence}:{self.statement}"


class Store(
    JournalStore,
    ChangeStore,
    RuleStore,
    ListStore,
    HolderStore,
    OwnerStore,
    PostMortemStore,
    SpaceStore,
    ChoiceStore,
):
    """A plane that stores its jobs, workers and journals in a SQL database."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def _submit(self, queue: str, job: Submission) -> str:
        return self._submit_many(queue, [job])[0]

    def _submit_many(self, queue: str, jobs: list[Submission]) -> list[str]:
        return self._write(lambda tx: self._insert_jobs(tx, queue, jobs))

    def _new_row(self, queue: str, job: Submission) -> dict[str, Any]:
        """Return the parameters of the statement ``submit``. A large envelope is stored separately."""
        now = self._now()
        not_before = now + job.delay if job.delay > 0 else None
        return {
            "ns": self._ns,
            "id": job.id,
            "queue": queue,
            "priority": job.priority,
            "key": job.key,
            "parent": job.parent,
            "owner": job.owner,
            "now": now,
            "not_before": WAITING if job.after or job.after_any else not_before,
            "envelope": job.envelope if len(job.envelope) <= INLINE_BYTES else None,
        }

    def _insert_jobs(
        self, tx: Transaction, queue: str, jobs: Sequence[Submission], in_turn: Collection[str] = ()
    ) -> list[str]:
        seqs = tx.insert_many("submit", [self._new_row(queue, job) for job in jobs])
        payloads, tags, waiting = [], [], []
        for job, seq in zip(jobs, seqs, strict=True):
            if seq is None:
                continue
            if len(job.envelope) > INLINE_BYTES:
                payloads.append({"seq": seq, "part": "envelope", "body": job.envelope})
            if names := content_in(job.envelope):
                self.content_store.record_use(tx, "job", job.id, names)
            if job.tags:
                tags += [{"ns": self._ns, "seq": seq, "name": tag} for tag in job.tags]
            if job.after or job.after_any:
                waiting.append(job)
        if payloads:
            tx.put_payloads(payloads)
        if tags:
            tx.run_many("add_tag", tags)
        tx.notify(self._queue_topic(queue))
        if waiting:
            self._notify_affected(tx, rules.add_dependencies(tx, self._ns, waiting, in_turn, self._now()))
        return [
            self._existing_id(tx, queue, job) if seq is None else str(job.id)
            for job, seq in zip(jobs, seqs, strict=True)
        ]

    def _existing_id(self, tx: Transaction, queue: str, job: Submission) -> str:
        """Return the id of the existing job with the same key, or with the same id and envelope."""
        params = {"ns": self._ns, "queue": queue, "id": job.id, "key": job.key}
        if job.key is not None and (keyed := tx.rows("find_key", params)):
            return str(keyed[0].id)
        found = tx.rows("find_id", params)
        if not found:
            raise Vanished(
                f"submit: job {job.id!r} was not submitted, because another job had the same id or key. "
                "That other job has since been deleted, so retry the submission."
            )
        if found[0].queue == queue and found[0].envelope == job.envelope:
            return str(job.id)
        raise DispatchError(
            f"submit: id {job.id!r} is already taken by another job. Use a different id, or omit the id to "
            "generate one. To make a submission idempotent, pass a key."
        )

    def _claim_many(self, spec: ClaimSpec, worker_id: str, n: int, wait: float) -> list[Claimed]:
        queue = spec.queue

        def claim() -> list[Claimed] | None:
            drawn = self._sample(spec)
            return self._write_claims(lambda tx: self._take(tx, spec, worker_id, n, drawn)) or None

        claims = claim()
        if claims is None and wait > 0:
            claims = notifier.until(
                lambda: claim() if self._due_in(queue) <= 0 else None,
                lambda: self._notifier.subscribe(self._queue_topic(queue)),
                notifier.deadline_of(wait),
                due=lambda: self._pause(queue, worker_id),
            )
        return claims or []

    def _pause(self, queue: str, worker_id: str) -> float:
        """Return the seconds until an idle worker checks the queue again, unless it is notified first."""
        seconds = self._due_in(queue)
        return PASSED_SECONDS if seconds <= 0 and self.may_skip(queue, worker_id) else seconds

    def _claim_ready(
        self, tx: Transaction, params: dict[str, Any], n: int, *, newest: bool
    ) -> list[Row] | None:
        """Claim the first `n` ready rows together, or return None if rows must be chosen one by one."""
        affinity = self._affinity(tx, params)
        if affinity is None:
            return tx.claim_ready(params, n, newest=newest)
        if n == 1 or newest:
            return None
        first = tx.rows("offered_oldest", {**params, "n": n, "skipped": 0})
        if any(affinity.leaves(row.seq, row.has_cell_tag) for row in first):
            return None
        rows = tx.claim_ready(params, n, newest=False)
        checked = {row.seq for row in first}
        if any(affinity.leaves(row.seq) for row in rows or () if row.seq not in checked):
            raise Vanished("claim: other workers keep changing the head of the queue. Try again.")
        return rows

    def _claim_in_turn(self, tx: Transaction, params: dict[str, Any]) -> list[Row] | None:
        """Like `_claim_ready`, for one row in the fair order."""
        if not self._takes_first(tx, params, 1) or self._affinity(tx, params) is not None:
            return None
        return tx.claim_in_turn(params) or None

    def _write_claims(self, take: Callable[[Transaction], list[Claimed] | None]) -> list[Claimed]:
        """Repeat `take` while it only holds jobs. Others can write between its transactions."""
        while (claims := self._write(take)) is None:
            pass
        return claims

    def _take(
        self,
        tx: Transaction,
        spec: ClaimSpec,
        worker_id: str,
        n: int,
        drawn: int | None,
        after: str | None = None,
        has_limits: bool = True,
    ) -> list[Claimed] | None:
        """Claim up to `n` jobs. Return None if the next jobs were held by a limit, or are of a newer release.

        Parameters
        ----------
        drawn : int or None
            The row that `_sample` drew.
        after : str or None
            The `claims_after` key of the completion that makes this claim.
        has_limits : bool
            Whether any queue may have limits.
        """
        self._note_presence(tx, worker_id, spec.queue)
        params = self._new_claim(spec, worker_id, after)
        is_batch = n > 1 and after is not None
        if is_batch and spec.kind == FAIR and not tx.rows("owner_heads", params):  # nobody waits for a turn
            spec = replace(spec, kind="fifo")
            params["kind"] = spec.kind
        newest = _NEWEST_FIRST.get(spec.kind)
        marked = {**params, "after": f"{BATCHED}{after}"} if is_batch else params
        ready = None
        if spec.kind == FAIR:
            tx.lock_turns(params)
            if n == 1 or is_batch:  # a batch would take the turns of other owners
                ready = self._claim_in_turn(tx, params)
        elif newest is not None and self._takes_first(tx, params, n):
            ready = self._claim_ready(tx, marked, n, newest=newest)
        if drawn is not None:
            drawn = self._chosen(tx, params, drawn)
        rows = ready or []
        if is_batch:
            n = len(rows) or 1
        if ready is None and has_limits and (limited := limits.of_claim(tx, params)) is not None:
            seqs = limits.claim(
                tx,
                params,
                limited,
                lambda: self._chosen(tx, params, self._next_row(tx, spec, params)),
                lambda seq: self._chosen(tx, params, seq, lapsed=True),
                drawn,
                newest=bool(newest),
            )
            if seqs is None:
                return None
            rows = [_claimed_row(tx, params, seq) for seq in seqs]
            n = len(rows)
        while len(rows) < n and (ready is None or newest):
            seq = self._claim_next(tx, spec, params, drawn)
            if seq is None:
                break
            rows.append(_claimed_row(tx, params, seq))
            drawn = None
        claims = [self._start_claim(tx, row, params["now"] + spec.lease) for row in rows]
        if params["newest"] is None and any(map(is_newer, claims)):
            return self._without_newer(tx, worker_id, claims) or None
        return claims

    def _without_newer(self, tx: Transaction, worker_id: str, claims: list[Claimed]) -> list[Claimed]:
        """Undo the claims of a newer release's jobs, and make later claims in their queue skip such jobs."""
        for claimed in filter(is_newer, claims):
            self._job_versions.newer_queues.add((self._ns, claimed.queue))
            params = self._claim_params(claimed.id, worker_id, claimed.fence)
            tx.update("release", params | {"not_before": None, "error": None})
            tx.notify(self._queue_topic(claimed.queue))
        return [claimed for claimed in claims if not is_newer(claimed)]

    def _claim_next(
        self, tx: Transaction, spec: ClaimSpec, params: dict[str, Any], drawn: int | None
    ) -> int | None:
        """Claim the `drawn` row if it is still due, or else the next row. Return the row's number."""
        if drawn is not None:
            tx.rows("promote", params)
            if tx.update("claim", {**params, "seq": drawn}):
                return drawn
        seq = self._chosen(tx, params, self._next_row(tx, spec, params))
        if seq is not None:
            tx.update("claim", {**params, "seq": seq})
        return seq

    def _start_claim(self, tx: Transaction, row: Row, until: float) -> Claimed:
        """Convert a claimed row to `Claimed`, and start a new attempt in the job's existing journals."""
        id, envelope = row.id, row.envelope
        try:
            check_id(id)
        except ValueError as error:
            raise PlaneUnavailable(
                f"claim: no job in queue {row.queue!r} can be claimed, because another program wrote an "
                f"invalid id to row {row.seq} of the database ({str(error).rstrip('.')}). Delete that row "
                "or restore a backup."
            ) from error
        if envelope is None:
            envelope = self._large_envelope(tx, row.seq)
        if row.fence > 1:
            resumed = (id, f"{id}.log") if journals.cut_back(tx, self._ns, id) else ()
            for journal in tx.rows("written_journals", self._journal_ids(id)):
                if journal.id in resumed:
                    continue
                if journal.id in (id + VARIABLES_SUFFIX, id + PROGRESS_SUFFIX):
                    # Only a requeue that does not resume leaves a journal without any current frame.
                    continues = journal.attempt_seq < journal.next_seq
                    self._begin_attempt(tx, journal, row.attempt, continues=continues)
                else:
                    self._begin_attempt(tx, journal, row.attempt)
                tx.notify(self._journal_topic(journal.id))
        return Claimed(id, envelope, row.attempt, row.queue, row.fence, until, row.owned_by or None)

    def _large_envelope(self, tx: Transaction, seq: int) -> bytes:
        """Return an envelope from `payload`, or empty bytes if it was deleted from there.

        An error would stop every worker of the queue at this row. An empty envelope fails only this job.
        """
        rows = tx.rows("payload", {"seq": seq, "part": "envelope"})
        return bytes(rows[0].body) if rows else b""

    def _due_in(self, queue: str) -> float:
        """Return the seconds until `queue` has a job to claim, or a value <= 0 if it has one already."""
        params: dict[str, Any] = {"ns": self._ns, "queue": queue}

        def read(tx: Transaction) -> float:
            due = tx.rows("next_due", params)[0]
            params.update(now=self._now(), mono=self._lease_clock())
            waits = [0.0] if due.has_ready else []
            if due.not_before is not None:
                waits.append(due.not_before - params["now"])
            if due.lease_until is not None:
                waits.append(due.lease_until - params["mono"])
            return limits.due_in(tx, params, min(waits)) if waits else notifier.SAFETY

        return min(self._read(read), notifier.SAFETY)

    def _heartbeat(self, inv_id: str, worker_id: str, fence: int | None, lease: float) -> None:
        params = {**self._claim_params(inv_id, worker_id, fence), "boot": self._lease_epoch()}
        params["mark"] = BATCHED if lease > 0 else ""

        def work(tx: Transaction) -> None:
            params.update(until=self._lease_clock() + lease)
            if not tx.update("heartbeat", params):
                raise self._claim_lost(tx, "heartbeat", params)

        self._write(work, durable=False)

    def _ack(
        self,
        inv_id: str,
        worker_id: str,
        fence: int | None,
        *,
        result: bytes | None,
        frame: bytes | None,
        next: ClaimSpec | None,
    ) -> Claimed | None:
        return self._end(inv_id, worker_id, fence, Ending("ack", result, frame), next)

    def _nack(
        self,
        inv_id: str,
        worker_id: str,
        fence: int | None,
        *,
        error: str | dict[str, Any],
        retry: bool,
        delay: float,
        frame: bytes | None,
        next: ClaimSpec | None,
    ) -> Claimed | None:
        return self._end(inv_id, worker_id, fence, Ending("nack", None, frame, error, retry, delay), next)

    def _release(self, inv_id: str, worker_id: str, fence: int | None) -> None:
        self._end(inv_id, worker_id, fence, Ending("release"), None)

    def _end(
        self, inv_id: str, worker_id: str, fence: int | None, ending: Ending, next: ClaimSpec | None
    ) -> Claimed | None:
        """Complete one claim, and claim the next job in the same transaction."""
        step = self._ending_step(worker_id, inv_id, fence, ending, None)
        claims, refused = self._end_all(worker_id, [step], next, 1)
        for error in refused.values():
            raise error
        return claims[0] if claims else None

    def end_many(
        self,
        worker_id: str,
        endings: Sequence[tuple[Claimed, Ending]],
        *,
        next: ClaimSpec | None = None,
        n: int = 1,
    ) -> Ended:
        """Complete several jobs and claim up to `n` others, in one transaction."""
        steps = [
            self._ending_step(worker_id, claimed.id, claimed.fence, ending, claimed.queue)
            for claimed, ending in endings
        ]
        return self._end_all(worker_id, steps, next, n) if steps else Ended([], {})

    def _end_all(self, worker_id: str, steps: list[_EndingStep], next: ClaimSpec | None, n: int) -> Ended:
        # A job that returns to its queue may be drawn too, so in that case the draw follows the UPDATE.
        requeues = any(step.target is State.QUEUED for step in steps)
        drawn = None if next is None or requeues else self._sample(next)

        def work(tx: Transaction) -> Ended:
            refused: dict[str, DispatchError] = {}
            ended: list[tuple[str, State]] = []
            is_repeat = False
            for statement, group in groupby(_after_interrupts(tx, steps), key=attrgetter("statement")):
                same = list(group)
                counts = tx.update_many(statement, [step.params for step in same])
                if same[0].target is State.QUEUED:
                    queued = [step.params["id"] for step, count in zip(same, counts, strict=True) if count]
                    tx.run_many("reopen_journals", map(self._journal_ids, queued))
                    waiting = {"ns": self._ns, "not_before": WAITING}
                    tx.run_many("wait_if_reopened", [{**waiting, "id": id} for id in queued])
                for step, count in zip(same, counts, strict=True):
                    is_repeat = not count
                    if count:
                        self._record_ending(tx, step)
                    elif (error := self._rejection(tx, step, next)) is not None:
                        refused[step.params["id"]] = error
                        continue
                    if step.target is not State.QUEUED:  # also on a retry, since there may be new dependents
                        ended.append((step.params["id"], step.target))
            has_limits = not ended or self._after_finish(tx, ended)
            if next is None or len(refused) == len(steps):
                return Ended([], refused)
            if is_repeat and step.params["id"] not in refused:
                return Ended(self._claimed_after(tx, step), refused)
            claims = self._take(tx, next, worker_id, n, drawn, step.claims_after, has_limits)
            return Ended(claims or [], refused)

        return self._write(work)

    def _ending_step(
        self, worker_id: str, inv_id: str, fence: int | None, ending: Ending, queue: str | None
    ) -> _EndingStep:
        """Return the statement and the parameters of a completion. `queue` is None if it is unknown."""
        params, now = self._claim_params(inv_id, worker_id, fence), self._now()
        params.update(now=now, queue=queue)
        if ending.verb == "ack":
            result = ending.result
            large = result if result is not None and len(result) > INLINE_BYTES else None
            params["result"] = None if large else result
            return _EndingStep("ack", State.SUCCEEDED, params, ending.frame, large)
        if ending.verb == "release":
            params.update(not_before=None, error=None)
            return _EndingStep("release", State.QUEUED, params)
        params["error"], params["traceback"] = _error_columns(ending.error or "Error")
        if ending.retry:
            params["not_before"] = now + ending.delay if ending.delay > 0 else None
            statement = "release" if reason_to_wait(params["error"]) else "nack_retry"
            return _EndingStep(statement, State.QUEUED, params)
        return _EndingStep("nack_fail", State.FAILED, params, ending.frame)

    def _record_ending(self, tx: Transaction, step: _EndingStep) -> None:
        """Write the side effects of a completion: a large result, the final frame, and notifications."""
        params = step.params
        if step.large_result is not None:
            seq = tx.rows("place", params)[0].seq
            tx.put_payloads([{"seq": seq, "part": "result", "body": step.large_result}])
        if step.target is State.QUEUED:
            queue = params["queue"] or tx.rows("place", params)[0].queue
            tx.notify(self._queue_topic(queue))
        else:
            if step.frame is not None:
                self._append(tx, params["id"], [step.frame], final=True)
            tx.notify(*self._end_topics(params["id"]))

    def _rejection(self, tx: Transaction, step: _EndingStep, spec: ClaimSpec | None) -> ClaimLost | None:
        """Return the error for a completion that matched no row, or None for a retry that was applied."""
        params = step.params
        holder = tx.rows("holder", params)
        if params["fence"] is not None and holder:
            if spec is not None and tx.rows("claimed_after", {**params, "ending": step.statement}):
                return None
            if holder[0].state == step.target and holder[0].fence == params["fence"]:
                return None
        return self._claim_lost(tx, step.statement.partition("_")[0], params)

    def _claimed_after(self, tx: Transaction, step: _EndingStep) -> list[Claimed]:
        """Return the jobs that the first call of a retried completion claimed."""
        claims, lag = [], self._now() - self._lease_clock()
        rows = tx.rows("claimed_after", {**step.params, "ending": step.statement})
        for row in sorted(rows, key=attrgetter("seq")):
            envelope = self._large_envelope(tx, row.seq) if row.envelope is None else row.envelope
            until, owner = row.lease_until + lag, row.owned_by or None
            claims.append(Claimed(row.id, envelope, row.attempt, row.queue, row.fence, until, owner))
        return claims

    def _cancel(self, inv_id: str) -> bool:
        return self._cancel_by("cancel", inv_id)

    def _withdraw_job(self, inv_id: str) -> bool:
        return self._cancel_by("withdraw", inv_id)

    def cancel_as(self, inv_id: str, by: str | None, *, withdraw: bool = False) -> bool:
        """Like `cancel` or `withdraw`, but record who has cancelled the job."""
        by = None if by is None else check_name(by, "by")
        return self._cancel_by("withdraw" if withdraw else "cancel", check_id(inv_id), by)

    def _cancel_by(self, statement: str, inv_id: str, by: str | None = None) -> bool:
        params = {"ns": self._ns, "id": inv_id, "by": by, "now": self._now()}

        def work(tx: Transaction) -> bool:
            if not tx.update(statement, params):
                return False
            tx.notify(*self._end_topics(inv_id))
            self._after_finish(tx, [(inv_id, State.CANCELLED)])
            return True

        return self._write(work)

    def _interrupt(self, inv_id: str, fence: int, at: float) -> bool:
        return self.interrupt_as(inv_id, None, fence=fence, at=at)

    def interrupt_as(self, inv_id: str, by: str | None, *, fence: int, at: float) -> bool:
        """Like `interrupt`, but record who will have cancelled the job if it does not catch the interrupt."""
        params = {"ns": self._ns, "id": check_id(inv_id), "by": by, "fence": fence, "interrupted_at": at}
        return self._write(lambda tx: bool(tx.update("interrupt", params)))

    def _requeue(self, inv_id: str, resume: bool) -> bool:
        params = {"ns": self._ns, "id": inv_id}

        def work(tx: Transaction) -> bool:
            def requeue_row(id: str) -> None:
                tx.update("requeue", {"ns": self._ns, "id": id})
                tx.rows("restart_journals", self._journal_ids(id))

            if not tx.update("requeue", params):
                return False
            place = tx.rows("place", params)[0]
            if any(tag.name == DROPPED_TAG for tag in tx.rows("tags", {"seq": place.seq})):
                raise variables_deleted(inv_id)
            if resume and journals.cut_back(tx, self._ns, inv_id, is_requeued=True):
                tx.rows("reopen_journals", self._journal_ids(inv_id))
            else:
                journals.drop_checkpoint(tx, self._ns, inv_id)
                # Even without a checkpoint, a job that resumes gets what its earlier attempts remembered.
                restart = "restart_journals_but_variables" if resume else "restart_journals"
                tx.rows(restart, self._journal_ids(inv_id))
            rules.requeue_dependents(tx, self._ns, inv_id, requeue_row)
            tx.notify(self._queue_topic(place.queue))
            return True

        return self._write(work)

    def _get(self, inv_id: str) -> JobRow | None:
        params = {"ns": self._ns, "id": inv_id}
        rows = self._read(lambda tx: tx.rows("row", params))
        return self._job_row(rows[0]) if rows else None

    def _envelope(self, inv_id: str) -> bytes | None:
        params = {"ns": self._ns, "id": inv_id}
        rows = self._read(lambda tx: tx.rows("find_id", params))
        return rows[0].envelope if rows else None

    def _result(self, inv_id: str, timeout: float | None, poll: float | None) -> bytes:
        params = {"ns": self._ns, "id": inv_id}

        def read_outcome() -> Row | None:
            rows = self._read(lambda tx: tx.rows("outcome", params))
            if not rows:
                raise UnknownInvocation(
                    f"result: job {inv_id!r} not found in namespace {self._ns!r}. Check the id, the "
                    "namespace, and which store or control plane you are using (LAKESHORE_HOME, "
                    "LAKESHORE_URL)."
                )
            return rows[0] if rows[0].state in TERMINAL else None

        ended = notifier.until(
            read_outcome,
            lambda: self._notifier.subscribe(self._end_topic(inv_id)),
            notifier.deadline_of(timeout),
            poll=poll,
        )
        if ended is None:
            raise WaitTimeout(
                f"result: job {inv_id!r} did not finish within {timeout:g} s. "
                "The job is still queued or running. To wait without a limit, pass timeout=None."
            )
        if ended.state == State.FAILED:
            raise InvocationFailed.from_row(
                {"id": inv_id, "error": ended.error, "traceback": ended.traceback}
            )
        if ended.state == State.CANCELLED:
            raise InvocationCancelled(f"result: job {inv_id!r} was cancelled, so it has no result.")
        return bytes(ended.large_result or ended.result or b"")

    def _count(self, queue: str, state: str) -> int:
        params = {"ns": self._ns, "queue": queue, "state": state}
        name = f"count_{state}" if state in (State.QUEUED, State.RUNNING) else "count_ended"
        return int(self._read(lambda tx: tx.rows(name, params))[0].n)

    def _queues(self) -> dict[str, dict[str, int]]:
        counts: dict[str, dict[str, int]] = {}
        for row in self._read(lambda tx: tx.rows("queues", {"ns": self._ns})):
            states = counts.setdefault(row.queue, {})
            states[row.state] = states.get(row.state, 0) + row.n
        return dict(sorted(counts.items()))


def _after_interrupts(tx: Transaction, steps: list[_EndingStep]) -> list[_EndingStep]:
    """Return the steps, with a cancellation instead of each failure of an attempt that was interrupted."""
    return [
        _EndingStep("nack_cancel", State.CANCELLED, step.params)
        if step.statement in _FAILURES and tx.rows("was_interrupted", step.params)
        else step
        for step in steps
    ]


def is_newer(claimed: Claimed) -> bool:
    """Return whether a newer release has submitted a job."""
    return version_in(claimed.envelope) > WIRE_VERSION


def _claimed_row(tx: Transaction, params: dict[str, Any], seq: int) -> Row:
    """Return a row that was just claimed. A fair claim also records the turn of the row's owner."""
    if params["kind"] == FAIR:
        tx.rows("note_turn", {**params, "seq": seq})
    return tx.rows("claimed", {"seq": seq})[0]


def _error_columns(error: str | dict[str, Any]) -> tuple[str, str | None]:
    """Return the columns `error` and `traceback`, with lone surrogates escaped."""
    text, traceback = error, None
    if isinstance(error, dict):
        kind, message, traceback = error.get("type"), error.get("message"), error.get("traceback")
        text = f"{kind or 'Error'}: {message}" if message else str(kind or "Error")
    return encodable(str(text)) or "Error", None if traceback is None else encodable(str(traceback))
