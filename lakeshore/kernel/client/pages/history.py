"""`History`: the host's journal with what the relay has sent, and its summaries for a page."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore.base.text import first_line, plural
from lakeshore.kernel.client.binding import Binding
from lakeshore.kernel.client.front_end import FrontEnd, Waiting
from lakeshore.kernel.messages import Message
from lakeshore.kernel.packets import Output, Recall, Recalled, Request
from lakeshore.kernel.runs import FILE_TIME, Run, latest_runs, marker_of
from lakeshore.kernel.senders import is_shell

MOST_CELLS: Final = 2000
_LISTED: Final = 10
_ENDS: Final = {"ok": "finished", "open": "has not finished", "lost": "has an unknown result"}
_ADVICE: Final = "To see their output, run `%lakeshore kernel output`."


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


@dataclass
class _Page:
    """The runs of other pages that may still fail, and the texts that wait for a cell of this page."""

    awaited: dict[str, Run] = field(default_factory=dict)
    unsaid: list[str] = field(default_factory=list)
    of_shell: dict[str, Run] = field(default_factory=dict)  # since the page's last cell


class Summaries:
    """Speaks in the first cell of each page, and again if a cell that was unfinished then fails."""

    def __init__(self, front: FrontEnd, binding: Callable[[], Binding], history: History) -> None:
        self._front = front
        self._binding = binding
        self._history = history
        self._pages: dict[str, _Page] = {}

    def before_cell(self, cell: Waiting) -> None:
        """Prepare for a cell that is about to be sent. The host answers before it runs that cell."""
        binding = self._binding()
        session = cell.request.session
        if session not in self._pages:
            self._pages[session] = _Page()
            if binding.record.notebook and binding.record.sources and not binding.record.is_restarted:
                recall = Recall(binding.record.generation)
                binding.line.recall(recall, lambda recalled: self._summarize(session, recalled))
        page = self._pages[session]
        if page.of_shell:
            page.unsaid.append(_text("a shell has run code in this kernel", list(page.of_shell.values())))
            page.of_shell = {}
        self._say(session)

    def note_shell_cell(self, request: Request) -> None:
        """Have the next cell of each page mention a cell of ``kernel run``."""
        for page in self._pages.values():
            page.of_shell[request.message.id] = replace(Run.of(request), status="open")

    def _summarize(self, session: str, recalled: Recalled) -> None:
        runs = [run for run in self._history.complete(recalled, {}).runs if run.page != session]
        missed = _not_in_file(runs, self._binding().record.notebook or "")
        page = self._pages[session]
        page.awaited = {run.id: run for run in missed if run.status == "open"}
        if missed:
            page.unsaid.append(_text("this page lacks the output of earlier cells", missed))
        self._say(session)

    def note_output(self, message: Message) -> None:
        """Report the error of an awaited cell. Its reply may be overtaken by the end of the next cell."""
        for page in self._pages.values():
            if run := page.of_shell.get(message.parent_id):
                run.note(message)
        if message.kind not in ("error", "execute_reply") or "ename" not in message.content:
            return
        for session, page in self._pages.items():
            if run := page.awaited.pop(message.parent_id, None):
                run.note_error(message)
                page.unsaid.append(_text("one of those earlier cells has raised an error", [run]))
                self._say(session)

    def _say(self, session: str) -> None:
        page = self._pages[session]
        cell = self._front.first_cell(session) if page.unsaid else None
        if cell is not None:
            self._front.send(*map(cell.request.warning, page.unsaid))
            page.unsaid = []


def _not_in_file(runs: list[Run], path: str) -> list[Run]:
    """Return the runs whose end the saved notebook does not show."""
    ends = set()
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
        for cell in json.loads(Path(path).read_bytes())["cells"]:
            has_error = any(each["output_type"] == "error" for each in cell.get("outputs", ()))
            ends.add(("".join(cell["source"]), cell.get("execution_count"), has_error))
    written_at = file_time(path)
    sources = {source for source, _, _ in ends}
    seen_before = {run.page: run.behind for run in runs}
    last_of_page = max((run.number for run in runs if not is_shell(run.page)), default=0)

    def is_saved(run: Run) -> bool:
        has_end = (run.code, run.count, run.status == "error") in ends
        return has_end and run.status in ("ok", "error") and run.file_time != written_at

    def is_history(run: Run) -> bool:
        """Return whether the user has seen its end, and has since edited or deleted its cell."""
        if is_shell(run.page):  # it has no cell, and the notebook's next one has mentioned it
            return run.number < last_of_page
        return run.number < seen_before[run.page] and run.code not in sources

    missed = [run for run in runs if not (is_saved(run) or is_history(run))]
    return [] if all(run.status == "aborted" for run in missed) else missed


def _text(heading: str, runs: list[Run]) -> str:
    """List the last runs, and above all the failed ones."""
    listed = sorted(runs, key=lambda run: (run.error is not None, run.count or 0))[-_LISTED:]
    lines = [f"{heading}:"]
    for run in sorted(listed, key=lambda run: run.number):
        end = (
            f"failed with {first_line(run.error, 200)}" if run.error else _ENDS.get(run.status, "did not run")
        )
        lines.append(f"  [{run.count or ' '}] `{first_line(run.code.strip(), 50)}` {end}")
    if n_others := len(runs) - len(listed):
        lines.append(f"  and {n_others} other {plural(n_others, 'cell')}")
    return "\n".join([*lines, _ADVICE])
