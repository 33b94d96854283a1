"""The commands of ``lakeshore kernel``. They raise `ValueError` for an argument that names nothing."""

from __future__ import annotations

import json
import os
import shutil
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from lakeshore.base import posix
from lakeshore.base.text import age, first_line, nearest, plural, size, some, timestamp
from lakeshore.errors import DispatchError, PlaneUnavailable
from lakeshore.kernel.client import handover, placement, specs, transcript
from lakeshore.kernel.client.finding import kernels_of, only_one
from lakeshore.kernel.client.records import KernelRecord, all_records, forget_unused
from lakeshore.kernel.client.sites import Host, Site, site_of
from lakeshore.kernel.client.specs import Spec
from lakeshore.kernel.client.transcript import CellRun
from lakeshore.kernel.host.idleness import stay_text
from lakeshore.kernel.options import KEPT_SECONDS
from lakeshore.kernel.saving.head import Save
from lakeshore.kernel.saving.index import Moment
from lakeshore.planes.ssh.address import LOCAL, SshAddress
from lakeshore.states import State

COLUMNS: Final = ("id", "notebook", "host", "state", "saved", "disk")
HISTORY_COLUMNS: Final = ("after cell", "code", "saved", "size", "without")
NO_KERNELS: Final = "no notebook has a kernel yet"
_STOP_SECONDS: Final = 600.0
_FROM_SURVEY: Final = ("n_cells", "n_unsaved", "saved_at", "missing", "size_bytes", "stays_for", "deleted_at")


@dataclass(frozen=True, slots=True)
class KernelSummary:
    """A row of ``kernel list``.

    Attributes
    ----------
    missing, stays_for : dict
        What cannot be saved, and what keeps the idle kernel from ending, with the reasons.
    deleted_at : float or None
        The time from which the unused kernel may be deleted, once that is near.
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
    deleted_at: float | None = None

    def notes(self) -> Iterator[str]:
        """Yield what the user may need to do about the kernel."""
        if self.stays_for and self.state == "idle":
            yield stay_text(self.id, self.stays_for)
        if self.state == "unreachable":
            yield f"kernel {self.id} cannot be reached. {_forget_advice(self.id)}"
        if self.deleted_at is not None:
            yield (
                f"kernel {self.id} is unused, and may be deleted after {timestamp(self.deleted_at)}. To "
                f"prevent this, run `lakeshore kernel keep {self.id}`."
            )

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
            if not survey.size_bytes and record.seen_at < time.time() - KEPT_SECONDS:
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


def keep(record: KernelRecord | None, *, is_for_all: bool, undoes: bool) -> str:
    """Set whether a kernel, or all on its machine, are deleted when unused. Return a sentence about it."""
    if record is None and not is_for_all:
        raise ValueError("expected the id of a kernel, or --all for all kernels on this machine.")
    record = record or KernelRecord(specs.LOCAL, None)
    with _site_of(record) as site:
        site.visit("expire" if undoes else "keep", "." if is_for_all else record.id)
    subject = f"all kernels on {record.host or 'this machine'}" if is_for_all else f"kernel {record.id}"
    return f"withdrew the request to keep {subject}" if undoes else f"{subject} will be kept until removed"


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
    lock = handover.take(record)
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
    placement.fill(notebook, runs_of(record))
    draft = target.with_name(f".{target.name}.new")  # the target may be the notebook itself
    try:
        with posix.replacing(target, draft) as file:
            file.write(f"{json.dumps(notebook, indent=1)}\n".encode())
    except OSError as error:
        raise ValueError(f"cannot write {target} ({error.strerror}). Pass another path to --to.") from None
    return target
