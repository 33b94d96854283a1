"""Tell `sigterm_effects` how a job's subprocesses end, and when its handler of SIGTERM runs."""

from __future__ import annotations

import os
import signal
from types import FrameType
from typing import Any

from lakeshore.base.patching import Patches
from lakeshore.worker.patches.wrappers import Function, around
from lakeshore.worker.sigterm_effects import watch


def patch(patches: Patches) -> None:
    """Patch the standard library. `patches` must not be the set that has the patches of `gpus`."""
    if not hasattr(os, "fork"):
        return
    patches.add(lambda: os, "waitpid", around(_waitpid, "os"))
    patches.add(lambda: os, "system", around(_system, "os"), on_top=True)
    patches.add(lambda: os, "kill", around(_kill, "os"))
    patches.add(lambda: signal, "signal", around(_set_handler))
    patches.add(lambda: signal, "getsignal", around(_get_handler))


def _waitpid(original: Function, pid: int, options: int) -> tuple[int, int]:
    found, status = original(pid, options)
    if found and (os.WIFEXITED(status) or os.WIFSIGNALED(status)):
        watch.note_exit(found, os.waitstatus_to_exitcode(status))
    return found, status


def _system(original: Function, command: Any) -> Any:
    status = original(command)
    if status >= 0:
        watch.note_exit(None, os.waitstatus_to_exitcode(status))
    return status


def _kill(original: Function, pid: int, number: int) -> None:
    if number == signal.SIGTERM:
        watch.note_kill(pid)
    original(pid, number)


class _JobsHandler:
    """Stands in for a job's handler of SIGTERM, which may end a loop early or raise an error."""

    def __init__(self, handler: Function) -> None:
        self.handler = handler

    def __call__(self, number: int, frame: FrameType | None) -> None:
        watch.note_handler()
        self.handler(number, frame)


def _as_given(handler: Any) -> Any:
    return handler.handler if type(handler) is _JobsHandler else handler


def _set_handler(original: Function, signalnum: int, handler: Any) -> Any:
    if signalnum == signal.SIGTERM and callable(handler) and handler != watch.handler:
        handler = _JobsHandler(handler)
    return _as_given(original(signalnum, handler))


def _get_handler(original: Function, signalnum: int) -> Any:
    return _as_given(original(signalnum))
