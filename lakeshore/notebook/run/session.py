"""The state that a kernel keeps for `%%lakeshore run`. It survives reloading the extension."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from lakeshore.notebook.run.lineage import Lineage

if TYPE_CHECKING:
    from lakeshore.operations.stored import Written


@dataclass(slots=True)
class Session:
    """The state of one kernel.

    Attributes
    ----------
    token : bytes
        Tells a worker which cells may share a process.
    finished : set
        The cells whose job has finished in this kernel, as pairs of the tag and the front end's cell id.
    jobs : set of str
        The ids of those jobs.
    detached : set of str
        The ids of the jobs whose cells were interrupted in this kernel.
    written : dict
        The files that the finished jobs wrote on the host of an agent, by their paths there.
    """

    lineage: Lineage
    token: bytes = field(default_factory=lambda: os.urandom(16))
    finished: set[tuple[str, object]] = field(default_factory=set)
    jobs: set[str] = field(default_factory=set)
    detached: set[str] = field(default_factory=set)
    written: dict[str, Written] = field(default_factory=dict)


def session_of(shell: Any) -> Session:
    """Return the session of a shell."""
    if "_lakeshore_session" not in vars(shell):
        shell._lakeshore_session = Session(Lineage(shell))
    session: Session = shell._lakeshore_session
    return session
