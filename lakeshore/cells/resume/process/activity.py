"""Refuse to save a cell while something that it has started is still running beside it."""

from __future__ import annotations

import contextlib
import functools
import multiprocessing.process
import signal
import subprocess
import sys
import threading
import traceback
import weakref
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any, Final

from lakeshore.analysis.modules import is_standard_or_ours, is_users_module
from lakeshore.base.integrations import libraries, registry
from lakeshore.base.integrations.facts import Trait
from lakeshore.base.patching import Patches
from lakeshore.cells.resume.aspects import Aspect, Session
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.resume.process.user_code import ignoring_errors, is_users

_OURS: Final = "lakeshore."
_FORWARDING: Final = (
    "lakeshore.cells.resume.features",
    "lakeshore.cells.resume.journal.pools",
    "lakeshore.functions.body",
    "lakeshore.worker.patches.",
    __name__,
)
"""Our modules that wrap the functions which start threads and processes."""
_OF_A_KERNEL: Final = ("ipykernel.", "lakeshore.cell_jobs.", "lakeshore.kernel.", "lakeshore.notebook.")
_FIX: Final = "which cannot be saved. Wait for it within one iteration, or use `run.checkpoint`"
_TIMERS: Final = ("ITIMER_REAL", "ITIMER_VIRTUAL", "ITIMER_PROF")


class Activity(Aspect):
    """The threads, processes, tasks, timers and signal handlers of the user's code.

    Those that a library starts for itself, such as the workers of a `DataLoader`, are its own concern.
    """

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self._started: weakref.WeakSet[Any] = weakref.WeakSet()
        self._tolerated: weakref.WeakSet[Any] = weakref.WeakSet()

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Record the threads and processes that the user's code creates."""
        with Patches() as patches:
            patches.add(lambda: threading.Thread, "__init__", self._recording)
            patches.add(lambda: multiprocessing.process.BaseProcess, "__init__", self._recording)
            patches.add(lambda: subprocess.Popen, "_execute_child", self._recording)
            yield

    def _recording(self, method: Callable[..., None]) -> Callable[..., None]:
        @functools.wraps(method)
        def record(obj: object, /, *args: Any, **kwargs: Any) -> None:
            method(obj, *args, **kwargs)
            # Python keeps each of them alive while it runs, even without a variable.
            if is_users_call(sys._getframe()) and not _is_awaited():
                with contextlib.suppress(TypeError):  # a subclass may be unhashable
                    self._started.add(obj)

        return record

    def running(self) -> dict[object, str]:
        """Describe each of the user's threads, processes and tasks that is running."""
        described = {started: _still_running(started) for started in list(self._started)}
        described |= dict.fromkeys(_other_tasks(), "an asyncio task")
        return {started: what for started, what in described.items() if what is not None}

    def tolerate_running(self) -> None:
        """Let nothing that is running by now prevent a snapshot."""
        self._tolerated = weakref.WeakSet(self.running())

    def objects(self) -> dict[int, Any]:
        """Return the user's signal handlers."""
        for started, what in self.running().items():
            if started not in self._tolerated:
                raise Obstacle(f"the cell has started {what}, {_FIX}")
        if any(signal.getitimer(getattr(signal, name))[0] for name in _TIMERS if hasattr(signal, name)):
            raise Obstacle("the cell has set an alarm, which cannot be saved. Use `--timeout` instead")
        handlers = {int(number): signal.getsignal(number) for number in signal.valid_signals()}
        return {number: handler for number, handler in handlers.items() if is_users(handler)}

    def restore(self, objects: dict[int, Any]) -> None:
        """Install the user's signal handlers."""
        for number, handler in objects.items():
            signal.signal(number, handler)


def _is_awaited() -> bool:
    """Return whether the running call returns only after its program, which thus runs beside nothing."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    return any(
        each.f_globals is vars(subprocess) and each.f_code.co_name in ("run", "call") for each in frames
    )


def is_users_call(frame: FrameType | None, through: Trait | None = None) -> bool:
    """Return whether the user's code has made a call, either itself or through the standard library.

    The libraries that have the trait `through` count as a part of that.
    """
    while frame is not None:
        module = str(frame.f_globals.get("__name__"))
        if module.startswith(_OURS) and not module.startswith(_FORWARDING):
            return False
        if not is_standard_or_ours(module) and not (through and registry.has_trait(module, through)):
            return is_users_module(module)
        frame = frame.f_back
    return False


def _still_running(started: Any) -> str | None:
    """Describe a thread or a process, or return None if it is not running."""
    with ignoring_errors():  # it was closed, or it is a parent's
        if isinstance(started, subprocess.Popen):  # its arguments may contain a secret
            return "another program" if started.poll() is None else None
        if not started.is_alive():
            return None
        if not isinstance(started, threading.Thread):
            return f"the process `{started.name}`"
        return None if _is_idle_in_pool(started) else f"the thread `{started.name}`"
    return None


def _is_idle_in_pool(thread: threading.Thread) -> bool:
    frame = sys._current_frames()[thread.ident or 0]
    return (frame.f_globals.get("__name__"), frame.f_code.co_name) == ("concurrent.futures.thread", "_worker")


def _other_tasks() -> list[Any]:
    asyncio = libraries.loaded("asyncio")
    with ignoring_errors():  # no event loop is running
        return [task for task in asyncio.all_tasks() - {asyncio.current_task()} if not _is_kernels(task)]
    return []


def _is_kernels(task: Any) -> bool:
    frame = getattr(task.get_coro(), "cr_frame", None)
    return frame is not None and str(frame.f_globals.get("__name__")).startswith(_OF_A_KERNEL)
