"""Decide what becomes of the cells after a kernel's process has ended, and what the user is told."""

from __future__ import annotations

from typing import Final, NamedTuple

from lakeshore.kernel.host.ledger import Cell, Ledger
from lakeshore.kernel.packets import Saving
from lakeshore.kernel.saving.head import Save
from lakeshore.text import timestamp
from lakeshore.worker.children.crashes import MOST_CRASHES

_LISTED: Final = 30


class Death(NamedTuple):
    """The end of a process. `cause` is None if it was saved first. A fatal end is not worth a second try."""

    cause: str | None
    is_fatal: bool = False
    is_crash: bool = False


def unsaved(ledger: Ledger, save: Save | None) -> list[Cell]:
    """Return the finished cells whose effects a save lacks, wholly or in part."""
    if save is None:
        return ledger.finished()
    first = save.cell + (save.line is None)
    return [cell for cell in ledger.finished() if cell.number >= first]


def is_within(save: Save | None, cell: Cell | None) -> bool:
    """Return whether a save was taken while a cell was running."""
    return save is not None and cell is not None and save.cell == cell.number and save.line is not None


def saving(ledger: Ledger, save: Save | None, failure: str | None = None) -> Saving:
    """Describe what a crash would lose now."""
    cell = ledger.running()
    return Saving(
        saved_at=None if save is None else save.saved_at,
        missing={} if save is None else save.missing,
        n_unsaved=len(unsaved(ledger, save)),
        lacks_running_cell=cell is not None and not is_within(save, cell),
        failure=failure,
    )


def may_continue(cell: Cell, death: Death) -> bool:
    """Count the end of a process in a cell, and return whether the cell gets another one."""
    cell.deaths += death.is_crash
    cell.stalls += death.cause is not None
    return not (death.is_fatal or cell.is_interrupted) and cell.stalls < 2 and cell.deaths <= MOST_CRASHES


def account(ledger: Ledger, cause: str | None, save: Save | None) -> str:
    """Describe the variables after a recovery, and all that is missing."""
    text = f"{cause or 'the kernel had been stopped'}. "
    if save is None:
        text += "No variables could be restored."
    else:
        cell = ledger.cells.get(save.cell)
        moment = timestamp(save.saved_at)
        if cell is not None:
            moment += f", {'after' if save.line is None else f'at line {save.line} of'} cell [{cell.count}]"
        elif save.line is not None:
            moment += f", at line {save.line} of a cell that did not finish"
        text += f"The variables are back as they were at {moment}."
        text += _listed(
            "These could not be restored", [f"{name}: {why}" for name, why in save.missing.items()]
        )
    cells = [f"[{cell.count}] {cell.title}" for cell in unsaved(ledger, save)]
    if len(cells) > _LISTED:
        cells[_LISTED:] = ["and all later cells"]
    return text + _listed("The effects of these cells were not saved. Run them again if you need them", cells)


def refusal(objections: list[str]) -> str:
    """Say why the interrupted cell has not started again, if there are objections, and what to do."""
    advice = (
        "Nothing was undone. Check what the cell has already done, and then run it again, or only the rest."
    )
    return _listed(
        "This cell has no snapshot, and was not started again", objections and [*objections, advice]
    )


def _listed(heading: str, items: list[str]) -> str:
    return "\n  ".join([f"\n{heading}:", *items]) if items else ""
