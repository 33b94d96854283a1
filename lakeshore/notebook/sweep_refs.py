"""Resolve a REF to a whole sweep, by the name of its jobs or by a variable from an earlier kernel."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from lakeshore.base.text import age, one_line
from lakeshore.errors import UnknownInvocation
from lakeshore.notebook import job_refs
from lakeshore.notebook.tables import say
from lakeshore.operations.find import completed, is_generated, recent_sweeps, stored_members
from lakeshore.operations.members import Members
from lakeshore.operations.ownership import typed_key
from lakeshore.operations.summary import listed_envelope
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.place import working_folder
from lakeshore.planes.search import given_name
from lakeshore.wire.origin import Origin


def resolve(
    plane: Plane, ref: str, namespace: Mapping[str, Any], notebook: str | None, *, newest: bool = True
) -> list[str]:
    """Return the ids that a REF refers to, like `job_refs.resolve`. A sweep's name refers to all its jobs.

    Parameters
    ----------
    notebook : str or None
        The path of this notebook. Variables from other notebooks are ignored.
    """
    held = job_refs.held_by(plane, ref, namespace)
    if held:
        return held
    ids = job_refs.find_own(plane, ref, namespace, newest=newest)
    found = None
    if ids:
        found = _named(plane, ref, ids[0])
        if found is None and len(ids) > 1 and len(renamed := _renamed(plane, ref, ids[0])) > 1:
            say([f"{ref!r} is a sweep of {len(renamed)} jobs"])
            return renamed
    elif not any(job_refs.ids_in(namespace.get(ref))):  # otherwise its jobs are deleted or on another plane
        found = _recent(plane, ref, notebook)
    if found is None:
        return job_refs.chosen(plane, ref, ids, namespace, newest=newest)
    row, members = found
    stored = stored_members(plane, members, row["queue"])
    if not stored:
        raise UnknownInvocation(f"the jobs of sweep {ref!r} no longer exist. See %lakeshore ls")
    size = members.size + len(completed(plane, members).reused)
    note = f"{ref!r} is a sweep of {size} jobs"
    if members.name not in ("", ref):
        note += f" of {one_line(members.name, 60)}"
    note += f", submitted {age(row['submitted_at'])}"
    missing = size - len(stored)
    if missing:
        verb = "was" if missing == 1 else "were"
        note += f"; skipping {missing} that {verb} not found"
    say([note])
    return stored


def is_one_sweep(plane: Plane, ids: Sequence[str]) -> bool:
    """Return whether the sweep of the newest job includes all the others, so that a name can select them."""
    rows = filter(None, map(plane.get, ids))
    newest = max(rows, key=lambda row: row["submitted_at"], default=None)
    return newest is not None and set(ids) <= set(_sweep_of(plane, newest))


def _sweep_of(plane: Plane, row: JobRow) -> list[str]:
    """Return the stored jobs of the sweep that a job belongs to, if there is one."""
    members = Members.of(listed_envelope(plane, row["id"]))
    return [] if members is None else stored_members(plane, members, row["queue"])


def _renamed(plane: Plane, name: str, id: str) -> list[str]:
    """Return the jobs of the sweep of job `id` that were renamed to `name`, if that job was too."""
    row = plane.get(id)
    if row is None or given_name(row.get("tags")) != name:
        return []
    rows = filter(None, map(plane.get, _sweep_of(plane, row)))
    return [each["id"] for each in rows if given_name(each.get("tags")) == name]


def _named(plane: Plane, ref: str, id: str) -> tuple[JobRow, Members] | None:
    """Return the sweep that job `id` belongs to, unless `ref` is that job's own id or key."""
    row = plane.get(id)
    if row is None or ref == typed_key(row) or id.startswith((ref, ref.upper())):
        return None
    members = Members.of(listed_envelope(plane, id))
    if members is None or members.name != ref:
        return None
    return row, members


def _recent(plane: Plane, ref: str, notebook: str | None) -> tuple[JobRow, Members] | None:
    """Return the newest sweep with this variable, key or name. A search by name would miss large jobs."""
    for row, envelope, members in recent_sweeps(plane):
        is_ours = Origin.of(envelope).is_from(notebook, working_folder())
        key = members.key and typed_key(row, members.key)
        is_named = ref in (members.name, key) and (is_ours or not is_generated(ref))
        if ref and (is_named or (is_ours and ref in members.variables)):
            return row, members
    return None
