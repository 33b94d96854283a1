"""`Summaries`: tell a page without our extension which cells have finished or failed in its absence."""

from __future__ import annotations

import contextlib
import json
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from lakeshore.base.text import first_line, plural
from lakeshore.kernel.client.binding import Binding
from lakeshore.kernel.client.front_end import FrontEnd, Waiting
from lakeshore.kernel.client.pages.history import History, file_time
from lakeshore.kernel.messages import Message
from lakeshore.kernel.packets import Recall, Recalled, Request
from lakeshore.kernel.runs import Run
from lakeshore.kernel.senders import is_shell

_LISTED: Final = 10
_ENDS: Final = {"ok": "finished", "open": "has not finished", "lost": "has an unknown result"}
_ADVICE: Final = "To see their output, run `%lakeshore kernel output`."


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
