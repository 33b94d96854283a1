"""The state that a kernel keeps for `%%lakeshore run`. It survives reloading the extension."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from lakeshore.notebook.held.hook import StatementHook
from lakeshore.reuse.kernel_jobs import KernelJobs
from lakeshore.reuse.lineage import Lineage


@dataclass(slots=True)
class Session:
    """The state of one kernel.

    Attributes
    ----------
    hook : StatementHook
        Has the kernel's record of held variables.
    """

    lineage: Lineage
    hook: StatementHook
    jobs: KernelJobs = field(default_factory=KernelJobs)


def session_of(shell: Any) -> Session:
    """Return the session of a shell."""
    if "_lakeshore_session" not in vars(shell):
        shell._lakeshore_session = Session(Lineage(shell), StatementHook(shell))
    session: Session = shell._lakeshore_session
    return session
