"""`History`: the host's journal, together with what the relay itself has shown in cells."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore.kernel.client.binding import Binding
from lakeshore.kernel.client.front_end import Waiting
from lakeshore.kernel.messages import Message
from lakeshore.kernel.packets import Output, Recalled, Request
from lakeshore.kernel.runs import FILE_TIME, Run, latest_runs, marker_of
from lakeshore.kernel.senders import is_shell

MOST_CELLS: Final = 2000


class Missed(NamedTuple):
    """The latest run of each cell, with the messages that a page lacks."""

    runs: list[Run]
    outputs: list[Output]


@dataclass
class _OwnRun:
    """A cell that this relay knows. The host lacks its progress lines, and errors such as a failed login."""

    cell: Waiting
    outputs: list[Output] = field(default_factory=list)


class History:
    """Follows the cells of one relay."""

    def __init__(self, binding: Callable[[], Binding]) -> None:
        self._binding = binding
        self._runs: dict[str, _OwnRun] = {}
        self._latest: dict[str, str] = {}  # the id of each cell's request

    def note_cell(self, cell: Waiting) -> None:
        """Take note of a new request, and add to it which version of the notebook's file it follows."""
        metadata = cell.request.read("metadata")
        metadata[FILE_TIME] = file_time(self._binding().record.notebook)
        cell.request = cell.request.replacing("metadata", metadata)
        self._follow(cell)

    def _follow(self, cell: Waiting) -> None:
        key = str(cell.request.read("metadata").get("cellId"))
        if is_shell(cell.request.session):
            key = cell.request.id
        self._runs.pop(self._latest.pop(key, ""), None)
        self._latest[key] = cell.request.id
        self._runs[cell.request.id] = _OwnRun(cell)
        if len(self._latest) > MOST_CELLS:
            self._runs.pop(self._latest.pop(next(iter(self._latest))), None)

    def note_output(self, message: Message) -> None:
        """Keep a message that the relay has made."""
        run = self._runs.get(message.parent_id)
        if run is None or not message.is_own or message.channel == "stdin":
            return
        if run.outputs and run.outputs[-1].message.kind == message.kind == "update_display_data":
            run.outputs.pop()
        run.outputs.append(Output(message, self._binding().line.cursor or 0))

    def take_over(self, recalled: Recalled) -> None:
        """Treat the open cells of earlier relays as this one's, so that they get its progress and errors."""
        binding = self._binding()
        front = binding.line.front
        cells = {}
        for request in recalled.unanswered:
            id = request.message.id
            is_earlier = request.number <= binding.record.first_number
            is_known = id in self._runs or id in front.waiting
            if is_earlier and not is_known and request.generation == binding.record.generation:
                cells[id] = Waiting.of_earlier(request)
                self._runs[id] = _OwnRun(cells[id])
        for output in recalled.outputs:
            if output.message.parent_id in cells:
                cells[output.message.parent_id].note(output.message)
        front.waiting = {id: cell for id, cell in cells.items() if not cell.is_complete} | front.waiting
        binding.waker.fail_abandoned()

    def complete(self, recalled: Recalled, shown: dict[str, int]) -> Missed:
        """Add the relay's part to the answer of the host."""
        generation = self._binding().record.generation
        unanswered = {request.message.id: request for request in recalled.unanswered}
        outputs = [
            each._replace(message=self._binding().with_local_frames(each.message))
            for each in recalled.outputs
        ]
        for id, run in self._runs.items():
            request = Request(run.cell.request, run.cell.number, generation=generation)
            unanswered.pop(id, None)
            if not run.cell.is_complete:
                unanswered[id] = request
            if any(each.message.is_reply for each in run.outputs):
                outputs.append(Output(marker_of(request), -1))
            outputs += [each for each in run.outputs if each.seq > shown.get(id, -1) or each.message.is_reply]
        outputs.sort(key=lambda output: output.seq)
        return Missed(latest_runs(outputs, unanswered.values(), generation), outputs)


def file_time(path: str | None) -> float | None:
    """Return when a notebook was last written, if it exists."""
    with contextlib.suppress(OSError):
        return None if path is None else Path(path).stat().st_mtime
    return None
