"""Find a job of the same cell with the same inputs, from an earlier kernel or an interrupted run."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from lakeshore import wire
from lakeshore.cells import surroundings
from lakeshore.cells.load import cell_of
from lakeshore.cells.stored import Stored
from lakeshore.errors import UnpackError
from lakeshore.notebook.run import sent_files
from lakeshore.operations.stored import OUTPUT, Written
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.place import machine_id
from lakeshore.states import State
from lakeshore.tracking import accesses, reads

MOST_JOBS: Final = 20
"""The number of most recent jobs with the same code that are compared."""


@dataclass(slots=True)
class Earlier:
    """An earlier job of the same code, and how its inputs differ.

    Attributes
    ----------
    changed : list of str
        Inputs that have certainly changed.
    unsure : list of str
        Inputs that differ although the same code produced them, without a recorded reason.
    redrawn : list of str
        Variables that differ only because of unseeded random numbers.
    unchecked : bool
        Whether it read files on another machine.
    """

    plane: Plane
    row: JobRow
    envelope: wire.Envelope
    cell: dict[str, Any]
    changed: list[str] = field(default_factory=list)
    unsure: list[str] = field(default_factory=list)
    redrawn: list[str] = field(default_factory=list)
    unchecked: bool = False

    @property
    def is_usable(self) -> bool:
        """Whether the job has succeeded or may still succeed."""
        return self.row["state"] not in (State.FAILED, State.CANCELLED)


def find(
    plane: Plane,
    queue: str,
    tag: str,
    cell: dict[str, Any],
    may_use: Callable[[str], bool],
    on_host: Mapping[str, Written],
) -> Earlier | None:
    """Return the best matching job whose id `may_use` accepts. Ties go to the most recent job."""
    best = None
    for row in plane.invocations(queue, tags=[tag], limit=MOST_JOBS):
        earlier = compared(plane, row, cell, on_host) if may_use(row["id"]) else None
        if earlier is not None and (best is None or _rank(earlier) < _rank(best)):
            best = earlier
            if not any(_rank(best)):
                break
    return best


def _rank(earlier: Earlier) -> tuple[bool, bool, bool]:
    return bool(earlier.changed), not earlier.is_usable, bool(earlier.unsure)


def compared(
    plane: Plane, row: JobRow, cell: dict[str, Any], on_host: Mapping[str, Written]
) -> Earlier | None:
    """Compare a job with the current cell. Return None if ``%%lakeshore run`` did not start the job."""
    try:
        envelope = wire.Envelope.from_bytes(plane.envelope(row["id"]) or b"", copy=False)
    except UnpackError:  # it was pruned meanwhile
        return None
    if (theirs := cell_of(envelope)) is None:
        return None
    earlier = Earlier(plane, row, envelope, theirs)
    old, new = theirs["identity"], cell["identity"]
    _compare_variables(earlier, old, new, {*theirs["firm"], *cell["firm"]})
    if not (earlier.changed or earlier.unsure or earlier.redrawn) and _shapes(theirs) != _shapes(cell):
        earlier.unsure.append("which variables share objects")
    earlier.changed += [
        f"${name}" for name in _differing(old["environment"], new["environment"], absent=True)
    ]
    earlier.changed += [f"the module {name}" for name in _differing(old["modules"], new["modules"])]
    earlier.changed += [f"the version of {name}" for name in _differing(old["versions"], new["versions"])]
    earlier.unsure += [f"the {name}" for name in _differing(old["settings"], new["settings"])]
    if not earlier.changed:
        stored = Stored(plane, row["id"])
        stored.read(until_ending="shipment" not in old)
        if row["state"] == State.SUCCEEDED and stored.ending is None:
            earlier.changed.append("the job's stored data")
        earlier.unsure += _differing_generators(old["generators"], new["generators"], stored)
        if "shipment" in old and "shipment" in new:
            changed, unsure, earlier.unchecked = sent_files.compare(
                old["shipment"], new["shipment"], stored, on_host
            )
            earlier.changed += changed
            earlier.unsure += unsure
        else:
            _compare_files(earlier, stored)
    return earlier


def _differing(old: dict[str, Any], new: dict[str, Any], *, absent: bool = False) -> list[str]:
    """Return the names whose values differ; with `absent`, also those that only one side has."""
    names = old.keys() | new.keys() if absent else old.keys() & new.keys()
    return sorted(name for name in names if old.get(name, old) != new.get(name, new))


def _compare_variables(earlier: Earlier, old: dict[str, Any], new: dict[str, Any], firm: set[str]) -> None:
    for name in sorted(old["variables"].keys() | new["variables"].keys()):
        was, now = old["variables"].get(name), new["variables"].get(name)
        shown = f"`{name.rpartition(':')[2]}`"
        is_firm = name in firm
        if was is None or now is None:
            earlier.changed += [shown] if is_firm else []
        elif was["content"] == now["content"]:
            continue
        elif "origin" in was and "origin" in now and was["origin"] != now["origin"]:
            (earlier.changed if is_firm else earlier.unsure).append(shown)
        elif was.get("drawn") and now.get("drawn") and was["history"] == now["history"]:
            earlier.redrawn.append(name)
        else:
            earlier.unsure.append(shown)
    if earlier.redrawn or earlier.unsure:
        sources = (f"`{name}`" for name in _differing(old["sources"], new["sources"]))
        earlier.unsure += [name for name in sources if name not in earlier.unsure]


def _shapes(cell: dict[str, Any]) -> list[tuple[str, bytes]]:
    return [(name, shape) for name, _, slots, shape in cell["records"] if slots and name in cell["firm"]]


def _differing_generators(old: dict[str, Any], new: dict[str, Any], stored: Stored) -> Iterator[str]:
    """Yield the seeded generators whose state differs, unless the job finished without using them."""
    for name in sorted(old.keys() | new.keys()):
        (was, was_seeded), (now, is_seeded) = (side.get(name, (None, False)) for side in (old, new))
        if was != now and (was_seeded or is_seeded):
            record = f"{surroundings.PREFIX}{name} generator"
            if stored.ending is None or any(each[0] == record for each in stored.ending["records"]):
                yield f"the state of the {name} generator"


def _compare_files(earlier: Earlier, stored: Stored) -> None:
    if stored.machine not in (None, machine_id()):
        earlier.unchecked = any(stamp and isinstance(stamp, list) for stamp in stored.files.values())
        return
    for path, stamp in stored.files.items():
        shown = str(Path(path).relative_to(Path.cwd())) if Path.cwd() in Path(path).parents else path
        if path == reads.TOO_MANY:
            earlier.unsure.append(f"files beyond the first {reads.MOST_FILES:,}")
        elif isinstance(stamp, list):
            # A job that is still running may have added files to a directory itself.
            may_be_own = bool(stamp) and stamp[1] is None and stored.ending is None
            if accesses.has_changed(path, stamp):
                (earlier.unsure if may_be_own else earlier.changed).append(shown)
        elif stamp is not None and not os.path.lexists(path):
            earlier.changed.append(shown)
        elif isinstance(stamp, dict) and accesses.has_changed(path, stamp[OUTPUT]):
            earlier.unsure.append(f"{shown} (written by that job)")
        if earlier.changed:
            return
