"""Find jobs by id, a part of an id, key, name, state or sweep."""

from __future__ import annotations

import contextlib
import heapq
import os
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, Final, NamedTuple

from lakeshore import wire
from lakeshore.base.text import nearest, one_line
from lakeshore.errors import DispatchError, NotSupported, UnknownInvocation
from lakeshore.operations.members import MOST_WITH_REUSED, Members
from lakeshore.operations.ownership import own_jobs, selected_owner, typed_key
from lakeshore.operations.status import changed_rows
from lakeshore.operations.summary import listed_envelope, name_of, outlined
from lakeshore.planes.base import BasePlane
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.limits import name_in
from lakeshore.planes.search import given_name
from lakeshore.planes.workers import has_died, is_traceable, local_pid
from lakeshore.wire.origin import Origin

MAX_ROWS: Final = 10_000
"""Number of recent jobs that are searched for an id prefix or a key."""
RECENT_SUBMITS: Final = 50
"""How many submits `recent_sweeps` examines. It reads one envelope per submit."""
MAX_NAMES: Final = 1000
"""Number of jobs that a name selects at most."""
_MAX_REMOTE_NAMES: Final = 50
"""Number of recent jobs whose names are requested one by one for a suggestion."""
_PAGE: Final = 500
_CANDIDATES_SHOWN: Final = 5
_ELLIPSIS: Final = "\u2026"
_GENERATED_END: Final = re.compile(r"[0-9A-HJKMNP-TV-Z]{4,25}")
"""Matches the end of a generated id. A shorter text would select a job by accident."""
_SHOWN_END: Final = 6
"""The length from which a text also matches the end of an id that the user has chosen."""
_GENERATED: Final = re.compile(r"cell-\d+(\.\d+)?")


def rows_of(
    plane: Plane,
    queue: str | None = None,
    *,
    state: str | Iterable[str] | None = None,
    limit: int = MAX_ROWS,
    before: str | None = None,
    **search: Any,
) -> Iterator[JobRow]:
    """Yield up to `limit` rows in one or more states, newest first. `Plane.invocations` receives `search`."""
    if state is not None and not isinstance(state, str):
        pages = [rows_of(plane, queue, state=one, limit=limit, before=before, **search) for one in state]
        yield from islice(heapq.merge(*pages, key=lambda row: -row["submitted_at"]), limit)
        return
    while limit > 0:
        rows = plane.invocations(queue, state=state, limit=min(_PAGE, limit), before=before, **search)
        yield from rows
        if len(rows) < min(_PAGE, limit):
            return
        limit -= len(rows)
        before = rows[-1]["id"]


def find_ids(plane: Plane, ref: str) -> list[str]:
    """Return the ids of the jobs that match `ref`, newest first.

    `ref` is tried as an id, an id prefix, a key, a name and the end of an id, in that order. A key or a
    name matches only the jobs of `selected_owner`.

    Raises
    ------
    UnknownInvocation
        If `ref` is the start or the end of more than one id.
    """
    with contextlib.suppress(ValueError):  # a name may contain characters that are invalid in an id
        if plane.get(ref) is not None:
            return [ref]
    try:
        rows = list(rows_of(plane, limit=MAX_ROWS))
    except NotSupported:
        raise UnknownInvocation(
            f"job {ref!r} not found, and this control plane cannot search by part of an id. Use the full id."
        ) from None
    own = _own_among(plane, rows)
    starts = [row["id"] for row in rows if ref and row["id"].startswith((ref, ref.upper()))]
    if not set(starts).isdisjoint(row["id"] for row in own):  # the ids of others must not hide a name
        return _unique(ref, starts)
    ids = [row["id"] for row in own if ref in (row.get("key"), typed_key(row))]
    return ids or _named(plane, ref, own) or _unique(ref, starts or _abbreviated(plane, ref, rows))


def _own_among(plane: Plane, recent: list[JobRow]) -> list[JobRow]:
    """Return the recent jobs of `selected_owner`, even those behind a large sweep of another owner."""
    owner = selected_owner(plane)
    if owner is not None and len(recent) == MAX_ROWS:
        return list(rows_of(plane, owner=owner))
    return [row for row in recent if owner in (None, row.get("owner"))]


def full_id(plane: Plane, ref: str) -> str:
    """Return the id of the newest job that matches `ref`, or else `ref`, whose job may have been deleted."""
    return next(iter(find_ids(plane, ref)), ref)


def abbreviates(text: str, id: str) -> bool:
    """Return whether a text is the end of an id, or the id with an ellipsis in place of a part."""
    start, ellipsis, end = text.replace("...", _ELLIPSIS).rpartition(_ELLIPSIS)
    if not (id.endswith((end, end.upper())) and id.startswith((start, start.upper()))):
        return False
    if ellipsis:
        return bool(start or end)
    return len(end) >= _SHOWN_END or bool(_GENERATED_END.fullmatch(end))


def _abbreviated(plane: Plane, ref: str, recent: list[JobRow]) -> list[str]:
    """Return the recent ids that `ref` abbreviates, or else the older ones, as in a very large sweep."""
    ids = [row["id"] for row in recent if abbreviates(ref, row["id"])]
    # A mistyped name must not read the whole store.
    if ids or len(recent) < MAX_ROWS or not _GENERATED_END.fullmatch(ref.lstrip(f".{_ELLIPSIS}")):
        return ids
    older = rows_of(plane, limit=sys.maxsize, before=recent[-1]["id"])
    return [row["id"] for row in older if abbreviates(ref, row["id"])]


def _unique(ref: str, ids: list[str]) -> list[str]:
    """Return the ids that contain `ref`, unless there are several."""
    if len(ids) > 1:
        shown = ", ".join(ids[:_CANDIDATES_SHOWN]) + (", …" if len(ids) > _CANDIDATES_SHOWN else "")
        raise UnknownInvocation(f"{ref!r} matches {len(ids)} ids ({shown}). Use a longer part of the id.")
    return ids


def _named(plane: Plane, name: str, rows: list[JobRow]) -> list[str]:
    """Return the ids of the newest jobs with this name."""
    if not isinstance(plane, BasePlane):
        return [row["id"] for row in rows[:MAX_NAMES] if name_of(plane, row["id"]) == name]
    try:
        return [row["id"] for row in plane.invocations(name=name, limit=MAX_NAMES, **own_jobs(plane))]
    except ValueError:  # not a valid name
        return []


def completed(plane: Plane, members: Members) -> Members:
    """Return a sweep with its reused jobs, which only its first job may list."""
    is_complete = members.reused or members.size <= MOST_WITH_REUSED
    return members if is_complete else Members.of(listed_envelope(plane, members.first)) or members


def stored_members(plane: Plane, members: Members, queue: str) -> list[str]:
    """Return the ids of a sweep's jobs that still exist, in the order of its calls."""
    if not members.key:
        return [id for id in completed(plane, members).with_reused() if id and plane.get(id) is not None]
    found: dict[str | None, str] = {}
    keys = members.keys()
    wanted = set(keys)
    for row in rows_of(plane, queue, limit=MAX_ROWS + members.size):
        if row["key"] in wanted:
            found.setdefault(row["key"], row["id"])
            if len(found) == members.size:
                break
    return [found[key] for key in keys if key in found]


def recent_sweeps(
    plane: Plane, most: int = RECENT_SUBMITS
) -> Iterator[tuple[JobRow, wire.Envelope, Members]]:
    """Yield the sweeps among the newest submits, newest first, each with the row and envelope of one job."""
    seen: set[str] = set()
    unseen = (row for row in rows_of(plane, **own_jobs(plane)) if row["id"] not in seen)
    with contextlib.suppress(NotSupported):  # a legacy control plane cannot list jobs
        for row in islice(unseen, most):
            envelope = listed_envelope(plane, row["id"])
            if envelope is not None and (members := Members.of(envelope)) is not None:
                seen.update(members.ids())
                yield row, envelope, members


def recent_names(plane: Plane, queue: str, state: str | None = None, limit: int = MAX_NAMES) -> list[str]:
    """Return the name of each of a queue's most recent jobs."""
    return _names_of(plane, [row["id"] for row in plane.invocations(queue, state=state, limit=limit)])


def _names_of(plane: Plane, ids: Iterable[str]) -> list[str]:
    """Return the original names of the jobs that exist. That of a plain payload is empty."""
    return [name_in(row.get("envelope")) for _, (_, row) in changed_rows(plane, dict.fromkeys(ids)) if row]


def namesake_hint(plane: Plane, name: str) -> str:
    """Return a sentence, with a leading space, if a name was not found because its job has another owner."""
    with contextlib.suppress(DispatchError, NotSupported, ValueError):  # the hint must not replace the error
        owner = selected_owner(plane)
        for row in () if owner is None else plane.invocations(name=name, limit=1):
            whose = f"of {other}" if (other := row.get("owner")) else "without an owner"
            return f" A name selects only the jobs of {owner}. For the job {whose}, pass its id: {row['id']}."
    return ""


def nearest_name(plane: Plane, ref: str) -> str:
    """Return `` Did you mean X?`` if `ref` is close to a name that was chosen for a recent job."""
    if hint := namesake_hint(plane, ref):
        return hint
    names = set()
    with contextlib.suppress(DispatchError, NotSupported):  # the suggestion must not replace the error
        rows = list(rows_of(plane, limit=MAX_NAMES, **own_jobs(plane)))
        names = {given_name(row.get("tags")) for row in rows}
        others = [row["id"] for row in rows[:_MAX_REMOTE_NAMES] if not given_name(row.get("tags"))]
        names.update(_names_of(plane, others))
    return nearest(ref, (name for name in names - {"", ref} if name.isprintable() and not is_generated(name)))


def unknown_name(plane: Plane, queue: str, name: str, *, only_near: bool = False) -> str:
    """Return a warning about a possible typo if a queue has jobs, but no recent one has this name.

    With `only_near`, warn only if a recent job has a similar name. Return an empty string for no warning.
    """
    names = set(recent_names(plane, queue, limit=100))
    if not names or name in names or (only_near and not nearest(name, names)):
        return ""
    return f"no recent job in queue {queue!r} is named {name!r}.{nearest(name, names)}"


def queue_not_found(plane: Plane, queue: str) -> str:
    """Return a note that suggests a similar name if a queue does not exist, and otherwise an empty string."""
    queues = plane.queues()
    return "" if queue in queues else f"queue {queue!r} not found.{nearest(queue, queues)}"


def unknown_queue(plane: Plane, queue: str) -> str:
    """Return a warning about a possible typo if a queue has no jobs, and otherwise an empty string."""
    if plane.invocations(queue, limit=1):
        return ""
    return f"queue {queue!r} has no jobs yet.{nearest(queue, plane.queues())}"


class Sender(NamedTuple):
    """Who submitted a job.

    Attributes
    ----------
    id : str
        The id of the job.
    kernel : str
        The `traceable_id` of the kernel, or ``""`` if the job does not record it.
    submission : str
        The same for all jobs of a sweep, and different for any other job.
    """

    id: str
    origin: Origin
    kernel: str
    submission: str

    @property
    def is_other_kernel(self) -> bool:
        """Whether the kernel is another one that still runs, so that it is not this one before a restart."""
        is_this_kernel = local_pid(self.kernel) == os.getpid()
        return is_traceable(self.kernel) and not is_this_kernel and not has_died(self.kernel)

    @property
    def place(self) -> str:
        """The notebook, for messages."""
        return one_line(self.origin.path or f"a kernel in {self.origin.folder}")

    def is_generated_name(self, name: str) -> bool:
        """Return whether `name` is the one that the job got from the execution count of its cell."""
        return name == f"cell-{self.origin.cell}"


def is_generated(name: str) -> bool:
    """Return whether a name has the form of those that cells get by default, which every notebook repeats."""
    return _GENERATED.fullmatch(name) is not None


def senders_of(plane: Plane, ids: Sequence[str]) -> list[Sender]:
    """Return the senders of the jobs that exist, in the given order."""
    senders = {}
    for id, (_, row) in changed_rows(plane, dict.fromkeys(ids)):
        if row is None:
            continue
        envelope = outlined(row.get("envelope") or b"")
        if envelope is None:
            senders[id] = Sender(id, Origin(), kernel="", submission=id)
            continue
        members = Members.of(envelope)
        kernel = str(envelope.cfg.get("kernel", ""))
        senders[id] = Sender(id, Origin.of(envelope), kernel, id if members is None else members.first)
    return [senders[id] for id in ids if id in senders]


def own_among(senders: Sequence[Sender], notebook: str | None, folder: str | None) -> list[Sender]:
    """Return the jobs of this notebook. If its path is unknown, leave out those of other running kernels."""
    own = [each for each in senders if each.origin.is_from(notebook, folder)]
    return own if notebook else [each for each in own if not each.is_other_kernel]


def check_one_notebook(plane: Plane, name: str, ids: Sequence[str]) -> None:
    """Raise `UnknownInvocation` if `name` is a generated one, and its jobs are from several notebooks."""
    if len(ids) < 2 or not is_generated(name):
        return
    newest: dict[str, str] = {}
    for each in senders_of(plane, ids):
        newest.setdefault(each.place, each.id)
    if len(newest) > 1:
        choices = [f"{id} (from {place})" for place, id in newest.items()]
        raise UnknownInvocation(
            f"{len(newest)} notebooks have a job named {name!r}. Use a job id: {', '.join(choices[:5])}"
        )
