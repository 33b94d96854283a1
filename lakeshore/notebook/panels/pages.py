"""Answer the JupyterLab extension, which asks for the panels that a notebook shows in an outdated state.

A page finds our comm with a ``comm_info_request``, which any kernel answers without an error. The comm is
never opened, because other front ends would warn about its target. ``protocol.d.ts`` describes the messages.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from lakeshore.notebook.panels.outputs import PanelOutputs, Subject, known_outputs

COMM: Final = "lakeshore_panels_1"
"""The id and the target of the comm. An incompatible change needs another number."""
_REMEMBERED_REQUESTS: Final = 1000


class Wanted(NamedTuple):
    """A saved panel that a page has asked for, with the header of that request."""

    key: str
    subject: Subject
    request: dict[str, Any]


class Pages:
    """The kernel's end of the comm, with the members that ipykernel expects. Any thread may use it.

    Attributes
    ----------
    renew : callable or None
        Gets the panels that this kernel does not have, and must return at once. It is set by `%load_ext`.
    """

    comm_id = target_name = COMM

    def __init__(self) -> None:
        self.kernel: Any = None
        self.renew: Callable[[list[Wanted]], None] | None = None
        self._handled: deque[str] = deque(maxlen=_REMEMBERED_REQUESTS)

    def serve(self, kernel: Any) -> bool:
        """Let pages find the comm. Return False if this is not ipykernel."""
        if not hasattr(kernel, "iopub_socket") or not hasattr(kernel, "comm_manager"):
            return False
        self.kernel = kernel
        kernel.comm_manager.comms[COMM] = self
        return True

    def invite(self) -> None:
        """Tell all pages to ask for their panels again."""
        self._send({"method": "invite"}, None)

    def send_panel(self, outputs: PanelOutputs, request: dict[str, Any]) -> None:
        """Send all outputs of a panel."""
        with outputs.current() as current:
            self._send({"method": "panel", "panel": outputs.key, "outputs": current}, request)

    def answer_early(self, header: dict[str, Any], content: dict[str, Any]) -> bool:
        """Handle a request that may be waiting behind a cell. Return whether it is one of the extension's."""
        if content.get("target_name") == COMM and self.kernel is not None:
            self._send({"method": "present"}, header)
        elif content.get("comm_id") == COMM and self.kernel is not None:
            self.handle_msg({"header": header, "content": content})
        else:
            return False
        return True

    def handle_msg(self, message: dict[str, Any]) -> None:
        """Send the panels that this kernel has, and have the others renewed."""
        request = message["header"]
        if request["msg_id"] in self._handled:  # the kernel delivers it again after `answer_early`
            return
        self._handled.append(request["msg_id"])
        match message["content"]:
            case {"data": {"method": "ask", "panels": dict(panels)}}:
                self._answer(panels, request)

    def handle_close(self, _message: dict[str, Any]) -> None:
        """Stay available for the other pages."""
        self.serve(self.kernel)

    def _answer(self, panels: dict[str, object], request: dict[str, Any]) -> None:
        wanted = []
        for key, fields in panels.items():
            outputs = known_outputs(key)
            subject = Subject.read(fields)
            if outputs is not None and not outputs.is_held_back:
                self.send_panel(outputs, request)
            elif subject is not None:
                wanted.append(Wanted(key, subject, request))
        if wanted and self.renew is not None:
            self.renew(wanted)

    def _send(self, data: dict[str, Any], parent: dict[str, Any] | None) -> None:
        content = {"comm_id": COMM, "data": data}
        self.kernel.session.send(self.kernel.iopub_socket, "comm_msg", content, parent=parent)


PAGES: Final = Pages()
