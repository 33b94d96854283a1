"""What a job does for the clients of its call, from before they are loaded until it ends."""

from __future__ import annotations

import contextlib
import sqlite3
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from lakeshore.base.integrations.imports import patched
from lakeshore.base.patching import Assigned, tolerating
from lakeshore.cells.call_settings import private_file
from lakeshore.cells.clients import credentials, kinds, received, standard
from lakeshore.cells.settings import environment
from lakeshore.cells.settings.base import RECORDERS


@contextlib.contextmanager
def using(fn: Mapping[str, Any], note: Callable[[str], object], is_child: bool) -> Iterator[None]:
    """Load and run a call in the block. `fn` is the field of its envelope."""
    _take_keys(fn.get("clients", {}).get("file"))
    clients: list[Any] = []
    # ``from sqlalchemy import create_engine`` must find the recorder when the call is loaded. Only a job
    # with a process to itself may patch that process.
    recording = patched(RECORDERS, standard.PATCHES) if is_child else contextlib.nullcontext()
    try:
        with recording, Assigned(received.collected, clients):
            yield
    finally:
        for client, kind in reversed(kinds.with_kinds(clients)):
            with tolerating("release a client"):
                _release(client, kind, note)


def _take_keys(file: str | None) -> None:
    for name, text in private_file.read(file)["private"].items():
        digest = name.removeprefix(credentials.HANDED_OVER).removesuffix(environment.OF_VARIABLE)
        credentials.memory.texts[digest] = text or ""


def _release(client: Any, kind: kinds.Client, note: Callable[[str], object]) -> None:
    """Complete a client's files. Until the garbage collector closed it, it could keep a database locked."""
    kind.settle(client)
    driver_of = received.DRIVERS.for_class(type(client))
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
