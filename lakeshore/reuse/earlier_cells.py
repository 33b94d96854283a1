"""Find a job of the same cell with the same inputs, from an earlier kernel or an interrupted run."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from typing import Final, Literal

from lakeshore import wire
from lakeshore.cells import surroundings
from lakeshore.cells.parcel import PROGRESS_BAR
from lakeshore.cells.request import Cell, GeneratorIdentity, VariableIdentity, cell_of
from lakeshore.errors import UnpackError
from lakeshore.operations.metrics import status_of
from lakeshore.operations.stored import StoredFacts
from lakeshore.operations.summary import run_time
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.place import machine_id
from lakeshore.reuse import set_up
from lakeshore.reuse.kernel_jobs import CellKey, KernelJobs
from lakeshore.reuse.sent_files import HostFiles
from lakeshore.reuse.stale_files import Differences, Files, ForeignFiles, LocalFiles, stale_files
from lakeshore.states import TERMINAL, State
from lakeshore.wire.parcel_records import Kind, label_of, records_from_stored

MOST_JOBS: Final = 20
"""The number of most recent jobs with the same code that are compared."""
WORTH_ASKING_SECONDS: Final = 10.0
"""The user is only asked about an earlier job that is unfinished, or that ran for at least this long."""
_UNKNOWN_GENERATOR: Final = GeneratorIdentity(b"", is_seeded=False)


@dataclass(slots=True)
class Earlier:
    """An earlier job of the same code, and how its inputs differ.

    Attributes
    ----------
    redrawn : list of str
        Variables that differ only because of unseeded random numbers.
    unstored : list of str
        Variables that existed only in another kernel's process, if running the job again costs little.
    is_repeatable : bool
        Whether it was short and ran for another kernel, and a new job should have the same results.
    """

    plane: Plane
    row: JobRow
    envelope: wire.Envelope
    cell: Cell
    differences: Differences = field(default_factory=Differences)
    redrawn: list[str] = field(default_factory=list)
    unstored: list[str] = field(default_factory=list)
    is_repeatable: bool = False

    @property
    def has_failed(self) -> bool:
        """Whether the job has neither succeeded nor may still succeed."""
        return self.row["state"] in (State.FAILED, State.CANCELLED)

    @property
    def verdict(self) -> Literal["same", "unsure", "failed", "changed", "incomplete"]:
        """Whether the job may be used: if "same", and with the user's agreement if "unsure"."""
        if self.differences.changed:
            return "changed"
        if self.has_failed:
            return "failed"
        if self.unstored:
            return "incomplete"
        if self.differences.unsure:
            return "unsure"
        return "same"

    @property
    def seconds(self) -> float:
        """How long the job has run. The last attempt of a cell that has resumed is only a part of that."""
        seconds = run_time(self.row, time.time()) or 0.0
        if self.row["fence"] > 1:
            seconds += status_of(self.plane, self.row["id"]).earlier_seconds
        return seconds

    @property
    def is_worth_asking(self) -> bool:
        """Whether running the cell again would cost more than a question."""
        return self.row["state"] not in TERMINAL or self.seconds >= WORTH_ASKING_SECONDS


def find(
    plane: Plane, queue: str, key: CellKey, cell: Cell, jobs: KernelJobs, *, may_set_up: bool = False
) -> Earlier | None:
    """Return the earlier job that matches a cell best, or None. Ties go to the most recent job.

    A cell that `may_set_up` libraries has none if it is cheap to run it again.
    """
    if not jobs.may_have_candidates(key):
        return None
    best = None
    for row in plane.invocations(queue, tags=[key.tag], limit=MOST_JOBS):
        if not jobs.is_candidate(key, row):
            continue
        earlier = compare(plane, row, cell, jobs)
        if earlier is None:
            continue
        if may_set_up and earlier.is_repeatable:
            return None
        if earlier.verdict == "same":
            return earlier
        if best is None or _distance(earlier) < _distance(best):
            best = earlier
    return best


def compare(plane: Plane, row: JobRow, cell: Cell, jobs: KernelJobs) -> Earlier | None:
    """Compare a job with the current cell. Return None if ``%%lakeshore run`` did not start the job."""
    try:
        envelope = wire.Envelope.from_bytes(plane.envelope(row["id"]) or b"", copy=False)
    except UnpackError:  # it was pruned meanwhile
        return None
    theirs = cell_of(envelope)
    if theirs is None:
        return None
    earlier = Earlier(plane, row, envelope, theirs)
    _compare_variables(earlier, cell, jobs.inspected.get(row["id"], {}))
    _compare_surroundings(earlier, cell)
    if not earlier.differences.changed:  # otherwise the job's journal and its files need not be read
        _compare_journal(earlier, cell, jobs)
    return earlier


def _distance(earlier: Earlier) -> tuple[bool, bool, bool]:
    return bool(earlier.differences.changed), earlier.has_failed, bool(earlier.differences.unsure)


def _differing(old: Mapping[str, object], new: Mapping[str, object]) -> list[str]:
    """Return the names that both sides have, with different values."""
    return sorted(name for name in old.keys() & new.keys() if old[name] != new[name])


def _compare_variables(earlier: Earlier, cell: Cell, loaded: Mapping[str, bytes | None]) -> None:
    old = earlier.cell["identity"]
    new = cell["identity"]
    found = earlier.differences
    firm = {*earlier.cell["firm"], *cell["firm"]}
    # The user has only looked at the job's progress, which is no reason to start it again.
    inspected = {name for name, now in new["variables"].items() if loaded.get(name) == now["content"]}
    for name in sorted((old["variables"].keys() | new["variables"].keys()) - inspected):
        verdict = _compare_variable(
            old["variables"].get(name), new["variables"].get(name), is_firm=name in firm
        )
        if verdict == "changed":
            found.changed.append(f"`{label_of(name)}`")
        elif verdict == "unsure":
            found.unsure.append(f"`{label_of(name)}`")
        elif verdict == "redrawn":
            earlier.redrawn.append(name)
    if earlier.redrawn or found.unsure:
        sources = [f"`{name}`" for name in _differing(old["sources"], new["sources"])]
        found.unsure += [source for source in sources if source not in found.unsure]
    elif (
        not found.changed
        and not inspected
        and _groups(earlier.cell) == _groups(cell)
        and _shapes(earlier.cell) != _shapes(cell)
    ):
        found.unsure.append("which variables share objects")


def _compare_variable(
    was: VariableIdentity | None, now: VariableIdentity | None, *, is_firm: bool
) -> Literal["same", "redrawn", "unsure", "changed"]:
    if was is None or now is None:
        # One that the cell does not need may be left over from an earlier run of the cell.
        return "changed" if is_firm else "same"
    if was["content"] == now["content"] or is_held_alike(was, now):
        return "same"
    if "origin" in was and "origin" in now and was["origin"] != now["origin"]:
        return "changed" if is_firm else "unsure"
    if was.get("drawn") and now.get("drawn") and was["history"] == now["history"]:
        return "redrawn"
    return "unsure"


def is_held_alike(was: VariableIdentity, now: VariableIdentity) -> bool:
    """Return whether a variable has the value of the same held groups, even if only one kernel fetched it."""
    return "held" in was and was["held"] == now.get("held")


def _groups(cell: Cell) -> set[str]:
    return {record.name for record in records_from_stored(cell["records"]) if Kind.HELD.includes(record.name)}


def _shapes(cell: Cell) -> list[tuple[str, bytes]]:
    records = records_from_stored(cell["records"])
    return [(record.name, record.shape) for record in records if record.slots and record.name in cell["firm"]]


def _compare_surroundings(earlier: Earlier, cell: Cell) -> None:
    old = earlier.cell["identity"]
    new = cell["identity"]
    found = earlier.differences
    # A module or setting that only one kernel has loaded is no change, but an environment variable is.
    on_one_side = old["environment"].keys() ^ new["environment"].keys()
    environment = sorted(on_one_side.union(_differing(old["environment"], new["environment"])))
    found.changed += [f"${name}" for name in environment]
    found.changed += [f"the module {name}" for name in _differing(old["modules"], new["modules"])]
    found.changed += [f"the version of {name}" for name in _differing(old["versions"], new["versions"])]
    found.unsure += [f"the {name}" for name in _differing(old["settings"], new["settings"])]


def _compare_journal(earlier: Earlier, cell: Cell, jobs: KernelJobs) -> None:
    """Compare the inputs for which it matters what the job has recorded: generators and files."""
    old = earlier.cell["identity"]
    new = cell["identity"]
    found = earlier.differences
    stored = StoredFacts(earlier.plane, earlier.row["id"])
    stored.read(until_ending="shipment" not in old)  # a host lists the written files after the ending
    if earlier.row["state"] == State.SUCCEEDED and stored.ending is None:
        found.changed.append("the job's stored data")
    if earlier.envelope.cfg.get("process") != jobs.process and earlier.row["state"] == State.SUCCEEDED:
        longest = set_up.LONGEST_SECONDS if cell["own_imports"] else WORTH_ASKING_SECONDS
        earlier.is_repeatable = earlier.seconds < longest and set_up.can_repeat(stored)
        if not earlier.is_worth_asking:
            earlier.unstored = _unstored(stored)
    found.unsure += _differing_generators(earlier.cell, cell, stored)
    files: Files
    if "shipment" in old and "shipment" in new:
        files = HostFiles(old["shipment"], new["shipment"], stored, jobs.on_host)
        found.add(files.sent_differences())
    elif stored.machine in (None, machine_id()):
        files = LocalFiles()
    else:
        files = ForeignFiles()
    found.add(stale_files(stored.uses, files, is_finished=stored.ending is not None))


def _unstored(stored: StoredFacts) -> list[str]:
    """Return the variables that a job has left only in its process."""
    if stored.ending is None or "resided" not in stored.ending:
        return []
    names = []
    for group in stored.ending["resided"]["groups"]:
        names += group["changed_names"]
        for name, variable in group["variables"].items():
            if variable["why_not_stored"] not in (None, PROGRESS_BAR) and not name.startswith("_"):
                names.append(name)
    return names


def _differing_generators(theirs: Cell, ours: Cell, stored: StoredFacts) -> Iterator[str]:
    """Yield the seeded generators whose state differs, unless the job finished without using them."""
    old = _generators_of(theirs)
    new = _generators_of(ours)
    returned = {record.name for record in stored.records()}  # a job returns only the settings that changed
    for module in sorted(old.keys() | new.keys()):
        was = old.get(module, _UNKNOWN_GENERATOR)
        now = new.get(module, _UNKNOWN_GENERATOR)
        if was.digest == now.digest or not (was.is_seeded or now.is_seeded):
            continue
        label = surroundings.generator_label(module)
        if stored.ending is None or Kind.SETTING.name_for(label) in returned:
            yield f"the state of the {label}"


def _generators_of(cell: Cell) -> dict[str, GeneratorIdentity]:
    return {module: GeneratorIdentity(*fields) for module, fields in cell["identity"]["generators"].items()}
