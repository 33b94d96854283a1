"""Follow a daemon's jobs from the lines that it logs. `lakeshore.daemon` writes those lines."""

from __future__ import annotations

import re
from typing import Final

from lakeshore.worker.options import Event

_LINE: Final = re.compile(r"[\d:]+ (\w+) (\S+)")
"""Matches the time, a word such as ``start`` or an outcome, and the id of a job or worker."""


def announces_worker(line: str) -> bool:
    """Return whether a line is the one with which a daemon says that its worker has started."""
    match = _LINE.match(line)
    return match is not None and match[1] == "worker"


class LoggedJobs:
    """The jobs of one daemon that have started and not ended.

    Attributes
    ----------
    running : tuple of str
        Their ids, in the order of their starts. Other threads may read it.
    """

    def __init__(self) -> None:
        self.running: tuple[str, ...] = ()

    def take(self, line: str) -> Event | None:
        """Read a line, and return the start or the end of a job that it reports."""
        match = _LINE.match(line)
        if match is None:
            return None
        word, id = match.groups()
        if word == "start":
            self.running += (id,)
            return Event("started", id)
        if id not in self.running:
            return None
        self.running = tuple(other for other in self.running if other != id)
        return Event("ended", id)
