"""The commands of ``lakeshore kernel``. They raise `ValueError` for an argument that names nothing."""

from __future__ import annotations

import json
import os
import shutil
import time
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

from lakeshore.base import posix
from lakeshore.base.text import age, first_line, nearest, plural, size, some
from lakeshore.errors import DispatchError, PlaneUnavailable
from lakeshore.kernel.cell_reference import CellReference, are_positions, saved_cells, unique_ids
from lakeshore.kernel.client import identity, specs, transcript
from lakeshore.kernel.client.finding import kernels_of, only_one
from lakeshore.kernel.client.records import KernelRecord, all_records, forget_unused
from lakeshore.kernel.client.sites import Host, Site, site_of
from lakeshore.kernel.client.specs import Spec
from lakeshore.kernel.client.transcript import CellRun, Json
from lakeshore.kernel.host.life import stay_text
from lakeshore.kernel.saving.head import Save
from lakeshore.kernel.saving.index import Moment
from lakeshore.kernel.senders import is_shell
from lakeshore.planes.ssh.address import LOCAL, SshAddress
from lakeshore.states import State

COLUMNS: Final = ("id", "notebook", "host", "state", "saved", "disk")
HISTORY_COLUMNS: Final = ("after cell", "code", "saved", "size", "without")
NO_KERNELS: Final = "no notebook has a kernel yet"
ALWAYS_KEPT: Final = "every kernel is kept until you run `lakeshore kernel remove`"
_STOP_SECONDS: Final = 600.0
_FROM_SURVEY: Final = ("n_cells", "n_unsaved", "saved_at", "missing", "size_bytes", "stays_for")
_FORGET_SECONDS: Final = 30 * 86400.0
"""The age at which a kernel whose directory is gone leaves the list."""
_APPENDED: Final = "lakeshore_run"
"""The metadata by which a second export into the notebook itself recognizes an appended cell."""


@dataclass(frozen=True, slots=True)
class KernelSummary:
    """A row of ``kernel list``.

    Attributes
    ----------
    missing, stays_for : dict
        What cannot be saved, and what keeps the idle kernel from ending, with the reasons.
    """

    id: str
    notebook: str | None
    host: str | None
    job: str | None
    state: str
    n_cells: int = 0
    n_unsaved: int = 0
    saved_at: float | None = None
    missing: dict[str, str] = field(default_factory=dict)
    size_bytes: int | None = None
    stays_for: dict[str, str] = field(default_factory=dict)

    def notes(self) -> Iterator[str]:
        """Yield what the user may need to do about the kernel."""
        if self.stays_for and self.state == "idle":
            yield stay_text(self.id, self.stays_for)
        if self.state == "unreachable":
            yield f"kernel {self.id} cannot be reached. {_forget_advice(self.id)}"

    def cells(self) -> dict[str, str]:
        """Return the text of each of the `COLUMNS`."""
        state = f"{self.state}, {self.n_cells} {plural(self.n_cells, 'cell')}" if self.n_cells else self.state
        saved = "" if self.saved_at is None else age(self.saved_at)
        if saved and self.n_unsaved:
            saved += f", {self.n_unsaved} {plural(self.n_unsaved, 'cell')} behind"
        if self.missing:
            saved += f", without {some(list(self.missing))}"
        notebook = "" if self.notebook is None else os.path.relpath(self.notebook)
        disk = "" if self.size_bytes is None else size(self.size_bytes)
        return dict(
            zip(COLUMNS, (self.id, notebook, self.host or "this machine", state, saved, disk), strict=True)
        )


def add(
    host: str | None, *, name: str | None, take_over: bool, env: Iterable[str] | None = None, **options: Any
) -> Spec:
    """Install a kernelspec and the JupyterLab extension. The options are those of `Spec`."""
    from lakeshore.kernel.client import adding  # a relay starts faster without it

    options["env"] = adding.variable_names(env or ())
    if host is None and options.get("slurm") is None:
        spec = adding.resolved(_local_spec(name, options))
    else:
        spec = adding.resolved(_host_spec(host, name, options))
        with Host(spec) as site:
            adding.prepare(site, take_over=take_over)
    try:
        spec.install()
        specs.install_extension()
    except OSError as error:
        raise DispatchError(
            f"cannot write {error.filename or spec.folder} ({error.strerror or error}). Fix that, and try "
            "again."
        ) from None
    return spec


def _local_spec(name: str | None, options: dict[str, Any]) -> Spec:
    spec = Spec(
        specs.name_for(name) if name else specs.LOCAL, idle=options.get("idle"), saves=options.get("saves")
    )
    for option, value in options.items():
        if value != getattr(spec, option):
            raise ValueError(
                f"--{option.replace('_', '-')} needs a host, as in `kernel add gpubox`, or --slurm. A kernel "
                "for this machine takes only --name, --idle and --saves."
            )
    return spec


def _host_spec(host: str | None, name: str | None, options: dict[str, Any]) -> Spec:
    address = SshAddress.read(host or LOCAL)
    cd = options.pop("cd", None) or address.directory
    if address.is_local and cd is not None:
        cd = str(Path(cd).expanduser().absolute())
    return Spec(specs.name_for(name or (address.host if host else "slurm")), address.name, cd=cd, **options)


def added_text(spec: Spec) -> str:
    """Return the sentence that confirms `add`."""
    return f'added the kernelspec {spec.name}. Reload JupyterLab, and choose the kernel "{spec.display_name}"'


def footer(rows: list[KernelSummary]) -> str:
    """Return the lines below the table of kernels: their notes, and the kernelspecs."""
    names = ", ".join(sorted({specs.LOCAL, *(spec.name for spec in specs.installed())}))
    return "\n".join([*(note for row in rows for note in row.notes()), f"kernelspecs: {names}"])


def _site_of(record: KernelRecord) -> Site:
    return site_of(Spec(record.spec, record.host))


def _job_state(site: Site, record: KernelRecord) -> str | None:
    if site.runs_elsewhere(record.id):
        return State.RUNNING
    row = None if record.job is None else site.plane.get(record.job)
    return None if row is None else row["state"]


def summaries() -> list[KernelSummary]:
    """Describe all kernels that this machine has started."""
    forget_unused()
    by_host: dict[str | None, list[KernelRecord]] = defaultdict(list)
    for record in all_records():
        by_host[record.host].append(record)
    rows = []
    for records in by_host.values():
        try:
            rows += _summaries_on_host(records)
        except PlaneUnavailable:
            rows += [
                KernelSummary(each.id, each.notebook, each.host, each.job, "unreachable") for each in records
            ]
    return rows


def _summaries_on_host(records: list[KernelRecord]) -> list[KernelSummary]:
    rows = []
    with _site_of(records[0]) as site:
        for record, survey in zip(records, site.surveys(*(each.id for each in records)), strict=True):
            if not survey.size_bytes and record.seen_at < time.time() - _FORGET_SECONDS:
                record.delete()
                continue
            state = _job_state(site, record)
            word = "waiting" if state == State.QUEUED else "stopped"
            if state == State.RUNNING:
                word = "busy" if survey.n_cells else "idle"
            measures = {name: getattr(survey, name) for name in _FROM_SURVEY}
            rows.append(KernelSummary(record.id, record.notebook, record.host, record.job, word, **measures))
    return rows


def find(ref: str) -> KernelRecord:
    """Return the kernel with an id, or that of a notebook."""
    return only_one(kernels_of(ref), ref)


def stop(record: KernelRecord) -> str:
    """Save and end a kernel, and return a sentence that says what it has kept."""
    with _site_of(record) as site:
        deadline = time.monotonic() + _STOP_SECONDS
        while _job_state(site, record) == State.RUNNING and site.visit("stop", record.id)[0]:
            if time.monotonic() > deadline:
                raise DispatchError(
                    f"the kernel is still running. To end it without a save, cancel job {record.job}."
                )
            time.sleep(0.5)
        survey = site.surveys(record.id)[0]
        if record.job is not None and (survey.n_cells or _job_state(site, record) == State.QUEUED):
            site.plane.cancel(record.job)
    text = f"stopped kernel {record.id}. The next cell restores its variables"
    if survey.missing:
        text += f", except {some(list(survey.missing))}"
    if survey.n_unsaved:
        text += f". The effects of {survey.n_unsaved} {plural(survey.n_unsaved, 'cell')} were not saved"
    return text


def remove(target: str, *, force: bool = False) -> str:
    """Delete a kernelspec or a kernel, and return a sentence that says so."""
    known = specs.installed()
    if target == specs.LOCAL and target not in (each.name for each in known):
        raise ValueError(
            "the kernelspec lakeshore is a part of the package. Pass a host, or the id of a kernel."
        )
    named = [each for each in known if each.name in (target, specs.name_for(target))]
    named = named or [each for each in known if each.host == target]
    for spec in named:
        shutil.rmtree(spec.folder)
    if named:
        names = ", ".join(spec.name for spec in named)
        return f"removed the kernelspec {names}. Its kernels are kept, and `lakeshore kernel list` shows them"

    try:
        record = find(target)
    except ValueError as error:
        raise ValueError(f"{error}{nearest(target, [each.host or '' for each in known])}") from None
    lock = identity.take(record)
    if lock is None:
        raise ValueError(f"kernel {record.id} is in use. Shut it down in Jupyter, and try again.")
    text = f"removed kernel {record.id} with its variables and its output"
    try:
        with lock, _site_of(record) as site:
            if record.job is not None:
                site.plane.cancel(record.job)
            site.visit("remove", record.id)
    except PlaneUnavailable as error:
        if not force:
            raise PlaneUnavailable(f"{error} {_forget_advice(record.id)}") from None
        text = (
            f"forgot kernel {record.id}. Its host could not be reached, so nothing was ended or deleted there"
        )
    record.delete()
    return text


def _forget_advice(id: str) -> str:
    return f"If the host or its disk is gone for good, run `lakeshore kernel remove {id} --force`."


def history_of(record: KernelRecord) -> list[dict[str, object]]:
    """Return the `HISTORY_COLUMNS` of each state that a kernel keeps."""
    with _site_of(record) as site:
        (states,) = site.visit("history", record.id)
    return [_history_row(Moment(*moment), Save(*save), size_bytes) for moment, save, size_bytes in states]


def _history_row(moment: Moment, save: Save, size_bytes: int) -> dict[str, object]:
    code = moment.title if moment.same_as is None else f"%lakeshore undo (as after cell {moment.same_as})"
    cells = (moment.execution_count, code, age(save.saved_at), size(size_bytes), some(list(save.missing)))
    return dict(zip(HISTORY_COLUMNS, cells, strict=True))


def runs_of(record: KernelRecord, last: int | None = None) -> list[CellRun]:
    """Return the stored runs of a kernel's cells."""
    with _site_of(record) as site:
        return transcript.runs_in(site.visit("output", record.id)[0])[-(last or 0) :]


def heading_of(run: CellRun) -> str:
    """Return the line above the output of a cell."""
    state = {None: " (running)", "ok": ""}.get(run.status, " (failed)")
    return f"── [{run.count}] {first_line(run.code.strip())}{state}"


def export(record: KernelRecord, to: str | None) -> Path:
    """Write a copy of a kernel's notebook with the stored output, and return its path."""
    source = Path(record.notebook or f"{record.id}.ipynb")
    target = Path(to).expanduser() if to else source.with_name(f"{source.stem}-output.ipynb")
    if target.suffix != ".ipynb":
        raise ValueError(f"--to: expected a file name that ends in .ipynb, got {to!r}.")
    try:
        notebook = json.loads(source.read_bytes())
    except (OSError, ValueError):
        notebook = {"cells": [], "metadata": {}, "nbformat": 4, "nbformat_minor": 5}
    fill_notebook(notebook, runs_of(record))
    draft = target.with_name(f".{target.name}.new")  # the target may be the notebook itself
    try:
        with posix.replacing(target, draft) as file:
            file.write(f"{json.dumps(notebook, indent=1)}\n".encode())
    except OSError as error:
        raise ValueError(f"cannot write {target} ({error.strerror}). Pass another path to --to.") from None
    return target


# Put the stored runs into a copy of their notebook. A run belongs to the cell with its id. Only if the front
# end or the file has no lasting ids, the cell is found by its code and its place. A run that may belong to
# several cells goes into none of them, and is appended.


class _Place(NamedTuple):
    """The index of a run's cell. Unless it `is_of_cell`, the same code may have been typed into a console."""

    index_in_file: int
    is_of_cell: bool = True


class _File:
    """The cells of a notebook as it is now."""

    def __init__(self, cells: list[Json]) -> None:
        self.cells = saved_cells(cells)
        ids = unique_ids(cells)
        self._by_id = {id: index for index, id in enumerate(ids) if id}
        self._all_ids = [cell.get("id") for cell in cells]
        self._is_numbered = are_positions(ids)
        self._twins: dict[str, list[int]] = defaultdict(list)
        for index, cell in self.cells.items():
            self._twins[cell.code].append(index)

    def twins_of(self, run: CellRun) -> list[int]:
        """Return the indexes of the cells that have the code of a run."""
        return self._twins[run.code]

    def has_code_of(self, run: CellRun, index: int) -> bool:
        """Return whether a cell still has the code that has run."""
        return index in self._twins[run.code]

    def has_dropped(self, run: CellRun) -> bool:
        """Return whether a run without a place is of a deleted cell. That of a page may just be unsaved."""
        reference = run.reference
        return reference is not None and (self._lacks(reference) or not self._twins[run.code])

    def _lacks(self, reference: CellReference) -> bool:
        keeps_ids = not self._is_numbered and any(id in self._by_id for id in reference.nearby_ids)
        return keeps_ids and reference.id is not None and reference.id not in self._all_ids

    def places(self, runs: list[CellRun]) -> Iterator[tuple[CellRun, _Place]]:
        """Yield those runs of one client whose cells are known."""
        keeps_ids = not self._is_numbered and any(run.cell_id in self._by_id for run in runs)
        without_ids = []
        for run in runs:
            index = self._by_id.get(run.cell_id or "")
            is_missing = keeps_ids and not (run.cell_id and run.cell_id in self._all_ids)
            if run.reference is not None:
                if (index := self._find(run.reference, run.code)) is not None:
                    yield run, _Place(index)
            elif index is not None and (keeps_ids or self.has_code_of(run, index)):
                yield run, _Place(index)
            elif not (is_missing or run.is_other_code):
                without_ids.append(run)
        yield from self._by_code(without_ids)

    def _find(self, reference: CellReference, code: str) -> int | None:
        if reference.id in self._by_id and not self._is_numbered:
            return self._by_id[reference.id]
        if self._lacks(reference):
            return None
        twins = self._twins[code]
        for index in twins:
            if reference.follows is not None and self.cells[index].reference.follows == reference.follows:
                return index
        return twins[reference.rank] if len(twins) == reference.n_twins else None

    def _by_code(self, runs: list[CellRun]) -> Iterator[tuple[CellRun, _Place]]:
        if len(runs) > 1 and (indexes := self._only_sequence([run.code for run in runs])):
            yield from zip(runs, map(_Place, indexes), strict=True)
            return
        # For each code, the client's own cells in the order of their first runs.
        ranks: dict[str, dict[Hashable, int]] = defaultdict(dict)
        for run in runs:
            ranks[run.code].setdefault(_cell_of(run), len(ranks[run.code]))
        for run in runs:
            twins = self._twins[run.code]
            is_of_cell = run.cell_id is not None or (is_shell(run.session) and len(runs) > 1)
            if len(twins) == len(ranks[run.code]):
                yield run, _Place(twins[ranks[run.code][_cell_of(run)]], is_of_cell)
            elif len(twins) == 1:
                yield run, _Place(twins[0], is_of_cell)

    def _only_sequence(self, codes: list[str]) -> list[int]:
        """Return the consecutive cells that have these codes, unless there are several such sequences."""
        indexes = list(self.cells)
        present = [cell.code for cell in self.cells.values()]
        spans = (slice(start, start + len(codes)) for start, code in enumerate(present) if code == codes[0])
        found = [indexes[span] for span in spans if present[span] == codes]
        return found[0] if len(found) == 1 else []


def _cell_of(run: CellRun) -> Hashable:
    """Return what the runs of one cell have in common."""
    if run.reference is not None:
        return run.reference.id or (run.code, run.reference.rank)
    return run.cell_id or run


def _places(file: _File, cells: list[Json], runs: list[CellRun]) -> dict[CellRun, _Place]:
    by_client: dict[str, list[CellRun]] = defaultdict(list)
    for run in runs:
        by_client[run.session].append(run)
    places = {run: place for own in by_client.values() for run, place in file.places(own)}
    appended = {cell.get("metadata", {}).get(_APPENDED): index for index, cell in enumerate(cells)}
    return places | {run: _Place(appended[run.id]) for run in runs if run.id in appended}


def fill_notebook(notebook: Json, runs: list[CellRun]) -> None:
    """Give the cells of a notebook the output of their latest runs. Code that the file lacks is appended."""
    cells = notebook["cells"]
    file = _File(cells)
    places = _places(file, cells, runs)
    latest: dict[int, CellRun] = {}
    unplaced: dict[Hashable, CellRun] = {}
    for run in runs:
        unplaced.pop(_cell_of(run), None)
        place = places.get(run)
        earlier = None if place is None else latest.get(place.index_in_file)
        if place is not None and (place.is_of_cell or earlier is None or not places[earlier].is_of_cell):
            latest[place.index_in_file] = run
        elif not file.has_dropped(run):
            unplaced[_cell_of(run)] = run

    order = {run: n for n, run in enumerate(runs)}

    def is_superseded(run: CellRun) -> bool:
        """Return whether each cell that a shell's run may belong to has run with it, or after it."""
        rivals = [latest.get(index) for index in file.twins_of(run)]
        return all(each and (each.session == run.session or order[each] > order[run]) for each in rivals)

    others = {run for run in unplaced.values() if run.reference is None or not is_superseded(run)}
    for index, run in latest.items():
        if file.has_code_of(run, index):
            cells[index].update(outputs=run.outputs, execution_count=run.count)
        else:
            others.add(run)
    cells += [_new_cell(run, has_id=notebook["nbformat_minor"] >= 5) for run in runs if run in others]


def _new_cell(run: CellRun, *, has_id: bool) -> Json:
    cell: Json = {"cell_type": "code", "metadata": {_APPENDED: run.id}, "source": run.code}
    if has_id:
        cell["id"] = os.urandom(8).hex()
    return cell | {"outputs": run.outputs, "execution_count": run.count}
