"""Tell `sigterm_effects` how a job's subprocesses end, and when its handler of SIGTERM runs."""

from __future__ import annotations

import functools
import os
import signal
from collections.abc import Callable
from types import FrameType
from typing import Any

from lakeshore.patching import Patches
from lakeshore.worker.sigterm_effects import watch

_Function = Callable[..., Any]


def patch(patches: Patches) -> None:
    """Patch the standard library. `patches` must not be the set that has the patches of `gpus`."""
    patches.add(lambda: os, "waitpid", _waiting)
    patches.add(lambda: os, "system", _running, on_top=True)
    patches.add(lambda: os, "kill", _killing)
    patches.add(lambda: signal, "signal", _setting_handler)
    patches.add(lambda: signal, "getsignal", _getting_handler)


def _waiting(original: _Function) -> _Function:
    @functools.wraps(original)
    def waitpid(pid: int, options: int) -> tuple[int, int]:
        found, status = original(pid, options)
        if found and (os.WIFEXITED(status) or os.WIFSIGNALED(status)):
            watch.note_exit(found, os.waitstatus_to_exitcode(status))
        return found, status

    waitpid.__module__ = "os"  # where pickle finds the replacement
    return waitpid


def _running(original: _Function) -> _Function:
    @functools.wraps(original)
    def system(command: Any) -> Any:
        status = original(command)
        if status >= 0:
            watch.note_exit(None, os.waitstatus_to_exitcode(status))
        return status

    system.__module__ = "os"
    return system


def _killing(original: _Function) -> _Function:
    @functools.wraps(original)
    def kill(pid: int, number: int) -> None:
        if number == signal.SIGTERM:
            watch.note_kill(pid)
        original(pid, number)

    kill.__module__ = "os"
    return kill


class _JobsHandler:
    """Stands in for a job's handler of SIGTERM, which may end a loop early or raise an error."""

    def __init__(self, handler: _Function) -> None:
        self.handler = handler

    def __call__(self, number: int, frame: FrameType | None) -> None:
        watch.note_handler()
        self.handler(number, frame)


def _as_given(handler: Any) -> Any:
    return handler.handler if type(handler) is _JobsHandler else handler


def _setting_handler(original: _Function) -> _Function:
    @functools.wraps(original)
    def set_handler(signalnum: int, handler: Any) -> Any:
        if signalnum == signal.SIGTERM and callable(handler) and handler != watch.handler:
            handler = _JobsHandler(handler)
        return _as_given(original(signalnum, handler))

    return set_handler


def _getting_handler(original: _Function) -> _Function:
    @functools.wraps(original)
    def get_handler(signalnum: int) -> Any:
        return _as_given(original(signalnum))

    return get_handler
