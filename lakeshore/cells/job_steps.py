"""The steps of a cell's job: restore settings and variables, run the cell, and store its changes."""

from __future__ import annotations

import contextlib
import functools
import gc
import os
import socket
import sys
import weakref
from collections.abc import Iterator
from functools import partial
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from lakeshore import wire
from lakeshore.analysis import lazy_imports
from lakeshore.analysis.editable import is_editable, roots_of, version_of
from lakeshore.base import own_programs
from lakeshore.base.gpus import gpu_names
from lakeshore.base.integrations import libraries
from lakeshore.base.patching import tolerating
from lakeshore.cells.clients import lending
from lakeshore.cells.ending import Process
from lakeshore.cells.frames import frames_of, record_early
from lakeshore.cells.last_value import as_result, check_started
from lakeshore.cells.lookups import LookupWatch, infer_inputs
from lakeshore.cells.opened.reducers import close_outdated
from lakeshore.cells.own_modules.editable_imports import importing_editable
from lakeshore.cells.own_modules.module_use import ModuleUse
from lakeshore.cells.parcel import Parcel, unpack
from lakeshore.cells.pickling.picklers import digest_of
from lakeshore.cells.pickling.table import Table, without_collections
from lakeshore.cells.replay import run_earlier
from lakeshore.cells.request import HELD_FORMAT, Cell, sources_of
from lakeshore.cells.resident import live_objects
from lakeshore.cells.resident.group_parcels import table_of
from lakeshore.cells.resident.job_variables import JobVariables, defining
from lakeshore.cells.resident.request import Remaining, Residency, without_residency
from lakeshore.cells.resume import snapshots
from lakeshore.cells.resume.files import set_aside
from lakeshore.cells.resume.job_session import JobSession, latest_snapshot
from lakeshore.cells.resume.process.sources import Sources, edited_among
from lakeshore.cells.resume.snapshots import Snapshot
from lakeshore.cells.set_up.recorder import recording
from lakeshore.cells.settings import (
    early_settings,
    environment,
    of_notebook,
    of_owner,
    process_settings,
)
from lakeshore.cells.shell import JobShell, apply_settings, job_shell, read_settings, register_sources
from lakeshore.cells.stored import write_ending
from lakeshore.context import run
from lakeshore.errors import JobCancelled, LakeshoreError, NotImportable, TransportError
from lakeshore.operations.stored import (
    Ending,
    Hardware,
    SavingReport,
    files_frames,
    hardware_frames,
    saving_frames,
)
from lakeshore.planes.paths import has_files_of
from lakeshore.planes.place import machine_id
from lakeshore.shipping import standby
from lakeshore.shipping.job_imports import importing
from lakeshore.shipping.manifest import modules_in
from lakeshore.shipping.moved_values import with_paths_of_host
from lakeshore.shipping.own_folders.paths import own_move, shared_path
from lakeshore.tracking import accesses
from lakeshore.tracking.observer import observing
from lakeshore.tracking.patches import reporting_looks
from lakeshore.tracking.reads import Reads
from lakeshore.tracking.stamps import FileUse
from lakeshore.wire.content import Split
from lakeshore.wire.parcel_records import ERROR, FRAMES, MODULES, SHELL, VALUE, Kind, label_of
from lakeshore.worker import job_folder, os_process
from lakeshore.worker.children import gpu_use
from lakeshore.worker.children.gpu_use import GPU_LIBRARIES
from lakeshore.worker.outcome import storable
from lakeshore.worker.output import Sink, failed_like
from lakeshore.worker.running import project_view

if TYPE_CHECKING:
    from lakeshore.shipping.own_folders.running import OwnFolder

_STOPS: Final = (JobCancelled, KeyboardInterrupt)


def run_steps(parts: list[Any], cell: Cell, result: str | None, sink: Sink) -> Any:
    """Run a cell. `lakeshore.cells.job.run_cell` describes the arguments."""
    request = cell.get("resident") or without_residency()
    sink.on_release(live_objects.current.release)
    snapshot = latest_snapshot(cell, sink)
    # The patches also cover loading and storing, since a variable may hold one of the patched functions.
    with (
        _job_environment(cell, sink, snapshot),
        _own_modules(request),
        lending.in_job([cell["code"], *(source.text for source in sources_of(cell).values())]),
        reporting_looks(),
    ):
        shell = job_shell()
        with shell.fresh_names() as namespace, recording(shell, is_kernel=False):
            table = Table(namespace, shares_files=_is_beside_kernel(cell))
            sink.on_deletion(partial(_free_deleted, table_of([], table)))
            variables = JobVariables(
                live_objects.current, request, table, run.invocation_id or "", sink.content.open
            )
            notes = _load(shell, cell, Parcel.read(cell["records"], parts), variables, sink, snapshot)
            shell.results = None if result is None else []
            error = _execute(shell, cell, variables, sink, notes, snapshot)
            if error is not None and not isinstance(error, JobCancelled) and not failed_like(error):
                with tolerating("record the frames of the error"):
                    record_early(error)
            value = None if error is not None or result is None else _result(shell, result)
    if "resident" not in cell:
        live_objects.current.forget_objects()
        live_objects.current.groups.clear()
    may_run_again = error is not None and (cell["may_retry"] or isinstance(error, _STOPS))
    if not may_run_again:
        environment.discard(run.invocation_id or "", may_be_requeued=error is not None)
        set_aside.discard(run.invocation_id or "")
    if error is not None:
        from_the_cell_on = error.__traceback__ and error.__traceback__.tb_next
        raise error.with_traceback(from_the_cell_on)
    return value


def _free_deleted(like: Table, report: bytes) -> None:
    """Free what the notebook has deleted since the last job, whose table had the options of `like`."""
    kept = live_objects.current
    with tolerating("free the variables that the notebook has deleted"):
        remaining: Remaining = wire.unpack(report)
        if remaining["after"] != kept.last_job:
            return
        with kept.modules.between_jobs(), job_shell().fresh_names(), without_collections():
            kept.follow(remaining, like)
        gc.collect()
        gpu_use.free_caches()


def _result(shell: JobShell, variables: str) -> Any:
    value = next(iter(shell.results or ()), None)
    if variables:
        value = eval(variables, shell.user_ns)  # noqa: S307 - a part of the cell
    check_started(value, shell.user_ns)
    return as_result(value)


def _own_folder() -> OwnFolder | None:
    """Return the job's own directory, if the job belongs to a sweep."""
    if own_move.get() is None:
        return None
    from lakeshore.shipping.own_folders import running  # other jobs do not need it

    return running.current.get()


def _is_beside_kernel(cell: Cell) -> bool:
    """Return whether the kernel's paths mean the same here."""
    return not standby.is_in_use() and has_files_of(cell["machine"], cell["folder"])


@contextlib.contextmanager
def _job_environment(cell: Cell, sink: Sink, snapshot: Snapshot | None) -> Iterator[None]:
    """Set the environment and the import path, which libraries read when they are imported."""
    path: list[str] = []
    has_sent_modules = standby.is_in_use() and "shipment" in cell["identity"]
    modules = {} if has_sent_modules else cell["modules"]
    saved: Sources = {}
    if _is_beside_kernel(cell):
        environment.take_over(run.invocation_id or "", take_all=sink.is_automatic)
        path = cell["path"]
        saved = snapshots.sources_of(snapshot, sink.content.open) | modules
        modules = {}
    elif snapshot is not None or standby.is_in_use():  # an attempt or the kernel may have left credentials
        with contextlib.suppress(OSError, LakeshoreError):
            environment.take_over(run.invocation_id or "", take_all=False)
    if cell["python"] != sys.prefix:  # the kernel's packages may be incompatible with this interpreter
        path = [entry for entry in path if not entry.startswith(tuple(cell["prefixes"]))]
    of_earlier_cells = live_objects.current.credentials
    environment.apply({name: of_earlier_cells[name] for name in of_earlier_cells.keys() - cell["private"]})
    environment.apply(cell["environment"])
    own_programs.adjust_path(is_chosen="PATH" in cell["environment"] or "PATH" in cell["private"])
    withheld = [name for name in cell["private"] if name not in os.environ]
    if withheld:
        flags = " ".join(f"--env {name}" for name in withheld)
        sys.stderr.write(
            "lakeshore: these environment variables may contain credentials and did not reach the job: "
            f"{', '.join(withheld)}. Set them in the worker's environment, or store them with the job by "
            f"adding {flags}\n"
        )
    editable = {name: saved.pop(name) for name in saved.keys() - cell["modules"].keys() if is_editable(name)}
    editable |= cell.get("editable", {})
    may_leave = not live_objects.current.has_unstored(cell.get("resident") or without_residency())
    with (
        edited_among(saved) as edited,
        importing(path, modules | edited),
        importing_editable(modules_in(editable), is_near=_is_beside_kernel(cell), may_leave=may_leave),
    ):
        yield


@accesses.unobserved()
def _edited_libraries(cell: Cell) -> list[str]:
    """Return the editable libraries whose files have changed since the cell was submitted."""
    versions = cell.get("editable_libraries", {}) if _is_beside_kernel(cell) else {}
    return [name for name, version in versions.items() if roots_of(name) and version_of(name) != version]


@contextlib.contextmanager
def _own_modules(request: Residency) -> Iterator[None]:
    """Keep the user's modules from the last cell, unless one has been edited."""
    kept = live_objects.current
    if request["reloads"]:
        kept.modules.clear()
    with kept.modules.restored() as is_current:
        if not is_current:  # the kernel does not know of the edit, so it counts on objects of the old code
            kept.forget_objects()
        if request["reloads"] or not is_current:
            kept.forget_own_code()
        yield


@without_collections()
def _load(
    shell: JobShell,
    cell: Cell,
    parcel: Parcel,
    variables: JobVariables,
    sink: Sink,
    snapshot: Snapshot | None,
) -> list[str]:
    """Repeat the notebook's imports and load its variables and settings. Return a note for each problem."""
    table = variables.table
    close_outdated()
    process_settings.import_all(cell["imports"], cell.get("import_arguments", {}))
    lazy_imports.declare(cell.get("pending_imports", ()))
    register_sources(shell, sources_of(cell))
    table.namespace.update(dict.fromkeys(cell["deletes"]))
    early_settings.apply(parcel)
    live = variables.live_inputs() or []
    is_live = {unpacked.name for unpacked in live}
    rest = parcel.only(lambda record: record.name not in is_live and not Kind.BESIDE.includes(record.name))
    others: dict[str, Any] = {}
    notes = []
    modules = {name: label_of(name) for name in cell["firm"] if Kind.MODULE.includes(name)}
    # A lazy module may have failed to load in the notebook too.
    modules = {name: m for name, m in modules.items() if m not in sys.modules or libraries.loaded(m)}
    for name, value, error in chain(
        live, defining(unpack(rest.mapped(sink.content.open), table), table.namespace)
    ):
        lacks_state = modules.get(name) in sys.modules
        if error is not None and (name in cell["required"] or Kind.HELD.includes(name) or lacks_state):
            raise _load_error(name, error) from error
        if error is not None:
            notes.append(_not_loaded(name, error))
        elif not Kind.VARIABLE.includes(name):
            others[name] = value
    if snapshot is None or snapshot["state"] is None:
        variables.take_groups()
    else:
        variables.skip_groups(snapshot["state"]["gone"])
    return notes + variables.notes + apply_settings(shell, others)


def _not_loaded(name: str, error: Exception) -> str:
    what = (
        "an object that a result of an earlier job refers to"
        if Kind.HELD.includes(name)
        else f"`{label_of(name)}`"
    )
    return f"{what} could not be loaded on the worker ({type(error).__name__}: {error})"


def _load_error(name: str, error: Exception) -> Exception:
    """Return the error for a variable that the cell needs and that failed to load."""
    problem = _not_loaded(name, error)
    if not isinstance(error, ImportError):
        return TransportError(f"{problem}. Create it in the cell instead.")
    package = (error.name or "").partition(".")[0]
    if package in sys.modules:  # it is installed, but lacks a part that the kernel's version has
        return NotImportable(
            f"{problem}. The worker has a different version of {package}. `%lakeshore why` gives the fix."
        )
    return NotImportable(f"{problem}. Install the package on the worker.")


class _Before:
    """The state of the process just before a cell runs."""

    def __init__(self, shell: JobShell, table: Table) -> None:
        self.settings = read_settings(shell)
        # The shell's printers are functions, which `==` would compare by identity.
        self.shell_digest = digest_of(self.settings.get(SHELL), table.namespace)
        self.environ = environment.current()
        self.path = list(sys.path)
        self.folder = str(Path.cwd())


def _is_written_here(path: str, use: FileUse) -> bool:
    return use.kind in ("changing", "output") and Path(path).is_relative_to(Path.cwd())


def _execute(
    shell: JobShell,
    cell: Cell,
    variables: JobVariables,
    sink: Sink,
    notes: list[str],
    snapshot: Snapshot | None,
) -> BaseException | None:
    """Run the cell and store its changes. Return the error that it raised, or None."""

    own = _own_folder()
    is_elsewhere = cell["machine"] is not None and not (standby.is_in_use() or has_files_of(cell["machine"]))

    def write_uses(uses: dict[str, FileUse]) -> None:
        nonlocal is_elsewhere
        if is_elsewhere and any(_is_written_here(path, use) for path, use in uses.items()):
            is_elsewhere = False
            sink.write("stderr", f"lakeshore: {job_folder.on_other_machine()}\n")
        if own is not None:
            uses = own.uses_of_project(uses, reads)
        for view in project_view.of_grid:
            uses = view.for_reuse(uses, reads)
        if uses:
            sink.variables(files_frames(machine_id(), uses))

    given = hardware()
    sink.variables(hardware_frames(given))
    table = variables.table
    with without_collections():
        variables.begin()
    with tolerating("look for the cell's devices"):
        for library in gpu_use.GPU_LIBRARIES.active():
            for text in library.idle_warnings(table.namespace, cell.get("assigned_here", {})):
                sys.stderr.write(f"lakeshore: {text}\n")
    before = _Before(shell, table)
    lookups = LookupWatch(cell.get("lookups"), table.namespace)
    with accesses.unobserved(), without_collections():
        inferred = infer_inputs(cell, table.namespace)
        reads = Reads(write_uses, inferred.places.files | inferred.places.missing)
    modules = ModuleUse(cell, table, sink, reads)
    notes += [
        f"the package {name} was edited while the job was queued, and the job used that edit"
        for name in _edited_libraries(cell)
    ]
    # A cancellation during the restoration stores nothing, since only some variables may have been restored.
    with (
        with_paths_of_host(shell),
        observing(reads, inferred.places),
        _resumable(shell, cell, variables, sink, reads, snapshot) as session,
        lending.borrowing(table.numbers),
        contextlib.nullcontext() if own is None else own.following(reads, cell["texts"]),
        lookups.watching(),
        modules.watching(shell),
    ):
        try:
            is_resuming = session is not None and session.flow.is_skipping
            error = run_earlier(shell, cell, sink) if "replay" in cell and not is_resuming else None
            if error is None:
                error = shell.execute(cell)
            os_process.exit_if_forked(sink.process, error)
            sink.finish(has_failed=error is not None)
        except _STOPS as stopped:  # between two statements, or just after the last
            sink.finish()
            error = stopped

    failure = gpu_use.failure()
    if failure is not None:
        is_saved = session is not None and (session.serial > 0 or session.checkpoint is not None)
        # Later cells would take the old values for the results of this one.
        if error is None and (is_saved or variables.has_assigned()):
            error = RuntimeError(f"{failure}, so the cell's results are lost")
        sys.stderr.write(f"lakeshore: {failure}. The next job gets a new process.\n")
        if not is_saved:  # otherwise the notebook gets the snapshot, as after a crash
            _store_without_changes(shell, cell, variables, sink, error)
        return error

    if not given["accelerators"]:  # the cell may have imported the library that knows of one
        found = hardware()
        if found != given:
            sink.variables(hardware_frames(found))
    others = _changed_settings(shell, before, table.namespace)
    notes += process_settings.take_notes("job", "notebook")
    modules.remember_reads()
    returned_modules = modules.to_return()
    if returned_modules:
        others[MODULES] = returned_modules
    notes += modules.notes()
    others |= _value_and_error(shell, error)
    split = Split(sink.content.is_possible, sink.content.folder)
    with without_collections():
        ending, parcel = variables.finish(others, cell["count"], sink.holder, split)
    has_stored_groups = any(group["index"] is not None for group in ending["resided"]["groups"])
    ending["format"] = HELD_FORMAT if has_stored_groups else cell["format"]

    changed = environment.changes(before.environ, reads.set_by_imports)
    allowed = of_owner.still_allowed(cell["environment"], changed)
    ending["environment"], private = of_notebook.split(changed, allowed)
    if private:
        live_objects.current.credentials.update(private)
        notes.append(
            f"the cell set {', '.join(private)}, which may contain credentials. These environment variables "
            "were not stored with the job, and were not set in the notebook's kernel"
        )
    ending["missed"] = lookups.missed
    if snapshot is None:  # otherwise an earlier attempt may have used them
        ending["unused"] = lookups.unused
    ending["notes"] += notes
    _add_execution(ending, shell, cell)
    if _is_beside_kernel(cell):
        _add_paths(ending, before)
    with accesses.unobserved():
        write_uses(reads.rest())
    process = Process(len(table.objects), partial(live_objects.current.keep_unstored, table))
    write_ending(sink, ending, parcel, split, process)

    for obj in map(table.objects.__getitem__, table.without_parts()):
        if type(obj) is weakref.finalize:  # the notebook now owns the resource, such as a temporary directory
            obj.detach()
    return error


def _value_and_error(shell: JobShell, error: BaseException | None) -> dict[str, Any]:
    """Return the cell's last value, its error and the error's frames, by their names in a parcel."""
    found = {VALUE: shell.values[0]} if shell.values else {}
    if error is not None and not isinstance(error, JobCancelled):
        found[ERROR] = error
        if not failed_like(error):
            with tolerating("record the frames of the error"):
                found[FRAMES] = frames_of(error, shell.user_ns)
    return found


def _add_execution(ending: Ending, shell: JobShell, cell: Cell) -> None:
    ending["traceback"] = list(map(storable, shell.traceback))
    ending["has_value"] = bool(shell.values)
    ending["imported"] = [name for name in cell["own_imports"] if name in sys.modules]
    if pending := [name for name in lazy_imports.pending() if name in cell["own_imports"]]:
        ending["pending_imports"] = pending


@without_collections()
def _store_without_changes(
    shell: JobShell, cell: Cell, variables: JobVariables, sink: Sink, error: BaseException | None
) -> None:
    """Store only how a cell has ended. Its other changes would not match the tensors that were lost."""
    ending, parcel = variables.discard(_value_and_error(shell, error))
    _add_execution(ending, shell, cell)
    ending["format"] = cell["format"]
    ending["environment"] = {}
    ending["notes"].append(
        "the GPU has failed, so the notebook's variables are as they were before this cell"
    )
    write_ending(sink, ending, parcel)


@contextlib.contextmanager
def _resumable(
    shell: JobShell, cell: Cell, variables: JobVariables, sink: Sink, reads: Reads, snapshot: Snapshot | None
) -> Iterator[JobSession | None]:
    """Let the cell that runs in the block continue from the snapshot, and take new ones if it may."""
    if "snapshots" in cell and sys.platform == "win32":
        obstacle = "this job takes no snapshots, because its worker runs on Windows"
        sink.variables(
            saving_frames(SavingReport(saved_at=None, line=None, obstacle=obstacle, notes=[], remarks=[]))
        )
    if "snapshots" not in cell or sys.platform == "win32":
        yield None
        return
    session = JobSession(cell, variables, sink, reads, snapshot)
    shell.rewrite = session.flow.transform
    try:
        with session.running():
            yield session
    finally:
        shell.rewrite = None


def _changed_settings(shell: JobShell, before: _Before, namespace: dict[str, Any]) -> dict[str, Any]:
    changed = {}
    for name, value in read_settings(shell).items():
        if name == SHELL:
            is_same = digest_of(value, namespace) == before.shell_digest
        else:
            is_same = name in before.settings and process_settings.is_equal(before.settings[name], value)
        if not is_same:
            changed[name] = value
    return changed


def _add_paths(ending: Ending, before: _Before) -> None:
    """Record how the cell has changed `sys.path` and the working directory."""
    first_old = next((index for index, entry in enumerate(sys.path) if entry in before.path), 0)
    ending["prepended"] = [str(entry) for entry in sys.path[:first_old]]
    ending["appended"] = [str(entry) for entry in sys.path[first_old:] if entry not in before.path]
    with contextlib.suppress(OSError):  # the cell removed its folder
        folder = str(Path.cwd())
        ending["folder"] = None if folder == before.folder else shared_path(folder)


def hardware() -> Hardware:
    """Return where this process runs."""
    return Hardware(
        machine=machine_id(),
        host=socket.gethostname(),
        is_node="SLURM_JOB_ID" in os.environ,
        accelerators=accelerators(),
    )


def accelerators() -> list[str]:
    """Return the name of each accelerator that this process may use.

    This does not initialize CUDA, after which the cell could not use it in a forked process.
    """
    selection = tuple(sorted(item for item in os.environ.items() if item[0].endswith("_VISIBLE_DEVICES")))
    names = list(_gpus(selection))
    for library in GPU_LIBRARIES.active():  # only they know of other kinds, such as MPS
        with tolerating("ask a library for its accelerators"):
            names = names or library.names()
    return names


@functools.cache  # asking the driver takes longer than a short cell
def _gpus(selection: tuple[tuple[str, str], ...]) -> list[str]:
    """Return the NVIDIA or AMD GPUs, which depend on the environment variables in `selection`."""
    return gpu_names()
