"""Decide what becomes of the cells after a kernel's process has ended, and what the user is told."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from lakeshore import settings
from lakeshore.agent.slurm import commands
from lakeshore.base.text import timestamp
from lakeshore.kernel.host.ledger import Cell, CellLedger
from lakeshore.kernel.packets import Saving
from lakeshore.kernel.saving.head import MADE_WITH, Save
from lakeshore.worker.children.crashes import MOST_CRASHES

_LISTED: Final = 30
_EXIT: Final = re.compile(r"(exit|quit)(\(0?\))?;?\s*(#.*)?")
_WORKER_LOST: Final = "the kernel lost its worker, its allocation or its machine"
_STOPPED: Final = "the kernel was stopped, because "
_KILLED: Final = "the kernel was ended, because "
"""The causes if SLURM has taken the allocation of a process that left in order, and of one that did not."""


class Death(NamedTuple):
    """The end of a process. A fatal end is not worth a second try.

    `cause` is None for an orderly end without a known reason. The ledger stores nothing but this text.
    """

    cause: str | None
    is_fatal: bool = False
    is_crash: bool = False
    is_for_other_variables: bool = False

    @property
    def is_accident(self) -> bool:
        """Whether neither the user nor a scheduler has ended it, so that a program must not run again."""
        return self.cause is not None and not self.cause.startswith((_STOPPED, _KILLED))


def worker_lost() -> str:
    """Return the cause for the loss of this keeper. `explained` may find a better one later."""
    return f"{_WORKER_LOST} (SLURM job {settings.allocation()})" if settings.allocation() else _WORKER_LOST


def explained(cause: str | None) -> Death:
    """Return the death with a stored cause, or with SLURM's reason in place of `worker_lost`."""
    found = re.fullmatch(rf"{_WORKER_LOST} \(SLURM job (\w+)\)", cause or "")
    reason = commands.reason_of(found[1]) if found else None
    return Death(_KILLED + reason if reason else cause)


def stopped() -> Death:
    """Return the death of a process that is leaving in order."""
    reason = commands.reason_of(settings.allocation())
    return Death(reason and _STOPPED + reason)


def unsaved(ledger: CellLedger, save: Save | None) -> list[Cell]:
    """Return the finished cells whose effects a save lacks, wholly or in part."""
    first = 0 if save is None else save.cell + (save.line is None)
    return [cell for cell in ledger.finished() if cell.number >= first and not _has_no_effect(cell)]


def _has_no_effect(cell: Cell) -> bool:
    is_refused_undo = cell.state == "error" and cell.is_undo and "--force" not in cell.title
    return is_refused_undo or bool(_EXIT.fullmatch(cell.title))


def is_within(save: Save | None, cell: Cell | None) -> bool:
    """Return whether a save was taken while a cell was running."""
    return save is not None and cell is not None and save.cell == cell.number and save.line is not None


def saving(ledger: CellLedger, save: Save | None, failure: str | None = None) -> Saving:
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
    cell.stalls += death.cause is not None and not death.cause.startswith(_STOPPED)
    return not (death.is_fatal or cell.is_interrupted) and cell.stalls < 2 and cell.deaths <= MOST_CRASHES


def account(ledger: CellLedger, death: Death, save: Save | None) -> str:
    """Describe the variables after a recovery, and all that is missing."""
    orderly = "has switched to other variables" if death.is_for_other_variables else "had been stopped"
    text = f"{death.cause or 'the kernel ' + orderly}. "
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
        if any(MADE_WITH in why for why in save.missing.values()):
            text += "\nCheck a statement before you run it again, since it may overwrite a file."
    return text + unsaved_cells(unsaved(ledger, save))


def unsaved_cells(lost: list[Cell]) -> str:
    """Return a paragraph that lists a result of `unsaved`, unless that is empty."""
    cells = [f"[{cell.count}] {cell.title}" for cell in lost if not cell.is_undo]
    if len(cells) > _LISTED:
        cells[_LISTED:] = ["and all later cells"]
    return _listed(
        "The effects of these cells were not saved. Run them again if you need them", cells
    ) + "".join(
        f"\nThe undo in cell [{cell.count}] was not saved. `%lakeshore kernel history` lists the kept states."
        for cell in lost
        if cell.is_undo
    )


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
