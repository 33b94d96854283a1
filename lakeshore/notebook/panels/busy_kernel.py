"""Handle clicks, and give a newly opened page the state of the widgets, while a cell keeps the kernel busy.

JupyterLab sends both on the shell channel, where they wait for the cell. A new page would use a subshell, but
only learns that there are any from a request that waits too. Since version 7, ipykernel receives all requests
in a separate thread. This module answers from there, and passes each request on.

A page asks for the state of all widgets at once. If it has not processed the answer within four seconds, it
lists the widgets and asks each of them: see ``_loadFromKernel`` in ipywidgets' ``manager-base.ts``.
"""

from __future__ import annotations

import contextlib
import sys
from collections import deque
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from lakeshore.notebook.panels.displays import PanelOutputs, Subject, known_outputs
from lakeshore.notebook.requests import current_request

_answers_new_pages = False
_has_panels = False
COMM: Final = "lakeshore_panels_1"
"""The id and the target of the comm. An incompatible change needs another number."""
_REMEMBERED_REQUESTS: Final = 1000


def page_id(shell: Any) -> str | None:
    """Return the id of the connection that has sent the current request. A reopened page has a new one."""
    session: str | None = current_request(shell).get("header", {}).get("session")
    return session


def answer_new_pages(kernel: Any, *, is_on: bool) -> None:
    """Start or stop answering new pages."""
    global _answers_new_pages
    _answers_new_pages = is_on
    listen(kernel)


def answer_for_panels() -> None:
    """Answer new pages during all later cells, since the notebook has the widget of a panel."""
    global _has_panels
    _has_panels = True


def clicks_wait(shell: Any) -> bool:
    """Return whether a click now would take effect only after the running cell."""
    kernel = getattr(shell, "kernel", None)
    return kernel is not None and not _has_thread(kernel) and shell.displayhook.exec_result is not None


def _has_thread(kernel: Any) -> bool:
    names = ("shell_channel_thread", "shell_channel_thread_main")
    return all(getattr(kernel, name, None) is not None for name in names)


def listen(kernel: Any) -> None:
    """Look at each request when it arrives. This does nothing in a kernel without that thread."""
    if not _has_thread(kernel):
        return

    async def answer_and_receive(frames: list[Any]) -> None:
        # This relies on the internals of two libraries. If it fails, the page waits for the cell as usual.
        with contextlib.suppress(Exception):
            _answer(kernel, frames)
        await kernel.shell_channel_thread_main(frames)

    kernel.shell_channel_thread.io_loop.add_callback(kernel.shell_stream.on_recv, answer_and_receive, False)


def _answer(kernel: Any, frames: list[Any]) -> None:
    session = kernel.session
    sender, parts = session.feed_identities(frames, copy=False)
    # This checks the signature. Reading the content here too would make the kernel reject it as a replay.
    message = session.deserialize(parts, content=False, copy=False)
    if message["msg_type"] not in ("comm_msg", "comm_info_request"):
        return
    content = session.unpack(message["content"])
    if PAGES.answer_early(message["header"], content) or "lakeshore_widgets" not in sys.modules:
        return
    import comm
    from ipywidgets.widgets import widget
    from lakeshore_widgets.button import click_early

    data = content.get("data", {})
    if data.get("content") == {"event": "click"}:
        click_early(content["comm_id"], message["msg_id"])
    is_awaited = _answers_new_pages or (_has_panels and kernel.shell.displayhook.exec_result is not None)
    if not is_awaited or message["header"].get("subshell_id"):
        return
    if data.get("method") == "request_states":
        widget.Widget._control_comm = comm.create_comm(comm_id=content["comm_id"], primary=False)
        widget.Widget._handle_control_comm_msg({"content": content})
    elif content.get("target_name") == "jupyter.widget":
        reply = {"status": "ok", "comms": dict.fromkeys(widget._instances, content)}
        session.send(kernel.shell_stream, "comm_info_reply", reply, message, sender)
        # The page takes the reply only after the first status. The second tells it that a cell still runs.
        for status in ("idle", "busy"):
            session.send(kernel.iopub_socket, "status", {"execution_state": status}, message)
    elif data.get("method") == "request_state":
        state, paths, buffers = widget._remove_buffers(widget._instances[content["comm_id"]].get_state())
        update = {"method": "update", "state": state, "buffer_paths": paths}
        session.send(kernel.iopub_socket, "comm_msg", content | {"data": update}, message, buffers=buffers)


# Answer the JupyterLab extension, which asks for the panels that a notebook shows in an outdated state. A
# page finds our comm with a ``comm_info_request``, which any kernel answers without an error. The comm is
# never opened, because other front ends would warn about its target. ``protocol.d.ts`` describes the
# messages.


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
