"""Rebuild the variables that finished work leaves behind. They have no state, so they are no loss."""

from __future__ import annotations

import _thread
import gc
import io
import multiprocessing.connection
import multiprocessing.pool
import subprocess
import threading
from dataclasses import dataclass
from typing import Any, Final

from lakeshore.cells import rebuild
from lakeshore.cells.clients.idle import ended_executor
from lakeshore.cells.pickling.reductions import Reduction, by_attributes
from lakeshore.cells.resume.aspects import Aspect, Rebuild

_OF_THREADS: Final = vars(threading.Thread(name="example")).keys() - {"_name", "_daemonic"}
_OF_PROCESSES: Final = frozenset({"_config", "_parent_pid", "_sentinel"})


class Leftovers(Aspect):
    """Pools, threads and processes that have ended, and free locks."""

    def reduce(self, obj: Any) -> Rebuild | Reduction | None:
        """Return how to make an object that is equally unused."""
        kind = type(obj)
        if kind is _thread.LockType and not obj.locked():
            return Rebuild(rebuild.lock, (False,))
        if kind in (multiprocessing.pool.Pool, multiprocessing.pool.ThreadPool) and obj._state != "RUN":
            return Rebuild(_ended_pool, (kind,))
        if issubclass(kind, threading.Thread) and obj.ident is not None and not obj.is_alive():
            own = {name: value for name, value in vars(obj).items() if name not in _OF_THREADS}
            return Rebuild(_ended_thread, (kind,), set_state=rebuild.set_attributes, state=own)
        if issubclass(kind, multiprocessing.process.BaseProcess) and (
            obj._closed or obj.exitcode is not None
        ):
            own = {name: value for name, value in vars(obj).items() if name not in _OF_PROCESSES}
            own["_popen"] = None if obj._closed else _Exit(obj.pid, obj.exitcode)
            return Rebuild(_new_process, (kind, obj.daemon), set_state=rebuild.set_attributes, state=own)
        if kind is subprocess.Popen and obj.returncode is not None:
            drained = {
                name: io.StringIO() if obj.text_mode else io.BytesIO()
                for name in ("stdout", "stderr")
                if _is_drained(getattr(obj, name))
            }
            return by_attributes(obj, {"stdin": None, "_fileobj2output": {}, **drained})
        return None


def _is_drained(pipe: Any) -> bool:
    """Return whether an open pipe has ended, and all of it has been read. This consumes nothing."""
    import fcntl
    import termios

    if pipe is None or pipe.closed or not multiprocessing.connection.wait([pipe], timeout=0):
        return False
    binary = getattr(pipe, "buffer", pipe)
    has_bytes = any(fcntl.ioctl(pipe, termios.FIONREAD, bytes(4))) or getattr(binary, "peek", bytes)()
    has_lines = any(type(part) is str and "\n" in part for part in gc.get_referents(pipe))
    return not has_bytes and not has_lines


@dataclass
class _Exit:
    """Takes the place of the handle of a process that has ended."""

    pid: int
    returncode: int

    def poll(self, timeout: float | None = None) -> int:
        return self.returncode

    wait = terminate = kill = close = poll


def _new_process(kind: type, is_daemon: bool) -> Any:
    process = multiprocessing.Process(name="ended", daemon=is_daemon)
    process.__class__ = kind
    return process


def _ended_thread(kind: type) -> Any:
    thread = threading.Thread(name="ended")
    thread.start()
    thread.join()
    thread.__class__ = kind
    return thread


def _ended_executor(kind: Any) -> Any:
    """Load a pool from the save of an earlier release."""
    return ended_executor(kind)


def _ended_pool(kind: type) -> Any:
    pool = multiprocessing.pool.ThreadPool(1)  # it needs no fork
    pool.terminate()
    pool.__class__ = kind
    return pool
