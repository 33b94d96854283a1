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
from typing import Any

from lakeshore.notebook.panels.pages import PAGES
from lakeshore.notebook.requests import current_request

_answers_new_pages = False
_has_panels = False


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
