"""The base class of stores, and what an engine must provide: transactions, clocks and a notifier."""

from __future__ import annotations

import contextlib
import time
from abc import abstractmethod
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from typing import Any, TypeVar

from lakeshore.errors import ClaimLost
from lakeshore.planes import notifier
from lakeshore.planes.base import BasePlane
from lakeshore.planes.contract import (
    SIBLINGS,
    Submission,
)
from lakeshore.planes.store.engine import Transaction
from lakeshore.states import State

T = TypeVar("T")


class StoreBase(BasePlane):
    """The abstract operations and the helpers that all parts of a store share."""

    _ns: str
    _notifier: notifier.Notifier

    @abstractmethod
    def _insert_jobs(
        self, tx: Transaction, queue: str, jobs: Sequence[Submission], in_turn: Collection[str] = ()
    ) -> list[str]:
        """Insert jobs into a queue and return their ids in order.

        `in_turn` lists the jobs of a schedule whose `after_any` is the previous job of that schedule.
        """

    @abstractmethod
    def _write(self, work: Callable[[Transaction], T], *, durable: bool = True) -> T:
        """Run `work` in a write transaction, commit, and send its notifications.

        If `durable` is false, a power failure may undo the commit.
        """

    @abstractmethod
    def _read(self, work: Callable[[Transaction], T]) -> T:
        """Run `work` without a transaction. Each statement sees what was committed when it started."""

    def _freeing_space(self) -> contextlib.AbstractContextManager[None]:
        """Return a context for deleting data, in which this thread's writes may use reserved disk space."""
        return contextlib.nullcontext()

    def _content_root(self) -> Path | None:
        """Return the directory for content files, or None if content is stored in rows."""
        return None

    def _address_shown(self) -> str:
        """Return the URL of the database without its password, if other machines can reach it."""
        return ""

    def _now(self) -> float:
        return time.time()

    def _lease_clock(self) -> float:
        return time.monotonic()

    @abstractmethod
    def _lease_epoch(self) -> str:
        """Return the id of the period in which `_lease_clock` is comparable, such as one boot."""

    def _claim_params(self, inv_id: str, worker_id: str, fence: int | None) -> dict[str, Any]:
        """Return the statement parameters that identify a claim."""
        return {"ns": self._ns, "id": inv_id, "worker": worker_id, "fence": fence}

    def _check_claim(self, tx: Transaction, guard: dict[str, Any]) -> None:
        for job in tx.rows("holder", guard):
            is_worker = guard["any_worker"] or job.worker_id == guard["worker"]
            # A cell that was cancelled while running still stores its variables.
            is_open = job.state == State.RUNNING or (job.state == State.CANCELLED and guard.get("ends"))
            if is_open and is_worker and guard["fence"] in (None, job.fence):
                return
        raise self._claim_lost(tx, "journal_append", guard)

    def _claim_lost(self, tx: Transaction, method: str, params: dict[str, Any]) -> ClaimLost:
        """Return the error for a claim that is not current, including the reason."""
        reason = "the job was not found"
        for job in tx.rows("holder", params):
            reason = f"its state is {job.state}"
            if job.state == State.RUNNING:
                reason = (
                    f"it was claimed again by {job.worker_id!r} for attempt {job.attempt}, fence {job.fence}"
                )
        return ClaimLost(
            f"{method}: job {params['id']!r} is no longer held by {params['worker']!r} ({reason}). "
            "Discard this result."
        )

    def _journal_ids(self, id: str) -> dict[str, str]:
        """Return the ids of all journals of a job, as statement parameters."""
        log, progress, large, checkpoint, variables = (id + suffix for suffix in SIBLINGS)
        return {
            "ns": self._ns,
            "id": id,
            "log": log,
            "progress": progress,
            "large": large,
            "checkpoint": checkpoint,
            "variables": variables,
        }

    def _queue_topic(self, queue: str) -> str:
        return f"q/{self._ns}/{queue}"

    def _journal_topic(self, journal: str) -> str:
        return f"j/{self._ns}/{journal}"

    def _end_topic(self, id: str) -> str:
        return f"e/{self._ns}/{id}"

    def _end_topics(self, id: str) -> list[str]:
        """Return the topics to notify when a job finishes: its result and all of its journals."""
        journal = self._journal_topic(id)
        return [self._end_topic(id), journal, *[journal + suffix for suffix in SIBLINGS]]
