"""This process's connections to PostgreSQL: transactions, errors, the pool, the clock and the address.

Every transaction gets an id from the database, which is used to look up its outcome if the response to its
COMMIT is lost.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import re
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache
from typing import Any, TypeVar, cast
from urllib.parse import parse_qsl, quote

import psycopg
import psycopg_pool
from psycopg import conninfo, errors
from psycopg.pq import TransactionStatus
from psycopg.types.numeric import Int8Dumper

from lakeshore.base import posix
from lakeshore.base.locks import Lock
from lakeshore.errors import DispatchError, PlaneUnavailable, store_closed
from lakeshore.planes.postgres import statements
from lakeshore.planes.postgres.notifier import PostgresNotifier
from lakeshore.planes.postgres.queue_heads import QueueHeads
from lakeshore.planes.store.engine import Row, Transaction, row_maker
from lakeshore.planes.store.jobs import Vanished

R = TypeVar("R")
FRAMES = 2000
"""The maximum number of frames that one read returns."""
ROWS = 5000
"""The maximum number of rows that one INSERT adds."""
_COLUMNS = ("id", "priority", "key", "parent", "not_before", "envelope", "owner")
_SCANS = frozenset({"claim_ready", "ack_and_claim_ready", "next_due"})
"""Statements that scan a queue from its position in `QueueHeads`."""
_ADDING = frozenset(
    {
        "submit",
        "submit_many",
        "requeue",
        "release",
        "nack_retry",
        "promote",
        "start_waiting",
        "unhold",
        "unhold_all",
    }
)
"""Statements that add ready rows."""
CONFLICTS = (
    errors.SerializationFailure,
    errors.DeadlockDetected,
    errors.UniqueViolation,
    errors.ForeignKeyViolation,
)
"""Conflicts between transactions. The transaction that gets such an error is rolled back and retried."""
_TRANSIENT = frozenset(
    {
        *("57P01", "57P02", "57P03", "57P05"),  # shutdown, crash, startup, idle-session timeout
        *("25P03", "25P04"),  # a transaction was idle or open for too long
        # A standby rejects writes, and uses 0A000 for READ WRITE and unlogged tables. During a failover,
        # clients may reach it before promotion: https://www.postgresql.org/docs/current/hot-standby.html
        *("25006", "0A000"),
        "53300",  # too many sessions
        "57014",  # the statement was cancelled
    }
)
"""Transient errors that are not the transaction's fault, so it is retried. All of class 08 is too."""
MOVED = "LK001"
"""The SQLSTATE raised by a database whose data was moved to another store (postgres_transfer.sql)."""
SILENCE = 60.0
"""The maximum wait for the next part of a response, in seconds. It is longer than the lock timeout.

After that, the connection is closed, because the server is stopped or the network is dropping packets.
"""


def named_rows(cursor: psycopg.Cursor[Any]) -> Callable[[Iterable[Any]], Row]:
    """Return the function that builds the rows of a result as `Row`. This is a psycopg row factory."""
    result = cursor.pgresult
    return _row_maker(() if result is None else tuple(map(result.fname, range(result.nfields))))


@cache
def _row_maker(columns: tuple[bytes | None, ...]) -> Callable[[Iterable[Any]], Row]:
    return row_maker(tuple((column or b"").decode() for column in columns))


class Session(psycopg.Connection[Any]):
    """A connection to PostgreSQL that does not wait indefinitely for a response."""

    def wait(self, gen: Generator[Any, Any, R], *args: Any, **kwargs: Any) -> R:
        """Wait for a response. Raise `psycopg.OperationalError` after `SILENCE` seconds without data."""
        return super().wait(self._limited(gen), *args, **kwargs)

    def _limited(self, gen: Generator[Any, Any, R]) -> Generator[Any, Any, R]:
        try:
            wanted, received_at = next(gen), time.monotonic()
            while True:
                ready = yield wanted
                now = time.monotonic()
                if ready:
                    received_at = now
                elif now - received_at > SILENCE:
                    self.close()
                    raise psycopg.OperationalError(
                        f"no response within {SILENCE:g} s, so the connection was closed"
                    )
                wanted = gen.send(ready)
        except StopIteration as done:
            return cast(R, done.value)


class Connection(Transaction):
    """The `Transaction` that a method uses for one write transaction or one read.

    Parameters
    ----------
    raw : psycopg.Connection
        A connection in autocommit mode. Transactions are started and ended by explicit statements.
    writing : bool
        Whether rows that are read are locked until the commit.
    clock : callable
        A function that returns the database's time.
    heads : QueueHeads
        The positions at which scans of queues start.
    trip : float
        The shortest round-trip time, in seconds.
    pooled : bool
        Whether a pooler is in use, so that each transaction must apply the session settings itself.
    """

    def __init__(
        self,
        raw: Session,
        *,
        writing: bool,
        clock: Callable[[], float],
        heads: QueueHeads | None = None,
        trip: float = 0.0,
        pooled: bool = False,
    ) -> None:
        self.raw, self.topics = raw, list[str]()
        self._sql = statements.load(writing=writing)
        self._cursor = raw.cursor(binary=True, row_factory=named_rows)
        self._clock = clock
        self._pooled, self._heads, self._trip = pooled, heads or QueueHeads(), trip
        self._added: list[tuple[str, str | None, float | None]] = []
        self.xid: str | None = None
        self.span: str | None = None

    def begin(self, *, making: bool = False) -> tuple[float, float]:
        """Begin a transaction. Return the database's time, and the local monotonic time of that moment."""
        began = time.monotonic()
        cursor = self.raw.cursor(row_factory=named_rows).execute(
            self._sql["begin_making" if making else "begin"]
        )
        while cursor.nextset():
            pass
        row = cursor.fetchone()
        assert row is not None
        self.xid, self.span = str(row.xid), row.span_id
        if self._pooled:
            self.raw.execute(self._sql["settle"])
        if self.span is None:
            self.rows("new_span", {})  # the first write since the server crashed
        return float(row.seconds), (began + time.monotonic()) / 2

    def commit(self) -> None:
        """Commit the transaction. The connection may break before the response arrives."""
        self.raw.execute(self._sql["commit"])
        self._reset_heads()

    def roll_back(self) -> None:
        """Roll back the transaction, if one is open."""
        if not self.raw.closed and self.raw.info.transaction_status is not TransactionStatus.IDLE:
            self.raw.execute(self._sql["rollback"])

    def _run(self, name: str, params: dict[str, Any]) -> psycopg.Cursor[Any]:
        cursor = self._cursor.execute(self._sql[name], {**_without_nul(params), "asked": self._clock()})
        if name in _ADDING:
            top = max(params["priority_each"]) if name == "submit_many" else params.get("priority")
            self._added.append((params["ns"], params.get("queue"), top))
            if self.raw.info.transaction_status is TransactionStatus.IDLE:
                self._reset_heads()
        return cursor

    def rows(self, name: str, params: dict[str, Any]) -> list[Row]:
        """Run the statement `name` and return all of its rows."""
        if name in _SCANS:
            return self._scan(name, params)
        cursor = self._run(name, params)
        return cursor.fetchall() if cursor.rownumber is not None else []

    def _scan(self, name: str, params: dict[str, Any]) -> list[Row]:
        """Scan a queue from its position or from its head. A claim moves the position to its last row."""
        claims, is_ack, must_be_full = name != "next_due", name == "ack_and_claim_ready", False
        while True:
            scan = self._heads.begin(
                params["ns"], params["queue"], self._clock(), claims=claims, must_be_full=must_be_full
            )
            rows = self._run(name, {**params, **scan.params}).fetchall()
            if not claims:
                self._heads.end_check(scan, is_ready=bool(rows[0].has_ready))
                return rows
            claimed = [row for row in rows if row.seq is not None]
            last = (claimed[-1].priority, claimed[-1].seq) if claimed else None
            due = not rows[0].acks if is_ack else bool(rows[0].due)
            must_be_full = self._heads.end_claim(scan, last, due=due, trip=self._trip, committed=is_ack)
            if is_ack or not must_be_full:
                return rows

    def _reset_heads(self) -> None:
        added, self._added = self._added, []
        for ns, queue, priority in added:
            self._heads.reset(ns, queue, priority)

    def update(self, name: str, params: dict[str, Any]) -> int:
        """Run the statement `name` and return the number of rows that it changed."""
        return self._run(name, params).rowcount

    def update_many(self, name: str, params: Sequence[dict[str, Any]]) -> list[int]:
        """Do what `update` does for each set of parameters, in one round trip."""
        if len(params) < 2:
            return [self.update(name, each) for each in params]
        asked = self._clock()
        rows = [{**_without_nul(each), "asked": asked} for each in params]
        self._cursor.executemany(self._sql[name], rows, returning=True)
        if name in _ADDING:
            self._added += [(each["ns"], each.get("queue"), each.get("priority")) for each in params]
        return [result.rowcount for result in self._cursor.results()]

    def insert(self, name: str, params: dict[str, Any]) -> int | None:
        """Run the INSERT `name` and return the new row's number, or None if no row was inserted."""
        for (number,) in self._run(name, params):  # the only column is the table's generated key
            return int(number)
        return None

    def insert_many(self, name: str, params: Sequence[dict[str, Any]]) -> list[int | None]:
        """Do what `insert` does for each set of parameters, in order, with a single statement."""
        ids = {each["id"] for each in params}
        if len(ids) < len(params) or len(params) == 1:  # the statement returns rows by their ids
            return [self.insert(name, each) for each in params]
        seqs: dict[str, int] = {}
        for start in range(0, len(params), ROWS):
            some = params[start : start + ROWS]
            columns = {f"{column}_each": [each[column] for each in some] for column in _COLUMNS}
            seqs |= {row.id: row.seq for row in self.rows(f"{name}_many", {**some[0], **columns})}
        return [seqs.get(each["id"]) for each in params]

    def claim_ready(self, params: dict[str, Any], n: int, *, newest: bool = False) -> list[Row] | None:
        """Claim up to `n` ready rows with one statement. Return None if other rows are due too."""
        name = "claim_newest_ready" if newest else "claim_ready"
        rows = self.rows(name, {**params, "n": n, "lapsed_since": float("-inf")})
        if rows[0].due:
            return None
        return [row for row in rows if row.seq is not None]

    def lock_turns(self, params: dict[str, Any]) -> None:
        """Make the other fair claims of a queue wait until the commit."""
        self.rows("lock_turns", params)

    def claim_in_turn(self, params: dict[str, Any]) -> list[Row]:
        """Claim the next ready row in the fair order with one statement, unless other rows are due too."""
        return self.rows("claim_fair_ready", {**params, "lapsed_since": float("-inf")})

    def run_many(self, name: str, params: Iterable[dict[str, Any]]) -> None:
        """Run the statement `name` once for each set of parameters."""
        asked = self._clock()
        rows = [{**each, "asked": asked} for each in params]
        self._cursor.executemany(self._sql[name], rows)
        if name in _ADDING and rows:
            self._added.append((rows[0]["ns"], None, None))

    def frames(self, params: dict[str, Any], max_bytes: int) -> tuple[list[tuple[int, bytes]], bool]:
        """Read up to about `max_bytes` of the statement ``frames``. Also return whether that was all."""
        rows = self.rows("frames", {**params, "max_bytes": max_bytes, "n": FRAMES})
        is_complete = len(rows) < FRAMES and sum(len(row.body) for row in rows) < max_bytes
        return [(row.seq, bytes(row.body)) for row in rows], is_complete


def _without_nul(params: dict[str, Any]) -> dict[str, Any]:
    """Escape NUL characters in the error and the traceback, because PostgreSQL cannot store them."""
    for name in ("error", "traceback"):
        if "\0" in (params.get(name) or ""):
            params = {**params, name: params[name].replace("\0", "\\x00")}
    return params


def is_transient(error: Exception) -> bool:
    """Return whether the server or the network is unavailable, so that a new connection may succeed."""
    if isinstance(error, psycopg.Error) and error.sqlstate in _TRANSIENT:
        return True
    if not isinstance(error, (psycopg.OperationalError, psycopg.InterfaceError)):
        return False
    # Without a SQLSTATE, the connection broke before the server responded.
    return error.sqlstate is None or error.sqlstate.startswith("08")


@contextmanager
def database_errors(address: PostgresAddress) -> Iterator[None]:
    """Convert the psycopg errors of a block with `unavailable`."""
    try:
        yield
    except psycopg.Error as error:
        raise unavailable(address, error) from error


def unavailable(address: PostgresAddress, error: Exception) -> DispatchError:
    """Convert a PostgreSQL error to a lakeshore error that names the database and suggests a fix."""
    text = address.without_secrets(" ".join(str(error).split()) or type(error).__name__)
    start = f"{address}: {text}"
    if isinstance(error, psycopg.Error) and error.sqlstate == MOVED:
        return store_closed(f"{address}: {error.diag.message_primary}")
    if isinstance(error, Vanished):
        return PlaneUnavailable(
            f"{address}: the sequence number for a new job is already in use, which happens if a backup is "
            "restored without its sequences. Call setval('lakeshore.invocation_seq_seq', …) with the highest "
            "seq in lakeshore.invocation. Nothing was submitted."
        )
    if isinstance(error, (errors.DuplicateTable, errors.DuplicateObject, errors.DuplicateFunction)):
        return PlaneUnavailable(
            f"{start}. The schema 'lakeshore' contains objects of another program. Give lakeshore its own "
            "database."
        )
    if isinstance(error, errors.RaiseException):
        return PlaneUnavailable(
            f"{start}. A trigger that does not belong to lakeshore rejected the write. Look for that "
            "trigger on the tables in the schema 'lakeshore'."
        )
    if isinstance(error, errors.DiskFull):
        return PlaneUnavailable(f"{start}. Free some disk space and retry. No committed data was lost.")
    if isinstance(error, errors.QueryCanceled):
        return PlaneUnavailable(
            f"{start}. Statements are being cancelled repeatedly. Check whether statement_timeout is set for "
            "the role, the database or the pooler. If not, look for a program that cancels statements."
        )
    if isinstance(error, errors.LockNotAvailable):
        return PlaneUnavailable(
            f"{start}. Another session holds a lock. Find it in pg_stat_activity, terminate it, and retry."
        )
    if isinstance(error, errors.InsufficientPrivilege):
        return PlaneUnavailable(
            f"{start}. The role must own the schema 'lakeshore', be allowed to create it (GRANT CREATE ON "
            "DATABASE), or have the privileges listed in docs/postgres.md."
        )
    if isinstance(error, (errors.UndefinedTable, errors.InvalidSchemaName, errors.UndefinedColumn)):
        return PlaneUnavailable(
            f"{start}. The tables of the schema 'lakeshore' were altered or dropped. Restore a backup, or "
            "drop the schema so that a new one is created."
        )
    if "too many clients" in text or "remaining connection slots" in text:
        return PlaneUnavailable(
            f"{start}. No connection is available. Stop unneeded processes (each lakeshore process opens up "
            f"to {POOL + 1} connections), or run ALTER SYSTEM SET max_connections = 200; and restart the "
            "database server."
        )
    if isinstance(error, (errors.ReadOnlySqlTransaction, errors.FeatureNotSupported)):
        return PlaneUnavailable(
            f"{start}. A standby does not accept writes. Promote it, or connect to the primary. No committed "
            "data was lost."
        )
    if is_transient(error) or isinstance(error, psycopg.OperationalError):
        return PlaneUnavailable(
            f"{start}. Check that the server is running and accepts this address, role and password, then "
            "retry. No committed data was lost."
        )
    return DispatchError(f"{start}. This is a bug in lakeshore; please report it.")


# The pool, clock and notifier of one database in this process, shared by all planes on it.
#
# A forked child opens its own, because two processes on one connection would read each other's responses.

POOL = 8
"""The maximum number of connections from a process to one database, not counting the listener."""
RIDE_OUT = 30.0
"""How long a call retries while the database is unavailable, or waits for a connection, in seconds."""
_POOL_WAIT = 2.0
"""The longest single wait for the pool, in seconds. The pool gives up on an unavailable server."""
_SESSION = " ".join(
    f"-c {name}={value}"
    for name, value in {
        # The statistics of a queue are always out of date. The indexes have the order that claims need.
        **dict.fromkeys(("enable_seqscan", "enable_bitmapscan", "jit"), "off"),
        "plan_cache_mode": "force_generic_plan",
        # A stopped process loses its locks, and a dead one its session.
        "lock_timeout": "30s",
        "idle_in_transaction_session_timeout": "60s",
        "tcp_keepalives_idle": "60",
        "tcp_keepalives_interval": "10",
        "tcp_keepalives_count": "6",
        # A role or database may have other defaults.
        "synchronous_commit": "on",
        "statement_timeout": "0",
        "default_transaction_read_only": "off",
        "search_path": "pg_catalog",
        "default_tablespace": "",  # not allowed for a table in partitions
        "extra_float_digits": "1",
        "array_nulls": "on",
        "standard_conforming_strings": "on",  # without it psycopg writes wrong bytes in arrays
    }.items()
)
_DRIFT = 0.001
"""The maximum assumed drift between the local clock and the database's, in seconds per second."""
_IDLE_SESSIONS_END = 140000
"""The PostgreSQL version that introduced `idle_session_timeout`."""
_Pool = psycopg_pool.ConnectionPool[Session]
# Without a handler, the pool's warnings would go to stderr. The plane's errors already report the same.
logging.getLogger("psycopg.pool").addHandler(logging.NullHandler())


class Database:
    """The pool, the clock and the notifier of one address in this process."""

    def __init__(self, address: PostgresAddress) -> None:
        self.address = address
        self.users = 0
        self.plain = False
        """Whether statements are not prepared, since a pooler may switch sessions."""
        self.pooled = False
        """Whether a pooler is in use, so that sessions are shared and lack the settings in `_SESSION`."""
        self.notifier = PostgresNotifier(self._connect, lambda: not self.pooled)
        self._test_value = os.urandom(8).hex()
        self._drained_at = 0.0
        self._heads = QueueHeads()
        self.lost: deque[str] = deque(maxlen=POOL)
        """Transactions whose connection broke. Until the server notices, they keep their locks."""
        self._offset, self._error, self._read_at = 0.0, float("inf"), 0.0
        self._lock = Lock()
        self._pool: _Pool | None = None
        self._closed = False

    # -- connections ------------------------------------------------------------

    def _conninfo(self, *, pooled: bool | None = None) -> str:
        options = dict(self.address.options)
        if not (self.pooled if pooled is None else pooled):
            given = options.get("options") or ""
            options["options"] = f"{_SESSION} -c lakeshore.session={self._test_value} {given}".strip()
        return conninfo.make_conninfo("", **options)

    def _connect(self) -> Session:
        """Open one connection in autocommit mode, outside the pool."""
        try:
            raw = Session.connect(self._conninfo(), autocommit=True)
        except psycopg.OperationalError as error:
            if self.pooled or not self._are_options_rejected(error):
                raise
            self._behind_pooler()
            return self._connect()
        self._set_up(raw)
        return raw

    def _are_options_rejected(self, error: psycopg.OperationalError) -> bool:
        """Return whether a pooler rejects the settings in `_SESSION`. Each pooler has its own message.

        pgbouncer: https://www.pgbouncer.org/config.html#ignore_startup_parameters; Amazon's RDS Proxy:
        https://github.com/psycopg/psycopg2/issues/1577.
        """
        if not re.search("FATAL|ERROR", str(error)):  # the server did not respond
            return False
        try:
            Session.connect(self._conninfo(pooled=True)).close()
        except psycopg.OperationalError:
            return False
        with contextlib.suppress(psycopg.OperationalError):  # the server may have been starting up
            Session.connect(self._conninfo()).close()
            return False
        return True

    def _set_up(self, raw: psycopg.Connection[Any]) -> None:
        raw.prepare_threshold = None if self.plain else 2
        raw.prepared_max = 500
        raw.adapters.register_dumper(int, Int8Dumper)  # one type, so one prepared statement
        if not self.pooled and raw.info.server_version >= _IDLE_SESSIONS_END:
            try:
                raw.execute(statements.load(writing=False)["stay"], prepare=False)
            except BaseException:
                raw.close()  # the pool drops a connection whose set-up has failed, without closing it
                raise

    def _behind_pooler(self) -> None:
        self.pooled = True
        self.forget_prepared()  # a shared session may have another client's statement of the same name

    def check(self) -> None:
        """Connect once, to report a wrong address immediately and to detect a pooler."""
        with self._connect() as raw:
            self._read_clock(raw)
            if not self.pooled:
                cursor = raw.cursor(row_factory=named_rows)
                row = cursor.execute(statements.load(writing=False)["marked"], prepare=False).fetchone()
                if row is None or row.setting != self._test_value:
                    self._behind_pooler()

    def forget_prepared(self) -> None:
        """Stop preparing statements, and close the connections that have prepared statements."""
        self.plain = True
        pool, self._pool = self._pool, None
        if pool is not None:
            pool.close()

    @contextmanager
    def connection(self, *, writing: bool) -> Iterator[Connection]:
        """Borrow a connection from the pool for the duration of the block.

        Raises
        ------
        psycopg.Error
            If no connection can be opened within `RIDE_OUT`.
        PlaneUnavailable
            If all connections stay in use for that long.
        """
        pool, raw = self._get_connection()
        try:
            yield Connection(
                raw,
                writing=writing,
                clock=self.now,
                heads=self._heads,
                trip=2 * self._error,
                pooled=self.pooled,
            )
        finally:
            pool.putconn(raw)

    def _get_connection(self) -> tuple[_Pool, Session]:
        end = time.monotonic() + RIDE_OUT
        while True:
            pool = self._get_pool()
            left = end - time.monotonic()
            try:
                return pool, pool.getconn(max(0.001, min(left, _POOL_WAIT)))
            except psycopg_pool.PoolClosed:
                if self._closed:  # otherwise `forget_prepared` replaced it
                    raise
            except psycopg_pool.PoolTimeout as error:
                if left > _POOL_WAIT:
                    continue
                self.check()  # raises the reason if the database is unavailable
                raise PlaneUnavailable(
                    f"all {POOL} connections from this process to {self.address} have been busy for "
                    f"{RIDE_OUT:g} s. Use fewer threads, or look for a blocking lock in pg_stat_activity."
                ) from error

    def end_lost(self, tx: Connection) -> None:
        """Terminate the sessions of transactions whose connection broke, before they are retried."""
        while self.lost:
            with contextlib.suppress(IndexError):  # another thread took it
                tx.rows("end_lost", {"xid": self.lost.popleft()})

    def drop_dead(self, since: float) -> None:
        """Close all connections that were open at `since`, after one of them broke.

        They are not tested first, because each test would have to time out while the network is down.
        """
        pool = self._pool
        with self._lock:
            if pool is None or self._drained_at > since:
                return
            self._drained_at = time.monotonic()
        pool.drain()

    def _get_pool(self) -> _Pool:
        pool = self._pool
        if pool is None:
            with self._lock:
                pool = self._pool
                if pool is None:
                    pool = self._pool = psycopg_pool.ConnectionPool(
                        self._conninfo(),
                        kwargs={"autocommit": True},
                        connection_class=Session,
                        configure=self._set_up,
                        min_size=0,
                        max_size=POOL,
                        num_workers=1,
                        reconnect_timeout=5.0,
                        open=True,
                        name="lakeshore",
                    )
        return pool

    def close(self) -> None:
        """Close all connections, and interrupt any call that is waiting for one."""
        self._closed = True
        self.notifier.close()
        pool, self._pool = self._pool, None
        if pool is not None:
            pool.close()

    # -- the clock --------------------------------------------------------------

    def now(self) -> float:
        """Return the database's time, extrapolated from the last reading with the local monotonic clock."""
        return time.monotonic() + self._offset

    def set_clock(self, database_time: float, mono: float, error: float) -> None:
        """Record that it was `database_time` at the local monotonic time `mono`, within `error` seconds."""
        offset, known = database_time - mono, self._error + (mono - self._read_at) * _DRIFT
        if error <= known or abs(offset - self._offset) > error + known:
            self._offset, self._error, self._read_at = offset, error, mono

    def _read_clock(self, raw: psycopg.Connection[Any]) -> None:
        began = time.monotonic()
        row = raw.cursor(row_factory=named_rows).execute(statements.load(writing=False)["clock"]).fetchone()
        ended = time.monotonic()
        assert row is not None
        self.set_clock(float(row.seconds), (began + ended) / 2, (ended - began) / 2)


_lock = Lock()
_databases: dict[str, Database] = {}
_abandoned: list[Database] = []
"""In a forked child, the parent's databases. Closing them would end the parent's sessions."""


def database_at(address: PostgresAddress, set_up: Callable[[Database], None]) -> Database:
    """Return this process's `Database` for an address, calling `set_up` on a new one. See `leave`."""
    key = conninfo.make_conninfo("", **address.options)
    with _lock:
        if key in _databases:
            _databases[key].users += 1
            return _databases[key]
    new = Database(address)
    try:
        set_up(new)
    except BaseException:
        new.close()
        raise
    with _lock:
        database = _databases.setdefault(key, new)
        database.users += 1
    if database is not new:  # another thread was faster
        new.close()
    return database


def leave(database: Database) -> None:
    """Release a database, and close it if no other plane uses it."""
    with _lock:
        database.users -= 1
        if database.users:
            return
        for key in [key for key, each in _databases.items() if each is database]:
            del _databases[key]
    database.close()


def _at_exit() -> None:
    """Send the pending notifications of a program that exits without closing its planes."""
    for database in list(_databases.values()):
        database.notifier.close(within=1.0)


def _in_child() -> None:
    global _lock
    _lock = Lock()
    _abandoned.extend(_databases.values())
    _databases.clear()


atexit.register(_at_exit)
posix.after_fork(_in_child)


# The address of a database, as given and without secrets.

_SCHEMES = ("postgresql://", "postgres://")
_SECRET = ("password", "sslpassword", "passfile", "sslkey", "oauth_client_secret")
_DEFAULTS = {
    "application_name": "lakeshore",
    "connect_timeout": "5",
    "keepalives_idle": "10",
    "keepalives_interval": "3",
    "keepalives_count": "3",
    "tcp_user_timeout": "15000",
}
"""With these settings, a lost server is detected within 20 s, so a call has time to try another."""
_SEVERAL = {"target_session_attrs": "read-write"}
"""With several hosts, connect to the one that accepts writes."""
_FOREIGN_PARAMETERS = (
    *("pool_size", "max_overflow", "pool_timeout", "pool_recycle", "connection_limit", "pgbouncer", "schema"),
    *("currentSchema", "charset", "ssl", "sslaccept", "prepared_statements", "statement_cache_size"),
)
"""URL parameters that other libraries accept, but libpq does not."""
_HINT = (
    "Use the form postgresql://user:password@host:5432/database, and percent-encode the characters "
    "@ : / ? # % in the password (%40 %3A %2F …)."
)


@dataclass(frozen=True, slots=True)
class PostgresAddress:
    """The address of a database.

    Attributes
    ----------
    host, database : str
        The names to display in messages.
    options : dict
        The parameters for libpq.
    dsn : str
        The URL as it was given, including its password.
    """

    host: str
    database: str
    options: dict[str, Any] = field(repr=False)
    dsn: str = field(repr=False, compare=False)

    def __str__(self) -> str:
        return f"database {self.database!r} at {self.host}"

    @property
    def shown(self) -> str:
        """The URL without the user, the password and the options."""
        return f"postgresql://{self.host}/{quote(self.database)}"

    def without_secrets(self, text: str) -> str:
        """Return `text` with the password masked, both in plain and in URL-encoded form."""
        for name in _SECRET[:2]:
            secret = str(self.options.get(name) or "")
            for spelling in {secret, quote(secret, safe="")} - {""}:
                text = text.replace(spelling, "***")
        return text


def read_address(dsn: object) -> PostgresAddress:
    """Parse a ``postgresql://…`` URL.

    Raises
    ------
    ValueError
        If the URL is invalid. The message quotes no part of it, because any part might be the password.
    """
    if isinstance(dsn, str) and (scheme := re.match(r"postgres(?:ql)?\+[a-z0-9]+(?=://)", dsn)):
        raise ValueError(f"dsn: the scheme {scheme[0]}:// is not supported. Use postgresql://… instead.")
    if not isinstance(dsn, str) or not dsn.startswith(_SCHEMES) or "\0" in dsn:
        raise ValueError(f"dsn: expected a postgresql://… URL, got {type(dsn).__name__}. {_HINT}")
    try:
        given: dict[str, Any] = dict(conninfo.conninfo_to_dict(dsn))
    except (psycopg.ProgrammingError, UnicodeError):
        named = {name for name, _ in parse_qsl(dsn.partition("?")[2], keep_blank_values=True)}
        if foreign := sorted(named.intersection(_FOREIGN_PARAMETERS)):
            names = ", ".join(foreign)
            raise ValueError(
                f"dsn: PostgreSQL does not recognize these parameters: {names}. Remove them from the URL."
            ) from None
        raise ValueError(f"dsn: the URL cannot be parsed. {_HINT}") from None
    host = str(given.get("host") or os.environ.get("PGHOST") or given.get("hostaddr") or "")
    port = str(given.get("port") or "")
    if "@" in host or not re.fullmatch(r"[0-9,]*", port):
        raise ValueError(f"dsn: cannot tell where the password ends and the host begins. {_HINT}")
    user = given.get("user") or os.environ.get("PGUSER") or ""
    database = str(given.get("dbname") or os.environ.get("PGDATABASE") or user)
    shown = (host or "the local socket") + (f":{port}" if port and not host.startswith("/") else "")
    several = _SEVERAL if "," in host else {}
    return PostgresAddress(shown, database, {**_DEFAULTS, **several, **given, "client_encoding": "utf8"}, dsn)
