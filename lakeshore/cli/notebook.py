"""``lakeshore run``, which runs a notebook as a job, and ``lakeshore notebook``, which saves it."""

from __future__ import annotations

import contextlib
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Final

import typer
from typer import Argument, Option

from lakeshore import settings
from lakeshore.base import posix
from lakeshore.base.processes.identity import inspect
from lakeshore.base.retry import Backoff
from lakeshore.base.text import visible
from lakeshore.cli import output
from lakeshore.cli.jobs import find_id, patient, print_entry, progress_of
from lakeshore.cli.options import (
    Id,
    Json,
    PlaneOptions,
    complete_queues,
    for_this_plane,
    with_options,
    with_plane,
)
from lakeshore.cli.submit import Arguments, make_calls
from lakeshore.errors import LakeshoreError, WaitTimeout
from lakeshore.operations.wait import Watch
from lakeshore.operations.why import why
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.workers import is_gone
from lakeshore.queues.stream import Stream
from lakeshore.queues.sync import SyncQueue
from lakeshore.states import State
from lakeshore.worker import launch

QUEUE: Final = "notebooks"
"""The default queue of `run`."""
_LOOK_SECONDS: Final = 0.5

Html = Annotated[bool, Option("--html", help="Also write an HTML copy next to the notebook.")]


@with_options
def run(
    options: PlaneOptions,
    file: Annotated[Path, Argument(metavar="FILE", help="The notebook to run. The file is not modified.")],
    arg: Arguments = None,
    out: Annotated[
        Path | None, Option("--out", "-o", metavar="FILE", help="Output notebook (default: FILE-out.ipynb).")
    ] = None,
    html: Html = False,
    queue: Annotated[
        str | None,
        Option(help=f"The queue (default: LAKESHORE_QUEUE, or {QUEUE}).", autocompletion=complete_queues),
    ] = None,
    detach: Annotated[bool, Option("--detach", help="Print the job id and exit without waiting.")] = False,
    json: Json = False,
) -> None:
    """Run a notebook as a job and save the executed copy.

    The output is shown while the notebook runs. If you use a local SQLite store and the queue has no
    worker, a worker is started for the job.
    """
    from lakeshore.notebook_jobs.job import Notebook  # imported here to save other commands 10 ms
    from lakeshore.notebook_jobs.saved import NoNotebook, exporter, save_notebook, writable

    target = out or file.with_name(f"{file.stem}-out.ipynb")
    if html:
        exporter()  # fail before the run, which may take hours, if the exporter is missing
    call = make_calls(Notebook(file), arg)[0].with_options(retries=0)
    if not detach:
        writable(target, file)  # likewise if the output file cannot be written
    with options.opened(make=True) as plane:
        if capabilities(plane).path is not None:
            posix.require("running a whole notebook as a job")
        q = SyncQueue(queue or settings.read().queue or QUEUE, dispatch=plane)
        id = q.submit(call)
        with contextlib.closing(_OwnWorker(q)) as worker:
            worker.start()
            if detach:
                return output.answer({"id": id}, id, json=json)
            typer.echo(f"submitted {id}", err=True)
            _follow(plane, id, worker, json=json)
        with contextlib.suppress(NoNotebook):  # the job failed before its first cell
            saved = save_notebook(plane, id, target, html=html)
            typer.echo(f"saved {saved}", err=True)
        plane.result(id, timeout=0)  # raises the error of a job that failed
        return output.answer({"id": id, "notebook": str(saved)}, "", json=True) if json else None


def _follow(plane: Plane, id: str, worker: _OwnWorker, *, json: bool) -> None:
    """Print a job's output until the job finishes. On a terminal, also show which cell is running."""
    plane = patient(plane)
    entries = Stream(plane, id, timeout=_LOOK_SECONDS, journal=f"{id}.log", raises=False)
    shown = 0.0
    watch = Watch(plane, lambda plane, row: for_this_plane(why(plane, row)))
    coloured: set[bool] = set()
    while True:
        entry = None
        try:
            entry = next(entries)
        except StopIteration:
            break
        except WaitTimeout:
            if (row := plane.get(id)) is not None and row["state"] == State.QUEUED:
                worker.start()
            if reason := watch.check(id):
                output.note(f"waiting for {id}: {reason}")
        if sys.stderr.isatty() and not json:
            done, total, cell = progress_of(plane, id)
            if total and cell and done + 1 != shown:
                shown = done + 1
                typer.echo(f"[{shown:g}/{total:g}] {visible(cell)}", err=True)
        if entry is not None and not json:
            print_entry(entry, coloured, json=False)
    for err in coloured:
        typer.echo(output.RESET, nl=False, err=err)


class _OwnWorker:
    """A worker process that runs one job of a queue without workers. It may outlive this process.

    An automatic worker would not do: it keeps the environment variables of the command that started it, and
    would run the notebooks of concurrent commands one after another.
    """

    def __init__(self, queue: SyncQueue) -> None:
        self._queue = queue
        self._process: subprocess.Popen[bytes] | None = None
        self._log = tempfile.TemporaryFile()  # noqa: SIM115 - the worker keeps writing to it
        self._pauses = Backoff(1.0, 30.0)
        self._due = 0.0

    def start(self) -> None:
        """Start the worker, unless it is already running or the queue has a long-running worker."""
        path = capabilities(self._queue.plane).path
        if path is None:
            return
        if self._process is not None:
            code = self._process.poll()
            if code is None:
                return
            if code != 0:
                self._log.seek(0)
                text = self._log.read().decode("utf-8", "replace").strip()
                raise LakeshoreError(
                    f"the worker that was started to run the notebook exited with code {code}. "
                    f"Worker output: {text}"
                )
        if time.monotonic() < self._due or any(_stays(worker) for worker in self._queue.workers()):
            return
        self._due = time.monotonic() + self._pauses.next_pause()  # it exits at once if the queue is paused
        self._process = subprocess.Popen(  # noqa: S603 - our own interpreter and module
            launch.Daemon(once=True, queue=self._queue.name, file=path).command(),
            env=launch.file_variables(self._queue.plane),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=self._log,
            start_new_session=True,  # Ctrl-C interrupts the wait, not the job
        )

    def close(self) -> None:
        """Detach from the worker process, which keeps running."""
        self._log.close()
        if self._process is not None and self._process.poll() is None:
            self._process.returncode = 0  # avoids a ResourceWarning about a running subprocess


def _stays(worker: Mapping[str, Any]) -> bool:
    """Return whether a worker will take later jobs. The worker of another `run` exits after one job."""
    with contextlib.suppress(OSError, ValueError):  # the worker has exited, or runs on another machine
        if launch.takes_one_job(inspect(worker["pid"])[2]):
            return False
    return not is_gone(worker)


@with_plane
def notebook(
    plane: Plane,
    ref: Id,
    file: Annotated[Path, Argument(metavar="FILE", help="The file to write.")],
    html: Html = False,
    json: Json = False,
) -> None:
    """Save a job's executed notebook, including partial output."""
    from lakeshore.notebook_jobs.saved import save_notebook

    path = save_notebook(plane, find_id(plane, ref), file, html=html)
    output.answer({"path": str(path)}, str(path), json=json)
