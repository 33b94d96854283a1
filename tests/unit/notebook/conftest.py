"""An in-process IPython shell with the extension loaded and an in-memory default plane."""

from __future__ import annotations

import atexit
import builtins
import gc
import signal
import sys
import threading
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pytest
from IPython.core.interactiveshell import InteractiveShell
from IPython.utils.capture import capture_output
from traitlets.config import Config

from lakeshore import Dispatch, SyncQueue, run_worker
from lakeshore.base.integrations import registry
from lakeshore.cells import generators
from lakeshore.cells.settings import process_settings
from lakeshore.notebook import planes
from lakeshore.planes.default import set_default_plane


@dataclass
class Cell:
    """The outcome of running a cell. `out` also contains the text of its displays."""

    value: Any
    error: BaseException | None
    out: str
    err: str


class Notebook:
    """Runs cells, which submit their jobs to `plane`."""

    def __init__(self, shell: InteractiveShell, plane: Dispatch) -> None:
        self.shell, self.plane, self.names = shell, plane, shell.user_ns

    def run(self, text: str) -> Cell:
        """Run a cell, and return any error instead of raising it."""
        with capture_output() as captured:
            result = self.shell.run_cell(text, store_history=True)
        error = result.error_before_exec or result.error_in_exec
        shown = "".join(f"{output.data.get('text/plain', '')}\n" for output in captured.outputs)
        return Cell(result.result, error, captured.stdout + shown, captured.stderr)

    def __call__(self, text: str) -> Any:
        """Run a cell that must succeed, and return its value."""
        cell = self.run(text)
        if cell.error is not None:
            raise cell.error
        return cell.value

    def refused(self, text: str) -> str:
        """Run a cell that must be rejected without storing a job, and return its output."""
        before = len(self.plane.invocations())
        cell = self.run(text)
        assert cell.error is not None, f"the cell was accepted: {text}"
        assert len(self.plane.invocations()) == before, "a rejected cell stored a job"
        return cell.err + cell.out

    def drain(self, queue: str = "gpu") -> int:
        """Run the queued jobs in this thread, and return how many ran."""
        count = 0
        while n := run_worker(SyncQueue(queue, dispatch=self.plane), once=True, retries=0):
            count += n
        return count

    def result(self, id: str, queue: str = "gpu") -> Any:
        """Run the queued jobs and return the result of one of them."""
        self.drain(queue)
        return SyncQueue(queue, dispatch=self.plane).result(id, timeout=0)


@contextmanager
def interrupt_inside(*functions: str) -> Iterator[None]:
    """Send SIGINT to the current thread as soon as it is inside a function with one of these qualnames."""
    target, done = threading.get_ident(), threading.Event()

    def watch() -> None:
        while not done.wait(0.005):
            stack = traceback.walk_stack(sys._current_frames()[target])
            if any(frame.f_code.co_qualname in functions for frame, _ in stack):
                signal.pthread_kill(target, signal.SIGINT)
                return

    thread = threading.Thread(target=watch)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()


@pytest.fixture
def bare_shell(monkeypatch: pytest.MonkeyPatch) -> Iterator[InteractiveShell]:
    """A shell without the extension."""
    # Other tests have imported many large libraries. Each job would import them, to apply their settings.
    only_numpy = SimpleNamespace(**vars(registry) | {"imported": lambda: {"numpy"} & sys.modules.keys()})
    monkeypatch.setattr(process_settings, "registry", only_numpy)
    monkeypatch.setattr(generators, "registry", only_numpy)
    monkeypatch.setenv("LAKESHORE_PRELOAD", "0")
    InteractiveShell.clear_instance()
    # IPython keeps much of each earlier shell alive, and a worker collects garbage after its first job.
    gc.collect()
    gc.freeze()
    builtins_before = set(vars(builtins))
    config = Config()
    config.HistoryManager.enabled = False
    config.InteractiveShell.colors = "nocolor"
    shell = InteractiveShell.instance(config=config)
    yield shell
    InteractiveShell.clear_instance()
    for name in set(vars(builtins)) - builtins_before:  # such as `display`, which needs a shell
        delattr(builtins, name)
    # Otherwise each of hundreds of shells runs a full garbage collection at exit, which takes minutes.
    atexit.unregister(shell.atexit_operations)


@pytest.fixture
def nb(bare_shell: InteractiveShell) -> Iterator[Notebook]:
    """A notebook with the extension loaded."""
    plane = Dispatch(":memory:")
    set_default_plane(plane)
    bare_shell.run_line_magic("load_ext", "lakeshore")
    yield Notebook(bare_shell, plane)
    bare_shell.run_line_magic("unload_ext", "lakeshore")
    for named in planes.named_planes():
        named.close()
    planes._named.clear()
    set_default_plane(None)
    plane.close()
