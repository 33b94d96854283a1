"""Find out which of a worker's objects the notebook still has, and tell an idle worker that has a GPU."""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Collection, Iterable
from typing import Any

from lakeshore import wire
from lakeshore.analysis.primitives import ATOMS
from lakeshore.cells.resident.request import Remaining, to_runs
from lakeshore.errors import LakeshoreError
from lakeshore.notebook.held.ledger import Group, Ledger, Link
from lakeshore.notebook.held.placeholder import Placeholder
from lakeshore.tracking import accesses
from lakeshore.wire.held_records import unloadable_version
from lakeshore.worker.children.keeper import deletions_topic


def roots(ledger: Ledger, modules: Iterable[str], without: Collection[str] = ()) -> list[Any]:
    """Return these modules, and the values of all variables apart from those in `without`."""
    values = [value for name, value in ledger.shell.user_ns.copy().items() if name not in without]
    for value in values:  # a tuple has no serial, so its items are appended
        if type(value) is tuple:
            values += [item for item in value if type(item) not in ATOMS]
    return [*values, *map(sys.modules.get, modules)]


def remaining(ledger: Ledger, link: Link, groups: Iterable[Group], after: str | None) -> Remaining:
    """Describe the mirrored objects and the `groups` that a process must keep."""
    found = Remaining(
        after=after,
        alive=to_runs(link.mirror.serials()),
        held={group.version: ledger.names_in(group) for group in groups},
        fetched=dict(link.fetched),
    )
    unloadable = ledger.groups.get(unloadable_version(after or ""))
    if unloadable is not None and unloadable.description["index"] is not None:
        found["unloadable"] = unloadable.description
    return found


def report(ledger: Ledger) -> None:
    """Tell the workers with a GPU if a value that they have has lost its last name. Call it after a cell."""
    for link in ledger.links.values():
        # A job that has not started yet may need what the notebook has deleted since.
        if not link.uses_gpu or link.awaits_job or link.mirror.last_job is None:
            continue
        values = list(ledger.shell.user_ns.values())
        before = link.named
        link.named = {
            id(each) for each in values if type(each) in (Placeholder, tuple) or link.mirror.has(each)
        }
        if not before <= link.named:
            _report_to(ledger, link, link.mirror.last_job)


def _report_to(ledger: Ledger, link: Link, job: str) -> None:
    ledger.forget_unneeded()
    with ledger.revealed():
        pinned = [obj for group in ledger.groups.values() for obj in group.base]
        link.mirror.sweep([*pinned, *roots(ledger, link.modules)])
        frame = wire.pack(remaining(ledger, link, ledger.groups.values(), job))
    previous = link.reporter

    def send() -> None:
        if previous is not None:
            previous.join()
        with accesses.unobserved(), contextlib.suppress(LakeshoreError):  # the next job tells the worker too
            link.plane.journal_append(deletions_topic(job), None, frame)

    # A plain cell must not wait for the network.
    link.reporter = threading.Thread(target=send, name="lakeshore-deletions", daemon=True)
    link.reporter.start()
