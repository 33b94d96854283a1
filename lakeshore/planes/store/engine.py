"""The interface between a store and its database engine: transactions, named SQL, and schema versions."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections import namedtuple
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cache, partial
from typing import Any, NamedTuple, TypeAlias

from lakeshore.base.own_code import read_text
from lakeshore.errors import PlaneUnavailable, store_closed

RESERVED = "\x01lakeshore"
"""The namespace of lakeshore's own data in a store: tokens, notes and files."""
Row: TypeAlias = Any
"""A result row: a named tuple whose fields are the statement's column names. Read columns by name."""


@cache
def row_maker(columns: tuple[str, ...]) -> Callable[[Iterable[Any]], Row]:
    """Return a function that turns the values of these columns into a `Row`."""
    kind = namedtuple("Row", columns, rename=True)  # type: ignore[misc]
    return partial(tuple.__new__, kind)  # unlike `_make`, this runs no Python code for each row


class Transaction(ABC):
    """The operations that are available inside `Store._write` and `Store._read`."""

    topics: list[str]

    @abstractmethod
    def rows(self, name: str, params: dict[str, Any]) -> list[Row]:
        """Run the statement `name` and return all of its rows."""

    @abstractmethod
    def update(self, name: str, params: dict[str, Any]) -> int:
        """Run the writing statement `name` and return the number of rows that it changed."""

    def update_many(self, name: str, params: Sequence[dict[str, Any]]) -> list[int]:
        """Call `update` for each set of parameters, in order, and return the results."""
        return [self.update(name, each) for each in params]

    @abstractmethod
    def insert(self, name: str, params: dict[str, Any]) -> int | None:
        """Run the INSERT `name` and return the new row's number, or None if no row was inserted."""

    @abstractmethod
    def insert_many(self, name: str, params: Sequence[dict[str, Any]]) -> list[int | None]:
        """Call `insert` for each set of parameters, in order, and return the results."""

    @abstractmethod
    def claim_ready(self, params: dict[str, Any], n: int, *, newest: bool = False) -> list[Row] | None:
        """Claim up to `n` ready rows of the highest priority with one statement, oldest or `newest` first.

        The rows have the columns of the statement ``claimed``. Returns None if the engine has no such
        statement, or if a delayed row or an expired lease is due. The caller then claims rows one by one.
        With `newest`, fewer rows may be returned than are available.
        """

    def lock_turns(self, params: dict[str, Any]) -> None:  # noqa: B027 - SQLite has one writer at a time
        """Make the other fair claims of a queue wait until the commit, so that each sees the turn before."""

    @abstractmethod
    def claim_in_turn(self, params: dict[str, Any]) -> list[Row]:
        """Like `claim_ready`, for one row in the fair order. Without a row, the caller must choose one."""

    @abstractmethod
    def run_many(self, name: str, params: Iterable[dict[str, Any]]) -> None:
        """Run the statement `name` once for each set of parameters."""

    def put_payloads(self, payloads: list[dict[str, Any]]) -> None:
        """Store large envelopes and results. Each payload has the keys `seq`, `part` and `body`."""
        self.run_many("put_payload", payloads)

    @abstractmethod
    def frames(self, params: dict[str, Any], max_bytes: int) -> tuple[list[tuple[int, bytes]], bool]:
        """Read up to about `max_bytes` of the statement ``frames``. Also return whether that was all."""

    def notify(self, *topics: str) -> None:
        """Notify these topics after the transaction commits."""
        self.topics += topics


_NAME = re.compile(r"^-- name: (\w+)\s*$", re.MULTILINE)
_INCLUDE = re.compile(r"^-- include: (\w+)$", re.MULTILINE)


@cache
def load(*files: str) -> dict[str, str]:
    """Read named statements from files. A later statement replaces an earlier one with the same name.

    A line ``-- include: other`` is replaced by the text of the earlier statement `other`.

    Parameters
    ----------
    *files : str
        The names of files in ``lakeshore/planes/sql``.
    """
    statements: dict[str, str] = {}
    for file in files:
        text = read_text(__file__, "..", "sql", file)
        parts = _NAME.split(text)
        for name, body in zip(parts[1::2], parts[2::2], strict=True):
            statements[name] = _INCLUDE.sub(lambda match: statements[match[1]], body.strip())
    return statements


# Schema versions and the migration steps between them.
#
# A step is a statement named ``to_2_what_it_does`` in ``sql/{engine}_migrations.sql``. Version 1 is the
# first release's schema, and has no step. The statement ``schema`` creates it, and a new store then takes
# all steps. Never change a released step: users' stores have already run it.
#
# A step named ``to_5_since_3_what_it_does`` only adds to the schema, so a lakeshore that knows the steps up
# to 3 still works afterwards. This lets servers be upgraded one at a time.

Say = Callable[[str], object]
"""A callback that reports progress, one line at a time."""

MADE = "make_the_tables"
"""The name of the step that creates the tables in an empty database."""
CLOSED = 2**31 - 1
"""The schema version of a store while `lakeshore migrate` fills it, and after its data was moved."""
_MIGRATION = re.compile(r"to_(\d+)_(?:since_(\d+)_)?([a-z]\w*)")


@dataclass(frozen=True, slots=True)
class Migration:
    """One migration step.

    Attributes
    ----------
    version : int
        The schema version after the step.
    name : str
        A description of the step, as words joined by ``_``.
    sql : str
        The statements of the step. They run in the same transaction that records the new version.
    since : int or None
        The oldest schema version whose lakeshore still works after the step. None (default) means `version`.
    """

    version: int
    name: str
    sql: str
    since: int | None = None

    @property
    def oldest(self) -> int:
        """The oldest schema version whose lakeshore still works after this step."""
        return self.version if self.since is None else self.since


class Version(NamedTuple):
    """The schema version of a store.

    Attributes
    ----------
    found, newest : int
        The store's version (0 if it has no tables), and the version that this lakeshore creates.
    oldest : int
        The oldest schema version whose lakeshore may use the store.
    pending : tuple of Migration
        The steps from `found` to `newest`.
    """

    found: int
    newest: int
    oldest: int
    pending: tuple[Migration, ...]


RECENT_SECONDS = 300.0
"""`lakeshore db status` lists the workers that asked for a job within this many seconds."""


class Standing(NamedTuple):
    """The status of a store, for its administrator.

    Attributes
    ----------
    store : str
        The store's address, without a password.
    found, newest, oldest, pending
        See `Version`.
    workers : list of dict
        The workers that asked for jobs within `RECENT_SECONDS`, with their versions of lakeshore.
    sessions : list of dict or None
        The connected clients, or None for SQLite, which does not track them.
    """

    store: str
    found: int
    newest: int
    oldest: int
    pending: tuple[Migration, ...]
    workers: list[dict[str, Any]]
    sessions: list[dict[str, Any]] | None


def named(names: str, rows: Iterable[tuple[Any, ...]]) -> list[dict[str, Any]]:
    """Return rows as dicts, given their column names separated by spaces."""
    return [dict(zip(names.split(), row, strict=True)) for row in rows]


WORKER_COLUMNS = "ns worker_id queue host version seen_at ago"


@cache
def known(engine: str) -> tuple[Migration, ...]:
    """Return all migration steps of an engine, such as ``"sqlite"``, in order.

    Raises
    ------
    RuntimeError
        If the migrations file skips or repeats a version.
    """
    steps = []
    for name, sql in load(f"{engine}_migrations.sql").items():
        match = _MIGRATION.fullmatch(name)
        if match is None:
            raise RuntimeError(
                f"migrations: expected a step name like to_<version>_<description> in "
                f"{engine}_migrations.sql, got {name!r}."
            )
        steps.append(Migration(int(match[1]), match[3], sql, int(match[2]) if match[2] else None))
    if [step.version for step in steps] != list(range(2, 2 + len(steps))):
        raise RuntimeError(
            f"migrations: the versions in {engine}_migrations.sql must be consecutive, starting at 2."
        )
    return tuple(steps)


def newest(engine: str) -> int:
    """Return the schema version of a newly created store."""
    return 1 + len(known(engine))


def oldest(engine: str) -> int:
    """Return the oldest schema version whose lakeshore may use a newly created store."""
    return max((step.oldest for step in known(engine)), default=1)


def pending(engine: str, version: int) -> tuple[Migration, ...]:
    """Return the steps that have not been applied to a store at `version`, in order."""
    return tuple(step for step in known(engine) if step.version > version)


def up_to(steps: tuple[Migration, ...], target: int | None, newest: int) -> tuple[Migration, ...]:
    """Return the `steps` that lead to version `target`, or all of them if `target` is None.

    Raises
    ------
    ValueError
        If there is no such version.
    """
    if target is not None and not 1 <= target <= newest:
        raise ValueError(f"--to: expected a version from 1 to {newest} (the newest known), got {target}.")
    return tuple(step for step in steps if target is None or step.version <= target)


def closed_error(shown: str, file: str, execute: Callable[[str], Any]) -> PlaneUnavailable:
    """Return the error for opening a store that `lakeshore migrate` closed, including the note that it left.

    Parameters
    ----------
    file : str
        The engine's file of transfer statements.
    execute : callable
        A function that runs a statement and returns its cursor.
    """
    sql = load(file)
    row = execute(sql["closed_message"]).fetchone() if execute(sql["has_note"]).fetchone() else None
    if row is None:
        return without_note(shown)
    (message,) = row
    return store_closed(f"cannot open {shown}: {message}")


def without_note(shown: str) -> PlaneUnavailable:
    """Return the error for a closed store whose note is missing."""
    return PlaneUnavailable(
        f"{shown} was closed by `lakeshore migrate`, but the record of where its jobs were moved is "
        "missing. This means that the database was modified manually. Restore a backup."
    )
