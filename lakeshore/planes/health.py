"""The types in which a store reports its health: findings for `doctor`, and measures for /metrics."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final, Literal, NamedTuple

Verdict = Literal["ok", "note", "fault"]


class Finding(NamedTuple):
    """The result of one check.

    Attributes
    ----------
    check : str
        The name of the check.
    state : {"ok", "note", "fault"}
        A note describes something that may be intentional. A fault needs to be fixed.
    found : str
        What the check observed.
    fix : str
        How to fix the problem. Empty if the state is "ok".
    """

    check: str
    state: Verdict
    found: str
    fix: str = ""


class Measure(NamedTuple):
    """One measurement of a store. A control plane exports it as the metric ``lakeshore_store_<name>``.

    Attributes
    ----------
    name : str
        A key of `MEANINGS`.
    value : float
        The value, in the unit given by the suffix of the name.
    labels : tuple of str
        One value for each label of the metric.
    """

    name: str
    value: float
    labels: tuple[str, ...] = ()


MEANINGS: Final[Mapping[str, tuple[str, tuple[str, ...]]]] = {
    "bytes": ("Size of the store on disk, by part.", ("part",)),
    "reusable_bytes": ("Free space inside the database file, which is reused before the file grows.", ()),
    "free_bytes": ("Free space on the disk that contains the database file.", ()),
    "rows": ("Estimated number of rows in a table.", ("table",)),
    "dead_rows": ("Estimated number of dead rows in a table that await vacuuming.", ("table",)),
    "table_bytes": ("Size of a table, including its indexes.", ("table",)),
    "spare_bytes": ("Estimated unused space in a table and its indexes.", ("table",)),
    "vacuumed_timestamp_seconds": ("Time at which a table was last vacuumed.", ("table",)),
    "oldest_finished_timestamp_seconds": ("Finish time of the oldest finished job in the store.", ()),
    "schema_version": ("Version of the database schema.", ()),
    "invalid_indexes": ("Number of indexes whose creation did not complete.", ()),
    "database_bytes": ("Size of the whole database.", ()),
    "durable": ("1 if the database is configured so that acknowledged writes survive a crash.", ()),
    "autovacuum": ("1 if autovacuum is enabled.", ()),
    "standby": ("1 if the database is a read-only standby.", ()),
    "clock_ahead_seconds": ("How far the database's clock is ahead of the control plane's clock.", ()),
    "connections": ("Number of connections to the database server, from lakeshore or others.", ("owner",)),
    "connections_limit": ("Maximum number of connections that the database server accepts.", ()),
    "open_transaction_seconds": ("Age of the oldest open transaction.", ("by",)),
    "held_transactions": (
        (
            "Number of transactions that started after the oldest open transaction. Their dead rows cannot "
            "be vacuumed."
        ),
        ("by",),
    ),
    "lock_waits": ("Number of sessions that are waiting for a lock held by another session.", ()),
    "wraparound_transactions": (
        (
            "Age of the oldest unfrozen transaction, counted in transactions. The database server stops "
            "accepting writes when this age reaches two billion."
        ),
        (),
    ),
    "notify_queue_ratio": ("Fraction of the notification queue that is in use.", ()),
    "replicas": ("Number of connected standbys.", ()),
    "replication_lag_bytes": ("Amount of WAL that the slowest standby has not replayed.", ()),
    "replication_lag_seconds": ("Replay delay of the slowest standby.", ()),
    "slots": ("Number of replication slots, by whether they are active.", ("active",)),
    "slot_bytes": ("Amount of WAL retained for the replication slot that is furthest behind.", ()),
}
"""The description and the labels of each measure. An engine yields only the measures that apply to it."""
