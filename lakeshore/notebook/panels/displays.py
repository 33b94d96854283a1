"""The outputs that a panel adds to its cell and replaces later, and the metadata that identifies them."""

from __future__ import annotations

import sys
import threading
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

from IPython.core.getipython import get_ipython

from lakeshore.base.locks import RLock
from lakeshore.base.text import one_line
from lakeshore.notebook.panels.plot_script import PlotScript
from lakeshore.notebook.requests import current_request, is_execution

Bundle = dict[str, Any]
MARKER: Final = "lakeshore"
"""The key in an output's metadata. ``protocol.d.ts`` of the JupyterLab extension describes its value."""
_DEFAULTS: Final[dict[str, object]] = {"name": None, "since": -1, "rank": None, "text": False}


def publish(
    bundle: Bundle,
    display_id: str | None = None,
    *,
    update: bool = False,
    metadata: dict[str, Any] | None = None,
) -> None:
    """Publish a display, or update the one with this display id. Without IPython, print its text."""
    shell = get_ipython()
    if shell is None:
        sys.stdout.write(f"{bundle.get('text/plain', '')}\n")
        return
    transient = {} if display_id is None else {"display_id": display_id}
    bundle = PlotScript().added(bundle)
    shell.display_pub.publish(data=bundle, metadata=metadata or {}, transient=transient, update=update)


def cell_header() -> dict[str, Any] | None:
    """Return the request header of the latest known cell, or None outside ipykernel."""
    global _cell_header
    request = current_request(get_ipython())
    # Ignore the code that VS Code runs itself, which it keeps out of the history.
    if is_execution(request) and request["content"].get("store_history", True):
        _cell_header = request["header"]
    return _cell_header


_cell_header: dict[str, Any] | None = None


class _Place(NamedTuple):
    """What decides where the shell's publisher puts a display."""

    thread: int
    request: dict[str, Any] | None
    publisher: Any

    @classmethod
    def current(cls) -> _Place:
        shell = get_ipython()
        request = current_request(shell).get("header")
        return cls(threading.get_ident(), request, getattr(shell, "display_pub", None))


class Display:
    """A display that can be replaced, even after its cell has finished.

    A front end may drop an update whose parent request it does not expect. Runners such as nbclient accept
    updates from the running cell. VS Code accepts them from any cell still in the notebook, but not from a
    completion request. Updates are therefore sent for the latest cell, and the final update also for the
    display's own cell.
    """

    def __init__(self) -> None:
        self.id = f"lakeshore-{uuid.uuid4().hex}"  # `kernel run` recognizes the prefix
        self._header: dict[str, Any] | None = None
        self._script = PlotScript()
        self._first: Display | None = None
        self._place: _Place | None = None
        self.outputs: PanelOutputs | None = None
        """The outputs of the job's panel that this display belongs to. Set it before `show`."""

    def sibling(self) -> Display:
        """Return a new display of the same panel. Any thread can show it, at any time after this one."""
        sibling = Display()
        sibling._first = self._first or self
        return sibling

    def show(self, bundle: Bundle, metadata: dict[str, Any] | None = None) -> None:
        """Add the display to the current cell. A sibling is added to the cell of its panel."""
        here = _Place.current()
        if self._first is None:
            self._place = here
            self._header = cell_header()
        else:
            self._place = self._first._place or here
            self._header = self._first._header
            self.outputs = self._first.outputs
        with self._recorded(bundle, metadata) as marked:
            if marked is not None:
                self._add(bundle, marked, self._place, here)

    def _add(self, bundle: Bundle, metadata: dict[str, Any], place: _Place, here: _Place) -> None:
        renewal = self.outputs and self.outputs.request
        if renewal:
            self._send("display_data", self._script.added(bundle), metadata, renewal)
        elif place == here or place.request is None:
            publish(bundle, self.id, metadata=metadata)
        elif hasattr(place.publisher, "session"):
            self._send("display_data", self._script.added(bundle), metadata, place.request)
        else:  # `%%capture` has hidden the panel
            place.publisher.publish(data=bundle, metadata=metadata)

    def replace(self, bundle: Bundle, metadata: dict[str, Any] | None = None, *, last: bool = False) -> None:
        """Replace the content of the display. `last` marks the final update."""
        header = cell_header() or (self.outputs.request if self.outputs else None)
        with self._recorded(bundle, metadata) as marked:
            if marked is None:
                return
            if header is None:
                publish(bundle, self.id, update=True, metadata=marked)
                return
            bundle = self._script.added(bundle, last=last)
            self._send("update_display_data", bundle, marked, header)
            if last and header != self._header:
                self._send("update_display_data", bundle, marked, self._header)

    @contextmanager
    def _recorded(self, bundle: Bundle, metadata: dict[str, Any] | None) -> Iterator[dict[str, Any] | None]:
        """Yield the metadata with which the block sends a bundle, or None if it must not be sent."""
        if self.outputs is None:
            yield metadata or {}
            return
        with self.outputs.lock:
            marked = self.outputs.record(self.id, bundle, metadata or {})
            yield None if self.outputs.is_held_back else marked

    def _send(
        self, kind: str, bundle: Bundle, metadata: dict[str, Any], parent: dict[str, Any] | None
    ) -> None:
        # Bypass the shell's publisher, which uses any request as the parent and which `%%capture` replaces.
        kernel = get_ipython().kernel
        content = {"data": bundle, "metadata": metadata, "transient": {"display_id": self.id}}
        kernel.session.send(kernel.iopub_socket, kind, content, parent=parent, ident=b"display_data")


@dataclass(frozen=True, slots=True)
class Subject:
    """What a panel shows, as the arguments of `show_jobs`.

    It is saved with the notebook, so it does not name the plane, whose address may contain a secret.
    """

    ids: tuple[str, ...]
    name: str | None = None
    since: int = -1
    rank: str | None = None
    text: bool = False

    def written(self) -> dict[str, Any]:
        """Return the fields for the metadata. A list of ids would take one line of the file for each job."""
        name = self.name and one_line(self.name, 80)  # the file gets no more of it than the panel shows
        options = {"name": name, "since": self.since, "rank": self.rank, "text": self.text}
        given = {key: value for key, value in options.items() if value != _DEFAULTS[key]}
        return {"jobs": " ".join(self.ids), **given}

    @classmethod
    def read(cls, fields: object) -> Subject | None:
        """Return the subject in the metadata of a notebook, or None if it is malformed."""
        if not isinstance(fields, dict):
            return None
        match _DEFAULTS | fields:
            case {
                "jobs": str(jobs),
                "name": str() | None as name,
                "since": int(since),
                "rank": "last" | "best" | None as rank,
                "text": bool(text),
            } if jobs.split() and since >= -1:
                return cls(tuple(jobs.split()), name, since, rank, text)
        return None


class PanelOutputs:
    """The latest content of each output of a panel, for a page that has missed some updates.

    Parameters
    ----------
    key : str, optional
        The key of the saved panel that this one renews.
    request : dict, optional
        The header of the message in which a page has asked for that.

    Attributes
    ----------
    subject : Subject
        What the panel shows.
    is_held_back : bool
        Whether the outputs are only recorded. A page gets the first outputs of a renewed panel all at once.
    lock : RLock
        Held while an output is recorded and sent, so that pages get the versions in their order.
    """

    def __init__(
        self, subject: Subject, key: str | None = None, request: dict[str, Any] | None = None
    ) -> None:
        self.key = key or uuid.uuid4().hex[:16]
        self.request = request
        self.is_held_back = request is not None
        self.lock = RLock()
        self.subject = subject
        self._latest: dict[str, dict[str, Any]] = {}
        """By display id, in the order in which they were first shown."""

    def record(self, display_id: str, bundle: dict[str, Any], metadata: dict[str, Any]) -> dict[str, Any]:
        """Remember the content of an output, and return its metadata with the marker.

        The marker of an output never changes, because VS Code may then lose the cell's other outputs.
        """
        if display_id in self._latest:
            marker = self._latest[display_id]["metadata"][MARKER]
        elif self._latest:
            marker = {"panel": self.key, "output": len(self._latest)}
        else:
            marker = {"panel": self.key, "output": 0, "subject": self.subject.written()}
            _KNOWN[self.key] = self
        marked = {**metadata, MARKER: marker}
        self._latest[display_id] = {"data": bundle, "metadata": marked}
        return marked

    @contextmanager
    def current(self) -> Iterator[list[dict[str, Any]]]:
        """Yield all outputs, which do not change during the block. Later changes are no longer held back."""
        with self.lock:
            self.is_held_back = False
            yield [each | {"data": PlotScript().added(each["data"])} for each in self._latest.values()]

    def forget(self) -> None:
        """Let the next request for this panel open a new one."""
        if _KNOWN.get(self.key) is self:
            del _KNOWN[self.key]


_KNOWN: WeakValueDictionary[str, PanelOutputs] = WeakValueDictionary()
"""The outputs live as long as their panel is updated, or its widget is open."""


def known_outputs(key: str) -> PanelOutputs | None:
    """Return the outputs of one of this kernel's panels."""
    return _KNOWN.get(key)
