"""The state that a kernel keeps for `%%lakeshore run`. It survives reloading the extension."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from typing import Any

from lakeshore.reuse.kernel_jobs import KernelJobs
from lakeshore.reuse.lineage import Lineage


@dataclass(slots=True)
class Session:
    """The state of one kernel.

    Attributes
    ----------
    token : bytes
        Tells a worker which cells may share a process.
    """

    lineage: Lineage
    jobs: KernelJobs = field(default_factory=KernelJobs)
    token: bytes = field(default_factory=lambda: os.urandom(16))


def session_of(shell: Any) -> Session:
    """Return the session of a shell."""
    if "_lakeshore_session" not in vars(shell):
        shell._lakeshore_session = Session(Lineage(shell))
    session: Session = shell._lakeshore_session
    return session
