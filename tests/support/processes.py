"""Find, watch and end the processes that a test has started."""

from __future__ import annotations

import contextlib
import os
import time
from pathlib import Path

import psutil

from lakeshore.worker.launch import is_stoppable
from support.waiting import wait_until


def processes_of(home):
    """Return the workers, keepers and kernels with this LAKESHORE_HOME."""
    found = []
    for process in psutil.process_iter():
        with contextlib.suppress(psutil.Error, SystemError):  # macOS: psutil issue 2854
            if process.pid != os.getpid() and "lakeshore." in " ".join(process.cmdline()):
                if process.environ().get("LAKESHORE_HOME") == str(home):
                    found.append(process)
    return found


def let_coverage_report(processes):
    """While coverage is measured, end processes with SIGTERM first. A killed process reports nothing."""
    if "COVERAGE_PROCESS_CONFIG" not in os.environ:
        return
    for process in processes:
        with contextlib.suppress(psutil.Error):
            process.terminate()
    psutil.wait_procs(processes, timeout=10)


def stop_workers(home):
    """Kill the workers of a LAKESHORE_HOME after a test. An orderly exit would take more CPU time."""
    let_coverage_report(_workers_of(home))

    def have_ended():
        workers = _workers_of(home)
        for process in workers:
            with contextlib.suppress(psutil.Error):
                process.kill()  # its children and their programs end with it
        return not workers

    wait_until(have_ended, 120)


def _workers_of(home):
    workers = []
    for process in processes_of(home):
        with contextlib.suppress(psutil.Error):
            if is_stoppable(process.cmdline()):
                workers.append(process)
    return workers


def wait_until_blocked(process: psutil.Process) -> None:
    """Wait until a process has reached a blocking wait, however slow the machine is.

    While it is computing or waiting for a core, at least one of its threads is runnable. Several samples are
    needed, since the threads cannot be read atomically.
    """
    tasks = Path(f"/proc/{process.pid}/task")
    if not tasks.exists():  # only Linux shows the states of threads
        wait_until(lambda: process.cpu_percent(interval=0.5) < 2)
        return
    for _ in range(15):
        time.sleep(0.005)
        wait_until(lambda: all(_state(task) in ("S", None) for task in tasks.iterdir()))


def _state(thread: Path) -> str | None:
    """Return the state letter of a thread in /proc, or None if it has exited."""
    try:
        return (thread / "stat").read_text().rpartition(")")[2].split()[0]
    except (FileNotFoundError, ProcessLookupError):
        return None


def alive(pid: int) -> bool:
    """Return whether a process is running. A zombie counts as dead."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
