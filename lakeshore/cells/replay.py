"""Run the earlier statements that a job of a sweep repeats before its cell."""

from __future__ import annotations

import contextlib
import logging
import os
import pickle
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, cast

from lakeshore.base.own_copy import module_command
from lakeshore.base.patching import Assigned
from lakeshore.cells import generators
from lakeshore.cells.request import Cell, Repeated
from lakeshore.cells.settings import loggers, process_settings
from lakeshore.cells.shell import JobShell
from lakeshore.errors import LakeshoreError
from lakeshore.tracking import accesses
from lakeshore.tracking.accesses import unobserved
from lakeshore.tracking.outside import Outside
from lakeshore.worker import os_process, output

_OUTPUT: Final = frozenset({"write", "show", "display", "output", "clear", "record", "observe", "progress"})


class _Stopped(BaseException):
    """Prevents an effect. Neither the audit hook nor the user's ``except Exception`` catches it."""


class _Muted:
    """A job's sink without its output. A thread that a statement starts may keep it for longer."""

    def __init__(self, sink: output.Sink) -> None:
        vars(self).update(sink=sink, is_muted=True)

    def __getattr__(self, name: str) -> Any:
        return (lambda *_, **__: None) if self.is_muted and name in _OUTPUT else getattr(self.sink, name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self.sink, name, value)


def run_earlier(shell: JobShell, cell: Cell, sink: output.Sink) -> BaseException | None:
    """Run the statements of ``cell["replay"]``. Return the error that one of them raised, or None."""
    replay = cell["replay"]
    namespace = shell.user_ns
    given = {name: namespace[name] for name in replay["temporary"] if name in namespace}
    with _apart_from_the_cell(shell, sink), _discarding(1), _discarding(2):
        for statement in replay["statements"]:
            _set_states(statement["states"])
            before = generators.states()
            error = _run(shell, cell, statement, before)
            if error is not None:
                return error
            labels = statement.get("drawn", ())
            drawn = {
                name: before[name] for name in before if process_settings.generator_label(name) in labels
            }
            if drawn and not repeat_draws(statement["earlier_imports"], statement["code"], drawn):
                sink.write(
                    "stderr",
                    f"lakeshore: {statement['title']} draws random numbers only on its first run, so later "
                    "values may differ from those of Run All. Set the seed after the import\n",
                )
    for name in replay["temporary"]:
        namespace.pop(name, None)
    namespace.update(given)
    _set_states(replay["states"])
    return None


@contextlib.contextmanager
def _apart_from_the_cell(shell: JobShell, sink: output.Sink) -> Iterator[None]:
    """Add no save points in the block, and keep its output out of the cell's log and curves."""
    muted = _Muted(sink)
    rewrite = shell.rewrite
    shell.rewrite = None
    try:
        with Assigned(output.current, cast("output.Sink", muted)):
            yield
    finally:
        shell.rewrite = rewrite
        shell.values = []
        vars(muted)["is_muted"] = False


@contextlib.contextmanager
def _discarding(descriptor: int) -> Iterator[None]:
    """Discard a stream in the block. If `sys.stdout` were replaced, a new log handler would keep that."""
    os_process.flush_streams()
    original = os.dup(descriptor)
    try:
        with Path(os.devnull).open("wb") as nothing:
            os.dup2(nothing.fileno(), descriptor)
        yield
    finally:
        os_process.flush_streams()
        os.dup2(original, descriptor)
        os.close(original)


@contextlib.contextmanager
def _without_logs_outside(*folders: str) -> Iterator[None]:
    """Write no log records to files outside some directories in the block."""

    def reject(_: logging.LogRecord) -> bool:
        return False

    handlers = (each for logger in loggers.by_name().values() for each in logger.handlers)
    with contextlib.ExitStack() as stack:
        for handler in (each for each in handlers if isinstance(each, logging.FileHandler)):
            if not any(map(Path(handler.baseFilename).is_relative_to, folders)):
                handler.addFilter(reject)
                stack.callback(handler.removeFilter, reject)
        yield


def _set_states(states: dict[str, bytes]) -> None:
    for label, state in states.items():
        with contextlib.suppress(ImportError):  # the statements cannot use that library either
            process_settings.put(label, pickle.loads(state))  # noqa: S301 - as trusted as the cell's code


def _stop(effect: str) -> None:
    raise _Stopped(effect)


def _run(shell: JobShell, cell: Cell, statement: Repeated, before: dict[str, Any]) -> BaseException | None:
    """Run a statement, which may do something with this job's value that it did not do in the notebook."""
    shell.compile.next_name = statement["file"]
    shell.compile.flags = cell["flags"]
    shell.execution_count = statement["count"]
    with contextlib.ExitStack() as stack:
        if not cell["replay"]["repeats_effects"]:
            outside = Outside(_stop, str(Path.cwd()), cell["folder"])
            stack.enter_context(accesses.watching_events(outside.on_event))
            stack.enter_context(accesses.watching(outside.on_access))
            stack.enter_context(_without_logs_outside(str(Path.cwd()), cell["folder"]))
        result = shell.run_cell(statement["code"], silent=True)
    error: BaseException | None = result.error_before_exec or result.error_in_exec
    if isinstance(error, FileExistsError) and statement["only_makes_folders"]:
        shell.traceback = []
        return None
    if isinstance(error, _Stopped):
        shell.traceback = []
        return LakeshoreError(
            f"{statement['title']} was stopped, because it {error}. To let each job of the sweep do that, "
            "move the statement into the swept cell."
        )
    after = generators.states()
    used = {process_settings.generator_label(name) for name in before if before[name] != after.get(name)}
    if error is None and used.intersection(statement["unused"]):
        return LakeshoreError(
            f"{statement['title']} draws random numbers with this job's value, but not with the notebook's, "
            "so later values would differ from those of Run All. Run the notebook with this job's value, "
            "and start the sweep again."
        )
    return error


# Give the random generators the states that an import would leave if it ran for the first time. Some modules
# draw numbers when they are imported, but a worker's process may have them already.


def repeat_draws(earlier: list[str], code: str, states: dict[str, Any]) -> bool:
    """Run an import in a new process, after `earlier` ones and from `states`. Return whether it worked."""
    with unobserved(), tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "states")
        file.write_bytes(pickle.dumps((sys.path, earlier, code, states)))
        done = subprocess.run([*module_command(__name__), file], check=False)  # noqa: S603 - this module
        if done.returncode == 0:
            generators.restore(pickle.loads(file.read_bytes()))  # noqa: S301 - from `_serve`
    return done.returncode == 0


def _serve(file: Path) -> None:
    sys.path[:], earlier, code, states = pickle.loads(file.read_bytes())  # noqa: S301 - from `repeat_draws`
    for statement in (*earlier, *(f"import {name}" for name in states)):
        with contextlib.suppress(Exception):  # the worker need not have all of the notebook's packages
            exec(statement, {})  # noqa: S102 - the notebook's code
    generators.restore(states)
    exec(code, {})  # noqa: S102 - the notebook's code
    file.write_bytes(pickle.dumps({name: generators.states()[name] for name in states}))


if __name__ == "__main__":
    _serve(Path(sys.argv.pop()))
