"""How an integration completes a pickle that would lose state, or names what it cannot keep."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from contextvars import ContextVar
from typing import Any, Final, Protocol

from lakeshore.base.integrations.features import Feature


class Sender(Protocol):
    """What a completion can use of the pickler that calls it."""

    @property
    def keeps_structures(self) -> bool:
        """Whether the pickle is for a save or a snapshot, which adds omitted attributes by itself."""

    def leave(self, label: str) -> None:
        """Record a part that the pickle lacks. The label is the subject of "... cannot be pickled"."""


Completion = Callable[[Any, Sender], Any]

COMPLETIONS: Final = Feature[Completion]("functions")
"""The reducers that apply to every pickle: calls, results, variables and saves. They cover subclasses too.

Each returns the same as ``__reduce__``, or None to use the object's own pickle.
"""

left_parts: Final[ContextVar[set[str] | None]] = ContextVar("lakeshore_left_parts", default=None)
"""If set, it receives the labels of `Sender.leave` from all picklers."""


class Inspection:
    """A sender that pickles nothing, and only collects the `labels` of what a pickle would lack."""

    keeps_structures = False

    def __init__(self) -> None:
        self.labels: set[str] = set()

    def leave(self, label: str) -> None:
        """Record a label."""
        self.labels.add(label)

    def add(self, obj: object) -> bool:
        """Inspect an object without its parts, and return whether a completion replaces its pickle."""
        complete = COMPLETIONS.for_class(type(obj))
        return complete is not None and complete(obj, self) is not None


def report_left(labels: Iterable[str]) -> None:
    """Name the parts that a job's stored value lacks, in the job's output."""
    for label in sorted(labels):
        sys.stderr.write(f"lakeshore: {label} cannot be pickled, so the stored value lacks it\n")
