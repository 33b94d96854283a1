"""Measures the resource use of a process and its descendants."""

from __future__ import annotations

import os
import re
import time
from pathlib import Path
from typing import Final

import psutil

from lakeshore.base.processes import tree
from lakeshore.metrics.memory import memory_limit
from lakeshore.metrics.nvidia import gpu_use
from lakeshore.metrics.usage import Usage

MEASURE_EVERY: Final = (1.0, 10.0)
"""The seconds between two measurements: at first, and in a long job."""
_MEASUREMENTS_PER_AGE: Final = 60
_PAUSE_PER_COST: Final = 400
"""Measuring takes at most a quarter of a percent of a core, even with many large processes."""
_LONGEST_PAUSE: Final = 60.0
_HIGH_WATER: Final = re.compile(r"^VmHWM:\s+(\d+) kB", re.MULTILINE)


class Meter:
    """Measures one job. The first measurement only sets the starting point.

    Parameters
    ----------
    is_shared : bool
        Whether the process also does other work.
    is_new : bool
        Whether the process has run no other job, so that its highest memory use so far is this job's.

    Attributes
    ----------
    due_at : float
        The `time.monotonic` time of the next measurement.
    usage : Usage or None
        The last result.
    """

    def __init__(self, pid: int, *, is_shared: bool, is_new: bool) -> None:
        self._pid = pid
        self._is_shared = is_shared
        self._began_at = self.due_at = time.monotonic()
        self._before: tuple[float, float] | None = None  # the time and the processor seconds
        self._earlier_high_water = 0 if is_new else self._high_water()
        self._limit = memory_limit()
        self._peak = self._gpu_peak = 0
        self.usage: Usage | None = None

    def measure(self) -> Usage | None:
        """Return the current use, or None if this is the first call or the process has exited."""
        now = time.monotonic()
        began = time.thread_time()
        usage = None
        with tree.UNLESS_UNREADABLE:
            usage = self._read(now)
        shortest, longest = MEASURE_EVERY
        pause = min(longest, max(shortest, (now - self._began_at) / _MEASUREMENTS_PER_AGE))
        if usage is not None:  # the first call also loads libraries
            self.usage = usage
            cost = time.thread_time() - began
            pause = max(pause, min(_LONGEST_PAUSE, cost * _PAUSE_PER_COST))
        self.due_at = now + pause
        return usage

    def _read(self, now: float) -> Usage | None:
        root = psutil.Process(self._pid)
        seconds = _processor_seconds(root)
        memory = root.memory_info().rss
        if not memory:  # it is exiting
            return None
        descendants = tree.descendants(self._pid) if _may_have_children(self._pid) else []
        if descendants:
            memory = _proportional_bytes(root)
        for process in descendants:
            with tree.UNLESS_UNREADABLE:
                seconds += _processor_seconds(process)
                memory += _proportional_bytes(process)
        self._peak = max(self._peak, memory)
        high_water = self._high_water()  # it also catches a peak between two measurements
        if high_water > self._earlier_high_water:
            self._peak = max(self._peak, high_water)
        gpu = gpu_use([self._pid, *(process.pid for process in descendants)])
        if gpu is not None:
            self._gpu_peak = max(self._gpu_peak, gpu.memory_bytes)

        before = self._before
        self._before = (now, seconds)
        if before is None:
            return None
        measured_at, seconds_before = before
        if now <= measured_at:
            return None
        usage = Usage(
            cpu=round(100 * max(0.0, seconds - seconds_before) / (now - measured_at), 1),
            memory_bytes=memory,
            peak_memory_bytes=self._peak,
            memory_limit_bytes=self._limit,
            is_shared=self._is_shared,
            peak_gpu_memory_bytes=self._gpu_peak or None,
        )
        if gpu is None:
            return usage
        return usage._replace(
            gpu=gpu.percent, gpu_memory_bytes=gpu.memory_bytes, gpu_limit_bytes=gpu.limit_bytes
        )

    def _high_water(self) -> int:
        """Return the most memory that the process has ever used, or 0 on systems other than Linux."""
        try:
            found = _HIGH_WATER.search(Path(f"/proc/{self._pid}/status").read_text(errors="replace"))
        except OSError:
            return 0
        return 1024 * int(found[1]) if found else 0


def _processor_seconds(process: psutil.Process) -> float:
    """Return the processor time of a process and of its children that have exited."""
    times = process.cpu_times()
    return float(times.user + times.system + times.children_user + times.children_system)


def _may_have_children(pid: int) -> bool:
    """Return False if Linux lists no children, which saves psutil's scan of all processes."""
    try:
        if pid == os.getpid() and psutil.LINUX:  # one call, instead of a file for each of a kernel's threads
            os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            return True
        return any((task / "children").read_bytes() for task in Path(f"/proc/{pid}/task").iterdir())
    except ChildProcessError:
        return False
    except OSError:
        return True


def _proportional_bytes(process: psutil.Process) -> int:
    """Return a process's memory with only its share of shared pages, which forked processes have many of."""
    if psutil.LINUX:
        with tree.UNLESS_UNREADABLE:
            return int(process.memory_full_info().pss)
    return int(process.memory_info().rss)
