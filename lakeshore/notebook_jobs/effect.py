"""Check that the parameters of a run reach the notebook's code, and are not overwritten by its cells."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any

from lakeshore.base.graphs import reached_from
from lakeshore.notebook_jobs.parameters import (
    ANY_NAME,
    DEFAULTS,
    INJECTED,
    Statement,
    has_tag,
    injection_index,
    statements_of,
)


def check_effect(notebook: Mapping[str, Any], names: Collection[str]) -> list[str]:
    """Return a warning for each parameter that may not have the intended effect.

    Raises
    ------
    TypeError
        If a cell overwrites a parameter before any code has read it.
    """
    steps = list(_steps(notebook)) if names else []
    return [doubt for name in names for doubt in _doubts(notebook, steps, name, names)]


def _steps(notebook: Mapping[str, Any]) -> Iterator[tuple[int, Statement, set[str]]]:
    """Yield each statement with its cell's index and the names it reads, directly or through functions."""
    later: dict[str, frozenset[str]] = {}
    for index, cell in enumerate(notebook["cells"]):
        if has_tag(cell, INJECTED):
            continue
        for statement in statements_of(notebook, cell):
            reads = reached_from(statement.reads, later.get)
            later |= statement.later
            yield index, statement, reads


def _doubts(
    notebook: Mapping[str, Any],
    steps: list[tuple[int, Statement, set[str]]],
    name: str,
    given: Collection[str],
) -> Iterator[str]:
    start = injection_index(notebook)
    cells = notebook["cells"]
    is_read = False
    set_in = None
    for index, statement, reads in steps:
        is_default = has_tag(cells[index], DEFAULTS)
        if index < start:
            derived = sorted(set(statement.binds) - {name, *given})
            if is_default and name in reads and derived:
                yield (
                    f"cell {index + 1} computes {derived[0]!r} from the default of {name!r}, not from the "
                    "value passed to this run. Move that line to a later cell"
                )
        elif name in reads or ANY_NAME in reads:
            if set_in is not None and name in reads:
                yield f"cell {set_in + 1} may set {name!r} again, so later code would not see the parameter"
                return
            is_read = True
        elif name in statement.binds and not is_default:
            if name in statement.replaces and not is_read:
                has_defaults = any(has_tag(cell, DEFAULTS) for cell in cells)
                fix = "Remove that assignment, or add" if has_defaults else "Add"
                raise TypeError(
                    f"the parameter {name!r} would have no effect, because cell {index + 1} overwrites it. "
                    f"{fix} the tag {DEFAULTS!r} to that cell. The values in a cell with this tag are "
                    "defaults, so your parameters override them."
                )
            set_in = index
    if not is_read and name.isidentifier():
        yield f"no cell reads the parameter {name!r}, so it may have no effect"
