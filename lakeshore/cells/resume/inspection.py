"""Read the latest snapshot of a job from another process, which only wants its variables."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from lakeshore.base.install import install_command
from lakeshore.base.text import timestamp
from lakeshore.cells.ending import Applied
from lakeshore.cells.parcel import Parcel
from lakeshore.cells.reachable import parts_of
from lakeshore.cells.request import FORMAT, Cell
from lakeshore.cells.resident.group_parcels import read_parcel
from lakeshore.cells.resume import snapshots
from lakeshore.cells.resume.live import LeftInJob
from lakeshore.cells.resume.snapshots import Snapshot, State
from lakeshore.errors import ContentError, DispatchError, UnpackError
from lakeshore.operations.saving import ago, is_cell, saving_of, within_job
from lakeshore.operations.stored import Ending
from lakeshore.operations.summary import is_resumable_call
from lakeshore.planes.base import capabilities
from lakeshore.planes.content.kept import KeptContent
from lakeshore.planes.content.progress import Bar
from lakeshore.planes.content.store import ContentStore
from lakeshore.planes.contract import Plane
from lakeshore.wire.content import size_of
from lakeshore.worker.reporting import checkpoints
from lakeshore.worker.reporting.positions import has_snapshot
from lakeshore.worker.reporting.remembered import BEGINNING

_CHASE_SECONDS: Final = 60.0
"""How long a reader keeps trying if each snapshot is replaced before it can be read."""


class Latest(NamedTuple):
    """The head of a snapshot that has variables."""

    serial: int
    saved_at: float
    state: State

    @property
    def size_bytes(self) -> int:
        """The size of its content."""
        return sum(map(size_of, self.state["contents"]))

    @property
    def ending(self) -> Ending:
        """Its changes, as if the cell had ended there without changing its process."""
        rest = Ending(deleted=[], refused={}, format=FORMAT, environment={}, imported=[], has_value=False)
        return rest | self.state["ending"]

    def describe(self, row: Mapping[str, Any], *, with_age: bool = False) -> str:
        """Return a phrase such as "snapshot of 2026-05-04 12:30:00 (line 3)". A call has no line."""
        saved_at = within_job(self.saved_at, row)
        facts = [ago(saved_at)] if with_age else []
        if is_cell(row):
            facts.append(f"line {self.state['line']}")
        return f"snapshot of {timestamp(saved_at)} ({', '.join(facts)})".removesuffix(" ()")


def _head(plane: Plane, id: str) -> Snapshot | None:
    if not has_snapshot(plane, id):  # the cell's own checkpoint may be large
        return None
    previous = None
    while True:
        frames = [frame for _, frame in checkpoints.stored(plane, id)]
        try:
            return snapshots.read(frames)
        except UnpackError:
            if frames == previous:  # otherwise the read may have got frames of two snapshots
                raise
            previous = frames


def latest(plane: Plane, id: str) -> Latest | None:
    """Return the head of a job's snapshot, or None if it has none with variables.

    Raises
    ------
    UnpackError
        If the snapshot is damaged, or in another format.
    """
    snapshot = _head(plane, id)
    if snapshot is None:
        return None
    if snapshot["format"] != snapshots.FORMAT:
        raise UnpackError(
            f"the snapshot of job {id} was stored by a newer version of lakeshore. "
            f"Upgrade: {install_command(upgrade=True)}"
        )
    if snapshot["state"] is None:
        return None
    return Latest(snapshot["serial"], snapshot["saved_at"], snapshot["state"])


def download(plane: Plane, id: str) -> tuple[Latest, Parcel] | None:
    """Return a job's latest snapshot with its parcel, or None if it has none."""
    store = capabilities(plane).content_store
    if store is None:
        return None
    deadline = time.monotonic() + _CHASE_SECONDS
    head = latest(plane, id)
    while head is not None:
        try:
            return head, _read(store, head)
        except ContentError:
            newer = latest(plane, id)
            if newer is not None and newer.serial == head.serial:
                raise
            head = newer
        if time.monotonic() > deadline:
            raise DispatchError(
                f"job {id} replaces its snapshots faster than they can be read. Try again, or run the cell "
                "with a larger LAKESHORE_SNAPSHOT_EVERY."
            )
    return None


def _read(store: ContentStore, head: Latest) -> Parcel:
    opened: set[str] = set()

    def open_content(name: str) -> memoryview:
        data = store.load(name)
        if name not in opened:
            opened.add(name)
            bar.begin(lambda: "the snapshot", len(data))
            bar.advance(len(data))
        return data

    # The job frees this content with its next snapshot, and a download may take longer than that.
    with contextlib.closing(KeptContent(store)) as kept, Bar("reading", head.size_bytes) as bar:
        with contextlib.suppress(DispatchError):  # this client may only read
            kept.keep_only(head.state["contents"])
        return read_parcel(head.state["index"], open_content)


def why_none(plane: Plane, row: Mapping[str, Any], cell: Cell | None) -> str:
    """Return why an unfinished job has no snapshot."""
    is_call = is_resumable_call(plane, row["id"])
    if cell is None and not is_call:
        return "a job takes snapshots only under %%lakeshore run, or if it is a call submitted with --resume"
    if cell is not None and "snapshots" not in cell:
        return "it was submitted with --no-resume, or by an earlier version of lakeshore"
    if not row["fence"]:
        return "it has not started"
    warnings = saving_of(plane, row, is_resumable_call=is_call).warnings()
    if warnings:
        return "; ".join(warnings)
    if is_call and _has_own_checkpoint(plane, row["id"]):
        return "the function saves checkpoints of its own"
    if not is_call and checkpoints.last_attempt(plane, row["id"]):
        return "the cell saves checkpoints of its own"
    return (
        "it has not been saved yet. By default, the first snapshot is taken after a minute. To save later "
        "jobs sooner, set LAKESHORE_SNAPSHOT_EVERY"
    )


def _has_own_checkpoint(plane: Plane, id: str) -> bool:
    first = next((frame for _, frame in checkpoints.stored(plane, id)), BEGINNING)
    return first != BEGINNING and not has_snapshot(plane, id)


def drop_live(applied: Applied, variables: dict[str, Any]) -> None:
    """Count the variables of a snapshot as missing that stand for open files, iterators and the like."""
    for name in list(applied.assigned):
        value = variables.get(name)
        if type(value) is LeftInJob:
            del variables[name]
            applied.assigned.remove(name)
            applied.missing[name] = f"it is a {value.type_name}, which exists only in the job"


def incomplete_notes(variables: Mapping[str, Any], namespace: dict[str, Any]) -> list[str]:
    """Return a note for each variable of a snapshot that has a placeholder for such an object in it."""
    notes = []
    for name, value in variables.items():
        parts = parts_of([value], namespace)
        left = next((part for part in parts if type(part) is LeftInJob), None)
        if left is not None:
            notes.append(f"`{name}` lacks its {left.type_name}, which exists only in the job")
    return notes
