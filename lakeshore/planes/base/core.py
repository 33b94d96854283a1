"""The methods of `Plane`, which validate their arguments once for all of lakeshore's planes."""

# ruff: noqa: D102 - the methods of `Plane` take their docstrings from it

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from lakeshore.base.install import install_command
from lakeshore.errors import NotSupported
from lakeshore.planes.contract import (
    Claimed,
    ClaimSpec,
    JobRow,
    Plane,
    Submission,
    WorkerRow,
    check_bytes,
    check_claim,
    check_held,
    check_id,
    check_name,
    check_number,
    check_order,
    check_seq,
    check_span,
    check_spec,
    check_state,
    check_submission,
    check_tags,
    check_wait,
    check_whole,
    check_writer,
    ids_of,
    linked,
)
from lakeshore.planes.search import Search
from lakeshore.states import TERMINAL, State


class CorePlane(Plane):
    """The part of `BasePlane` that every plane must implement."""

    def submit(
        self,
        queue: str,
        envelope: bytes,
        *,
        id: str,
        key: str | None = None,
        priority: float = 0.0,
        parent: str | None = None,
        delay: float = 0.0,
        after: Iterable[str] = (),
        after_any: Iterable[str] = (),
        tags: Iterable[str] = (),
    ) -> str:
        job = check_submission(
            Submission(
                envelope=envelope,
                id=id,
                key=key,
                priority=priority,
                parent=parent,
                delay=delay,
                after=ids_of(after, "after"),
                after_any=ids_of(after_any, "after_any"),
                tags=check_tags(tags),
            )
        )
        return self._submit(check_name(queue, "queue"), job)

    def submit_many(self, queue: str, items: Iterable[Submission]) -> list[str]:
        check_name(queue, "queue")
        jobs = [check_submission(item) for item in items]
        check_order(jobs)
        return self._submit_many(queue, jobs) if jobs else []

    def claim(
        self,
        queue: str,
        worker_id: str,
        *,
        kind: str = "fifo",
        temperature: float = 1.0,
        lease: float = 30.0,
        wait: float = 0.0,
    ) -> Claimed | None:
        spec = check_claim(ClaimSpec(queue, kind, temperature, lease), worker_id, 1, wait)
        claims = self._claim_many(spec, worker_id, 1, wait)
        return _with_link(self, claims[0]) if claims else None

    def claim_many(
        self,
        queue: str,
        worker_id: str,
        n: int,
        *,
        kind: str = "fifo",
        temperature: float = 1.0,
        lease: float = 30.0,
        wait: float = 0.0,
    ) -> list[Claimed]:
        spec = check_claim(ClaimSpec(queue, kind, temperature, lease), worker_id, n, wait)
        return [_with_link(self, each) for each in self._claim_many(spec, worker_id, n, wait)]

    def heartbeat(
        self, inv_id: str, worker_id: str, *, lease: float = 30.0, fence: int | None = None
    ) -> None:
        claim = check_held(inv_id, worker_id, fence)
        self._heartbeat(*claim, check_span(lease, "lease"))

    def ack(
        self,
        inv_id: str,
        worker_id: str,
        *,
        result: bytes | None = None,
        fence: int | None = None,
        frame: bytes | None = None,
        next: ClaimSpec | None = None,
    ) -> Claimed | None:
        claim = check_held(inv_id, worker_id, fence)
        return self._ack(
            *claim,
            result=None if result is None else check_bytes(result, "result"),
            frame=None if frame is None else check_bytes(frame, "frame"),
            next=None if next is None else check_spec(next),
        )

    def nack(
        self,
        inv_id: str,
        worker_id: str,
        *,
        error: str | dict[str, Any],
        retry: bool = True,
        delay: float = 0.0,
        fence: int | None = None,
        frame: bytes | None = None,
        next: ClaimSpec | None = None,
    ) -> Claimed | None:
        claim = check_held(inv_id, worker_id, fence)
        if retry and frame is not None:
            raise ValueError(
                "nack() cannot take a frame when retry=True. The frame would mark the end of the job's "
                "journal (its stored output), so the next attempt could not write to the journal. Omit the "
                "frame argument, or pass retry=False."
            )
        if not isinstance(error, (str, dict)):
            raise ValueError(f"error: expected a str or a dict, got {type(error).__name__}.")
        return self._nack(
            *claim,
            error=error,
            retry=bool(retry),
            delay=check_span(delay, "delay"),
            frame=None if frame is None else check_bytes(frame, "frame"),
            next=None if next is None else check_spec(next),
        )

    def release(self, inv_id: str, worker_id: str, *, fence: int | None = None) -> None:
        self._release(*check_held(inv_id, worker_id, fence))

    def cancel(self, inv_id: str) -> bool:
        return self._cancel(check_id(inv_id))

    def requeue(self, inv_id: str, *, resume: bool = False) -> bool:
        return self._requeue(check_id(inv_id), bool(resume))

    def get(self, inv_id: str) -> JobRow | None:
        row = self._get(check_id(inv_id))
        if row is not None and (result := row.get("result")):
            row["result"] = linked(self, result)
        return row

    def envelope(self, inv_id: str) -> bytes | None:
        data = self._envelope(check_id(inv_id))
        return None if data is None else linked(self, data)

    def result(self, inv_id: str, *, timeout: float | None = 30.0, poll: float | None = None) -> bytes:
        result = self._result(check_id(inv_id), *check_wait(timeout, poll))
        return linked(self, result, f"the result of {inv_id}")

    def count(self, queue: str, state: str = State.QUEUED) -> int:
        return self._count(check_name(queue, "queue"), check_state(state))

    def queues(self) -> dict[str, dict[str, int]]:
        return self._queues()

    def invocations(
        self,
        queue: str | None = None,
        *,
        state: str | None = None,
        limit: int = 100,
        before: str | None = None,
        tags: Iterable[str] = (),
        name: str | None = None,
        args: Mapping[str, Any] | None = None,
        since: float | None = None,
        until: float | None = None,
        owner: str | None = None,
    ) -> list[JobRow]:
        search = Search(
            queue=None if queue is None else check_name(queue, "queue"),
            state=None if state is None else check_state(state),
            tags=check_tags(tags),
            name=None if name is None else check_name(name, "name"),
            args=_packed(args) if args else {},
            since=None if since is None else check_number(since, "since"),
            until=None if until is None else check_number(until, "until"),
            owner=None if owner is None else check_name(owner, "owner"),
        )
        before = None if before is None else check_id(before, "before")
        return self._invocations(search, check_whole(limit, "limit", 0), before)

    def workers(self, queue: str | None = None) -> list[WorkerRow]:
        return self._workers(None if queue is None else check_name(queue, "queue"))

    def journal_append(
        self,
        inv_id: str,
        seq: int | None,
        frame_bytes: bytes,
        *,
        final: bool = False,
        worker_id: str | None = None,
        fence: int | None = None,
    ) -> int:
        frame = check_bytes(frame_bytes, "frame")
        if seq is not None:
            check_seq(seq)
        check_writer(inv_id, worker_id, fence)
        return self._journal_append(inv_id, seq, frame, bool(final), worker_id, fence)

    def journal_extend(
        self,
        inv_id: str,
        frames: Sequence[bytes],
        *,
        worker_id: str | None = None,
        fence: int | None = None,
    ) -> int:
        checked = [check_bytes(frame, "frame") for frame in frames]
        check_writer(inv_id, worker_id, fence)
        return self._journal_extend(inv_id, checked, worker_id, fence) if checked else -1

    def journal_read(
        self, inv_id: str, *, since: int = -1, timeout: float | None = 30.0, poll: float | None = None
    ) -> Iterator[tuple[int, bytes]]:
        check_name(inv_id, "journal id")
        frames = self._journal_read(inv_id, check_whole(since, "since", -1), *check_wait(timeout, poll))
        return _linked_frames(self, frames)

    def journal_trim(self, inv_id: str, *, keep_last: int = 0) -> int:
        check_name(inv_id, "journal id")
        return self._journal_trim(inv_id, check_whole(keep_last, "keep_last", 0))

    def prune(
        self, *, older_than: float, states: Iterable[str] = tuple(sorted(TERMINAL)), limit: int | None = None
    ) -> int:
        seconds = check_number(older_than, "older_than", minimum=0)
        chosen = finished_states(states)
        return self._prune(seconds, chosen, None if limit is None else check_whole(limit, "limit", 0))

    # What every subclass implements.

    @abstractmethod
    def _submit(self, queue: str, job: Submission) -> str: ...

    @abstractmethod
    def _submit_many(self, queue: str, jobs: list[Submission]) -> list[str]: ...

    @abstractmethod
    def _claim_many(self, spec: ClaimSpec, worker_id: str, n: int, wait: float) -> list[Claimed]: ...

    @abstractmethod
    def _heartbeat(self, inv_id: str, worker_id: str, fence: int | None, lease: float) -> None: ...

    @abstractmethod
    def _ack(
        self,
        inv_id: str,
        worker_id: str,
        fence: int | None,
        *,
        result: bytes | None,
        frame: bytes | None,
        next: ClaimSpec | None,
    ) -> Claimed | None: ...

    @abstractmethod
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
    ) -> Claimed | None: ...

    @abstractmethod
    def _release(self, inv_id: str, worker_id: str, fence: int | None) -> None: ...

    @abstractmethod
    def _cancel(self, inv_id: str) -> bool: ...

    @abstractmethod
    def _requeue(self, inv_id: str, resume: bool) -> bool: ...

    @abstractmethod
    def _get(self, inv_id: str) -> JobRow | None: ...

    @abstractmethod
    def _envelope(self, inv_id: str) -> bytes | None: ...

    @abstractmethod
    def _result(self, inv_id: str, timeout: float | None, poll: float | None) -> bytes: ...

    @abstractmethod
    def _count(self, queue: str, state: str) -> int: ...

    @abstractmethod
    def _queues(self) -> dict[str, dict[str, int]]: ...

    @abstractmethod
    def _invocations(self, search: Search, limit: int, before: str | None) -> list[JobRow]: ...

    @abstractmethod
    def _workers(self, queue: str | None) -> list[WorkerRow]: ...

    @abstractmethod
    def _journal_append(
        self,
        journal: str,
        seq: int | None,
        frame: bytes,
        final: bool,
        worker_id: str | None,
        fence: int | None,
    ) -> int: ...

    @abstractmethod
    def _journal_extend(
        self, journal: str, frames: list[bytes], worker_id: str | None, fence: int | None
    ) -> int: ...

    @abstractmethod
    def _journal_read(
        self, journal: str, since: int, timeout: float | None, poll: float | None
    ) -> Iterator[tuple[int, bytes]]: ...

    @abstractmethod
    def _journal_trim(self, journal: str, keep_last: int) -> int: ...

    @abstractmethod
    def _prune(self, older_than: float, states: list[str], limit: int | None) -> int: ...


def finished_states(states: Iterable[str]) -> list[str]:
    """Return the states of the jobs to prune, or raise `ValueError`."""
    chosen = sorted({check_state(state) for state in ([states] if isinstance(states, str) else states)})
    if not TERMINAL.issuperset(chosen):
        raise ValueError(
            "only finished jobs can be pruned, so states may only contain "
            f"{', '.join(sorted(TERMINAL))}; got {chosen}."
        )
    return chosen


def not_supported(method: str) -> NotSupported:
    """Return the error for an optional capability that a plane lacks."""
    return NotSupported(
        f"this store or control plane does not support the method {method}. Upgrade its server: "
        f"{install_command(upgrade=True)}"
    )


def _with_link(plane: Plane, claimed: Claimed) -> Claimed:
    envelope = linked(plane, claimed.envelope)
    return claimed if envelope is claimed.envelope else replace(claimed, envelope=envelope)


def _linked_frames(plane: Plane, frames: Iterator[tuple[int, bytes]]) -> Iterator[tuple[int, bytes]]:
    from lakeshore.wire.codecs import CONTENT_MARK  # a new worker starts its child without it

    try:
        for frame in frames:
            yield (frame[0], linked(plane, frame[1])) if CONTENT_MARK in frame[1] else frame
    finally:
        getattr(frames, "close", bool)()  # a stream over HTTP holds a connection


def _packed(args: Mapping[str, Any]) -> dict[str, bytes]:
    from lakeshore import wire  # a new worker starts its child without it

    return {check_name(name, "args"): wire.pack(value, at=name) for name, value in args.items()}
