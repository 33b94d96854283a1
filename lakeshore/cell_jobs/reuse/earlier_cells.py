"""Find a job of the same cell with the same inputs, from an earlier kernel or an interrupted run."""

from __future__ import annotations

import functools
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any, Final, Literal

from lakeshore import wire
from lakeshore.cell_jobs.reuse import repeats
from lakeshore.cell_jobs.reuse.kernel_jobs import CellKey, KernelJobs
from lakeshore.cell_jobs.reuse.own_modules import comparable_with, compare_modules, differing_names
from lakeshore.cell_jobs.reuse.sent_files import HostFiles
from lakeshore.cell_jobs.reuse.stale_files import Differences, Files, LocalFiles, stale_files
from lakeshore.cell_jobs.reuse.variables import compare_variables, unused_by
from lakeshore.cells.request import Cell, GeneratorIdentity, cell_of, replay_digest
from lakeshore.cells.settings import process_settings
from lakeshore.cells.settings.environment import incidental
from lakeshore.operations.metrics import status_of
from lakeshore.operations.stored import StoredFacts
from lakeshore.operations.summary import run_time
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.paths import has_files_of
from lakeshore.planes.space import has_lost_variables
from lakeshore.states import TERMINAL, State
from lakeshore.wire.envelope import stored_envelope
from lakeshore.wire.parcel_records import Kind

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
    unused : set of str
        Variables that it got in case it looked them up by name, and did not.
    unstored : list of str
        Variables that existed only in another kernel's process, if running the job again costs little.
    is_repeated : bool
        Whether its cell runs again whatever its inputs are; see `lakeshore.cell_jobs.reuse.repeats`.
    """

    plane: Plane
    row: JobRow
    envelope: wire.Envelope
    cell: Cell
    differences: Differences = field(default_factory=Differences)
    redrawn: list[str] = field(default_factory=list)
    unused: set[str] = field(default_factory=set)
    unstored: list[str] = field(default_factory=list)
    is_repeated: bool = False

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
        return "same" if self.has_same_inputs else "unsure"

    @property
    def has_same_inputs(self) -> bool:
        """Whether its inputs are known to be the present ones, apart from unseeded random numbers."""
        found = self.differences
        return not (found.changed or found.unsure or found.unverified)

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
    plane: Plane,
    jobs_with_tag: Callable[[str], list[JobRow]],
    key: CellKey,
    cell: Cell,
    jobs: KernelJobs,
    namespace: dict[str, Any],
    role: repeats.Role,
) -> Earlier | None:
    """Return the earlier job that matches a cell best, or None. Ties go to the most recent job."""
    if not jobs.may_have_candidates(key):
        return None
    best = None
    for row in jobs_with_tag(key.tag):
        if not jobs.is_candidate(key, row) or has_lost_variables(row):
            continue
        earlier = compare(plane, row, cell, jobs, namespace, role)
        if earlier is None:
            continue
        if earlier.verdict == "same":
            return earlier
        if best is None or _distance(earlier) < _distance(best):
            best = earlier
    return best


def compare(
    plane: Plane,
    row: JobRow,
    cell: Cell,
    jobs: KernelJobs,
    namespace: dict[str, Any],
    role: repeats.Role = "work",
) -> Earlier | None:
    """Compare a job with the current cell. Return None if ``%%lakeshore run`` did not start the job."""
    envelope = stored_envelope(plane.envelope(row["id"]))
    if envelope is None:  # it was pruned meanwhile
        return None
    theirs = cell_of(envelope)
    if theirs is None:
        return None
    cell = comparable_with(theirs, cell, namespace)
    earlier = Earlier(plane, row, envelope, theirs)
    earlier.unused = unused_by(plane, row["id"], theirs)
    loaded = jobs.inspected.get(row["id"], {})
    outputs = functools.cache(lambda: outputs_of(plane, row["id"]))
    earlier.redrawn = compare_variables(theirs, cell, loaded, earlier.unused, outputs, earlier.differences)
    _compare_surroundings(earlier, cell)
    if cell["identity"].get("uses_date") and row["state"] in TERMINAL:  # an unfinished job is of the present
        earlier.differences.unverified.append("the date or time")
    if not earlier.differences.changed:  # otherwise the job's journal and its files need not be read
        _compare_journal(earlier, cell, jobs, role)
    return earlier


def outputs_of(plane: Plane, id: str) -> set[str]:
    """Return the files that a job has written, or is still writing."""
    stored = StoredFacts.of(plane, id, until_ending=True)
    return {path for path, use in stored.uses.items() if use.kind in ("output", "changing")}


def _distance(earlier: Earlier) -> tuple[bool, bool, bool]:
    return bool(earlier.differences.changed), earlier.has_failed, not earlier.has_same_inputs


def _compare_surroundings(earlier: Earlier, cell: Cell) -> None:
    old = earlier.cell["identity"]
    new = cell["identity"]
    found = earlier.differences
    # A setting that only one kernel has loaded is no change, but an environment variable is.
    on_one_side = old["environment"].keys() ^ new["environment"].keys()
    on_one_side -= set(incidental()).difference(new["environment"])  # earlier releases stored these
    environment = sorted(on_one_side.union(differing_names(old["environment"], new["environment"])))
    found.changed += [f"${name}" for name in environment]
    if replay_digest(earlier.cell) != replay_digest(cell):
        found.changed.append("the statements that the jobs repeat")
    compare_modules(earlier.cell, cell, found)
    found.changed += [f"the version of {name}" for name in differing_names(old["versions"], new["versions"])]
    if (process_settings.SET_UP in old["settings"]) != (process_settings.SET_UP in new["settings"]):
        found.unsure.append(f"the {process_settings.SET_UP}")
    for name in differing_names(old["settings"], new["settings"]):
        _, setting = process_settings.find(name)
        if setting.affects_results:
            found.changed.append(f"the {name}")
        else:
            found.unsure.append(f"the {name}")


def _compare_journal(earlier: Earlier, cell: Cell, jobs: KernelJobs, role: repeats.Role) -> None:
    """Compare the inputs for which it matters what the job has recorded: generators and files."""
    old = earlier.cell["identity"]
    new = cell["identity"]
    found = earlier.differences
    # A host lists the written files after the ending.
    stored = StoredFacts.of(earlier.plane, earlier.row["id"], until_ending="shipment" not in old)
    if earlier.row["state"] == State.SUCCEEDED and (stored.ending is None or stored.ending.get("is_partial")):
        found.changed.append("the job's stored data")
    if stored.ending is not None and not stored.ending.get("is_observed"):
        found.unverified.append("files that an earlier release of lakeshore did not record")
    if earlier.envelope.cfg.get("process") != jobs.process and earlier.row["state"] == State.SUCCEEDED:
        has_imports = role == "set-up" and cell["own_imports"]
        longest = repeats.LONGEST_SECONDS if has_imports else WORTH_ASKING_SECONDS
        if earlier.seconds < longest:
            earlier.is_repeated = repeats.should_repeat(stored, earlier.row["queue"], role)
        if stored.ending is not None and not earlier.is_worth_asking:
            earlier.unstored = repeats.unstored_by(stored.ending)
    is_of_old_worker = stored.ending is not None and not stored.ending.get("has_editable_versions")
    if "editable" not in old or (is_of_old_worker and not earlier.has_failed):
        packages = sorted({name.partition(".")[0] for name in new.get("editable", ())})
        found.changed += [
            f"the editable package {name} (that job may have run older code)" for name in packages
        ]
    for name in sorted(stored.modules):
        if old.get("other_modules", {}).get(name) != new.get("other_modules", {}).get(name):
            found.changed.append(f"the module {name}")
    if "replay" not in cell:  # otherwise that sets the generators
        found.unsure += _differing_generators(earlier.cell, cell, stored)
    files = Files()
    ran_in_place = "standby" in earlier.envelope.cfg and stored.hardware is not None and stored.folder is None
    if "shipment" in old and "shipment" in new and not ran_in_place:
        files = HostFiles(old["shipment"], new["shipment"], earlier.row, stored)
        found.add(files.sent_differences())
    elif stored.machine is None or has_files_of(stored.machine):
        files = LocalFiles()
    found.add(stale_files(stored.uses, files, is_finished=stored.ending is not None))
    for path, use in stored.uses.items():
        # A file that a running job is writing has no stamp, but a cell above may have emptied it.
        if use.kind == "changing" and jobs.replaced.get(path, 0.0) > earlier.row["submitted_at"]:
            found.unsure.append(f"{files.name_of(path)} (overwritten while that job was writing it)")
        elif use.kind == "changing" and jobs.unobserved_until > earlier.row["submitted_at"]:
            found.unsure.append(f"{files.name_of(path)} (which an earlier cell may have overwritten)")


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
        label = process_settings.generator_label(module)
        if stored.ending is None or Kind.SETTING.name_for(label) in returned:
            yield f"the state of the {label}"


def _generators_of(cell: Cell) -> dict[str, GeneratorIdentity]:
    return {module: GeneratorIdentity(*fields) for module, fields in cell["identity"]["generators"].items()}
