"""Turn a kernel's journal into the outputs of cells, as a front end that was open would have."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Final

from lakeshore.kernel.cell_reference import FIELD, CellReference
from lakeshore.kernel.messages import Message
from lakeshore.kernel.text.widgets import Widgets, text_of_bundle, widget_of

Json = dict[str, Any]
_FIELDS: Final = {
    "stream": ("name", "text"),
    "display_data": ("data", "metadata"),
    "execute_result": ("data", "metadata", "execution_count"),
    "error": ("ename", "evalue", "traceback"),
}
"""https://nbformat.readthedocs.io/en/latest/format_description.html#code-cell-outputs"""


@dataclass(eq=False)
class CellRun:
    """One run of a cell. `status` is that of its reply, or None while it runs.

    What an Output widget captures is kept among the cell's outputs, but is cleared separately.

    Attributes
    ----------
    id, session : str
        The request, and the client that has sent it.
    cell_id, reference
        How a page or a shell has named the cell.
    is_other_code : bool
        Whether a shell has said that the code is not from the notebook.
    """

    id: str
    session: str
    code: str
    count: int
    cell_id: str | None
    reference: CellReference | None
    is_other_code: bool
    status: str | None = None
    _shown: list[tuple[str, Json]] = field(default_factory=list)
    _areas: list[str] = field(default_factory=lambda: ["cell"])  # and the ids of the capturing widgets
    _to_clear: set[str] = field(default_factory=set)

    @classmethod
    def of(cls, started: Message) -> CellRun:
        """Return the run that an ``execute_input`` announces."""
        header = started.read("parent")
        content = started.content
        reference = header.get(FIELD)
        return cls(
            id=started.parent_id,
            session=str(header.get("session")),
            code=content["code"],
            count=content["execution_count"],
            cell_id=started.read("metadata")["cellId"],
            reference=reference and CellReference.from_text(reference),
            is_other_code=FIELD in header and reference is None,
        )

    @property
    def outputs(self) -> list[Json]:
        """The outputs, in the format of a notebook's file."""
        return [output for _, output in self._shown]

    def add(self, output: Json) -> None:
        """Append an output."""
        if self._areas[-1] in self._to_clear:
            self.clear(waits=False)
        self._shown.append((self._areas[-1], output))

    def clear(self, *, waits: bool) -> None:
        """Remove the outputs, at once or when the next one arrives."""
        current = self._areas[-1]
        if waits:
            self._to_clear.add(current)
        else:
            self._to_clear.discard(current)
            self._shown = [(area, output) for area, output in self._shown if area != current]

    def capture(self, widget: str, *, is_on: bool) -> None:
        """Note that an Output widget starts or stops to capture."""
        self._areas = [area for area in self._areas if area != widget]
        if is_on:
            self._areas.append(widget)


def runs_in(messages: Iterable[Message]) -> list[CellRun]:
    """Return the runs of the user's cells, in their order."""
    runs: dict[str, CellRun] = {}
    displays: dict[str, list[Json]] = defaultdict(list)
    widgets = Widgets()
    views: list[tuple[Json, str]] = []
    for message in messages:
        widgets.note(message)
        content = message.content
        metadata = message.read("metadata")
        if message.kind == "execute_input" and "cellId" in metadata:
            runs.setdefault(message.parent_id, CellRun.of(message))  # a cell that resumes starts twice
        display_id = (content.get("transient") or {}).get("display_id")
        for shown in displays[display_id] if display_id else ():
            shown.update(data=content["data"], metadata=content["metadata"])
        run = runs.get(message.parent_id)
        if run is None:
            continue
        if message.kind in _FIELDS:
            output = {"output_type": message.kind, **{name: content[name] for name in _FIELDS[message.kind]}}
            run.add(output)
            if widget := widget_of(content):
                views.append((output, widget))
            if display_id:
                displays[display_id].append(output)
        elif message.kind == "clear_output":
            run.clear(waits=bool(content.get("wait")))
        elif "msg_id" in (state := message.widget_update()):
            run.capture(content["comm_id"], is_on=bool(state["msg_id"]))
        elif message.kind == "execute_reply":
            run.status = content["status"]
    for output, widget in views:
        if widget_of(output) == widget and widgets.has_text(widget):
            output["data"]["text/plain"] = widgets.text(widget)
    return list(runs.values())


def text_of(output: Json) -> str:
    """Return an output as plain text that ends with a newline, unless it is a part of a stream."""
    if output["output_type"] == "stream":
        return str(output["text"])
    if output["output_type"] == "error":
        return "\n".join([*output["traceback"], ""])
    text = text_of_bundle(output["data"])
    return f"{text}\n" if text else ""
