"""The memory limit of this process, and evidence that the kernel killed a process for lack of memory.

https://docs.kernel.org/admin-guide/cgroup-v2.html#memory-interface-files
https://docs.kernel.org/admin-guide/cgroup-v1/memory.html
"""

from __future__ import annotations

import contextlib
import functools
import re
import time
from collections import deque
from pathlib import Path
from typing import Final

OWN_GROUPS = Path("/proc/self/cgroup")
GROUPS = Path("/sys/fs/cgroup")
MACHINE_COUNTERS = Path("/proc/vmstat")
_READ_EVERY: Final = 1.0
_RECENT_SECONDS: Final = 10.0
"""Counts are compared over this many seconds, because a large process takes a while to die."""
_UNRECLAIMABLE: Final = {
    "memory.max": re.compile(r"^(?:anon|shmem|pagetables|slab_unreclaimable) (\d+)$", re.MULTILINE),
    "memory.limit_in_bytes": re.compile(r"^total_(?:rss|shmem) (\d+)$", re.MULTILINE),
}
_KILLS: Final = re.compile(r"^oom_kill (\d+)$", re.MULTILINE)


def group_files(controller: str, *names: str) -> list[Path]:
    """Return the files with these names in this process's group of a controller, and in its ancestors."""
    try:
        groups = [line.split(":", 2) for line in OWN_GROUPS.read_text().splitlines()]
        # Version 1 has a hierarchy for each kind of resource. Version 2 has one for all, without a kind.
        paths = [controller + path for _, kinds, path in groups if controller in kinds.split(",")]
        paths += [path.lstrip("/") for _, kinds, path in groups if not kinds]
        # A container sees its own group at the top, so the lower directories may not exist.
        folders = [GROUPS / each for path in paths[:1] for each in (Path(path), *Path(path).parents)]
        return [folder / name for folder in folders for name in names if (folder / name).exists()]
    except (OSError, ValueError):
        return []


def memory_limit() -> int:
    """Return the bytes that this process may use: the lowest limit of its control groups, or all memory."""
    import psutil

    limits = [int(psutil.virtual_memory().total)]
    for file in group_files("memory", "memory.max", "memory.limit_in_bytes"):
        with contextlib.suppress(OSError, ValueError):  # "max" means no limit
            limits.append(int(file.read_text()))
    return min(limits)


def free_memory() -> int:
    """Return the bytes that this process can still allocate. Cached files count as free."""
    import psutil

    machine = psutil.virtual_memory()
    free = [int(machine.available)]
    for file in group_files("memory", "memory.max", "memory.limit_in_bytes"):
        with contextlib.suppress(OSError, ValueError):  # "max" means no limit
            limit = int(file.read_text())
            if limit < machine.total:
                used = _UNRECLAIMABLE[file.name].findall(file.with_name("memory.stat").read_text())
                free.append(limit - sum(map(int, used)))
    return min(free)


@functools.lru_cache(maxsize=1)  # each job has a new process
def _counters_in(*places: Path) -> Path | None:
    return next(iter(group_files("memory", "memory.events", "memory.oom_control")), None)


class MemoryKills:
    """Watches the number of processes in this control group that the kernel killed for lack of memory."""

    def __init__(self) -> None:
        self._file = _counters_in(OWN_GROUPS, GROUPS) or MACHINE_COUNTERS
        self._counts: deque[tuple[float, int | None]] = deque([(time.monotonic(), self._count())])

    def _count(self) -> int | None:
        try:
            found = _KILLS.search(self._file.read_text())
        except OSError:
            return None
        return None if found is None else int(found[1])

    def watch(self) -> None:
        """Read the count if that is due. Call this at least once a second while the process runs a job."""
        now = time.monotonic()
        if now - self._counts[-1][0] >= _READ_EVERY:
            self._counts.append((now, self._count()))
            while now - self._counts[0][0] > _RECENT_SECONDS:
                self._counts.popleft()

    def has_risen(self) -> bool:
        """Return whether the kernel has killed a process in the last few seconds."""
        _, before = self._counts[0]
        now = self._count()
        return before is not None and now is not None and now > before
