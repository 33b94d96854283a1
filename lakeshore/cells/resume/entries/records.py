"""What a snapshot has of a library's call. Snapshots contain the names of these classes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NamedTuple

from lakeshore.cells.resume.entries import runners
from lakeshore.cells.resume.entries.passage import Kept
from lakeshore.cells.resume.entries.process_state import ProcessState


class LibraryCall(NamedTuple):
    """The call that a statement has made."""

    function: Any
    args: tuple[Any, ...]
    kwargs: dict[str, Any]

    @property
    def arguments(self) -> list[Any]:
        """The values of all arguments."""
        return [*self.args, *self.kwargs.values()]

    @property
    def runs_script(self) -> bool:
        """Whether the function starts a script rather than a function."""
        return type(self.function) is runners.RunMagic or runners.is_runpy(self.function)


@dataclass(slots=True)
class Entry:
    """What the next attempt needs to repeat a call.

    Attributes
    ----------
    started_at : float
        The Unix time at which the first attempt has made the call.
    before, changed
        The state of the process and of the library's objects at that time, as far as the call depends on it.
    digest, given
        Those of the first attempt's `Arrival`.
    arguments : list of str or None
        `sys.argv` at the time of the snapshot, unless it is as before the call.
    """

    call: LibraryCall
    started_at: float
    before: ProcessState
    changed: list[Kept]
    digest: bytes
    given: list[Any]
    arguments: list[str] | None = None
