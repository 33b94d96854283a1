"""The outputs that a panel adds to its cell, and replaces later."""

from __future__ import annotations

import sys
import uuid
from typing import Any

from IPython.core.getipython import get_ipython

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

    def sibling(self) -> Display:
        """Return a new display of the same panel. Any thread can show it, at any time after this one."""
        sibling = Display()
        sibling._first = self._first or self
        return sibling

    def show(self, bundle: Bundle, metadata: dict[str, Any] | None = None) -> None:
        """Add the display to the current cell. A sibling is added to the cell of its panel."""
        self._header = cell_header() if self._first is None else self._first._header
        if self._first is None or self._header is None:
            publish(bundle, self.id, metadata=metadata)
        else:
            self._send("display_data", self._script.added(bundle), metadata, self._header)

    def replace(self, bundle: Bundle, metadata: dict[str, Any] | None = None, *, last: bool = False) -> None:
        """Replace the content of the display. `last` marks the final update."""
        header = cell_header()
        if header is None:
            publish(bundle, self.id, update=True, metadata=metadata)
            return
        bundle = self._script.added(bundle, last=last)
        self._send("update_display_data", bundle, metadata, header)
        if last and header != self._header:
            self._send("update_display_data", bundle, metadata, self._header)

    def _send(
        self, kind: str, bundle: Bundle, metadata: dict[str, Any] | None, parent: dict[str, Any] | None
    ) -> None:
        # Bypass the shell's publisher, which uses any request as the parent and which `%%capture` replaces.
        kernel = get_ipython().kernel
        content = {"data": bundle, "metadata": metadata or {}, "transient": {"display_id": self.id}}
        kernel.session.send(kernel.iopub_socket, kind, content, parent=parent, ident=b"display_data")
