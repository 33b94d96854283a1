"""Divide this machine's cores among workers, so that numerical libraries do not start too many threads."""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Iterator, Mapping
from typing import Final

from lakeshore.metrics.memory import group_files

_OPENMP: Final = "OMP_NUM_THREADS"
_FOLLOW_OPENMP: Final = ("OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "BLIS_NUM_THREADS", "NUMEXPR_NUM_THREADS")
"""Each of these takes precedence over OMP_NUM_THREADS in its library."""
_OTHERS: Final = ("VECLIB_MAXIMUM_THREADS", "NUMBA_NUM_THREADS")


def thread_limits(processes: int, variables: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return the environment variables that give each of `processes` processes an equal share of the cores.

    Those that are already set in `variables` are omitted, and so are variables that would override them.
    """
    if processes < 2:
        return {}
    names = _OTHERS if variables.get(_OPENMP) else (_OPENMP, *_FOLLOW_OPENMP, *_OTHERS)
    share = str(max(1, usable_cores() // processes))
    return {name: share for name in names if not variables.get(name)}


def usable_cores() -> int:
    """Return how many cores this process may use, given its CPU affinity and the quotas of its cgroups."""
    return min([allowed_cores(), *_quotas()])


def allowed_cores() -> int:
    """Return the number of cores in this process's CPU affinity."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def _quotas() -> Iterator[int]:
    """Yield the CPU quotas, in cores, of this process's cgroup and of its ancestors (see cgroups(7))."""
    for file in group_files("cpu", "cpu.max", "cpu.cfs_quota_us"):
        with contextlib.suppress(OSError, ValueError):  # the quota is "max"
            quota, _, period = file.read_text().partition(" ")
            period = period or file.with_name("cpu.cfs_period_us").read_text()  # version 1
            if int(quota) > 0:
                yield math.ceil(int(quota) / int(period))
