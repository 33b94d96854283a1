"""Find the programs that a kernel's cells have left running. No save can bring them back."""

from __future__ import annotations

import contextlib
import os
import re
from pathlib import Path
from typing import Final

import psutil

from lakeshore.base.integrations import registry

STILL_RUNNING: Final = "it was still running"
_MARK: Final = "JPY_PARENT_PID"
"""Programs inherit this variable, so it identifies one that has left the kernel's session with ``setsid``."""
_HELPERS: Final = (
    r"\blakeshore(\.(agent|daemon|kernel|worker)\b|-ssh\b)|IFS= read -r line",  # also a fork of the kernel
    r"\bmultiprocessing\.(forkserver|resource_tracker|spawn)\b|\bdebugpy\b",
)
"""The command lines of processes that are started again on demand. `Activity` has the user's own pools."""
_UNLESS_UNREADABLE: Final = contextlib.suppress(OSError, SystemError, psutil.Error)
"""Skips a process that has just ended. On macOS, psutil may raise any of these errors (psutil issue 2854)."""


def running() -> dict[str, str]:
    """Return the entries of `Save.missing` for the programs, without those that these have started."""
    of_libraries = (registry.facts_of(package).helper_programs for package in registry.imported())
    helpers = "|".join([*_HELPERS, *of_libraries])
    since = psutil.Process().create_time()
    pids = {pid for pid in psutil.pids() if pid != os.getpid() and _is_of_kernel(pid, since)}
    missing = {}
    for pid in sorted(pids):
        with _UNLESS_UNREADABLE:
            process = psutil.Process(pid)
            words = process.cmdline()
            if words and process.ppid() not in pids and not re.search(helpers, " ".join(words)):
                # The other arguments may contain a secret.
                scripts = (Path(word).name for word in words if re.fullmatch(r"\S+\.(py|sh)", word))
                name = next(scripts, process.name())
                missing[f"the program {name} (process {pid})"] = STILL_RUNNING
    return missing


def without_newest(missing: dict[str, str]) -> dict[str, str]:
    """Return `Save.missing` without the program for which the cell is waiting."""
    children = sorted(psutil.Process().children(), key=lambda child: (child.create_time(), child.pid))
    newest = tuple(f"(process {child.pid})" for child in children[-1:])
    return {subject: why for subject, why in missing.items() if not subject.endswith(newest)}


def _is_of_kernel(pid: int, since: float) -> bool:
    """Return whether a process descends from the kernel, which has started at the time `since`."""
    with _UNLESS_UNREADABLE:
        session = os.getsid(pid)  # the many threads of the operating system have none
        if pid and session and (process := psutil.Process(pid)).create_time() >= since:
            return session == os.getpid() or process.environ().get(_MARK) == str(os.getppid())
    return False
