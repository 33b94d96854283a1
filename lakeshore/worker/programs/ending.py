"""Find and end the processes of an attempt. As a program, this module takes marks as its arguments."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING, Final

from lakeshore.base import posix
from lakeshore.base.patching import tolerating
from lakeshore.base.processes import exemptions
from lakeshore.base.processes.identity import unique_name
from lakeshore.tracking.accesses import unobserved

if TYPE_CHECKING:
    from pathlib import Path

    from psutil import Process

VARIABLE: Final = "LAKESHORE_ATTEMPT"
"""The variable with the mark. It is never set in the `os.environ` of the job's own process."""
GRACE_SECONDS: Final = 2.0
"""The time between SIGTERM and SIGKILL."""
_MOST_ROUNDS: Final = 20


def records() -> Path:
    """Return the directory of the records. Each is named after its mark."""
    return posix.private_folder("attempts")


def end(mark: str, *, is_final: bool = True) -> None:
    """End the processes of an attempt, and wait until they have exited.

    Unless it `is_final`, the attempt continues, so its record and the programs that it starts next remain.
    """
    if not hasattr(os, "fork"):
        return
    import fcntl  # Windows lacks it

    with unobserved(), tolerating("end the programs of a job"), (records() / mark).open("a+") as record:
        posix.try_flock(record, fcntl.LOCK_EX)  # a second SIGTERM would cut a program's clean-up short
        try:
            for n in range(_MOST_ROUNDS if is_final else 1):  # a program may fork while it is being ended
                record.seek(0)
                recorded = set(record.read().splitlines())
                if not _end_present(mark, recorded, GRACE_SECONDS if n == 0 else 0.0):
                    break
            if is_final:
                (records() / mark).unlink(missing_ok=True)
        finally:
            posix.try_flock(record, fcntl.LOCK_UN)  # a fork by another thread would keep the lock


def _end_present(mark: str, recorded: Collection[str], grace: float) -> bool:
    """End the programs with the mark or in the record, and return whether there were any."""
    from lakeshore.base.processes import tree  # a job that succeeds does not need psutil

    found = _present(mark, recorded)
    tree.stop(found, grace)
    return bool(found)


@contextlib.contextmanager
def interrupting(mark: str) -> Iterator[None]:
    """Send SIGINT after the block to the programs that an attempt had before it.

    As under Jupyter's stop button, a program is spared if it has left for a process group of its own.
    """
    found: list[Process] = []
    with unobserved(), tolerating("find the programs of a job"):
        record = records() / mark
        if hasattr(os, "fork") and record.exists():
            found = _present(mark, set(record.read_text().splitlines()))
    yield
    own_groups = {process.pid for process in found}
    for process in found:
        with contextlib.suppress(Exception):  # it has exited, or belongs to another user
            if os.getpgid(process.pid) not in own_groups and os.getsid(process.pid) == os.getsid(0):
                process.send_signal(signal.SIGINT)


def _present(mark: str, recorded: Collection[str]) -> list[Process]:
    from lakeshore.base.processes import tree  # as above

    def is_recorded(process: Process) -> bool:
        return unique_name(process.pid) in recorded

    def shows_mark(process: Process) -> bool:
        return bool(process.environ().get(VARIABLE) == mark)

    def is_shared(process: Process) -> bool:
        command = tree.command_of(process)
        if process.ppid() == os.getpid() and exemptions.is_library_helper(command):
            return True
        # The fork of a worker has that worker's command line. It is recorded, but does not show the mark.
        return exemptions.is_service(command) and (not is_recorded(process) or shows_mark(process))

    return tree.programs_among(
        tree.all_processes(),
        is_marked=lambda each: is_recorded(each) or shows_mark(each),
        is_exempt=is_shared,
    )


if __name__ == "__main__":
    for each in sys.argv[1:]:
        end(each)
