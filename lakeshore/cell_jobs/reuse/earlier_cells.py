"""Find the job of the same code whose inputs are closest to a cell's, and name the differences."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from os.path import lexists
from typing import Final

from lakeshore import wire
from lakeshore.cell_jobs.reuse.stale_files import LocalFiles, stale_files
from lakeshore.cells.ending import groups_of
from lakeshore.cells.parcel import PROGRESS_BAR
from lakeshore.cells.request import Cell, GeneratorIdentity, VariableIdentity, cell_of
from lakeshore.cells.settings import process_settings
from lakeshore.operations.stored import Ending, StoredFacts
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.paths import has_files_of
from lakeshore.planes.space import has_lost_variables
from lakeshore.shipping.file_versions import local_content
from lakeshore.shipping.shipment import SentFiles
from lakeshore.states import TERMINAL, State
from lakeshore.tracking.stamps import begins_with
from lakeshore.wire.envelope import stored_envelope
from lakeshore.wire.parcel_records import Kind, label_of, records_from_stored

MOST_JOBS: Final = 20
"""The number of most recent jobs with the same code that are compared."""
Loaded = Mapping[str, Mapping[str, bytes | None]]
"""See `KernelJobs.inspected`."""
_UNKNOWN_GENERATOR: Final = GeneratorIdentity(b"", is_seeded=False)


@dataclass(slots=True)
class Earlier:
    """An earlier job of the same code, and how its inputs differ. It may have further inputs.

    Attributes
    ----------
    variables, others : list of str
        The variables that differ, and the other inputs that do, in the words of a message.
    overwritten : list of str
        The files that it has written, and that have another content now.
    has_lost_output : bool
        Whether one of those was replaced, rather than only appended to.
    unused : set of str
        Variables that it got in case it looked them up by name, and did not.
    unstored : list of str
        Variables that it has left only in its process.
    is_partial : bool
        Whether it has succeeded without storing all of its results.
    """

    plane: Plane
    row: JobRow
    envelope: wire.Envelope
    cell: Cell
    variables: list[str] = field(default_factory=list)
    others: list[str] = field(default_factory=list)
    unused: set[str] = field(default_factory=set)
    overwritten: list[str] = field(default_factory=list)
    has_lost_output: bool = False
    unstored: list[str] = field(default_factory=list)
    is_partial: bool = False

    @property
    def differences(self) -> list[str]:
        """All inputs that were found to differ."""
        return list(dict.fromkeys([*self.variables, *self.others]))

    @property
    def is_finished(self) -> bool:
        """Whether the job is neither queued nor running."""
        return self.row["state"] in TERMINAL

    @property
    def is_usable(self) -> bool:
        """Whether the job has its whole result, or may still get it."""
        return self.row["state"] not in (State.FAILED, State.CANCELLED) and not self.is_partial

    @property
    def is_followed(self) -> bool:
        """Whether a cell attaches to the job without a question."""
        return not self.is_finished and not self.differences


def closest(plane: Plane, rows: Iterable[JobRow], cell: Cell, loaded: Loaded) -> Earlier | None:
    """Return the job with the fewest differences from a cell, or None. Ties go to the first one."""
    found: list[Earlier] = []
    files = LocalFiles()
    for row in rows:
        earlier = None if has_lost_variables(row) else _compare_request(plane, row, cell, loaded)
        # Reading a job's journal and its files is slow, and can only add differences.
        if earlier is None or any(_distance(each) <= _distance(earlier) for each in found):
            continue
        _compare_journal(earlier, cell, files)
        if earlier.is_usable and not earlier.differences:
            return earlier
        found.append(earlier)
    return min(found, key=_distance, default=None)


def _distance(earlier: Earlier) -> tuple[int, int, bool]:
    return len(earlier.variables), len(earlier.others), not earlier.is_usable


def _compare_request(plane: Plane, row: JobRow, cell: Cell, loaded: Loaded) -> Earlier | None:
    """Compare what a job was sent with the cell. Return None if ``%%lakeshore run`` did not start the job."""
    envelope = stored_envelope(plane.envelope(row["id"]))
    theirs = None if envelope is None else cell_of(envelope)  # the job may have been pruned meanwhile
    if envelope is None or theirs is None:
        return None
    unused = _unused_by(plane, row["id"], theirs)
    variables = differing_variables(theirs, cell, loaded.get(row["id"], {}), unused)
    others = list(_differing_settings(theirs, cell))
    return Earlier(plane, row, envelope, theirs, variables, others, unused)


def _unused_by(plane: Plane, id: str, cell: Cell) -> set[str]:
    """Return the spare variables that a job has ended without looking up."""
    if "lookups" not in cell or not cell["lookups"]["spare"]:
        return set()
    stored = StoredFacts.of(plane, id, until_ending=True)
    return set() if stored.ending is None else set(stored.ending.get("unused", ()))


def differing_variables(
    theirs: Cell, cell: Cell, loaded: Mapping[str, bytes | None], unused: set[str]
) -> list[str]:
    """Return `Earlier.variables`. `loaded` has the digests of those that came from the job's snapshot."""
    old = theirs["identity"]["variables"]
    new = cell["identity"]["variables"]
    firm = {*theirs["firm"], *cell["firm"]}
    if unused:  # so the job has ended, and has looked up its other spare variables
        firm.update(theirs["lookups"]["spare"])
    # The user has only looked at the job's progress, which is no reason to start it again.
    inspected = {name for name, now in new.items() if loaded.get(name) == now["content"]}
    # One that the cell does not need may be left over from an earlier run of the cell.
    names = (old.keys() ^ new.keys()) & firm
    names.update(name for name in old.keys() & new.keys() if not is_same(old[name], new[name]))
    labels = [f"`{label_of(name)}`" for name in sorted(names - inspected - unused)]
    if labels or inspected or _groups(theirs) != _groups(cell) or _share_alike(theirs, cell, unused):
        return labels
    return ["which variables share objects"]


def is_same(was: VariableIdentity, now: VariableIdentity) -> bool:
    """Return whether a variable has its content, or that of the same held groups, whether fetched or not."""
    return was["content"] == now["content"] or ("held" in was and was["held"] == now.get("held"))


def _groups(cell: Cell) -> set[str]:
    return {record.name for record in records_from_stored(cell["records"]) if Kind.HELD.includes(record.name)}


def _share_alike(theirs: Cell, cell: Cell, unused: set[str]) -> bool:
    """Return whether the variables of two cells, which have equal contents, also share the same objects."""
    if _shapes(theirs, unused) != _shapes(cell, unused):
        return False
    return not _differing(theirs["identity"].get("references", {}), cell["identity"].get("references", {}))


def _shapes(cell: Cell, unused: set[str]) -> list[tuple[str, bytes]]:
    firm = set(cell["firm"]) - unused
    records = records_from_stored(cell["records"])
    return [(record.name, record.shape) for record in records if record.slots and record.name in firm]


def _differing(old: Mapping[str, object], new: Mapping[str, object]) -> list[str]:
    """Return the names that both sides have, with different values."""
    return sorted(name for name in old.keys() & new.keys() if old[name] != new[name])


def _differing_settings(theirs: Cell, cell: Cell) -> Iterator[str]:
    """Yield the environment variables, modules, packages and library settings that differ."""
    old = theirs["identity"]
    new = cell["identity"]
    # A module or a setting that only one kernel has loaded is no change, but an environment variable is.
    on_one_side = old["environment"].keys() ^ new["environment"].keys()
    for name in sorted(on_one_side.union(_differing(old["environment"], new["environment"]))):
        yield f"${name}"
    modules = _differing(old.get("used_modules", {}), new["used_modules"])
    for name in modules + _differing(old.get("editable", {}), new["editable"]):
        yield f"the module {name}"
    for name in _differing(old.get("set_ups", {}), new["set_ups"]):
        yield f"the set-up code of the module {name}"
    for name in _differing(old["versions"], new["versions"]):
        yield f"the version of {name}"
    if (process_settings.SET_UP in old["settings"]) != (process_settings.SET_UP in new["settings"]):
        yield f"the {process_settings.SET_UP}"
    settings = _differing(old["settings"], new["settings"])
    for name in sorted(settings, key=lambda name: not process_settings.find(name)[1].affects_results):
        yield f"the {name}"


def _compare_journal(earlier: Earlier, cell: Cell, files: LocalFiles) -> None:
    """Compare the inputs for which it matters what the job has recorded: modules, generators and files."""
    old = earlier.cell["identity"]
    new = cell["identity"]
    # A host lists the written files after the ending.
    stored = StoredFacts.of(earlier.plane, earlier.row["id"], until_ending="shipment" not in old)
    if earlier.row["state"] == State.SUCCEEDED:
        earlier.is_partial = stored.ending is None or stored.ending.get("is_partial", False)
        earlier.unstored = [] if stored.ending is None else _unstored_by(stored.ending)
    for name in sorted(stored.modules):
        if old.get("other_modules", {}).get(name) != new["other_modules"].get(name):
            earlier.others.append(f"the module {name}")
    earlier.others += _differing_generators(earlier.cell, cell, stored)
    ran_in_place = "standby" in earlier.envelope.cfg and stored.hardware is not None and stored.folder is None
    if "shipment" in old and "shipment" in new and not ran_in_place:
        earlier.others += _differing_sent(old["shipment"], new["shipment"], stored)
    elif stored.machine is None or has_files_of(stored.machine):
        is_finished = stored.ending is not None
        outputs = {path: use for path, use in stored.uses.items() if use.kind == "output" and lexists(path)}
        rest = {path: use for path, use in stored.uses.items() if path not in outputs}
        earlier.others += stale_files(rest, files, is_finished=is_finished)
        earlier.overwritten = stale_files(outputs, files, is_finished=is_finished)
        earlier.has_lost_output = any(
            files.has_changed(path, use) and not begins_with(path, use.stamp) for path, use in outputs.items()
        )


def _differing_sent(old: SentFiles, new: SentFiles, stored: StoredFacts) -> Iterator[str]:
    """Yield the local files that differ from those which a job was sent. The host's own are not compared."""
    used = {
        name: was for name, was in old.get("unnamed", {}).items() if f"{stored.folder}/{name}" in stored.uses
    }
    now = new.get("unnamed", {}) | new["files"]
    own = {*stored.removed, *(each.name for each in stored.written)}
    for name, was in sorted((used | old["files"]).items()):
        if was and name not in own and was != (now.get(name) or local_content(name)):
            yield name


def _unstored_by(ending: Ending) -> list[str]:
    names = []
    for group in groups_of(ending):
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
        label = process_settings.generator_label(module)
        if stored.ending is None or Kind.SETTING.name_for(label) in returned:
            yield f"the state of the {label}"


def _generators_of(cell: Cell) -> dict[str, GeneratorIdentity]:
    return {module: GeneratorIdentity(*fields) for module, fields in cell["identity"]["generators"].items()}
