"""Release the clients that a call's job has loaded, when the job ends."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Callable, Iterator
from typing import Any

from lakeshore.base.patching import Assigned, tolerating
from lakeshore.cells.clients import kinds


@contextlib.contextmanager
def at_end(note: Callable[[str], object]) -> Iterator[None]:
    """Load and run a call in the block."""
    clients: list[Any] = []
    try:
        with Assigned(kinds.collected, clients):
            yield
    finally:
        for client, kind in reversed(kinds.with_kinds(clients)):
            with tolerating("release a client"):
                _release(client, kind, note)


def _release(client: Any, kind: kinds.Client, note: Callable[[str], object]) -> None:
    """Complete a client's files. Until the garbage collector closed it, it could keep a database locked."""
    kind.settle(client)
    driver_of = kinds.DRIVERS.for_class(type(client))
    if driver_of is None and kind.database(client) is None:
        return
    db = client if driver_of is None else driver_of(client)
    if isinstance(db, sqlite3.Connection) and db.in_transaction:
        note(
            "the job's uncommitted changes to a database were rolled back, because the job had its own copy "
            "of the notebook's connection. Call `commit()` in the job"
        )
    close = getattr(client, "close", None)
    if close is None:  # a pool, which connects again only when it is used
        kind.reopen(client)
    else:
        close()
