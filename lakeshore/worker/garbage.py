"""Frees a finished job's memory before the next job starts.

Copied classes and functions form reference cycles with their globals, as do many models. A full collection
takes a tenth of a second beside a large library, so a small job gets only a collection of young objects.
"""

from __future__ import annotations

import contextlib
import gc
import mmap
import os
import time
from typing import Final

from lakeshore.base import posix
from lakeshore.base.gpus import has_opened_gpu
from lakeshore.worker.children import gpu_use

_SMALL_SECONDS: Final = 0.005
"""A shorter job cannot have filled much memory."""
_GROWTH_BYTES: Final = 16 * 1024 * 1024
_TIME_SHARE: Final = 0.02
"""The share of the jobs' time that collections may take even if no memory seems to be at stake."""


class Collector:
    """Decides how much to collect after each job of one slot."""

    def __init__(self) -> None:
        self._cost_seconds = 0.02  # that of the last full collection
        self._job_seconds = 0.0  # since then
        self._least_bytes = 0
        self._has_remains = False  # whether the last collection has left a job's growth

    def before_job(self) -> None:
        """Collect what the last collection has missed, and measure the memory before the first job."""
        # Another thread may have held the last job's objects for a moment, or may have been collecting.
        if self._has_remains:
            self._has_remains = False
            gc.collect()
            self._least_bytes = 0
        if not self._least_bytes:
            self._least_bytes = _resident_bytes()

    def after_job(self, seconds: float, *, has_cycles: bool) -> None:
        """Collect after a job that has taken so long. The caller must hold none of the job's objects."""
        self._job_seconds += seconds
        is_small = seconds < _SMALL_SECONDS
        if has_cycles:
            gc.collect(0 if is_small else 1)
        if is_small:
            return
        is_affordable = self._job_seconds * _TIME_SHARE >= self._cost_seconds
        if is_affordable or self._has_grown() or (has_cycles and _uses_gpu()):
            began = time.monotonic()
            gc.collect()
            self._cost_seconds = time.monotonic() - began
            self._job_seconds = 0.0
            self._has_remains = has_cycles and self._has_grown()
            self._least_bytes = _resident_bytes()

    def _has_grown(self) -> bool:
        now_bytes = _resident_bytes()
        self._least_bytes = min(self._least_bytes, now_bytes)
        return now_bytes - self._least_bytes >= _GROWTH_BYTES


def _uses_gpu() -> bool:
    # `is_used_here` would also count the device files with which a worker only measures the GPUs.
    return has_opened_gpu(os.getpid()) or any(each.is_used() for each in gpu_use.GPU_LIBRARIES.active())


def _resident_bytes() -> int:
    with contextlib.suppress(OSError), posix.opened("/proc/self/statm", os.O_RDONLY) as file:  # on Linux
        return int(os.read(file, 200).split()[1]) * mmap.PAGESIZE
    import psutil  # it takes longer to import than a small job

    return int(psutil.Process().memory_info().rss)
