"""Read in the log of an allocation why it ends. SLURM's state says so only afterwards, and not for long."""

from __future__ import annotations

import contextlib
import re
from pathlib import Path
from typing import Final

from lakeshore import settings

LIMIT_IS_NEAR: Final = "the time limit is near"
LAST_CALL: Final = "the time limit is about to be reached"
"""What an allocation logs when it drains, and when a kernel's programs should write their checkpoints."""
_REASONS: Final = {
    r"[Ee]xceeded \w* ?memory limit|ended as OUT_OF_MEMORY": None,  # the work itself is the cause
    r"DUE TO PREEMPTION|ended as PREEMPTED": "was preempted",
    r"DUE TO NODE FAILURE|ended as NODE_FAIL": "lost its node to a node failure",
    r"JOB .* CANCELLED AT \S+ (DUE to SIGNAL.*)?\*\*\*|ended as CANCELLED": "was cancelled with scancel",
    rf"DUE TO TIME LIMIT|ended as TIMEOUT|{LIMIT_IS_NEAR}|{LAST_CALL}": "reached its time limit",
}
"""The first pattern that matches counts. slurmstepd writes its line before it signals the processes."""


def log_of(id: str | None) -> str:
    """Return the log of this worker's allocation or of an earlier one. It is empty if it cannot be read."""
    folder = settings.allocation_logs()
    with contextlib.suppress(OSError):
        if folder and id:
            return Path(folder, f"slurm-{id}.log").read_text("utf-8", "replace")
    return ""


def reason_of(id: str | None) -> str | None:
    """Say how SLURM has taken an allocation away, or return None if it has not."""
    log = log_of(id)
    reason = next((reason for pattern, reason in _REASONS.items() if re.search(pattern, log)), None)
    return reason and f"SLURM job {id} {reason}"
