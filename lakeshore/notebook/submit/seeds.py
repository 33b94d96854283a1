"""Decide whether the notebook's random seeds apply to the jobs of `%%lakeshore submit`."""

from __future__ import annotations

from types import CodeType
from typing import Any, Protocol

from lakeshore.analysis.bytecode import suspends
from lakeshore.cells import generators


class Seeding(Protocol):
    """What the kernel has recorded about the seeds of its random generators."""

    seeded_by_cells: set[str]
    """The generators for which a statement of the notebook has called a seeding function."""

    def is_seeded(self, name: str, /) -> bool:
        """Return whether the state of a generator follows from a seed."""


def states_for(seeding: Seeding, code: CodeType, *, repeats: bool) -> dict[str, Any]:
    """Return the states of the seeded random generators from which a whole cell's job continues.

    Scheduled jobs (`repeats`) get no states, since they would all draw the same numbers. A cell that yields
    or awaits gets none either, since the worker's own code runs between its steps.
    """
    if repeats or suspends(code):
        return {}
    return {name: state for name, state in generators.states().items() if seeding.is_seeded(name)}
