"""Health of a PostgreSQL database: findings for `lakeshore doctor` and measures for /metrics.

Both are derived from one report, which the statements in ``sql/postgres_health.sql`` read. These statements
are read-only, have a time limit and never wait for a lock. Anything that the role is not allowed to read is
reported as not visible.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import re
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple, Protocol, TypeVar

import psycopg
from psycopg import errors

from lakeshore.base.text import age, duration
from lakeshore.errors import PlaneUnavailable
from lakeshore.planes.health import Finding, Measure, Verdict
from lakeshore.planes.postgres import statements
from lakeshore.planes.postgres.connection import POOL, Connection, PostgresAddress, named_rows
from lakeshore.planes.postgres.schema import version_of
from lakeshore.planes.store import content_health, engine
from lakeshore.planes.store.base import StoreBase
from lakeshore.planes.store.engine import Transaction

T = TypeVar("T")
_MIB: Final = 1024**2
_STATEMENTS: Final = (
    *("server", "settings_off", "locks", "transactions", "prepared", "slots", "replicas", "missing_standbys"),
    *("connections", "wraparound", "tables", "indexes", "oldest_finished"),
)
_TABLE: Final = re.compile(r"CREATE (?:UNLOGGED )?TABLE (?:IF NOT EXISTS )?(?:lakeshore\.)?(\w+)")
_NOT_VISIBLE: Final = (
    *(errors.InsufficientPrivilege, errors.LockNotAvailable, errors.QueryCanceled),
    *(errors.UndefinedTable, errors.UndefinedColumn, errors.UndefinedFunction, errors.UndefinedObject),
    *(errors.FeatureNotSupported, errors.ObjectNotInPrerequisiteState, errors.InvalidSchemaName),
)
"""Errors that affect only one statement: a missing privilege, a lock, or a server that lacks a feature."""


class PostgresStore(Protocol):
    """The parts of `PostgresDispatch` that the health checks use."""

    _address: PostgresAddress

    def _read(self, work: Callable[[Transaction], T]) -> T:
        """Run `work` on a connection for reading."""


@dataclass(frozen=True, slots=True)
class ServerReport:
    """The results of the health statements for one database.

    Attributes
    ----------
    rows : dict
        The rows of each statement in ``sql/postgres_health.sql``, with the columns as attributes. It also
        holds the derived entries ``schema`` (a `Version`), ``clock``, ``missing_indexes`` and ``storage``.
    not_visible : dict
        For each statement that could not be run, the reason.
    """

    rows: dict[str, list[Any]] = field(default_factory=dict)
    not_visible: dict[str, str] = field(default_factory=dict)

    def of(self, name: str) -> list[Any]:
        """Return the rows of a statement, or an empty list if it could not be run."""
        return self.rows.get(name, [])

    def one(self, name: str) -> Any:
        """Return the first row of a statement, or None."""
        return next(iter(self.of(name)), None)


def read_server_report(plane: PostgresStore) -> ServerReport:
    """Run the health statements against a plane's database.

    Raises
    ------
    PlaneUnavailable
        If the database cannot be reached.
    """

    def work(tx: Transaction) -> ServerReport:
        assert isinstance(tx, Connection)
        report = ServerReport()
        _run_statements(tx, report)
        _omit_foreign_tables(report)
        if "indexes" in report.rows:
            present = {index.name for index in report.of("indexes")}
            report.rows["missing_indexes"] = [each for each in schema_indexes() if each.name not in present]
        if "tables" in report.rows:
            report.rows["storage"] = [_storage(report)]
        try:
            report.rows["schema"] = [version_of(tx, plane._address)]
        except PlaneUnavailable as error:
            report.not_visible["schema"] = str(error)
        return report

    return plane._read(work)


def _run_statements(tx: Connection, report: ServerReport) -> None:
    for name in _STATEMENTS:
        started = time.time()
        try:
            report.rows[name] = _run(tx, engine.load("postgres_health.sql")[name].encode())
        except _NotVisible as error:
            report.not_visible[name] = str(error)
        if name == "server" and report.of(name):
            report.rows["clock"] = [Clock(report.one(name).clock - (started + time.time()) / 2)]


def _omit_foreign_tables(report: ServerReport) -> None:
    """Leave out the tables that another program has added to the schema, and their indexes."""
    scripts = [engine.load("postgres_schema.sql")["schema"], *(step.sql for step in engine.known("postgres"))]
    ours = {name for script in scripts for name in _TABLE.findall(script)}
    if "tables" in report.rows:
        report.rows["tables"] = [table for table in report.of("tables") if table.name in ours]
    if "indexes" in report.rows:
        report.rows["indexes"] = [index for index in report.of("indexes") if index.root in ours]


def _run(tx: Transaction, statement: bytes, params: dict[str, Any] | None = None) -> list[engine.Row]:
    """Run a statement with the time limits of a health check, or raise `_NotVisible`."""
    assert isinstance(tx, Connection)
    sql = engine.load("postgres_health.sql")
    with tx.raw.cursor(row_factory=named_rows) as cursor:
        try:
            cursor.execute(sql["begin"].encode())
            return cursor.execute(statement, params, prepare=False).fetchall()
        except _NOT_VISIBLE as error:
            raise _NotVisible(error.diag.message_primary or type(error).__name__) from None
        finally:
            with contextlib.suppress(psycopg.Error):  # a broken connection has nothing to roll back
                cursor.execute(sql["rollback"].encode())


class Clock(NamedTuple):
    """The number of seconds by which the database's clock is ahead of this machine's clock."""

    ahead: float


class SchemaIndex(NamedTuple):
    """An index of the schema, and the statement that recreates it."""

    name: str
    statement: str


_INDEX: Final = re.compile(r"CREATE (UNIQUE )?INDEX (?:IF NOT EXISTS )?(\w+) (ON [^;]+);")


def schema_indexes() -> list[SchemaIndex]:
    """Return the named indexes of the schema."""
    schema = statements.converted_schema(engine.load("postgres_schema.sql")["schema"]).decode()
    return [
        SchemaIndex(name, f"CREATE {unique}INDEX CONCURRENTLY {name} {' '.join(columns.split())};")
        for unique, name, columns in _INDEX.findall(schema)
    ]


class Storage(NamedTuple):
    """The total size of the tables, the age of the oldest finished job (0 if none), and a summary of both."""

    bytes: int
    oldest_seconds: float
    summary: str


def _storage(report: ServerReport) -> Storage:
    sizes = {table: table.bytes + table.index_bytes for table in report.of("tables")}
    largest = sorted(sizes, key=lambda table: -sizes[table])[:3]
    parts = [f"{table.name} {sizes[table] / _MIB:,.1f} MiB ({table.rows:,} rows)" for table in largest]
    summary = f"{sum(sizes.values()) / _MIB:,.1f} MiB in total; largest: {', '.join(parts)}"
    finished_at = next((row.finished_at for row in report.of("oldest_finished")), None)
    if finished_at is None:
        return Storage(sum(sizes.values()), 0.0, summary)
    summary += f"; the oldest finished job completed {age(finished_at)}"
    return Storage(sum(sizes.values()), time.time() - finished_at, summary)


def measures(plane: PostgresStore) -> Iterator[Measure]:
    """Yield the measures of the database, omitting those that the role cannot read."""
    report = read_server_report(plane)
    for server in report.of("server"):
        yield Measure("database_bytes", server.bytes)
        yield Measure("standby", server.standby)
        yield Measure("notify_queue_ratio", server.notify_queue)
        yield Measure("clock_ahead_seconds", report.one("clock").ahead)
        yield Measure("connections_limit", server.max_connections)
    if "settings_off" in report.rows:
        off = {setting.name for setting in report.of("settings_off")}
        yield Measure("durable", off.isdisjoint(("fsync", "full_page_writes", "synchronous_commit")))
        yield Measure("autovacuum", off.isdisjoint(("autovacuum", "track_counts")))
    for version in report.of("schema"):
        yield Measure("schema_version", version.found)
    yield from _size_measures(report)
    yield from _session_measures(report)
    yield from _replication_measures(report)


def _size_measures(report: ServerReport) -> Iterator[Measure]:
    """Yield the total sizes and the size of each table. There are few tables, so names can be labels."""
    tables, indexes = report.of("tables"), report.of("indexes")
    if tables:
        yield Measure("bytes", sum(table.bytes for table in tables), ("tables",))
        yield Measure("bytes", sum(table.index_bytes for table in tables), ("indexes",))
    for table in tables:
        label = (table.name,)
        yield Measure("table_bytes", table.bytes + table.index_bytes, label)
        yield Measure("rows", table.rows, label)
        yield Measure("dead_rows", table.dead, label)
        spare = [table.spare_bytes, *(index.spare_bytes for index in indexes if index.root == table.name)]
        if None not in spare:
            yield Measure("spare_bytes", sum(spare), label)
        if table.vacuumed_at is not None:
            yield Measure("vacuumed_timestamp_seconds", table.vacuumed_at, label)
    if indexes:
        yield Measure("invalid_indexes", sum(map(_is_invalid, indexes)))
    for oldest in report.of("oldest_finished"):
        if oldest.finished_at is not None:
            yield Measure("oldest_finished_timestamp_seconds", oldest.finished_at)


def _session_measures(report: ServerReport) -> Iterator[Measure]:
    for clients in report.of("connections"):
        yield Measure("connections", clients.ours, ("lakeshore",))
        yield Measure("connections", clients.total - clients.ours, ("other",))
    sessions = (("session", "transactions"), ("prepared", "prepared"))
    for label, name in sessions:
        if name in report.rows:
            seconds = max((row.seconds or 0.0 for row in report.of(name)), default=0.0)
            yield Measure("open_transaction_seconds", seconds, (label,))
    for label, name in (*sessions, ("slot", "slots")):
        if name in report.rows:
            yield Measure(
                "held_transactions", max((row.held for row in report.of(name)), default=0), (label,)
            )
    if "locks" in report.rows:
        yield Measure("lock_waits", len(report.of("locks")))
    for oldest in report.of("wraparound"):
        yield Measure("wraparound_transactions", oldest.age)


def _replication_measures(report: ServerReport) -> Iterator[Measure]:
    if "replicas" in report.rows:
        replicas = report.of("replicas")
        yield Measure("replicas", len(replicas))
        lags = [replica.bytes for replica in replicas if replica.bytes is not None]  # hidden from some roles
        if lags:
            yield Measure("replication_lag_bytes", max(lags))
            yield Measure("replication_lag_seconds", max(replica.seconds for replica in replicas))
    if "slots" in report.rows:
        slots = report.of("slots")
        for active in (True, False):
            yield Measure("slots", sum(slot.active is active for slot in slots), (str(active).lower(),))
        yield Measure("slot_bytes", max((slot.bytes for slot in slots), default=0))


# In each pair of thresholds, reaching the first value is a note and reaching the second is a fault.
OPEN_SECONDS: Final = (60.0, 600.0)
"""The age of an open transaction. A transaction that is running a query is never more than a note."""
HELD: Final = (10_000, 1_000_000)
"""The number of transactions that started after one that is still open. Vacuum must keep their dead rows."""
LOCK_SECONDS: Final = 5.0
CONNECTIONS: Final = (0.8, 0.95)
"""The fraction of the server's connection limit that is in use."""
LAG_BYTES: Final = (64 * 1024**2, 1024**3)
LAG_SECONDS: Final = (30.0, 300.0)
WRAPAROUND: Final = (500_000_000, 1_000_000_000)
NOTIFY_QUEUE: Final = (0.1, 0.5)
SKEW_SECONDS: Final = 5.0
DEAD_ROWS: Final = (10_000, 100_000)
DEAD_SHARE: Final = (0.2, 0.5)
SPARE_BYTES: Final = 64 * 1024**2
"""The unused space from which a mostly empty table or index is reported."""
LARGE_BYTES: Final = 1024**3
OLD_SECONDS: Final = 30 * 86400.0
OLDEST_VERSION: Final = 13
MAINTAINED_UNTIL: Final = {
    13: dt.date(2025, 11, 13),
    14: dt.date(2026, 11, 12),
    15: dt.date(2027, 11, 11),
    16: dt.date(2028, 11, 9),
    17: dt.date(2029, 11, 8),
    18: dt.date(2030, 11, 14),
}
"""Source: https://www.postgresql.org/support/versioning/"""


class Problem(NamedTuple):
    """A possible problem, which is evaluated for each row of a statement.

    Attributes
    ----------
    check : str
        The name of the `lakeshore doctor` check that reports the problem.
    reads : str
        The key in `ServerReport.rows` of the rows to evaluate.
    severity : callable
        Rates a row: 0 is ok, 1 is a note and 2 is a fault.
    found, fix : str
        Templates for the problem with its consequence, and for the fix. Braces refer to the row's columns.
    """

    check: str
    reads: str
    severity: Callable[[Any], int]
    found: str
    fix: str


def _severity(value: float, bounds: tuple[float, float]) -> int:
    """Return 1 (a note) if the value reaches the first bound, 2 (a fault) for the second, and otherwise 0."""
    return (value >= bounds[0]) + (value >= bounds[1])


def _transaction_severity(session: Any) -> int:
    """Rate an open transaction. A long query may be intended, but an idle session was probably forgotten."""
    by_age = _severity(session.seconds or 0.0, OPEN_SECONDS)
    return max(_severity(session.held, HELD), min(by_age, 1) if session.state == "active" else by_age)


def _is_far_behind(slot: Any) -> bool:
    return slot.bytes >= LAG_BYTES[1] or slot.wal in ("unreserved", "lost") or slot.held_rows >= HELD[1]


def _is_invalid(index: Any) -> bool:
    return not index.valid and not index.being_made


def _is_mostly_empty(relation: Any) -> bool:
    return bool((relation.spare_bytes or 0) >= max(SPARE_BYTES, 0.75 * relation.bytes))


_RELOAD: Final = "SELECT pg_reload_conf();"
_NO_VACUUM: Final = (
    "Dead rows are not removed, so claiming jobs gets slower, the disk fills up, and the server eventually "
    "stops accepting writes"
)
PROBLEMS: Final = (
    Problem(
        "server",
        "server",
        lambda server: 2 * (server.major < OLDEST_VERSION),
        "PostgreSQL {version} is too old for lakeshore",
        f"upgrade to PostgreSQL {OLDEST_VERSION} or later with pg_upgrade, or with pg_dump and pg_restore",
    ),
    Problem(
        "server",
        "server",
        lambda server: dt.datetime.now(dt.UTC).date() > MAINTAINED_UNTIL.get(server.major, dt.date.max),
        "PostgreSQL {version} no longer receives bug or security fixes: "
        "https://www.postgresql.org/support/versioning/",
        "upgrade to a supported version with pg_upgrade, or with pg_dump and pg_restore",
    ),
    Problem(
        "role",
        "server",
        lambda server: not server.sees_all,
        "role '{role}' cannot see replication lag or the age of other roles' transactions, so these checks "
        "are incomplete",
        "GRANT pg_monitor TO {role};",
    ),
    Problem(
        "durability",
        "settings_off",
        lambda setting: 2 * (setting.name in ("fsync", "full_page_writes")),
        "{name} is off: a server crash can corrupt the database, including committed jobs and results",
        f"ALTER SYSTEM SET {{name}} = on; {_RELOAD}",
    ),
    Problem(
        "durability",
        "settings_off",
        lambda setting: 2 * (setting.name == "synchronous_commit"),
        "synchronous_commit is off: a server crash loses the most recently committed jobs and results",
        f"ALTER SYSTEM SET synchronous_commit = on; {_RELOAD} ALTER ROLE {{role}} RESET synchronous_commit; "
        "then check that options= in the connection URL does not turn the setting off",
    ),
    Problem(
        "primary",
        "server",
        lambda server: 2 * server.standby,
        "this server is a read-only standby: every submit and claim waits and then fails",
        "connect to the primary (if the URL lists several hosts, add target_session_attrs=read-write)",
    ),
    Problem(
        "autovacuum",
        "settings_off",
        lambda setting: 2 * (setting.name in ("autovacuum", "track_counts")),
        f"{{name}} is off. {_NO_VACUUM}",
        f"ALTER SYSTEM SET {{name}} = on; {_RELOAD}",
    ),
    Problem(
        "autovacuum",
        "tables",
        lambda table: 2 * table.unvacuumed,
        f"autovacuum is off for the table {{name}}. {_NO_VACUUM}",
        "ALTER TABLE {in_sql} RESET (autovacuum_enabled);",
    ),
    Problem(
        "schema",
        "schema",
        lambda version: bool(version.pending),
        "the database has schema version {found}, but this version of lakeshore uses {newest}",
        "lakeshore db migrate --plane postgresql://…",
    ),
    Problem(
        "indexes",
        "indexes",
        lambda index: 2 * _is_invalid(index),
        "index {name} is invalid because its build did not finish: it slows writes and no query can use it",
        "{repair} INDEX CONCURRENTLY {in_sql};",
    ),
    Problem(
        "indexes",
        "missing_indexes",
        lambda index: 2,
        "index {name} is missing: queries that need it scan the whole table and get slower as it grows",
        "{statement}",
    ),
    Problem(
        "tables",
        "storage",
        lambda storage: storage.bytes >= LARGE_BYTES and storage.oldest_seconds >= OLD_SECONDS,
        "{summary}. Old results make backups slow",
        "run lakeshore prune --older-than 30d, and set LAKESHORE_KEEP=30d so idle workers prune old jobs",
    ),
    Problem(
        "bloat",
        "tables",
        lambda table: min(
            _severity(table.dead, DEAD_ROWS),
            _severity(table.dead / max(table.rows + table.dead, 1), DEAD_SHARE),
        ),
        "table {name} has {dead:,} dead rows and {rows:,} live rows; last vacuumed: {vacuumed}",
        "end old transactions (see the 'transactions', 'prepared' and 'slots' checks), then run "
        "VACUUM (ANALYZE) {in_sql};",
    ),
    Problem(
        "bloat",
        "tables",
        _is_mostly_empty,
        "table {name} takes {mib:,.0f} MiB, most of which is unused",
        "new rows will reuse the space. To free it now, run this while no jobs are running: "
        "VACUUM FULL {in_sql};",
    ),
    Problem(
        "bloat",
        "indexes",
        lambda index: index.valid and _is_mostly_empty(index),
        "index {name} takes {mib:,.0f} MiB, most of which is unused",
        "REINDEX INDEX CONCURRENTLY {in_sql};",
    ),
    Problem(
        "transactions",
        "transactions",
        _transaction_severity,
        "session {pid} ({application}, role {role}, {state}) has had a transaction open for {ago}. The "
        "transaction holds a connection and locks. It also keeps vacuum from removing the dead rows of "
        "{held:,} later transactions, so claiming jobs gets slower",
        "SELECT pg_terminate_backend({pid}); then, to prevent this in future, run: ALTER ROLE {role} SET "
        "idle_in_transaction_session_timeout = '5min';",
    ),
    Problem(
        "prepared",
        "prepared",
        lambda prepared: 2 * (prepared.seconds >= OPEN_SECONDS[0]),
        "the prepared transaction {gid}, which role {role} created {ago} ago, is still unfinished. The "
        "transaction holds locks, even across restarts, and keeps vacuum from removing the dead rows of "
        "{held:,} later transactions",
        "ROLLBACK PREPARED {gid};  (or COMMIT PREPARED {gid};)",
    ),
    Problem(
        "slots",
        "slots",
        lambda slot: 0 if slot.active else 1 + _is_far_behind(slot),
        "replication slot {name} is inactive, and retains {mib:,.0f} MiB of WAL and the dead rows of "
        "{held_rows:,} transactions. Disk usage grows until the slot is read or dropped",
        "SELECT pg_drop_replication_slot({name});  (or start the slot's consumer)",
    ),
    Problem(
        "slots",
        "slots",
        lambda slot: slot.active and _is_far_behind(slot),
        "the consumer of replication slot {name} is behind, so the slot retains {mib:,.0f} MiB of WAL and "
        "the dead rows of {held_rows:,} transactions. Disk usage grows until the consumer catches up",
        "fix or speed up the consumer, or set max_slot_wal_keep_size to limit the retained WAL",
    ),
    Problem(
        "replication",
        "missing_standbys",
        lambda missing: 2,
        "no standby listed in synchronous_standby_names ({names}) is connected: every submit and every job "
        "completion waits for one",
        f"start the standby, or ALTER SYSTEM RESET synchronous_standby_names; {_RELOAD}",
    ),
    Problem(
        "replication",
        "replicas",
        lambda replica: max(
            _severity(replica.bytes or 0, LAG_BYTES), _severity(replica.seconds, LAG_SECONDS)
        ),
        "standby {name} is {mib:,.1f} MiB ({seconds:.1f} s) behind: a failover to it now would lose that "
        "much committed data",
        "check the standby's log, network and disk; a long query on the standby can also delay replay "
        "(see max_standby_streaming_delay)",
    ),
    Problem(
        "locks",
        "locks",
        lambda wait: 2 * (wait.seconds >= LOCK_SECONDS),
        "session {pid} ({application}) has waited {ago} for a lock on '{what}' held by session {holders}",
        "if it is safe, end the session that holds the lock: SELECT pg_terminate_backend({holder});",
    ),
    Problem(
        "connections",
        "connections",
        lambda clients: _severity(clients.total / max(clients.limit, 1), CONNECTIONS),
        "{summary}. At the limit, no further process can connect",
        f"run fewer processes (each lakeshore process opens up to {POOL + 1} connections), connect workers "
        "through a control plane, or ALTER SYSTEM SET max_connections = {doubled}; and restart the server",
    ),
    Problem(
        "wraparound",
        "wraparound",
        lambda oldest: _severity(oldest.age, WRAPAROUND),
        "the oldest transaction id in database '{database}' is {age:,} transactions old; when that age "
        "reaches two billion, the server stops accepting writes",
        "end old transactions (see the 'transactions' check), then run vacuumdb --freeze {database}",
    ),
    Problem(
        "notify queue",
        "server",
        lambda server: _severity(server.notify_queue, NOTIFY_QUEUE),
        "{notify_queue:.0%} full, because a session that ran LISTEN is in a long transaction. If the queue "
        "fills up, every commit that sends a notification fails",
        "end the sessions that ran LISTEN and have an open transaction (see the 'transactions' check)",
    ),
    Problem(
        "server clock",
        "clock",
        lambda clock: abs(clock.ahead) >= SKEW_SECONDS,
        "the database's clock differs from this machine's by {ahead:+.0f} s. Leases and delays use the "
        "database's clock and are not affected, but displayed times are wrong",
        "run timedatectl set-ntp true on the machine whose clock is wrong",
    ),
)
_SHOW_ALL: Final = ("indexes", "bloat")
"""The checks that list every problem. The other checks show the worst problem and count the rest."""
_WHEN_OK: Final[dict[str, Callable[[ServerReport], str]]] = {
    "server": lambda report: f"PostgreSQL {report.one('server').version}",
    "durability": lambda report: "fsync, full_page_writes and synchronous_commit are on",
    "primary": lambda report: "accepts writes",
    "autovacuum": lambda report: "on",
    "schema": lambda report: f"version {report.one('schema').found}",
    "indexes": lambda report: f"{len(report.of('indexes'))}, all valid",
    "tables": lambda report: str(report.one("storage").summary),
    "bloat": lambda report: f"{sum(table.dead for table in report.of('tables')):,} dead rows",
    "transactions": lambda report: "no long-running transactions",
    "prepared": lambda report: "no abandoned prepared transactions",
    "slots": lambda report: f"{len(report.of('slots'))} in use",
    "replication": lambda report: f"connected standbys: {len(report.of('replicas'))}",
    "locks": lambda report: f"sessions waiting for a lock: {len(report.of('locks'))}",
    "connections": lambda report: str(report.one("connections").summary),
    "wraparound": lambda report: (
        f"the oldest transaction id is {report.one('wraparound').age:,} transactions old"
    ),
    "notify queue": lambda report: f"{report.one('server').notify_queue:.0%} full",
    "server clock": lambda report: f"within {SKEW_SECONDS:g} s of this machine's clock",
}
"""The text that each check reports if it finds no problem."""


def checks(plane: PostgresStore) -> Iterator[Finding]:
    """Run all checks against a plane's database and yield their findings."""
    report = read_server_report(plane)
    for check in dict.fromkeys(problem.check for problem in PROBLEMS):
        problems = [problem for problem in PROBLEMS if problem.check == check]
        found = [
            (severity, problem, row)
            for problem in problems
            for row in report.of(problem.reads)
            if (severity := int(problem.severity(row)))
        ]
        found.sort(key=lambda each: -each[0])
        shown = found if check in _SHOW_ALL else found[:1]
        more = f"; {len(found) - len(shown)} more" if len(found) > len(shown) else ""
        for severity, problem, row in shown:
            state: Verdict = "fault" if severity == 2 else "note"
            yield Finding(check, state, _filled(problem.found, row) + more, _filled(problem.fix, row))
        if not found and check in _WHEN_OK and all(problem.reads in report.rows for problem in problems):
            yield Finding(check, "ok", _WHEN_OK[check](report))
    assert isinstance(plane, StoreBase)
    try:
        yield from content_health.checks(plane, lambda name, params: _read_content(plane, name, params))
    except _NotVisible as error:
        report.not_visible["content"] = str(error)
    for name, reason in report.not_visible.items():
        fix = (
            "run lakeshore doctor again after locks are released (see the 'locks' check), or give the role "
            "access: GRANT pg_monitor"
        )
        yield Finding(name.replace("_", " "), "note", f"not visible: {reason}", fix)


class _NotVisible(Exception):
    """A statement could not be run."""


def _read_content(plane: PostgresStore, name: str, params: dict[str, Any]) -> list[engine.Row]:
    """Run a statement from ``sql/content_health.sql`` with the same time limits as the health statements."""
    statement = statements._converted(engine.load("content_health.sql")[name])
    return plane._read(lambda tx: _run(tx, statement, params))


def _filled(text: str, row: Any) -> str:
    """Format a template with a row's columns, plus its ``seconds`` as ``ago`` and ``bytes`` as ``mib``."""
    columns = row._asdict()
    seconds, mib = columns.get("seconds"), (columns.get("bytes") or 0) / _MIB
    ago = "an unknown time" if seconds is None else duration(seconds)
    return text.format(**columns, ago=ago, mib=mib)
