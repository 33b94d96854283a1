"""`PostgresDispatch`: the plane in a PostgreSQL database. Only this package imports psycopg.

It has the same rows, methods and rules as the SQLite plane, serves many machines, and keeps no state outside
the database. All times come from the database. Writers run concurrently and lock the rows that their
decisions depend on. A transaction that was rolled back is retried. If the response to a commit was lost, the
outcome is looked up before any retry.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar

import psycopg
from psycopg import errors

from lakeshore.base.retry import JITTER
from lakeshore.errors import CaptureError, DispatchError, PlaneUnavailable
from lakeshore.planes.contract import Claimed, ClaimSpec, Ended, Submission, check_name
from lakeshore.planes.hosted import HostedPlane
from lakeshore.planes.postgres import connection, schema
from lakeshore.planes.postgres.connection import (
    CONFLICTS,
    Connection,
    Database,
    database_errors,
    is_transient,
    unavailable,
)
from lakeshore.planes.store import choice
from lakeshore.planes.store.engine import Row, Transaction
from lakeshore.planes.store.jobs import INLINE_BYTES, Store, Vanished, _EndingStep, is_newer
from lakeshore.planes.store.sentinels import BATCHED
from lakeshore.wire.envelope import content_in

if TYPE_CHECKING:
    from lakeshore.planes.health import Finding, Measure

_MAX_CONFLICTS = 50
"""The maximum number of retries of a transaction that conflicts with other transactions."""
_PAUSE = (0.05, 0.4)
"""The range of the pause between retries while the database is unavailable, in seconds."""
_LOST_SECONDS = 3.0
"""How long a commit whose response was lost may take before its session is terminated, in seconds."""

T = TypeVar("T")


class PostgresDispatch(Store, HostedPlane):
    """A plane in a PostgreSQL database (version 13 or newer), which any number of machines can share.

    Parameters
    ----------
    dsn : str
        ``postgresql://user:password@host:5432/database``. libpq's parameters and environment variables are
        supported, so the password may come from ``PGPASSWORD`` or ``~/.pgpass`` instead. It never appears in
        a message. The tables are created on first use, in the schema ``lakeshore``.
    ns : str
        The namespace, default ``"default"``.

    Raises
    ------
    PlaneUnavailable
        If the database cannot be reached or used, or has a newer schema. The message names the host and the
        database, and suggests a fix.
    ValueError
        If `dsn` or `ns` is invalid.

    Notes
    -----
    A process opens at most 8 connections to a database, plus one for notifications, regardless of how many
    planes and waiters it has.
    """

    def __init__(self, dsn: str, *, ns: str = "default") -> None:
        self._ns = check_name(ns, "ns")
        self._address = connection.read_address(dsn)
        self._seen: dict[tuple[str, str], float] = {}
        self._closed: str | None = None
        self._join()

    def _join(self) -> None:
        with database_errors(self._address):
            self._database = connection.database_at(self._address, self._set_up)
        self._notifier = self._database.notifier
        self._pid = os.getpid()

    def __repr__(self) -> str:
        return f"PostgresDispatch({self._address.shown!r}, ns={self._ns!r})"

    def __reduce__(self) -> NoReturn:
        raise CaptureError(
            f"{self!r} cannot be pickled or copied, because it holds the database password and must stay in "
            "the process that created it. Create a new one in the process that needs it: "
            "PostgresDispatch(dsn)."
        )

    @property
    def trusted(self) -> bool:
        """Always False, because other users may write to the database."""
        return False

    def variables(self) -> dict[str, str]:
        """Return the URL, including its password, and the namespace as environment variables."""
        return {"LAKESHORE_URL": self._address.dsn, "LAKESHORE_NAMESPACE": self._ns}

    def checks(self) -> Iterator[Finding]:
        """Check the database and its server."""
        from lakeshore.planes.postgres import admin  # a job does not need it

        return admin.checks(self)

    def measures(self) -> Iterator[Measure]:
        """Return measurements of the database."""
        from lakeshore.planes.postgres import admin

        return admin.measures(self)

    def close(self) -> None:
        """Close the plane, and the connections if no other plane uses them. Later calls raise an error."""
        if self._closed is None:
            self._closed = "it was closed"
            if self._pid == os.getpid():
                connection.leave(self._database)

    # -- single-statement methods --------------------------------------------------

    def _submit(self, queue: str, job: Submission) -> str:
        is_plain = len(job.envelope) <= INLINE_BYTES and not (job.after or job.after_any or job.tags)
        if (
            is_plain
            and not content_in(job.envelope)
            and self._execute_autocommit("submit", self._new_row(queue, job))
        ):
            self._notifier.notify([self._queue_topic(queue)])
            return job.id
        return super()._submit(queue, job)

    def _end_all(self, worker_id: str, steps: list[_EndingStep], next: ClaimSpec | None, n: int) -> Ended:
        """Run simple acks and the next claims as a single statement, if nothing else is due.

        After a lost response, the retry changes nothing, and the fallback transaction then finds the claims.
        """
        is_plain = all(
            step.statement == "ack"
            and step.params["fence"] is not None
            and step.frame is step.large_result is None
            for step in steps
        )
        if (
            next
            and is_plain
            and next.kind in ("fifo", "priority")
            and self._is_present(worker_id, next.queue)
            and self._newest_taken(next.queue) is None
            and not self._queue_holders.had_any(self._ns, next.queue)
            and self._personal_workers.has_none(self._ns, next.queue)
            and (not self._compares(worker_id) or self._inventories.is_alike(self._ns, next.queue))
        ):
            ids = [step.params["id"] for step in steps]
            params = self._new_claim(next, worker_id, f"{BATCHED if n > 1 else ''}{steps[-1].claims_after}")
            params |= {"id_each": ids, "result_each": [step.params["result"] for step in steps]}
            params["fence_each"] = [step.params["fence"] for step in steps]
            params |= choice.record_range(self._ns, next.queue)
            params["cut"] = params["now"] - choice.SILENT_SECONDS
            rows = self._execute_autocommit("ack_and_claim_ready", {**params, "n": n})
            if rows and rows[0].acks:
                self._notifier.notify([topic for id in ids for topic in self._end_topics(id)])
                until = params["now"] + next.lease
                claims = [
                    Claimed(
                        row.id, row.envelope, row.attempt, row.queue, row.fence, until, row.owned_by or None
                    )
                    for row in rows
                    if row.seq is not None
                ]
                if any(map(is_newer, claims)):
                    claims = self._write(lambda tx: self._without_newer(tx, worker_id, claims))
                is_whole = rows[0].acks == len(steps) and not rows[0].came_late
                return Ended(claims, {} if is_whole else super()._end_all(worker_id, steps, None, 1).refused)
        return super()._end_all(worker_id, steps, next, n)

    # -- pruning -------------------------------------------------------------------
    #
    # The frames of each day form a partition, which is dropped once no journal of that day exists. Dropping
    # costs the same for any size, and leaves nothing to vacuum. Frames are deleted row by row only if other
    # journals keep their day alive (in another namespace, or in a state that is not pruned), if they belong
    # to a topic, or if they predate the partitions.

    _prune_batch = 500

    def _prune_rows(self, tx: Transaction, rows: list[Row], cut: float) -> int:
        self._keep_fences(tx, rows)
        seqs = "{" + ",".join(str(row.seq) for row in rows) + "}"
        tx.rows("lock_prunable", {"seqs": seqs})
        pruned = tx.rows("prune_rows", {"seqs": seqs, "cut": cut})[0]
        if pruned.jids:
            tx.rows("prune_frames_of", {"jids": pruned.jids})
        return int(pruned.n_removed)

    def _prune_rest(self, older_than: float) -> None:
        while self._write(lambda tx: tx.rows("drop_day", {})[0].dropped) is not None:
            pass
        days = self._read(lambda tx: tx.rows("days_that_stay", {"older_than": str(older_than)}))
        for day in days:
            self._write(lambda tx, day=day: tx.rows("go_by_rows", {"jid": day.first}))  # type: ignore[misc]
            since: int | None = day.first
            while since is not None:  # delete the frames of pruned journals in batches
                params = {"since": since, "before": day.next}
                since = self._write(lambda tx, params=params: tx.rows("prune_orphans", params)[0].jid)  # type: ignore[misc]

    # -- transactions ---------------------------------------------------------

    def _write(self, work: Callable[[Transaction], T], *, durable: bool = True) -> T:
        def attempt(database: Database) -> T:
            with database.connection(writing=True) as tx:
                database.end_lost(tx)
                result, unanswered = self._transact(tx, work, database)
                topics = tx.topics
            # Return the broken connection to the pool first, because all of them may have broken at once.
            if unanswered is not None and not self._was_committed(database, tx, unanswered):
                raise unanswered
            if topics:
                self._notifier.notify(list(dict.fromkeys(topics)))
            return result

        return self._retry(attempt)

    def _read(self, work: Callable[[Transaction], T]) -> T:
        def attempt(database: Database) -> T:
            with database.connection(writing=False) as tx:
                return work(tx)

        return self._retry(attempt)

    def _execute_autocommit(self, name: str, params: dict[str, Any]) -> list[Row]:
        """Run one writing statement in autocommit mode, and return its rows.

        The statement is retried after a lost response. Behind a pooler it is not run at all, because the
        session settings apply only inside a transaction there.
        """

        def attempt(database: Database) -> list[Row]:
            if database.pooled:
                return []
            with database.connection(writing=True) as tx:
                return tx.rows(name, params)

        return self._retry(attempt)

    def _transact(
        self, tx: Connection, work: Callable[[Transaction], T], database: Database, *, making: bool = False
    ) -> tuple[T, psycopg.Error | None]:
        """Run `work` and commit. Return its result, and the error if the COMMIT got no response."""
        began = time.monotonic()
        try:
            database_time, mono = tx.begin(making=making)
            database.set_clock(database_time, mono, mono - began)
            result = work(tx)
        except BaseException as error:
            if tx.xid is not None and isinstance(error, psycopg.Error) and is_transient(error):
                database.lost.append(tx.xid)
            with contextlib.suppress(psycopg.Error):  # if the connection broke, the server rolls back
                tx.roll_back()
            raise
        try:
            tx.commit()
        except psycopg.Error as error:
            if not is_transient(error):
                raise
            return result, error
        return result, None

    def _was_committed(self, database: Database, broken: Connection, lost: psycopg.Error) -> bool:
        """Look up, on another connection, the outcome of a transaction whose COMMIT got no response.

        After a server crash, the status "committed" may belong to a different transaction. The work is then
        repeated, as if the caller had retried: ids and fences deduplicate it, an earlier claim expires, and a
        frame may be stored twice.
        """
        params = {"xid": broken.xid, "span": broken.span}
        began = time.monotonic()
        end = began + connection.RIDE_OUT
        database.drop_dead(began)
        while True:
            try:
                with database.connection(writing=False) as tx:
                    outcome = tx.rows("fate", params)[0]
                    fate, crashed = outcome.status, outcome.crashed
                    if fate == "in progress" and time.monotonic() > began + _LOST_SECONDS:
                        tx.rows("end_lost", params)
            except errors.DataError:  # after a failover, the new server does not know the transaction
                return False
            except psycopg.Error as error:
                if not is_transient(error) or time.monotonic() > end:
                    raise PlaneUnavailable(
                        f"{self._address} became unavailable during a commit, so the outcome is unknown. "
                        "Before you continue, call get() or count() to check whether the change was applied."
                    ) from lost
                fate, crashed = "in progress", False
            if fate != "in progress":
                return bool(fate == "committed" and not crashed and broken.span)
            if time.monotonic() > end:
                raise unavailable(self._address, lost) from lost
            time.sleep(JITTER.uniform(*_PAUSE))

    def _retry(self, attempt: Callable[[Database], T]) -> T:
        """Call `attempt` until it succeeds. A failed attempt has changed nothing."""
        end, conflicts = float("inf"), 0
        while True:
            if self._closed:
                raise DispatchError(
                    f"{self!r} cannot be used: {self._closed}. Create a new PostgresDispatch."
                )
            if self._pid != os.getpid():
                self._seen = {}
                self._join()
            database, began = self._database, time.monotonic()
            try:
                return attempt(database)
            except (errors.InvalidSqlStatementName, errors.DuplicatePreparedStatement) as error:
                if database.plain:
                    raise unavailable(self._address, error) from error
                database.forget_prepared()
            except (*CONFLICTS, Vanished) as error:
                conflicts += 1
                if conflicts > _MAX_CONFLICTS:
                    raise unavailable(self._address, error) from error
                time.sleep(JITTER.uniform(0, 0.001 * min(conflicts, 20)))
            except psycopg.Error as error:
                end = min(end, time.monotonic() + connection.RIDE_OUT)
                if not is_transient(error) or time.monotonic() > end:
                    raise unavailable(self._address, error) from error
                database.drop_dead(began)
                time.sleep(JITTER.uniform(*_PAUSE))

    # -- clocks ---------------------------------------------------------------

    def _now(self) -> float:
        return self._database.now()

    def _lease_clock(self) -> float:
        return self._database.now()

    def _lease_epoch(self) -> str:
        # Earlier releases write no epoch, which is how the trigger content_known recognizes their claims.
        return "database"

    def _address_shown(self) -> str:
        return self._address.shown

    # -- opening --------------------------------------------------------------

    def _set_up(self, database: Database) -> None:
        """Create the tables in an empty database, and reject a database with an older schema."""
        database.check()
        with database.connection(writing=True) as tx:
            version = schema.version_of(tx, self._address)
            if version.found and not version.pending:
                return
            _, unanswered = self._transact(
                tx, lambda _: schema.make(tx, self._address), database, making=True
            )
            if unanswered is not None:
                raise unanswered
