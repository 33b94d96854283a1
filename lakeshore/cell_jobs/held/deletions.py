"""Find out which of a worker's objects the notebook still has, and tell an idle worker that has a GPU."""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Collection, Iterable
from typing import Any

from lakeshore import wire
from lakeshore.analysis.primitives import ATOMS
from lakeshore.cell_jobs.held.placeholder import Placeholder
from lakeshore.cell_jobs.held.variables import Group, HeldVariables, Link
from lakeshore.cells.resident.request import Remaining, to_runs
from lakeshore.errors import LakeshoreError
from lakeshore.tracking import accesses
from lakeshore.wire.held_records import unloadable_version
from lakeshore.worker.children.keeper import deletions_topic


def roots(held_variables: HeldVariables, modules: Iterable[str], without: Collection[str] = ()) -> list[Any]:
    """Return these modules, and the values of all variables apart from those in `without`."""
    values = [value for name, value in held_variables.shell.user_ns.copy().items() if name not in without]
    for value in values:  # a tuple has no serial, so its items are appended
        if type(value) is tuple:
            values += [item for item in value if type(item) not in ATOMS]
    return [*values, *map(sys.modules.get, modules)]


def remaining(
    held_variables: HeldVariables, link: Link, groups: Iterable[Group], after: str | None
) -> Remaining:
    """Describe the mirrored objects and the `groups` that a process must keep."""
    found = Remaining(
        after=after,
        alive=to_runs(link.mirror.serials()),
        held={group.version: held_variables.names_in(group) for group in groups},
        fetched=dict(link.fetched),
    )
    unloadable = held_variables.groups.get(unloadable_version(after or ""))
    if unloadable is not None and unloadable.description["index"] is not None:
        found["unloadable"] = unloadable.description
    return found


def report(held_variables: HeldVariables) -> None:
    """Tell the workers with a GPU if a value that they have has lost its last name. Call it after a cell."""
    for link in held_variables.links.values():
        # A job that has not started yet may need what the notebook has deleted since.
        if not link.uses_gpu or link.awaits_job or link.mirror.last_job is None:
            continue
        values = list(held_variables.shell.user_ns.values())
        before = link.named
        link.named = {
            id(each) for each in values if type(each) in (Placeholder, tuple) or link.mirror.has(each)
        }
        if not before <= link.named:
            _report_to(held_variables, link, link.mirror.last_job)


def _report_to(held_variables: HeldVariables, link: Link, job: str) -> None:
    held_variables.forget_unneeded()
    with held_variables.revealed():
        pinned = [obj for group in held_variables.groups.values() for obj in group.base]
        link.mirror.sweep([*pinned, *roots(held_variables, link.modules)])
        frame = wire.pack(remaining(held_variables, link, held_variables.groups.values(), job))
    previous = link.reporter

    def send() -> None:
        if previous is not None:
            previous.join()
        with accesses.unobserved(), contextlib.suppress(LakeshoreError):  # the next job tells the worker too
            link.plane.journal_append(deletions_topic(job), None, frame)

    # A plain cell must not wait for the network.
    link.reporter = threading.Thread(target=send, name="lakeshore-deletions", daemon=True)
    link.reporter.start()
