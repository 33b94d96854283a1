"""Run the cells of a notebook in a new kernel, within a job."""

from __future__ import annotations

import ast
import asyncio
import contextlib
import itertools
import math
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, Final, Protocol

import nbformat.v4
from jupyter_client import AsyncKernelManager
from jupyter_client.kernelspec import KernelSpec, KernelSpecManager, NoSuchKernel
from nbclient import NotebookClient
from nbclient.exceptions import CellExecutionError, DeadKernelError
from nbformat.v4 import new_code_cell

from lakeshore import settings, wire
from lakeshore.base import posix
from lakeshore.base.text import first_line, size, some
from lakeshore.context import run
from lakeshore.errors import DispatchError, JobCancelled
from lakeshore.metrics.memory import MemoryKills
from lakeshore.metrics.meter import Meter
from lakeshore.notebook_jobs.carried import MACHINE_KEY
from lakeshore.notebook_jobs.effect import check_effect
from lakeshore.notebook_jobs.parameters import (
    ANY_NAME,
    DEFAULTS,
    INJECTED,
    has_tag,
    injection_index,
    is_python,
    language_of,
    statements_of,
)
from lakeshore.notebook_jobs.relay import Receiver, receiving
from lakeshore.planes.paths import has_files_of
from lakeshore.shipping import standby
from lakeshore.worker import display, output
from lakeshore.worker.display import COLOUR
from lakeshore.worker.outcome import Document, Reported, how_ended
from lakeshore.worker.reporting import checkpoints

SAVE_EVERY: Final = 1.0
"""The minimum interval, in seconds, between two saves of a running notebook."""
SAVED_A_SECOND: Final = 1024 * 1024
"""The maximum average rate at which a running notebook is saved, in bytes per second."""
_SUCCESS: Final = ("", "0", "None", "False")
"""The values of a `SystemExit` that mean exit status 0, as strings."""
_HOW_TO_EXIT: Final = re.compile(r"^.*UserWarning: To exit: use 'exit'.*\n(?: +warn\(.*\n)?", re.MULTILINE)
"""IPython's advice after `sys.exit`, which is for a terminal."""
_OVERWRITTEN: Final = re.compile(r"^[^\n]*\r(?=[^\n])", re.MULTILINE)  # without ^ it takes quadratic time
EXIT_SECONDS: Final = 5.0
"""How long a kernel has to exit after its last cell."""
STOP_SECONDS: Final = 3.0
"""How long an interrupted kernel has to exit. The worker kills the job's own process after 5 s."""
_LONGEST_SOCKET: Final = 100
"""The maximum length of a socket path prefix. Whole paths: 104 bytes on macOS, 108 on Linux; see unix(7)."""
_GUARDED: Final = """\
exec 3<&0 </dev/null
( { read _ <&3; kill -9 0; } & )
exec 3<&-
exec "$@"
"""
"""A script that runs a command, and kills its process group when the other end of stdin is closed.

The watching process must not be a child of the command, since a kernel kills its children before it exits.
"""


class Notebook(Protocol):
    """The attributes of `lakeshore.notebook_jobs.job.Notebook` that a run reads."""

    __name__: str
    content: dict[str, Any]
    host: str
    folder: str
    files: dict[str, bytes] | None


async def run_notebook(notebook: Notebook, parameters: Mapping[str, Any]) -> Document:
    """Run all cells, and return the executed notebook as the bytes of its file.

    Raises
    ------
    Reported
        If a cell raises an error or the kernel dies.
    """
    posix.require("running a whole notebook as a job")
    with (
        tempfile.TemporaryDirectory(prefix="lakeshore-", ignore_cleanup_errors=True) as scratch,
        contextlib.ExitStack() as keeping,
    ):
        content = nbformat.v4.upgrade(nbformat.from_dict(notebook.content))
        _note_doubts(content, parameters)
        inject(content, parameters, Path(scratch))
        folder = keeping.enter_context(
            _folder_of(notebook, content.metadata.pop(MACHINE_KEY, None), Path(scratch))
        )
        kernel = Kernel(find_kernel(content, _note), Path(scratch))
        client = _Client(content, km=kernel)
        environment = settings.without_token()
        if environment.get("MPLBACKEND") == "agg":  # set for ordinary jobs; a kernel displays figures itself
            del environment["MPLBACKEND"]
        environment[settings.RUNNING_NOTEBOOK] = str(folder / notebook.__name__)
        with receiving(Path(scratch), client.sink) as receiver, kernel.ending(client) as stdin:
            await client.async_start_new_kernel(cwd=str(folder), env=environment, stdin=stdin)
            try:
                await client.async_start_new_kernel_client()
            except RuntimeError as error:
                raise Reported("KernelDied", f"the notebook's kernel did not start: {error}") from None
            info = await client.async_wait_for_reply(client.kc.kernel_info())
            content.metadata.language_info = info["content"]["language_info"]
            if kernel.ipykernel:
                await client.async_wait_for_reply(
                    client.kc.execute(receiver.code, silent=True, stop_on_error=False)
                )
            with client.watching(receiver):
                await client.run_cells()
        return client.result()


def _note(sentence: str) -> None:
    """Write a line of our own to the job's log."""
    if (sink := output.sink()) is not None:
        sink.write("stderr", f"lakeshore: {sentence}\n")


def _note_doubts(content: Any, parameters: Mapping[str, Any]) -> None:
    try:
        doubts = check_effect(content, parameters)
    except TypeError as error:  # an earlier version accepted this job, or its schedule
        doubts = [str(error)]
    for doubt in doubts:
        _note(doubt)


def _folder_of(notebook: Notebook, machine: str | None, scratch: Path) -> AbstractContextManager[Path]:
    """Provide the working directory: the notebook's own, or on another host a copy of the files it sent."""
    if standby.is_in_use():
        return contextlib.nullcontext(Path.cwd())
    own = Path(notebook.folder).absolute()
    # Without files the plane is local, so this is the same machine even if its host name has changed.
    is_here = notebook.files is None or has_files_of(machine) or notebook.host == socket.gethostname()
    if is_here and os.path.isdir(own):  # noqa: PTH112 - it raises no error in a private home
        return contextlib.nullcontext(own)
    if notebook.files is None:
        raise FileNotFoundError(
            f"the notebook {notebook.__name__} was submitted from the directory {notebook.folder!r}, which "
            "was not found on the worker's machine. If the directory was moved or renamed, submit the "
            "notebook again from its new location."
        )
    return _copy_of(notebook.files, scratch / "files")


@contextlib.contextmanager
def _copy_of(files: Mapping[str, bytes], folder: Path) -> Iterator[Path]:
    """Yield a directory with the files. Those that the block writes there become keys of the job."""
    folder.mkdir()
    for name, data in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)
    try:
        yield folder
    finally:
        written = []
        for path in sorted(folder.rglob("*")):
            name = path.relative_to(folder).as_posix()
            if path.is_file() and "__pycache__" not in path.parts:
                sent = files.get(name)
                if sent is None or path.stat().st_size != len(sent) or path.read_bytes() != sent:
                    shutil.copyfile(path, run.write(name))
                    written.append(name)
        if written:
            _note(f"the job wrote {some(written)}. To download: lakeshore fetch {run.invocation_id} NAME")


class _Client(NotebookClient):  # type: ignore[misc]
    """Run the cells, copy their outputs to the job's log, and save the notebook periodically."""

    def __init__(self, notebook: Any, **options: Any) -> None:
        super().__init__(notebook, timeout=None, iopub_timeout=60, **options)
        sink = output.sink()
        assert sink is not None, "a notebook runs within a job"
        self.sink = sink
        self._save_at = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._kills = MemoryKills()
        self._meter: Meter | None = None

    @contextlib.contextmanager
    def watching(self, receiver: Receiver) -> Iterator[None]:
        """Pass on the kernel's metrics during the block, and collect the evidence to explain its death."""

        def watch_memory() -> None:
            self._kills.watch()
            if time.monotonic() >= meter.due_at:
                meter.measure()
            timers[0] = loop.call_later(1.0, watch_memory)

        loop = asyncio.get_running_loop()
        meter = self._meter = Meter(self.km.provisioner.pid, is_shared=False, is_new=True)
        timers = [loop.call_later(1.0, watch_memory)]
        loop.add_reader(receiver.descriptor, receiver.read)
        try:
            yield
        finally:
            timers[0].cancel()
            loop.remove_reader(receiver.descriptor)
            receiver.read()

    async def run_cells(self) -> None:
        """Run the cells one after the other; ``sys.exit(0)`` skips the rest, as it does for papermill."""
        cells = [
            (index, cell)
            for index, cell in enumerate(self.nb.cells)
            if cell.cell_type == "code" and cell.source.strip()
        ]
        for n, (index, cell) in enumerate(cells):
            self.sink.progress(n, len(cells), first_line(cell.source.strip()), is_stage=True)
            try:
                await self.async_execute_cell(cell, index, execution_count=n + 1)
            except CellExecutionError as error:
                if error.ename == "SystemExit" and error.evalue in _SUCCESS:
                    break
                self.save()
                raise Reported(error.ename, error.evalue, _traceback_of(cell)) from None
            except DeadKernelError:
                code = await self.km.provisioner.poll()
                if code is None:  # the kernel is alive: nbclient reports a cancellation as a dead kernel
                    raise asyncio.CancelledError from None
                how = how_ended(code, self._kills, None if self._meter is None else self._meter.usage)
                death = {"ename": "KernelDied", "evalue": f"the notebook's kernel {how}"}
                cell.outputs.append(nbformat.v4.new_output("error", **death, traceback=[]))
                self.save()
                raise Reported(*death.values()) from None
            if traceback := _traceback_of(cell):  # of an error that the cell's tag allows
                self.sink.write("stderr", f"{traceback}\n")
        self.sink.progress(len(cells), len(cells))

    def result(self) -> Document:
        """Return the notebook as a result that lists and panels display as a short description."""
        data = self._file()
        return Document(data, "notebook", f"a notebook of {size(len(data))}")

    def process_message(self, msg: dict[str, Any], cell: Any, cell_index: int) -> Any:
        """Copy a kernel message to the job's log, and let the client add it to the notebook."""
        content = msg["content"]
        if msg["msg_type"] == "stream":
            if content["name"] == "stderr" and "To exit: use" in content["text"]:
                content["text"] = _HOW_TO_EXIT.sub("", content["text"])
                if not content["text"]:
                    return None
            self.sink.write(content["name"], content["text"])
        elif msg["msg_type"] in ("display_data", "execute_result", "update_display_data"):
            id = (content.get("transient") or {}).get("display_id")
            self.sink.display(display.bounded(content["data"]), id)
        elif msg["msg_type"] == "clear_output":
            self.sink.clear(wait=content["wait"])
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_at(self._save_at, self.save)
        return super().process_message(msg, cell, cell_index)

    def save(self) -> None:
        """Save the partial notebook as a checkpoint, so that it can be read before the job succeeds."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        data = self._file()
        self._save_at = time.monotonic() + max(SAVE_EVERY, len(data) / SAVED_A_SECOND)
        # Use attempt 0: a retry starts from the top, so this checkpoint must not count as progress.
        self.sink.checkpoint(list(checkpoints.frames_of(wire.pack_apart(data), 0, 0)))

    def _file(self) -> bytes:
        """Serialize the notebook, merging consecutive stream outputs and dropping overwritten lines."""
        self.set_widgets_metadata()
        content = {**self.nb, "cells": [_with_whole_streams(cell) for cell in self.nb.cells]}
        text: str = nbformat.v4.writes(nbformat.from_dict(content))
        return text.encode("utf-8", "replace")


def _with_whole_streams(cell: Any) -> Any:
    if cell.cell_type != "code":
        return cell
    outputs: list[Any] = []
    for (kind, name), group in itertools.groupby(cell.outputs, lambda o: (o.output_type, o.get("name"))):
        if kind == "stream":
            text = _OVERWRITTEN.sub("", "".join(each.text for each in group))
            outputs.append(nbformat.v4.new_output("stream", name=name, text=text))
        else:
            outputs += group
    return {**cell, "outputs": outputs}


def _traceback_of(cell: Any) -> str:
    """Return the traceback of a cell's error, or an empty string."""
    errors = (each.traceback for each in cell.outputs if each.output_type == "error")
    return COLOUR.sub("", "\n".join(next(errors, ())))


def inject(notebook: Any, parameters: Mapping[str, Any], folder: Path) -> None:
    """Insert the cell that assigns this run's parameters, replacing any from an earlier run.

    Each later cell of defaults is followed by another injected cell for the parameters that it sets. Values
    that cannot be written as source code are pickled into `folder`.

    Raises
    ------
    ModuleNotFoundError
        If the notebook's language is not Python and papermill, which supports others, is not installed.
    """
    if not parameters:
        return

    def assigning(values: Mapping[str, Any]) -> list[Any]:
        if not values:
            return []
        source = _python(values, folder) if is_python(notebook) else _translated(notebook, values)
        return [new_code_cell(source, metadata={"tags": [INJECTED]})]

    start = injection_index(notebook)
    cells = [*notebook.cells[:start], *assigning(parameters)]
    for cell in notebook.cells[start:]:
        if not has_tag(cell, INJECTED):
            cells.append(cell)
        if has_tag(cell, DEFAULTS):
            each = statements_of(notebook, cell)
            bound = {name for one in each for name in (one.reads if one.node is None else one.binds)}
            cells += assigning({k: v for k, v in parameters.items() if k in bound or ANY_NAME in bound})
    notebook.cells = cells


def _python(parameters: Mapping[str, Any], folder: Path) -> str:
    lines = []
    modules = set()
    for name, given in parameters.items():
        value = _plain(given)
        if isinstance(value, float) and not math.isfinite(value):
            lines.append(f"{name} = float('{value}')")
        elif _is_literal(value):
            lines.append(f"{name} = {value!r}")
        elif type(value) is type(Path()):
            modules.add("pathlib")
            lines.append(f"{name} = _pathlib.Path({str(value)!r})")
        else:
            from lakeshore.functions.pickler import dumps  # loads cloudpickle

            file = folder / f"{name}.pickle"
            file.write_bytes(dumps(value))
            modules.add("pickle")
            lines.append(f"{name} = _pickle.load(open({str(file)!r}, 'rb'))  # {type(value).__name__}")
    imports = [f"import {module} as _{module}" for module in sorted(modules)]  # avoid name clashes
    return "\n".join(["# Parameters", *imports, *lines])


def _plain(value: Any) -> Any:
    """Convert a NumPy scalar to a Python scalar. Return any other value unchanged."""
    is_time = getattr(getattr(value, "dtype", None), "kind", "") in ("m", "M")  # its item may be an int
    is_number = getattr(value, "shape", None) == () and hasattr(value, "item") and not is_time
    return value.item() if is_number else value


def _is_literal(value: object) -> bool:
    try:
        return bool(ast.literal_eval(repr(value)) == value)
    except (ValueError, SyntaxError, TypeError, MemoryError, RecursionError):
        return False


def _translated(notebook: Any, parameters: Mapping[str, Any]) -> str:
    language = language_of(notebook)
    try:
        from papermill.exceptions import PapermillException
        from papermill.translators import papermill_translators
    except ModuleNotFoundError:
        raise ModuleNotFoundError(
            f"passing parameters to a notebook in {language} requires papermill on the worker. Install it "
            "there: pip install papermill"
        ) from None
    kernel = notebook.metadata.get("kernelspec", {}).get("name")
    for spelling in (language, language.lower(), language.upper()):  # papermill has "julia" and "R"
        with contextlib.suppress(PapermillException):
            translator = papermill_translators.find_translator(kernel, spelling)
            return str(translator.codify(_as_json(parameters))).rstrip()
    raise ValueError(
        f"papermill cannot pass parameters to a notebook written in {language}. Submit the notebook without "
        "parameters."
    )


def _as_json(value: Any) -> Any:
    """Convert nested tuples, sets and arrays to lists, since papermill would write them as strings."""
    if isinstance(value, Mapping):
        return {key: _as_json(item) for key, item in value.items()}
    if isinstance(value, (list, tuple, set, frozenset, range)) or getattr(value, "ndim", False):
        return [_as_json(item) for item in (value.tolist() if hasattr(value, "tolist") else value)]
    return _plain(value)


def find_kernel(notebook: Any, note: Callable[[str], None]) -> KernelSpec:
    """Return the notebook's kernel. If it is not installed, a Python notebook uses this interpreter.

    In that case, `note` is called with a message that names both kernels.

    Raises
    ------
    Reported
        If no kernel is available for the notebook's language.
    """
    name = notebook.metadata.get("kernelspec", {}).get("name", "")
    kernels = KernelSpecManager()
    with contextlib.suppress(NoSuchKernel):
        return kernels.get_kernel_spec(name)
    if is_python(notebook):
        if name:
            note(
                f"the worker has no kernel {name!r}, so the notebook runs with the worker's Python, "
                f"{sys.executable}"
            )
        argv = [sys.executable, "-m", "ipykernel_launcher", "-f", "{connection_file}"]
        return KernelSpec(argv=argv, language="python", display_name="Python 3")
    raise Reported(
        "NoSuchKernel",
        f"the worker has no kernel named {name!r}, which this {language_of(notebook)} notebook requires. "
        f"Install that kernel on the worker. Available kernels: {', '.join(kernels.find_kernel_specs())}",
    )


class Kernel(AsyncKernelManager):  # type: ignore[misc]
    """A kernel manager whose kernel's process group is killed when this process exits.

    Parameters
    ----------
    spec : KernelSpec
        What `find_kernel` returned.
    folder : Path
        An empty directory for its sockets that only this user can access.
    """

    def __init__(self, spec: KernelSpec, folder: Path) -> None:
        super().__init__(connection_file=str(folder / "kernel.json"))
        self._spec = spec
        # Prefer Unix sockets, since another process may take a free TCP port first. Other kernels, and
        # commands that start one in a container or on another machine, may only support TCP.
        sockets = str(folder / "kernel")
        is_direct = self.ipykernel and Path(spec.argv[0]).name.startswith(("python", "pypy"))
        if is_direct and len(os.fsencode(sockets)) <= _LONGEST_SOCKET:
            self.transport, self.ip = "ipc", sockets

    @property
    def ipykernel(self) -> bool:
        """Whether the command starts ipykernel. The base class checks the kernel's name, which is not set."""
        return not {"ipykernel", "ipykernel_launcher"}.isdisjoint(self._spec.argv)

    @property
    def kernel_spec(self) -> KernelSpec:
        """The kernel's command."""
        return self._spec

    def format_kernel_cmd(self, extra_arguments: list[str] | None = None) -> list[str]:
        """Return the command that starts the kernel."""
        quiet = ["--IPKernelApp.log_level=50"] if self.ipykernel else []
        command = super().format_kernel_cmd([*(extra_arguments or ()), *quiet])
        return ["/bin/sh", "-c", _GUARDED, "sh", *command]

    @contextlib.contextmanager
    def ending(self, client: Any) -> Iterator[int]:
        """Yield the file descriptor for the kernel's stdin, and shut the kernel down after the block.

        A cancelled job may lose its event loop, and receives the cancellation more than once. So nothing is
        awaited here, and a thread waits for the kernel to exit.
        """
        stdin, life = os.pipe()
        is_stopped, ended = False, threading.Event()
        try:
            yield stdin
        except BaseException as error:
            is_stopped = not isinstance(error, Exception)
            raise
        finally:
            os.close(stdin)
            waiting = threading.Thread(target=self._end, args=(client, life, is_stopped, ended), daemon=True)
            try:
                if is_stopped and self._process is not None:
                    with contextlib.suppress(ProcessLookupError):
                        os.killpg(self._process.pid, signal.SIGINT)
                if client.kc is not None:
                    client.kc.shutdown()
            finally:
                waiting.start()
                while not ended.is_set():
                    with contextlib.suppress(JobCancelled):
                        ended.wait()
            if client.kc is not None:
                client.kc.stop_channels()
            self.context.destroy(linger=0)

    @property
    def _process(self) -> subprocess.Popen[bytes] | None:
        return getattr(self.provisioner, "process", None)

    def _end(self, client: Any, life: int, is_stopped: bool, ended: threading.Event) -> None:
        process = self._process
        try:
            if is_stopped:
                client.save()
            if process is not None:
                process.wait(STOP_SECONDS if is_stopped else EXIT_SECONDS)
        except (DispatchError, subprocess.TimeoutExpired):
            pass  # another worker may have claimed the job by now
        finally:
            os.close(life)  # which kills what is left of its process group
            if process is not None:
                process.wait()
            ended.set()
