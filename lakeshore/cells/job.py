"""The job function of `%%lakeshore run`: restore settings and variables, run the cell, store its changes.

The worker calls `run_cell` in a process that runs the cells of one kernel and nothing else.
"""

from __future__ import annotations

import contextlib
import functools
import os
import sys
import weakref
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

from lakeshore.cells import environment, surroundings
from lakeshore.cells.changes import Watch
from lakeshore.cells.ending import pack_changes, variables_in
from lakeshore.cells.parcel import Parcel, unpack
from lakeshore.cells.picklers import digest_of
from lakeshore.cells.shell import JobShell, configure, job_shell, register_sources, settings_of
from lakeshore.cells.stored import FORMAT, write_ending, write_files
from lakeshore.cells.table import Table, without_collections
from lakeshore.context import run
from lakeshore.errors import JobCancelled, NotImportable, TransportError
from lakeshore.install import install_command
from lakeshore.planes.place import machine_id
from lakeshore.shipping import own_modules
from lakeshore.tracking import accesses
from lakeshore.tracking.reads import Reads
from lakeshore.worker import os_process, output
from lakeshore.worker.output import Sink

VALUE: Final = "cell:value"
ERROR: Final = "cell:error"
SHELL: Final = "cell:shell"
"""Names in a parcel: the cell's last value, its exception, and the settings of the shell."""
BESIDE: Final = "beside:"
"""The prefix of variables that are stored with a job, but that the job itself does not load."""


def run_cell(parts: list[Any], *, cell: dict[str, Any]) -> None:
    """Run a cell.

    Parameters
    ----------
    parts : list
        The bytes of the parcel that contains the cell's variables and settings.
    cell : dict
        The cell's code, its environment and the parcel's records. See `lakeshore.notebook.run.inputs`.
    """
    sink = output.sink()
    if cell.get("format") != FORMAT or sink is None:
        raise TransportError(
            "the cell was submitted in a format that this worker does not support (format "
            f"{cell.get('format')}). Upgrade lakeshore on the worker: {install_command(upgrade=True)}"
        )
    with _surroundings(cell, sink) as notes:
        accesses.report_looks()
        shell = job_shell()
        with shell.fresh_names() as namespace:
            table = Table(namespace, shares_files=cell["machine"] == machine_id())
            notes += _load(shell, cell, Parcel.read(cell["records"], parts), table)
            error = _execute(shell, cell, table, sink, notes)
    if error is None or not (cell["may_retry"] or isinstance(error, JobCancelled)):
        environment.discard(run.invocation_id or "")
    if error is not None:
        raise error.with_traceback(error.__traceback__ and error.__traceback__.tb_next)  # from the cell on


@contextlib.contextmanager
def _surroundings(cell: dict[str, Any], sink: Sink) -> Iterator[list[str]]:
    """Set the environment and the import path, which libraries read when they are imported."""
    id, is_here = run.invocation_id or "", cell["machine"] == machine_id()
    if is_here:
        environment.take_over(id, take_all=sink.is_automatic)
    environment.apply(cell["environment"])
    notes = []
    if withheld := [name for name in cell["private"] if name not in os.environ]:
        flags = " ".join(f"--env {name}" for name in withheld)
        sys.stderr.write(
            "lakeshore: these environment variables may contain credentials and did not reach the job: "
            f"{', '.join(withheld)}. Set them in the worker's environment, or store them with the job by "
            f"adding {flags}\n"
        )
    if is_here and not Path(cell["folder"]).is_dir():
        notes.append(f"the directory {cell['folder']} no longer exists, so the cell ran in {Path.cwd()}")
    path = cell["path"] if is_here else []
    if cell["python"] != sys.prefix:  # the kernel's packages may be incompatible with this interpreter
        path = [entry for entry in path if not entry.startswith(tuple(cell["prefixes"]))]
    with own_modules.importing(path, {} if is_here else cell["modules"]):
        yield notes


@without_collections()
def _load(shell: JobShell, cell: dict[str, Any], parcel: Parcel, table: Table) -> list[str]:
    """Repeat the notebook's imports and load its variables and settings. Return a note for each problem."""
    surroundings.import_all(cell["imports"])
    register_sources(shell, cell["sources"])
    table.namespace.update(dict.fromkeys(cell["deletes"]))
    settings: dict[str, Any] = {}
    notes = []
    for name, value, error in unpack(parcel.only(lambda record: not record.name.startswith(BESIDE)), table):
        if error is None:
            (settings if ":" in name else table.namespace)[name] = value
        elif name in cell["required"]:
            kind = NotImportable if isinstance(error, ImportError) else TransportError
            fix = (
                "Install the package on the worker."
                if kind is NotImportable
                else "Create it in the cell instead."
            )
            if (
                isinstance(error, ImportError)
                and (top := (error.name or "").partition(".")[0]) in sys.modules
            ):
                fix = f"The worker has a different version of {top}. `%lakeshore why` gives the fix."
            raise kind(
                f"`{name}` could not be loaded on the worker ({type(error).__name__}: {error}). {fix}"
            ) from error
        else:
            notes.append(
                f"`{name.rpartition(':')[2]}` could not be loaded on the worker "
                f"({type(error).__name__}: {error})"
            )
    return notes + apply_settings(shell, settings)


def apply_settings(shell: Any, values: dict[str, Any]) -> list[str]:
    """Apply the settings among the values of a parcel. Return a note for each problem."""
    if SHELL in values:
        configure(shell, values[SHELL])
    prefix = surroundings.PREFIX
    return surroundings.write(
        {name.removeprefix(prefix): v for name, v in values.items() if name.startswith(prefix)}
    )


def read_settings(shell: Any) -> dict[str, Any]:
    """Return the settings of this process and its shell, by their names in a parcel."""
    settings = {surroundings.PREFIX + name: value for name, value in surroundings.read().items()}
    return {SHELL: settings_of(shell), **settings}


def _execute(
    shell: JobShell, cell: dict[str, Any], table: Table, sink: Sink, notes: list[str]
) -> BaseException | None:
    """Run the cell and store its changes. Return the error that it raised, or None."""
    namespace = table.namespace
    with without_collections():
        before, watch = variables_in(namespace), Watch(table)
    settings = read_settings(shell)
    digests = {name: digest_of(value, namespace) for name, value in settings.items() if name == SHELL}
    environ, path, folder = dict(os.environ), list(sys.path), os.getcwd()  # noqa: PTH109 - sent as a string
    reads = Reads(functools.partial(write_files, sink, machine_id()), cell["texts"])
    error: BaseException | None = None
    try:
        with accesses.watching(reads.note):
            error = shell.execute(cell)
        os_process.exit_if_forked(sink.process, error)
        sink.finish()
    except JobCancelled as stopped:  # between two statements, or just after the last
        sink.finish()
        error = stopped
    more = {
        name: value
        for name, value in read_settings(shell).items()
        if (
            digests[name] != digest_of(value, namespace) if name == SHELL else _differs(settings, name, value)
        )
    }
    if shell.values:
        more[VALUE] = shell.values[0]
    if error is not None and not isinstance(error, JobCancelled):
        more[ERROR] = error
    with without_collections():
        ending, parcel = pack_changes(table, before, watch.changes(), more)
    stored, private = environment.split(
        environment.changes(environ, reads.set_by_imports), cell["environment"]
    )
    if private:
        notes.append(
            f"the cell set {', '.join(private)}, which may contain credentials. These environment variables "
            "were not stored with the job, and were not set in the notebook's kernel"
        )
    ending |= {"environment": stored, "notes": notes, "traceback": [_text(line) for line in shell.traceback]}
    ending |= {
        "has_value": bool(shell.values),
        "imported": [n for n in cell["own_imports"] if n in sys.modules],
    }
    if cell["machine"] == machine_id():
        first = next((n for n, entry in enumerate(sys.path) if entry in path), 0)
        for key, entries in (("prepended", sys.path[:first]), ("appended", sys.path[first:])):
            ending[key] = [str(entry) for entry in entries if entry not in path]
        with contextlib.suppress(OSError):  # the cell removed its folder
            ending["folder"] = None if (now := os.getcwd()) == folder else now  # noqa: PTH109 - as above
    if stamps := reads.rest():
        write_files(sink, machine_id(), stamps)
    write_ending(sink, ending, parcel)
    for obj in table.objects:
        if type(obj) is weakref.finalize:  # the notebook now owns the resource, such as a temporary directory
            obj.detach()
    return error


def _differs(before: dict[str, Any], name: str, value: Any) -> bool:
    try:
        return name not in before or bool(before[name] != value)
    except (TypeError, ValueError):  # it holds an array
        return True


def _text(line: str) -> str:
    return line.encode("utf-8", "backslashreplace").decode()
