"""The operating-system process that jobs run in: how forks are handled, and what is restored after a job.

A process that a job forks must not act as a second worker. It reports nothing, never calls the plane, and
exits when the job function returns.
"""

from __future__ import annotations

import contextlib
import faulthandler
import functools
import logging
import os
import signal
import sys
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final, NoReturn

from lakeshore.base import posix

ProcessToken = tuple[int, int]
"""The identity of a process, as returned by `process_token`."""

NOTEBOOK_FOLDERS: Final = "notebooks"
"""The directory in the root of an agent's worker that has a counterpart of each notebook's directory."""

_KEPT_BYTES: Final = 64 * 1024 * 1024
_M_TRIM_THRESHOLD: Final = -1
_M_MMAP_THRESHOLD: Final = -3
_mask = threading.local()
_forks = 0


@functools.cache
def c_library() -> Any:
    """Return the C functions that this process has loaded, on a POSIX system."""
    import ctypes

    return ctypes.CDLL(None)


def reuse_memory() -> None:
    """On glibc, let this process keep up to 64 MiB of freed memory for reuse.

    By default glibc does this only after it has freed a block of 32 MiB. Until then, each 1 MiB value returns
    its memory to the system, and the next value has to fault it in page by page.
    """
    with contextlib.suppress(AttributeError, TypeError):  # macOS and Windows
        mallopt = c_library().mallopt
        mallopt(_M_MMAP_THRESHOLD, _KEPT_BYTES // 2)
        mallopt(_M_TRIM_THRESHOLD, _KEPT_BYTES)


def process_token() -> ProcessToken:
    """Return a value that distinguishes this process from the processes that it forks.

    The process id alone is not enough, because it can repeat in another PID namespace. The fork count alone
    is not enough either, because C code can fork without running Python's hooks.
    """
    return os.getpid(), _forks


def exit_if_forked(process: ProcessToken, error: BaseException | None = None) -> None:
    """Do nothing in the given process. In any other process, exit by calling `end`."""
    if process_token() != process:
        end(error)


def end(error: BaseException | None) -> NoReturn:
    """Exit like a script that returned or raised `error`, but without running exit handlers.

    The exit handlers belong to the worker that this process was forked from.
    """
    code = 1
    try:
        code = _exit_code(error)
        for stream in (sys.stdout, sys.stderr):
            if stream is not None:
                stream.flush()
    finally:
        os._exit(code)  # even if flushing failed


def size_of_libraries() -> bytes | None:
    """Return a value that changes whenever this process loads a shared library, or None without Linux."""
    with contextlib.suppress(OSError, IndexError), posix.opened("/proc/self/status", os.O_RDONLY) as file:
        return os.read(file, 8192).split(b"VmLib:")[1].split()[0]
    return None


def exit_after_script(own_libraries: bytes | None) -> NoReturn:
    """Exit through C's handlers, which complete Fortran's files, unless only our libraries would have any."""
    if sys.platform != "win32" and (own_libraries is None or size_of_libraries() != own_libraries):
        import ctypes

        ctypes.pythonapi.exit(0)  # it keeps the GIL, so that no thread meets a destroyed library
    os._exit(0)


def _exit_code(error: BaseException | None) -> int:
    from lakeshore.worker.outcome import user_traceback  # a new worker starts its child without it

    if error is None:
        return 0
    if isinstance(error, SystemExit):
        if error.code is None or isinstance(error.code, int):
            return (error.code or 0) & 0xFF
        sys.stderr.write(f"{error.code}\n")
        return 1
    sys.stderr.write(user_traceback(error) or f"{type(error).__name__}\n")
    return 128 + signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1


def print_stack_on_crash() -> None:
    """Make a fatal signal, such as SIGSEGV, write the Python stack to the standard error."""
    if sys.version_info >= (3, 14):  # the C stack would push the last output out of the error message
        faulthandler.enable(all_threads=False, c_stack=False)
    else:
        faulthandler.enable(all_threads=False)


def end_by_default() -> None:
    """Restore the default SIGTERM action in every process that this one forks later.

    The signal is blocked during the fork, because Python loses a signal that reaches the child before the
    child's fork hooks have run.
    """
    if hasattr(os, "fork"):
        os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_reset)


def kill_on_hang_up(pipe: int, target: int) -> None:
    """Send SIGKILL to `target`, as `os.kill` does, once the other end of a pipe without data is closed.

    Polling a pipe that has other uses fails on macOS, which watches nothing for an empty mask, and stops
    watching for POLLHUP after the first byte (``poll_nocancel`` in XNU's bsd/kern/sys_generic.c).
    """
    os.set_inheritable(pipe, False)

    def watch() -> None:
        if sys.platform == "win32":
            from lakeshore.worker.children.windows import raise_signals

            raise_signals(pipe)
        os.read(pipe, 1)
        os.kill(target, posix.SIGKILL)

    threading.Thread(target=watch, name="lakeshore-life", daemon=True).start()


def _count() -> None:
    global _forks
    _forks += 1


posix.after_fork(_count)


def _block() -> None:
    _mask.before = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])


def _unblock() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _mask.before)


def _reset() -> None:
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    _unblock()


def _encoded_environ() -> Mapping[Any, Any]:
    """Return the undecoded variables behind `os.environ`. Decoding them takes longer than a short job."""
    return getattr(os.environ, "_data", os.environ)  # a job may have replaced it with a dict


class ProcessState:
    """A snapshot of the environment, umask and recursion limit, to restore after each job.

    Parameters
    ----------
    environ : bool
        Whether to include the environment. This is safe only if no other thread can be changing it.
    """

    def __init__(self, *, environ: bool) -> None:
        self._environ = dict(os.environ) if environ else None
        self._encoded = dict(_encoded_environ()) if environ else None
        self._umask = os.umask(0o077)
        os.umask(self._umask)
        self._recursion = sys.getrecursionlimit()

    def put_back(self) -> None:
        """Restore the snapshot."""
        os.umask(self._umask)
        if sys.getrecursionlimit() != self._recursion:
            with contextlib.suppress(RecursionError):  # the current stack is deeper than the old limit
                sys.setrecursionlimit(self._recursion)
        kept = self._environ
        if kept is not None and _encoded_environ() != self._encoded:
            for name in os.environ.keys() - kept.keys():
                del os.environ[name]
            os.environ.update(kept)


_log = logging.getLogger("lakeshore.worker")


def owns_the_process() -> bool:
    """Return whether this is the main thread of a process that is not an IPython kernel or shell."""
    return threading.current_thread() is threading.main_thread() and shell() is None


def enter_hosted_folder(origin: Mapping[str, Any], root: Path) -> None:
    """Change to the directory of a job on the host of an agent, or raise `OSError`.

    Without ``--cd``, the notebook's whole path is repeated under the root, so that ``../data`` works too.
    """
    if origin["directory"] is not None:
        os.chdir(os.path.expanduser(origin["directory"]))  # noqa: PTH111 - it raises no error
    elif origin.get("folder"):
        folder = root.joinpath(NOTEBOOK_FOLDERS, *Path(origin["folder"]).parts[1:])
        folder.mkdir(parents=True, exist_ok=True)
        os.chdir(folder)


def shell() -> Any:
    """Return this process's IPython shell (in a kernel or a terminal), or None if there is none."""
    module = sys.modules.get("IPython.core.interactiveshell")
    try:
        kind = getattr(module, "InteractiveShell", None)
    except Exception:  # noqa: BLE001 - a stub in its place may raise anything
        return None
    return kind.instance() if kind is not None and kind.initialized() else None


def flush_streams() -> None:
    """Flush `sys.stdout` and `sys.stderr`."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError, AttributeError):  # the job closed or replaced it
            stream.flush()


def tee_to(stream: Any) -> Callable[[str], object]:
    """Return a function that writes a copy of the jobs' output to `stream`."""
    stream = getattr(stream, "original", stream)  # an OutputStream would write to the job's log

    def tee(text: str) -> None:
        try:
            stream.write(text)
            stream.flush()
        except (OSError, ValueError) as exc:
            _log.debug("could not write to stderr: %s", exc)

    return tee
