"""What `%lakeshore status`, `release` and `disconnect` say and do about held variables."""

from __future__ import annotations

import contextlib
import time
from typing import Any, Final

from lakeshore.base.text import duration, size
from lakeshore.cell_jobs.client.session import Session, session_of
from lakeshore.cell_jobs.held.variables import Group, HeldVariables, Link
from lakeshore.errors import DispatchError
from lakeshore.notebook.notes import listed
from lakeshore.operations.holders import holders
from lakeshore.operations.holders import release as release_holder
from lakeshore.planes.default import agent_url
from lakeshore.planes.holders import Holder

_RELEASE_SECONDS: Final = 10.0


def status_lines(shell: Any) -> list[str]:
    """Return sentences about the workers with this notebook's objects, and the variables that it lacks."""
    session = session_of(shell)
    held_variables = session.hook.held_variables
    if held_variables is None:
        return []
    lines = []
    for link in held_variables.links.values():
        with contextlib.suppress(DispatchError):  # the user has disconnected from that plane
            lines += [_holder_line(holder) for holder in _holders(session, link) if holder.has_objects]
    return lines + _group_lines(held_variables, list(held_variables.groups.values()))


def _holders(session: Session, link: Link) -> list[Holder]:
    return [holder for holder in holders(link.plane, session.jobs.process) if holder.queue == link.queue]


def _holder_line(holder: Holder) -> str:
    line = f"a worker of the queue {holder.queue} on {holder.host} holds this notebook's objects"
    if holder.idle_since is not None:
        line += f" (idle for {duration(int(time.time() - holder.idle_since))})"
    return f"{line}. To free its memory, run %lakeshore release"


def _group_lines(held_variables: HeldVariables, groups: list[Group]) -> list[str]:
    lines = []
    for group in groups:
        stored = held_variables.waiting_for(group)
        if stored:
            lines.append(f"not fetched yet: {listed(stored)} ({size(group.description['size_bytes'])})")
        live = _only_live(held_variables, group)
        if live:
            lines.append(f"only in the process of a worker of the queue {group.link.queue}: {listed(live)}")
    return lines


def _only_live(held_variables: HeldVariables, group: Group) -> list[str]:
    """Return the variables that would be lost with the process that has a group."""
    if group.holder is None:
        return []
    names = [
        name
        for name in held_variables.names_in(group)
        if not group.is_stored(name) and not group.is_gone(name)
    ]
    return [name for name in (*names, *group.description["changed_names"]) if not name.startswith("_")]


def disconnect_lines(shell: Any) -> list[str]:
    """Return sentences about the variables that are still on a connected host."""
    held_variables = session_of(shell).hook.held_variables
    if held_variables is None:
        return []
    on_host = [group for group in held_variables.groups.values() if agent_url(group.link.plane) is not None]
    lines = _group_lines(held_variables, on_host)
    if lines:
        lines.append("these variables are still on the host. To use one of them, connect again")
    return lines


def release(shell: Any, queue: str | None) -> list[str]:
    """End the processes that have this notebook's objects, on one queue or on all. Return what happened."""
    session = session_of(shell)
    held_variables = session.hook.held_variables
    lines = []
    if held_variables is not None:
        for link in held_variables.links.values():
            if queue in (None, link.queue):
                lines += _release_link(session, held_variables, link)
    where = "" if queue is None else f" on the queue {queue}"
    return lines or [f"no worker holds objects of this notebook{where}"]


def _release_link(session: Session, held_variables: HeldVariables, link: Link) -> list[str]:
    groups = [group for group in held_variables.groups.values() if group.link is link]
    lost = [name for group in groups for name in _only_live(held_variables, group)]
    found = _holders(session, link)
    for holder in found:
        release_holder(link.plane, link.queue, holder.worker_id, session.jobs.process, wait=_RELEASE_SECONDS)
    link.mirror.reset()
    link.holder = None
    for group in groups:
        group.holder = None
    lines = []
    if found:
        lines.append(f"released this notebook's objects on the queue {link.queue}")
    if found and lost:
        lines.append(f"{listed(lost)} existed only there, and must be created again before any use")
    return lines


def release_at_exit(session: Session) -> None:
    """Free the workers and the stored content of a kernel that is ending."""
    held_variables = session.hook.held_variables
    assert held_variables is not None
    for link in held_variables.links.values():
        with contextlib.suppress(DispatchError):  # the workers release the objects after their hold time
            for worker in link.workers:
                release_holder(link.plane, link.queue, worker, session.jobs.process)
    held_variables.close()
