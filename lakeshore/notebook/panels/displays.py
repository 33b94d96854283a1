"""The outputs that a panel adds to its cell, and replaces later."""

from __future__ import annotations

import sys
import threading
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

from IPython.core.getipython import get_ipython

from lakeshore.notebook.panels.outputs import PanelOutputs
from lakeshore.notebook.panels.plot_script import PlotScript
from lakeshore.notebook.requests import current_request, is_execution

Bundle = dict[str, Any]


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
