"""`Tracer`: what a job has done in its directory on a host, over all the attempts of a cell that resumes."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Set
from contextvars import ContextVar
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from lakeshore.shipping.written_files import Snapshot

if TYPE_CHECKING:
    from lakeshore.shipping.host_copies import Copies  # Windows cannot import it

_CHANGED_COPIES: Final = "changed copies"
"""The key of the value that tells later attempts which of the sent files the job has changed."""


class Traces(NamedTuple):
    """The paths that a job has written, has found from earlier jobs, and has removed of those sent."""

    written: set[str]
    found: set[str]
    removed: set[str]


class JobPaths(NamedTuple):
    """The paths that were sent with a job, and two sets that grow while it runs.

    Attributes
    ----------
    opened : set of str
        The files that were sent, and those that the job has opened.
    unsent : set of str
        The paths that the job read or checked for, and that were not sent with it.
    """

    sent: Set[str]
    opened: set[str]
    unsent: set[str]


def changed_copies(remembered: Iterable[Any]) -> set[str]:
    """Return the sent files that earlier attempts had changed by their last snapshot."""
    paths: set[str] = set()
    for value in remembered:
        if type(value) is dict and _CHANGED_COPIES in value:
            paths.update(map(os.fsdecode, value[_CHANGED_COPIES]))
    return paths


@dataclass(eq=False)
class Tracer:
    """Compares a job's directory with its state before the job. Create it when the files are in place.

    Parameters
    ----------
    near : tuple of str
        The prefixes of the paths that count as written, if the job has opened them.
    remember : callable
        Stores a value for the job's later attempts.
    """

    before: Snapshot
    near: tuple[str, ...]
    copies: Copies
    paths: JobPaths
    remember: Callable[[Any], None]
    _written_earlier: set[str] = field(default_factory=set)
    _found_earlier: set[str] = field(default_factory=set)
    _remembered: set[str] = field(default_factory=set)

    def written(self) -> dict[str, os.stat_result]:
        """Return the files that the job wrote in or near its directory."""
        opened = [path for path in list(self.paths.opened) if path.startswith(self.near)]
        changed = self.before.changed(opened, known=self._written_earlier)
        return {path: found for path, found in changed.items() if not self.copies.is_copy(path)}

    def found(self) -> set[str]:
        """Return the files that the job used, and that an earlier job has left on the host."""
        existing = set(filter(self.before.has, list(self.paths.unsent))) - self._written_earlier
        return {path for path in existing if not self.copies.is_copy(path)} | self._found_earlier

    def save(self) -> Traces:
        """Return the traces so far, for a snapshot."""
        written = set(self.written())
        changed = (written & self.paths.sent) - self._remembered
        if changed:  # the next attempt places its files before it reads the snapshot
            self.remember({_CHANGED_COPIES: list(map(os.fsencode, changed))})
            self._remembered |= changed
        removed = {path for path in self.paths.sent if not os.path.lexists(path)}
        return Traces(written, self.found(), removed)

    def inherit(self, earlier: Traces) -> None:
        """Continue from the traces of an earlier attempt."""
        self.add_written(earlier.written)
        self._found_earlier |= earlier.found
        for path in filter(self.copies.is_copy, earlier.removed):
            Path(path).unlink()

    def add_written(self, paths: Iterable[str]) -> None:
        """Count files as the job's own, although they existed before this attempt."""
        self._written_earlier.update(path for path in paths if path.startswith(self.near))


current: ContextVar[Tracer | None] = ContextVar("lakeshore_tracer", default=None)
"""The tracer of the running job, if it is on a host. Each job has its own context."""
