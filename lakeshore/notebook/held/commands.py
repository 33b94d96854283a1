"""What `%lakeshore status`, `release` and `disconnect` say and do about held variables."""

from __future__ import annotations

import contextlib
import time
from typing import Any

from lakeshore.errors import DispatchError
from lakeshore.notebook.held.ledger import Group, Ledger, Link
from lakeshore.notebook.run.notes import listed
from lakeshore.notebook.run.session import Session, session_of
from lakeshore.operations import holders
from lakeshore.planes.hosted import host_of
from lakeshore.text import duration, size

_RELEASE_SECONDS = 10.0


def status_lines(shell: Any) -> list[str]:
    """Return sentences about the workers that hold this notebook's objects, and the variables that it lacks."""
    session = session_of(shell)
    if session.hook.ledger is None:
        return []
    lines = []
    for link in session.hook.ledger.links.values():
        with contextlib.suppress(DispatchError):  # the user has disconnected from that plane
            for holder in holders.holders(link.plane, session.jobs.process):
                if holder.queue == link.queue and holder.has_objects:
                    idle = (
                        ""
                        if holder.idle_since is None
                        else f" (idle for {duration(int(time.time() - holder.idle_since))})"
                    )
                    lines.append(
                        f"a worker of the queue {link.queue} on {holder.host} holds this notebook's objects{idle}. "
                        "To free its memory, run %lakeshore release"
                    )
    return lines + _group_lines(session.hook.ledger, list(session.hook.ledger.groups.values()))


def _group_lines(ledger: Ledger, groups: list[Group]) -> list[str]:
    lines = []
    for group in groups:
        claims = [
            claim
            for claim in ledger.claims()
            if group in ledger.groups_for(claim) and not claim.name.startswith("_")
        ]
        stored = [claim.name for claim in claims if claim.can_fetch]
        if stored:
            lines.append(
                f"not fetched yet: {listed(stored)} ({size(group.description['size_bytes'])} in {group.link.plane!r})"
            )
        live = _only_live(ledger, group)
        if live:
            lines.append(f"only in the process of a worker of the queue {group.link.queue}: {listed(live)}")
    return lines


def _only_live(ledger: Ledger, group: Group) -> list[str]:
    """Return the variables that would be lost with the process that has a group."""
    if group.holder is None:
        return []
    names = [name for name in ledger.names_in(group) if not group.is_stored(name) and not group.is_gone(name)]
    return [name for name in (*names, *group.description["changed_names"]) if not name.startswith("_")]


def disconnect_lines(shell: Any) -> list[str]:
    """Return sentences about the variables that are still on a connected host."""
    ledger = session_of(shell).hook.ledger
    if ledger is None:
        return []
    on_host = [group for group in ledger.groups.values() if host_of(group.link.plane).placement() is not None]
    lines = _group_lines(ledger, on_host)
    if lines:
        lines.append("these variables are still on the host. A plain cell that uses one needs the connection")
    return lines


def release(shell: Any, queue: str | None) -> list[str]:
    """End the processes that hold this notebook's objects, on one queue or on all. Return what happened."""
    session = session_of(shell)
    ledger = session.hook.ledger
    links = [] if ledger is None else [link for link in ledger.links.values() if queue in (None, link.queue)]
    lines = []
    for link in links:
        assert ledger is not None
        groups = [group for group in ledger.groups.values() if group.link is link]
        lost = [name for group in groups for name in _only_live(ledger, group)]
        if _release(session, link, groups, _RELEASE_SECONDS):
            lines.append(f"released this notebook's objects on the queue {link.queue}")
            if lost:
                lines.append(
                    f"{listed(lost)} existed only there. Run the cells that create them to use them again"
                )
        link.mirror.reset()
        link.holder = None
        for group in groups:
            group.holder = None
    return lines or ["no worker holds objects of this notebook" + (f" on the queue {queue}" if queue else "")]


def _release(session: Session, link: Link, groups: list[Group], wait: float) -> bool:
    workers = {link.holder, *(group.holder for group in groups)}
    done = [
        holders.release(link.plane, link.queue, worker, session.jobs.process, wait=wait)
        for worker in workers
        if worker
    ]
    return any(done)


def release_at_exit(session: Session) -> None:
    """Free the workers and the stored content of a kernel that is ending."""
    ledger = session.hook.ledger
    assert ledger is not None
    for link in ledger.links.values():
        groups = [group for group in ledger.groups.values() if group.link is link]
        with contextlib.suppress(DispatchError):  # the worker releases them after its idle time
            _release(session, link, groups, 0.0)
    ledger.close()
