"""Replace a link with a copy before any program writes to its file. This needs Linux and a local disk.

A helper process holds a read lease on each file; see "Leases" in fcntl(2). A program that opens the file for
writing then waits, and the helper gets a signal. It stops the job's processes, replaces the link, and lets
them continue. The system restarts an ``open`` call that was stopped, so the job finds the copy at that path.
Any other writer, such as the user's editor, gets the original once the lease is released.

A thread could not do this, because native code may hold the GIL while it waits.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

import psutil

from lakeshore.shipping.own_folders.copying import detach, put
from lakeshore.tracking.accesses import OWN_TREE

if sys.platform == "linux":
    import fcntl
    import resource

_SPARE_DESCRIPTORS: Final = 64
_BUSY_BYTES: Final = 256 * 1024 * 1024
"""A file up to this size is copied at once if some program already has it open for writing."""
_LOOK_SECONDS: Final = 1.0
_STOP_SECONDS: Final = 10.0


class Guarded(NamedTuple):
    """The links in a directory. The helper ends when that directory or its parent process is gone.

    Attributes
    ----------
    links : dict
        For the path of each link, the path of its counterpart in the baseline, or "".
    failure : str
        For the tree of a job, the file that is created if a copy fails. For a baseline, "".
    """

    folder: str
    links: dict[str, str]
    failure: str = ""


class Guard:
    """The helper process.

    Attributes
    ----------
    unguarded : set of str
        The links for which it has no lease.
    """

    def __init__(self, guarded: Guarded) -> None:
        self.unguarded = set(guarded.links)
        self._process: subprocess.Popen[bytes] | None = None
        if sys.platform == "linux" and guarded.links:
            with contextlib.suppress(OSError, ValueError):  # it could not start
                self._start(guarded)

    def _start(self, guarded: Guarded) -> None:
        path = os.pathsep.join(str(entry) for entry in sys.path if entry)
        process = subprocess.Popen(  # noqa: S603 - this module
            [sys.executable, "-P", "-m", __name__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            cwd=os.sep,
            env=os.environ | {"PYTHONPATH": path},
            start_new_session=True,  # an interrupt is not meant for it
        )
        self._process = process
        if process.stdin is not None and process.stdout is not None:
            with process.stdin:
                process.stdin.write(json.dumps(guarded).encode())
            with process.stdout:
                self.unguarded = set(json.loads(process.stdout.readline()))

    def has_ended(self) -> bool:
        """Return whether the process is gone."""
        return self._process is None or self._process.poll() is not None

    def close(self) -> None:
        """Release all leases."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()


def _serve() -> None:
    parent = os.getppid()
    guarded = Guarded(*json.load(sys.stdin))
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGIO])
    leases = _take_leases(guarded)
    unguarded = set(guarded.links).difference(*leases.values())
    print(json.dumps(list(unguarded)), flush=True)  # noqa: T201 - the answer to `Guard`
    while leases and os.getppid() == parent and Path(guarded.folder).exists():
        if signal.sigtimedwait([signal.SIGIO], _LOOK_SECONDS) is None:
            continue
        for descriptor in [each for each in leases if fcntl.fcntl(each, fcntl.F_GETLEASE) == fcntl.F_UNLCK]:
            with _stopped(parent) if guarded.failure else contextlib.nullcontext():
                _detach_all(guarded, leases.pop(descriptor), os.fstat(descriptor))
            os.close(descriptor)


def _take_leases(guarded: Guarded) -> dict[int, list[str]]:
    """Return the paths of each file that has got a lease, by its descriptor."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    files = defaultdict[tuple[int, int], list[str]](list)
    for path in guarded.links:
        with contextlib.suppress(OSError):
            found = os.stat(path)  # noqa: PTH116 - this runs for each file of a data set
            files[found.st_dev, found.st_ino].append(path)
    leases = {}
    busy: list[Path] = []
    for paths in list(files.values())[: most - _SPARE_DESCRIPTORS]:
        with contextlib.suppress(OSError):  # it cannot be read
            descriptor = os.open(paths[0], os.O_RDONLY)
            try:
                fcntl.fcntl(descriptor, fcntl.F_SETLEASE, fcntl.F_RDLCK)
                leases[descriptor] = paths
            except OSError as error:  # it is open for writing, another user's, or on a network disk
                os.close(descriptor)
                if isinstance(error, BlockingIOError):
                    busy += map(Path, paths)
    if busy and _has_leases(guarded.folder):  # NFS gives the same error for all files
        for file in busy:
            with contextlib.suppress(OSError):  # it stays a link
                if file.stat().st_size <= _BUSY_BYTES:
                    put(file.resolve(), file)
    return leases


def _has_leases(folder: str) -> bool:
    trial = Path(folder, ".lakeshore-lease")
    with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
        trial.touch()
        stack.callback(trial.unlink)
        fcntl.fcntl(stack.enter_context(trial.open()), fcntl.F_SETLEASE, fcntl.F_RDLCK)
        return True
    return False


def _detach_all(guarded: Guarded, paths: list[str], file: os.stat_result) -> None:
    def is_link(path: str) -> bool:
        with contextlib.suppress(OSError):
            return os.path.samestat(Path(path).stat(), file)
        return False

    links = list(filter(is_link, paths))
    if len(links) < len(paths):  # the job may have renamed one
        inside = (f"{folder}/{name}" for folder, _, names in os.walk(guarded.folder) for name in names)
        links = sorted(filter(is_link, inside), key=os.path.islink)
    # The writer may be the user, if the project still has this very file.
    links += [guarded.links[path] for path in paths if is_link(path.rpartition(OWN_TREE)[2])]
    try:
        for path in filter(is_link, links):
            detach(Path(path))
    except OSError:
        if guarded.failure:
            with contextlib.suppress(OSError):
                Path(guarded.failure).touch()


@contextlib.contextmanager
def _stopped(parent: int) -> Iterator[None]:
    """Keep a process and its other descendants stopped during the block."""
    with contextlib.ExitStack() as stack:
        job = psutil.Process(parent)
        for process in (job, *job.children(recursive=True)):
            with contextlib.suppress(psutil.Error, OSError):  # it has ended
                if process.pid != os.getpid() and process.status() != psutil.STATUS_STOPPED:
                    stack.callback(_resume, process)
                    _stop(process)
        yield


def _stop(process: psutil.Process) -> None:
    process.suspend()
    deadline = time.monotonic() + _STOP_SECONDS
    for thread in Path(f"/proc/{process.pid}/task").iterdir():
        with contextlib.suppress(OSError):  # it has ended
            while _is_active(thread) and time.monotonic() < deadline:
                time.sleep(0.001)


def _is_active(thread: Path) -> bool:
    return (thread / "stat").read_bytes().rpartition(b")")[2].split()[0] in (b"R", b"S")


def _resume(process: psutil.Process) -> None:
    with contextlib.suppress(psutil.Error):
        process.resume()


if __name__ == "__main__":
    _serve()
