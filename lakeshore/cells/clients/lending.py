"""Let a kernel and its job take turns with a client's files, such as a database, without losing writes."""

from __future__ import annotations

import contextlib
import sqlite3
import sys
from collections.abc import Container, Iterator
from pathlib import Path
from typing import Any

from lakeshore.base.patching import tolerating
from lakeshore.cells.clients import credentials, kinds, places
from lakeshore.errors import TransportError


def lend(ids: Container[int]) -> None:
    """In a kernel, complete the files of the clients with these `ids`, which a job is about to get."""
    for client, kind in kinds.with_kinds():
        if id(client) in ids:
            kind.settle(client)
            if place := kind.database(client):
                place.is_lent = True


def follow_returned_files() -> None:
    """In a kernel, open the databases again whose files were replaced by those of a host or a sweep."""
    for client, kind in kinds.with_kinds() if kinds.known else ():
        place = kind.database(client)
        if place is None or not place.is_lent:
            continue
        if place.follow():
            kind.reopen(client)
        elif place.has_changed():
            kind.refresh(client)


def check_committed(clients: list[Any] | None) -> None:
    """Raise if a call has left rows uncommitted in some clients, or in any. A kernel could still commit."""
    for client, kind in kinds.with_kinds(clients):
        driver_of = kinds.DRIVERS.for_class(type(client))
        db = driver_of(client) if driver_of else kind.database(client) and client
        if isinstance(db, sqlite3.Connection) and db.in_transaction and db.total_changes:
            raise TransportError(
                "the job has not committed its changes to a database, so they are lost with its copy of the "
                "connection. Call `commit()` in the job."
            )


@contextlib.contextmanager
def in_job(code: list[str]) -> Iterator[None]:
    """Load and pickle clients as a job does. `code` has the cells that are stored with it."""
    credentials.take_from_environment()
    credentials.memory.code = code
    places.job.folder = Path.cwd()
    try:
        yield
    finally:
        credentials.memory.code = None
        places.job.folder = None


@contextlib.contextmanager
def borrowing(ids: Container[int]) -> Iterator[None]:
    """Let the cell in the block use the clients with these `ids`, which may be those of an earlier job."""
    for client, kind in kinds.with_kinds():
        place = kind.database(client)
        if place is not None and id(client) in ids:
            sys.audit("sqlite3.connect", place.path)  # it was opened before the job's files were observed
            if place.follow():
                kind.reopen(client)
    try:
        yield
    finally:
        for client, kind in kinds.with_kinds():
            with tolerating("complete the files of a client"):
                kind.settle(client)
