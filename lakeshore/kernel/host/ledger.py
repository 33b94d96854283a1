"""`CellLedger`: which cells are queued, running and finished. It outlives the keeper."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Literal

from lakeshore.base.text import first_line
from lakeshore.kernel.host.record_file import RecordFile, read_records
from lakeshore.kernel.packets import Request
from lakeshore.kernel.undo.command import command_in

_MOST_FINISHED: Final = 1000
_MOST_APPENDS: Final = 10_000


@dataclass
class Cell:
    """A cell that the front end has sent.

    Attributes
    ----------
    request : Request or None
        None once the front end has its reply.
    count : int or None
        The execution count, once the cell has started.
    deaths, stalls : int
        How many processes have died in the cell, and how many of them since it last got further.
    is_interrupted : bool
        Whether the user has interrupted it, in which case it does not resume.
    generation : int
        The `Facts.variables` on which it ran.
    """

    number: int
    title: str
    request: Request | None
    state: Literal["queued", "running", "ok", "error"] = "queued"
    count: int | None = None
    deaths: int = 0
    stalls: int = 0
    is_interrupted: bool = False
    generation: int = 0

    @property
    def is_finished(self) -> bool:
        """Whether the cell has run, with or without an error."""
        return self.state in ("ok", "error")

    @property
    def is_undo(self) -> bool:
        """Whether the cell asks for an earlier state of the variables."""
        command = command_in(self.title)
        return command is not None and command.is_of_history


@dataclass
class Facts:
    """The rest of a keeper's state.

    Attributes
    ----------
    received, generation : int
        The highest `Request.serial` and `Request.generation`.
    variables, earlier_variables : int
        Names for the saves in use, and for those from before the last restart.
    failed : int
        The number of the last cell whose error aborts the cells behind it.
    cause : str or None
        How the last process has ended, or will have if the keeper dies. None if it was saved and ended.
    loss : str or None
        The error with which the next cell fails.
    notes : list of str
        The warnings that the next cell shows.
    unseen : str or None
        The report of a loss that only a queued cell has shown. A reopened notebook gets it again.
    is_closing : bool
        Whether the kernel ends as soon as it has no cells.
    stays_for : dict
        What has kept the idle kernel from ending since its last cell, with the reasons.
    """

    received: int = 0
    generation: int = 0
    variables: int = 0
    earlier_variables: int | None = None
    execution_count: int = 1
    failed: int = 0
    cause: str | None = None
    loss: str | None = None
    notes: list[str] = field(default_factory=list)
    unseen: str | None = None
    is_closing: bool = False
    stays_for: dict[str, str] = field(default_factory=dict)


class CellLedger:
    """The cells and facts of a kernel. Change them, and then call `commit`.

    Attributes
    ----------
    is_new : bool
        Whether there was no file.
    """

    def __init__(self, path: Path) -> None:
        self.facts = Facts()
        self.cells: dict[int, Cell] = {}
        self.is_new = True
        for facts, changed, removed in read_records(path):
            self.is_new = False
            self.facts = Facts(**facts)
            for fields in changed:
                request = fields.pop("request")
                self.cells[fields["number"]] = Cell(request=request and Request(*request), **fields)
            for number in removed:
                self.cells.pop(number, None)
        self.file = RecordFile(path, self._everything, must_be_current=True)
        self._n_appends = 0

    def _everything(self) -> Iterator[list[Any]]:
        yield [vars(self.facts), [vars(cell) for cell in self.cells.values()], []]

    def add(self, request: Request) -> None:
        """Queue a cell."""
        code = request.message.content["code"].strip()
        command = command_in(code)  # a comment may precede it
        title = first_line(code if command is None else code[code.rindex("%lakeshore") :], 60)
        cell = self.cells[request.number] = Cell(request.number, title, request)
        self.commit(cell)

    def commit(self, *changed: Cell) -> None:
        """Store the facts and the cells that have changed."""
        self.file.append([vars(self.facts), [vars(cell) for cell in changed], []])
        self._n_appends += 1
        if self._n_appends > _MOST_APPENDS:
            self._n_appends = 0
            answered = [cell for cell in self.cells.values() if cell.request is None]
            self.remove(*answered[:-_MOST_FINISHED])
            self.file.rewrite()

    def remove(self, *cells: Cell) -> None:
        """Forget cells, and store the facts."""
        for cell in cells:
            self.cells.pop(cell.number, None)
        self.file.append([vars(self.facts), [], [cell.number for cell in cells]])

    def unfinished(self) -> list[Cell]:
        """Return the running cell and the queued ones."""
        return [cell for cell in self.cells.values() if not cell.is_finished]

    def unanswered(self) -> list[Request]:
        """Return the requests of the cells whose messages are not complete."""
        return [cell.request for cell in self.cells.values() if cell.request is not None]

    def running(self) -> Cell | None:
        """Return the cell that has started and not finished."""
        return next((cell for cell in self.cells.values() if cell.state == "running"), None)

    def finished(self) -> list[Cell]:
        """Return the recent cells that have run on the present variables."""
        cells = self.cells.values()
        return [cell for cell in cells if cell.is_finished and cell.generation == self.facts.variables]
