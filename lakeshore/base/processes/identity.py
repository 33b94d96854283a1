"""Tell a process from all others, and whether it still runs.

Boot ids, namespaces and start marks are stored, and other releases compare them. Their form must not change.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import os
import subprocess
import sys
import time
import zlib
from pathlib import Path
from typing import Final

CLOCK_SLACK: Final = 5.0
"""The maximum difference, in seconds, between two readings of a process's start time."""
_TOKEN: Final = os.urandom(6).hex()


def this_process() -> str:
    """Return a token that differs between any two processes, also on different machines."""
    return f"{_TOKEN}-{os.getpid()}"


def boot_id() -> str:
    """Return an id of the machine's current boot, which is the same in all processes."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text("ascii").strip()
    except OSError:
        return _darwin_boot_id() if sys.platform == "darwin" else "one"


def _darwin_boot_id() -> str:
    import ctypes

    size = ctypes.c_size_t(64)
    buffer = ctypes.create_string_buffer(size.value)
    libc = ctypes.CDLL(None)
    if libc.sysctlbyname(b"kern.bootsessionuuid", buffer, ctypes.byref(size), None, 0) != 0:
        return "one"
    return buffer.value.decode("ascii", "replace")


@functools.cache
def pid_namespace() -> str:
    """Return a hash of this process's pid namespace. Machines and containers may share a hostname."""
    namespace = 0  # on systems without pid namespaces
    with contextlib.suppress(OSError):
        namespace = os.stat("/proc/self/ns/pid").st_ino  # noqa: PTH116 - the link does not point to a path
    return f"{zlib.crc32(f'{boot_id()} {namespace}'.encode()) & 0xFFFF:04x}"


def start_mark(pid: int) -> str | None:
    """Return a value that differs between two processes with this pid, or None if none is running.

    Unlike the start time in `inspect`, it does not change when the clock is set.
    """
    try:
        if exists(pid):
            return _stat(pid)[19] if Path("/proc/self/stat").exists() else str(inspect(pid)[1])
    except (FileNotFoundError, ProcessLookupError):
        pass
    return None


def unique_name(pid: int) -> str:
    """Return a text that no other process has, not even a later one with the same id."""
    if sys.platform == "linux":
        return f"{pid} {start_mark(pid)}"
    import psutil  # `start_mark` would run a program

    return f"{pid} {psutil.Process(pid).create_time()}"


def exists(pid: int) -> bool:
    """Return whether a process with this pid is running. A zombie process counts as exited."""
    if sys.platform == "win32":  # where signal 0 is Ctrl-C
        return bool(importlib.import_module("psutil").pid_exists(pid))
    with contextlib.suppress(PermissionError):
        try:
            os.kill(pid, 0)
        except ProcessLookupError:
            return False
    with contextlib.suppress(OSError):
        return _stat(pid)[0] != "Z"
    from lakeshore.base.processes import tree  # Linux does not need psutil

    return not tree.is_zombie(pid)  # on macOS, `kill` also succeeds for a zombie


def has_ended(pid: int, seen_at: float) -> bool:
    """Return whether the local process that had this pid at the time `seen_at` has exited."""
    if not exists(pid):
        return True
    with contextlib.suppress(OSError, ValueError):
        return inspect(pid)[1] > seen_at + CLOCK_SLACK  # the pid has been reused
    return False


def has_begun_to_exit(pid: int) -> bool:
    """Return whether a process is exiting or gone. It loses its command line before it is a zombie."""
    try:
        import psutil

        return not psutil.Process(pid).cmdline()
    except Exception:  # noqa: BLE001 - it is gone, or this is the id of a group, or Python is exiting
        return True


def _stat(pid: int) -> list[str]:
    """Return the fields of Linux's ``/proc/PID/stat`` after the name, which is in parentheses."""
    return Path(f"/proc/{pid}/stat").read_text("utf-8", "surrogateescape").rpartition(")")[2].split()


def inspect(pid: int) -> tuple[int, float, list[str]]:
    """Return a process's user id, its start time in Unix seconds, and its command line."""
    folder = Path(f"/proc/{pid}")
    if sys.platform != "win32" and folder.exists():
        command = folder.joinpath("cmdline").read_bytes().decode("utf-8", "surrogateescape").split("\0")
        uptime = time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
        started_at = time.time() - uptime + int(_stat(pid)[19]) / os.sysconf("SC_CLK_TCK")
        return folder.stat().st_uid, started_at, command
    import calendar  # Linux does not need it

    # On macOS, psutil 7 shifts a start time once the clock is set, so a running worker would seem to be new.
    fields = subprocess.run(  # noqa: S603 - a fixed command and a number
        ["/bin/ps", "-ww", "-o", "uid=,lstart=,command=", "-p", str(pid)],
        capture_output=True,
        text=True,
        check=False,
        env={"LC_ALL": "C", "TZ": "UTC0"},
    ).stdout.split()
    if len(fields) < 7:
        raise ProcessLookupError(pid)
    started_at = calendar.timegm(time.strptime(" ".join(fields[1:6]), "%a %b %d %H:%M:%S %Y"))
    return int(fields[0]), float(started_at), fields[6:]
