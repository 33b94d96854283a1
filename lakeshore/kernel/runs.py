"""Tell from stored messages which run of each cell is the latest, and how it has ended."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from lakeshore.kernel.messages import Message
from lakeshore.kernel.packets import NOTES, Output, Request

FILE_TIME: Final = "lakeshore_file_time"
"""The key under which the relay adds `Run.file_time` to the metadata of a request."""


@dataclass
class Run:
    """One request to run a cell. The JupyterLab extension has the same fields in ``protocol.d.ts``.

    Attributes
    ----------
    page : str
        The session of the client that has sent it.
    number, behind, generation : int
        See `Request`.
    file_time : float or None
        When the notebook's file had last been written. While that stays, the run is newer than the file.
    is_of_notebook : bool
        Whether it comes from a notebook in JupyterLab, and not from a console or another client.
    status : str
        "open" until it has ended, then the status of its reply, or "lost" if that is not stored.
    """

    id: str
    page: str
    cell: str | None
    code: str
    number: int
    behind: int
    generation: int
    file_time: float | None
    is_of_notebook: bool
    status: str = "lost"
    count: int | None = None
    error: str | None = None

    @classmethod
    def of(cls, request: Request) -> Run:
        """Describe the request of a cell."""
        message = request.message
        metadata = message.read("metadata")
        cell = metadata.get("cellId")
        return cls(
            id=message.id,
            page=message.session,
            cell=cell if isinstance(cell, str) else None,
            code=message.content["code"],
            number=request.number,
            behind=request.behind,
            generation=request.generation,
            file_time=metadata.get(FILE_TIME),
            is_of_notebook="deletedCells" in metadata,
        )

    def note(self, message: Message) -> None:
        """Take note of one of the run's messages."""
        if message.kind == "execute_input":
            self.count = message.content["execution_count"]
        elif message.kind == "execute_reply":
            content = message.content
            self.status = content["status"]
            self.count = self.count or content.get("execution_count")
            if self.status == "error":
                self.note_error(message)

    def note_error(self, message: Message) -> None:
        """Take the exception from an error or a reply."""
        content = message.content
        self.error = f"{content.get('ename')}: {content.get('evalue')}".removesuffix(": ")


def marker_of(request: Request) -> Message:
    """Return the note that is stored before the messages of a cell."""
    return Message.new(NOTES, "run", request.message, **vars(Run.of(request)))


def latest_runs(outputs: Iterable[Output], unanswered: Iterable[Request], generation: int) -> list[Run]:
    """Return the last run of each cell since the last restart, in the order of their requests."""
    runs = {request.message.id: Run.of(request) for request in unanswered}
    open_runs = list(runs.values())
    for output in outputs:
        message = output.message
        if message.channel == NOTES and message.kind == "run":
            runs.setdefault(message.parent_id, Run(**message.content))
        elif message.parent_id in runs:
            runs[message.parent_id].note(message)
    for run in open_runs:
        run.status = "open"
    ordered = sorted(runs.values(), key=lambda run: run.number)
    latest = {run.cell or run.id: run for run in ordered}
    return [run for run in ordered if latest[run.cell or run.id] is run and run.generation == generation]
