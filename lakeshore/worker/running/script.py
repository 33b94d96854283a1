"""End a submitted call as Python ends a script: wait for its threads, run exit handlers, complete files.

Python's own exit would come too late, since a job's result and files are stored before it. It would also
take longer than a short job, because it frees each object of every library.
"""

from __future__ import annotations

import atexit
import contextlib
import gc
import io
import itertools
import math
import sys
import threading
import time
from collections.abc import Iterable, Iterator
from types import FunctionType, ModuleType
from typing import Any, Final

from lakeshore.analysis.modules import is_own_source
from lakeshore.base.text import first_line, some
from lakeshore.errors import ClaimLost, JobCancelled
from lakeshore.worker.os_process import c_library
from lakeshore.worker.running.state import RunState

AFTER_ERROR_SECONDS: Final = 30.0
"""How long a job that has raised waits for its threads. They may be waiting for what it no longer does."""
_STEP: Final = 0.01
_SILENT_SECONDS: Final = 0.5
_POOLS: Final = "concurrent.futures.thread"
_KEPT_VALUES: Final = "lakeshore.worker.once.values"
_FILE: Final = io.IOBase.__mro__[1]
"""The class in C of all files. Unlike with `io.IOBase`, a test for it runs no code."""


class Script:
    """The end of one job, in a child process.

    Attributes
    ----------
    has_ended : bool
        Whether the exit handlers have run, so that the process must exit.
    """

    def __init__(self) -> None:
        self.has_ended = False
        self._earlier = set(threading.enumerate())
        self._last_module = next(reversed(sys.modules))  # a fork would have to copy the pages of all names
        self._modules: list[Any] = []
        self._files: list[Any] = []  # a collection might finalize a file before what wraps it

    @contextlib.contextmanager
    def awaiting_threads(self, state: RunState) -> Iterator[None]:
        """After the block, wait for the threads that the job has started, unless it has been stopped."""
        try:
            yield
        except (JobCancelled, ClaimLost):
            raise
        except BaseException as error:
            if not state.is_forked():
                self._wait(state, f"has raised {type(error).__name__}", AFTER_ERROR_SECONDS)
            raise
        if not state.is_forked():
            self._wait(state, "has returned", math.inf)

    def _wait(self, state: RunState, ending: str, most_seconds: float) -> None:
        """Wait while the pools still take work, as in a kernel. At Python's exit, they would refuse it."""
        began = time.monotonic()
        if self._working() and "process" not in state.envelope.cfg and not has_kept_values():
            _end_main_thread()
        awaited: threading.Thread | None = None
        try:
            while (working := self._working()) and time.monotonic() < began + most_seconds:
                state.cancel.hold(False)  # interrupts have been waiting since the function ended
                if awaited not in working and time.monotonic() > began + _SILENT_SECONDS:
                    awaited = working[0]
                    state.note(
                        f"the function {ending}, and the job is waiting for {_named(working)}. To stop "
                        f"waiting, run %lakeshore interrupt {state.claimed.id}"
                    )
                time.sleep(_STEP)  # after an interrupted `join`, Python 3.11 takes the thread for ended
        except KeyboardInterrupt:  # the function's result or error stands, and the job counts as interrupted
            pass
        finally:
            state.cancel.hold(True)
        if left := self._working():
            state.note(f"the job ends without waiting for {_named(left)}")

    def _working(self) -> list[threading.Thread]:
        others = self._earlier.union(getattr(sys.modules.get(_KEPT_VALUES), "own_threads", ()))
        threads = [each for each in threading.enumerate() if not (each.daemon or each in others)]
        return [each for each in threads if not _is_idle_in_pool(each)]

    def end(self, modules: Iterable[ModuleType], *, has_failed: bool, is_stopped: bool) -> None:
        """Run the exit handlers and flush all files. A stopped job and kept values postpone the handlers."""
        imported = map(sys.modules.get, self.new_modules())
        self._modules = [*modules, *filter(is_own_source, imported)]
        if not (is_stopped or has_kept_values()):
            self.run_handlers(has_failed=has_failed)
        files = _open_files()
        _call("flush", [] if is_stopped else files)  # only the worker knows of another attempt at them
        self._files = files if is_stopped or self.has_ended else []

    def run_handlers(self, *, has_failed: bool) -> None:
        """Shut down the pools, unless a thread is still working, and run the exit handlers."""
        self.has_ended = True
        has_left_threads = bool(self._working())
        processes = sys.modules.get("multiprocessing.process")
        if processes is not None and (has_failed or has_left_threads):
            for process in processes.active_children():  # an exit handler would wait for them without end
                process.terminate()
        if not has_left_threads:
            for shut_down_pools in threading._threading_atexits[::-1]:  # type: ignore[attr-defined]
                shut_down_pools()
            if _POOLS in sys.modules:  # the job's files may have to be uploaded
                vars(sys.modules[_POOLS])["_shutdown"] = False
        atexit._run_exitfuncs()

    def new_modules(self) -> list[str]:
        """Return the modules that the job has had to import itself."""
        return list(itertools.takewhile(self._last_module.__ne__, reversed(sys.modules)))[::-1]

    def free_objects(self) -> None:
        """Run the finalizers that complete an archive or a database, once nothing needs the job's code."""
        self._files = _open_files()
        for module in reversed(self._modules):
            vars(module).clear()
        gc.collect()
        for each in gc.get_objects():  # those that a library still refers to
            try:
                if type(finalize := getattr(type(each), "__del__", None)) is FunctionType:
                    finalize(each)
            except Exception:  # noqa: BLE001, S112 - Python only prints such an error
                continue
        _call("close", self._files)
        if sys.platform != "win32":
            c_library().fflush(None)  # what C code has printed belongs in the log


def has_kept_values() -> bool:
    """Free the values of `run.once` that jobs no longer use, and return whether others remain."""
    return _KEPT_VALUES in sys.modules and bool(sys.modules[_KEPT_VALUES].free_after_job())


def _end_main_thread() -> None:
    """Let the threads that watch for the end of a script see it. Leave out the rest of Python's shutdown."""
    names = vars(threading)
    without = {
        "_threading_atexits": [],
        "_shutdown_locks": set(),
        "_thread_shutdown": bool,
        "_SHUTTING_DOWN": False,
    }
    saved = {name: names[name] for name in without.keys() & names.keys()}
    names.update({name: without[name] for name in saved})
    try:
        names["_shutdown"]()
    finally:
        names.update(saved)


def _named(threads: list[threading.Thread]) -> str:
    names = [f"`{first_line(each.name, 60)}`" for each in threads]
    return f"the thread{'s' * (len(names) > 1)} {some(names)}"


def _is_idle_in_pool(thread: threading.Thread) -> bool:
    if hasattr(thread, "pending_work_items"):  # it manages a pool of processes, also for joblib
        return not thread.pending_work_items
    frame = sys._current_frames().get(thread.ident or 0)
    if frame is None or (frame.f_globals.get("__name__"), frame.f_code.co_name) != (_POOLS, "_worker"):
        return False
    return bool(frame.f_locals["work_queue"].empty()) and frame.f_locals.get("work_item") is None


def _open_files() -> list[Any]:
    """Return the files that the job has open for writing, with wrappers before what they wrap."""
    files = []
    for file in [each for each in gc.get_objects() if issubclass(type(each), _FILE)]:
        with contextlib.suppress(Exception):  # it is closed, or has no descriptor
            files += [file] if file.writable() and file.fileno() > 2 else []
    layers = (io.RawIOBase, (io.BufferedWriter, io.BufferedRandom), io.BufferedIOBase)
    return sorted(files, key=lambda file: [isinstance(file, layer) for layer in layers])


def _call(method: str, files: list[Any]) -> None:
    for file in files:
        with contextlib.suppress(Exception):  # Python ignores such an error too
            getattr(file, method)()
