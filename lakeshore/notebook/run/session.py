"""`Session`: what one kernel remembers for `%%lakeshore run`, also while the extension is reloaded."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from typing import Any

from lakeshore.notebook.run.lineage import Lineage


@dataclass(slots=True)
class Session:
    """The memory of one kernel.

    Attributes
    ----------
    token : bytes
        Tells a worker which cells may share a process.
    finished : set
        The cells whose job has ended here, by their tag and the id that the front end gives them.
    jobs : set of str
        Those jobs.
    detached : set of str
        The jobs whose cells were interrupted here.
    """

    lineage: Lineage
    token: bytes = field(default_factory=lambda: os.urandom(16))
    finished: set[tuple[str, object]] = field(default_factory=set)
    jobs: set[str] = field(default_factory=set)
    detached: set[str] = field(default_factory=set)


def session_of(shell: Any) -> Session:
    """Return the session of a shell."""
    if "_lakeshore_session" not in vars(shell):
        shell._lakeshore_session = Session(Lineage(shell))
    session: Session = shell._lakeshore_session
    return session
