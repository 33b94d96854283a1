"""Measure the CPU time of the processes that each test file starts, and count those that run Python.

Durations include waiting, and `os.times` misses detached workers. This module therefore samples /proc, which
misses the last fraction of a second of each process. A process belongs to the test that its variable
PYTEST_CURRENT_TEST names, or else to the test of its parent. A shared fixture thus counts for its first file.
See https://man7.org/linux/man-pages/man5/proc_pid_stat.5.html.
"""

from __future__ import annotations

import contextlib
import os
import re
import threading
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

SAMPLE_SECONDS = 0.25
PROC = Path("/proc")
TICKS_PER_SECOND = 100  # USER_HZ
TEST_FILE = re.compile(rb"(?:^|\0)PYTEST_CURRENT_TEST=([^\0]+?)::")


@dataclass
class Usage:
    """What the processes of one test file have used."""

    cpu_seconds: float = 0.0
    n_pythons: int = 0


@dataclass
class Process:
    """A process that a test has started."""

    file: str
    cpu_seconds: float = 0.0
    is_python: bool = False


def stat_of(pid: int) -> bytes:
    """Return the file `stat` of a process. This is called too often to use pathlib."""
    file = os.open(f"/proc/{pid}/stat", os.O_RDONLY)
    try:
        return os.read(file, 1024)
    finally:
        os.close(file)


class Sampler:
    """Follows the processes of the tests. `files` has the result."""

    def __init__(self) -> None:
        self.files: dict[str, Usage] = defaultdict(Usage)
        self._of_tests: dict[int, Process] = {}
        self._others: set[int] = set()

    def sample(self) -> None:
        """Add what the processes have used since the last call."""
        living = {int(name) for name in os.listdir(PROC) if name.isdigit()}  # noqa: PTH208 - faster
        self._others &= living
        self._of_tests = {pid: each for pid, each in self._of_tests.items() if pid in living}
        for pid in sorted(living - self._others):
            with contextlib.suppress(OSError):  # it has just exited
                self._read(pid)

    def _read(self, pid: int) -> None:
        name, _, rest = stat_of(pid).rpartition(b")")
        fields = rest.split(maxsplit=13)
        process = self._of_tests.get(pid) or self._identify(pid, parent=int(fields[1]))
        if process is None:
            self._others.add(pid)
            return
        self._of_tests[pid] = process
        usage = self.files[process.file]
        cpu_seconds = (int(fields[11]) + int(fields[12])) / TICKS_PER_SECOND
        usage.cpu_seconds += cpu_seconds - process.cpu_seconds
        process.cpu_seconds = cpu_seconds
        if not process.is_python and name.partition(b"(")[2].startswith((b"python", b"lakeshore")):
            process.is_python = True
            usage.n_pythons += 1

    def _identify(self, pid: int, *, parent: int) -> Process | None:
        named = TEST_FILE.search((PROC / f"{pid}/environ").read_bytes())
        if named is not None:
            return Process(os.fsdecode(named[1]))
        return Process(self._of_tests[parent].file) if parent in self._of_tests else None


@contextlib.contextmanager
def sampling() -> Iterator[Sampler]:
    """Sample in a thread during the block. A system without /proc has no results."""
    sampler = Sampler()
    has_ended = threading.Event()

    def repeat() -> None:
        while PROC.exists() and not has_ended.wait(SAMPLE_SECONDS):
            sampler.sample()

    thread = threading.Thread(target=repeat)
    thread.start()
    try:
        yield sampler
    finally:
        has_ended.set()
        thread.join()
