"""Find the programs that a kernel's cells have left running. No save can bring them back."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

import psutil

from lakeshore.base.processes import exemptions, tree

STILL_RUNNING: Final = "it was still running"
_MARK: Final = "JPY_PARENT_PID"
"""Programs inherit this variable, so it identifies one that has left the kernel's session with ``setsid``."""


def running() -> dict[str, str]:
    """Return the entries of `Save.missing` for the programs, without those that these have started."""
    found = tree.programs_among(tree.newer_processes(), is_marked=_is_of_kernel, is_exempt=_starts_on_demand)
    pids = {process.pid for process in found}
    missing = {}
    for process in found:
        with tree.UNLESS_UNREADABLE:
            words = process.cmdline()
            if words and process.ppid() not in pids:
                # The other arguments may contain a secret.
                scripts = (Path(word).name for word in words if re.fullmatch(r"\S+\.(py|sh)", word))
                name = next(scripts, process.name())
                missing[f"the program {name} (process {process.pid})"] = STILL_RUNNING
    return missing


def without_newest(missing: dict[str, str]) -> dict[str, str]:
    """Return `Save.missing` without the program for which the cell is waiting."""
    newest: tuple[str, ...] = ()
    with tree.UNLESS_UNREADABLE:
        newest = tuple(f"(process {child.pid})" for child in tree.children()[-1:])
    return {subject: why for subject, why in missing.items() if not subject.endswith(newest)}


def _is_of_kernel(process: psutil.Process) -> bool:
    return os.getsid(process.pid) == os.getpid() or process.environ().get(_MARK) == str(os.getppid())


def _starts_on_demand(process: psutil.Process) -> bool:
    return exemptions.starts_on_demand(tree.command_of(process))
