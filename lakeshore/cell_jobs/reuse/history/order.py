"""Reconstruct the notebook from the executions of its cells.

The saved notebook gives the order of the cells that it has. Otherwise a cell keeps the place of its first
execution, and a newer cell is above it only if the cell has used its results since. That may be a
guess, because an inserted cell looks like one further down.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import takewhile

from lakeshore.cell_jobs.reuse.history.records import ANY_FILE, FAILED, FILE, STATE, Executed, Execution
from lakeshore.wire.origin import Origin


@dataclass(slots=True)
class Notebook:
    """The statements that Run All runs before a cell, and the executions that it would not include.

    Attributes
    ----------
    guesses : list of tuple
        The numbers of an upper and a lower cell, whose order is not known and may affect the cell.
    """

    statements: list[Executed] = field(default_factory=list)
    left_out: list[Execution] = field(default_factory=list)
    guesses: list[tuple[int, int]] = field(default_factory=list)


def notebook_above(
    cell: Execution, executions: list[Execution], swept: Collection[str], saved: Sequence[str]
) -> Notebook:
    """Return what precedes a cell. `swept` has the swept variables, and `saved` the saved cells' ids."""
    cells: list[Execution] = []
    latest = {each.id: each for each in [*executions, cell] if each.id is not None and not each.is_load}
    unsure: set[tuple[Execution, Execution]] = set()
    for execution in [*executions, cell]:
        earlier = [each for each in cells if _is_replaced(each, execution, cell, swept)]
        if not earlier:
            cells.append(execution)
            continue
        start = cells.index(earlier[0])
        above = _moved_above(execution, earlier, cells[:start], cells[start:])
        if execution.id in latest:
            optional = _optional(above, execution, cells[:start])
            unsure.update((latest[execution.id], latest[each.id]) for each in optional if each.id in latest)
            if not _maybe_inserted(execution, earlier, cells[start:], latest).issuperset(optional):
                above = [each for each in above if each not in optional]
        below = [each for each in cells[start:] if each not in above and each not in earlier]
        cells[start:] = [*above, execution, *below]
    _sort_as_saved(cells, saved)
    above = cells[: cells.index(cell)]
    statements = [record for each in above for record in each.statements if not _is_mistake(record)]
    left_out = [each for each in executions if each not in above]
    unsaved = [pair for pair in unsure if any(each.id not in saved for each in pair)]
    return Notebook(statements, left_out, _guesses(unsaved, cells, cell))


def _guesses(
    pairs: list[tuple[Execution, Execution]], cells: list[Execution], cell: Execution
) -> list[tuple[int, int]]:
    """Return the numbers of the pairs of `cells` whose order may affect a cell, with the upper one first."""
    needed = _reads(cell)
    relevant = {cell}
    for each in reversed(cells[: cells.index(cell)]):
        written = (name for record in each.statements for name in record.writes)
        if any(name in needed or not name.isidentifier() for name in written):
            relevant.add(each)
            needed |= _reads(each)
    ordered = (sorted(pair, key=cells.index) for pair in pairs if pair[0] in relevant and pair[1] in cells)
    return sorted({(upper.count, lower.count) for upper, lower in ordered})


def _is_mistake(record: Executed) -> bool:
    """Return whether a statement has failed without changing a variable. It may have drawn numbers."""
    return record.obstacle == FAILED and not any(map(str.isidentifier, record.writes))


def _is_replaced(old: Execution, new: Execution, cell: Execution, swept: Collection[str]) -> bool:
    """Return whether an execution repeats the cell of an older one, or the cell whose job that has loaded."""
    if new.is_load:
        return False
    if old.id is not None and new.id is not None:
        return old.id == new.id
    if old.is_load and not old.has_rebuilt:  # this may be a second stage, which continues from those results
        return False
    if any(record.obstacle == FAILED for record in old.statements):
        return _is_similar(old, new)
    # Without ids, equal cells may well be different ones, such as two that set a seed.
    if new is cell:
        return _code_of(old) == _code_of(new) or ("--grid" in old.text and _is_similar(old, new))
    is_setting = any(record.assigns.intersection(swept) - record.reads for record in new.statements)
    has_objects = any(record.shares - set(swept) for record in new.statements)
    return old.text == new.text and is_setting and not has_objects and not old.is_load


def _code_of(execution: Execution) -> list[str]:
    return [line for line in execution.text.splitlines() if line.strip() and not line.startswith("%%")]


def _is_similar(old: Execution, new: Execution) -> bool:
    return Origin(source=old.text).is_same_cell(Origin(source=new.text))


def _reads(execution: Execution) -> set[str]:
    """Return what a cell takes from other cells."""
    reads: set[str] = set()
    own: set[str] = set()
    for record in execution.statements:
        reads |= record.reads - own
        if record.source.startswith("del "):
            reads |= record.assigns - own
        own |= record.assigns
    return reads


def _writes(execution: Execution) -> set[str]:
    names = {name for record in execution.statements for name in record.writes if not name.startswith(STATE)}
    if not any(name.startswith(FILE) for name in names):
        names.update(*(record.may_change & {ANY_FILE} for record in execution.statements))
    return names


def _dependent(earlier: list[Execution], after: list[Execution]) -> set[Execution]:
    """Return a cell's `earlier` executions, and the cells that have used their results, directly or not."""
    results: set[str] = set()
    dependent = set()
    for each in after:
        if each in earlier or _reads(each) & results:
            dependent.add(each)
            results |= _writes(each)
        else:
            results.difference_update(*(record.assigns for record in each.statements))
    return dependent


def _maybe_inserted(
    new: Execution, earlier: list[Execution], after: list[Execution], latest: Mapping[str, Execution]
) -> set[Execution]:
    """Return the cells for whose sake a cell may have run again.

    They are newer than all that use its results. One that follows it again, as in a second Run All, is below.
    """
    dependent = _dependent(earlier, after)
    count = latest.get(new.id or "", new).count
    newest = takewhile(lambda each: each not in dependent, reversed(after))
    return {each for each in newest if latest.get(each.id or "", each).count < count}


def _optional(above: list[Execution], new: Execution, before: list[Execution]) -> list[Execution]:
    """Return those of the cells `above` a `new` execution without which it would have all its variables."""
    defined = set[str]().union(*map(_writes, before))
    needed = _reads(new)
    optional = []
    for each in reversed(above):
        if any(map(str.isidentifier, needed & _writes(each) - defined)):
            needed |= _reads(each)
        else:
            optional.append(each)
    return optional


def _moved_above(
    new: Execution, earlier: list[Execution], before: list[Execution], after: list[Execution]
) -> list[Execution]:
    """Return those of the cells `after` a cell's first execution that its `new` one shows to be above it."""
    dependent = _dependent(earlier, after)  # these are probably below
    defined = set[str]().union(*map(_writes, before))
    seeded = {name for each in (*before, new) for record in each.statements for name in record.seeded}
    needed = _reads(new)
    is_running = any(record.is_block for record in new.statements)
    above: list[Execution] = []
    # A cell that moves up takes along those that it needs, so the search goes backwards.
    for each in reversed(after):
        if each in earlier:
            continue
        assigned = needed & {name for record in each.statements for name in record.assigns}
        if new.id is None and is_running:  # the cells in between may be a second Run All
            is_above = each not in dependent or bool(assigned)
        elif each in dependent:
            is_above = bool(assigned - defined)
        else:
            is_above = bool(needed & _writes(each)) or any(
                record.seeded - seeded for record in each.statements
            )
        if is_above:
            above.insert(0, each)
            needed |= _reads(each)
    return above


def _sort_as_saved(cells: list[Execution], saved: Sequence[str]) -> None:
    """Sort the cells that the saved notebook has. Each other one stays after its predecessor."""
    positions = {id: number for number, id in enumerate(saved)}
    keys = {}
    last = -1
    for each in cells:
        known = None if each.is_load else positions.get(each.id or "")
        keys[each] = last if known is None else known
        last = max(last, keys[each])
    cells.sort(key=keys.__getitem__)
