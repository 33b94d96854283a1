"""Give a newly opened page the state of the widgets, although a cell keeps the kernel busy.

JupyterLab asks for that state on the shell channel, where the request waits for the cell. It would use a
subshell, but only learns that there are any from a request that waits too. Since version 7, ipykernel
receives all requests in a separate thread. This module answers from there, and passes the request on.
"""

from __future__ import annotations

import contextlib
from typing import Any


def page_id(shell: Any) -> str | None:
    """Return the id of the connection that has sent the current request. A reopened page has a new one."""
    kernel: Any = getattr(shell, "kernel", None)
    if not hasattr(kernel, "iopub_socket"):  # not ipykernel
        return None
    session: str | None = kernel.get_parent("shell").get("header", {}).get("session")
    return session


def answer_new_pages(kernel: Any, *, is_on: bool) -> None:
    """Start or stop answering. This does nothing in a kernel without that thread."""
    thread = getattr(kernel, "shell_channel_thread", None)
    receive = getattr(kernel, "shell_channel_thread_main", None)
    if thread is None or receive is None:
        return

    async def answer_and_receive(frames: list[Any]) -> None:
        # This relies on the internals of two libraries. If it fails, the page waits for the cell as usual.
        with contextlib.suppress(Exception):
            _answer(kernel.session, frames)
        await receive(frames)

    thread.io_loop.add_callback(kernel.shell_stream.on_recv, answer_and_receive if is_on else receive, False)


def _answer(session: Any, frames: list[Any]) -> None:
    import comm
    from ipywidgets import Widget

    _, parts = session.feed_identities(frames, copy=False)
    # This checks the signature. Reading the content here too would make the kernel reject it as a replay.
    message = session.deserialize(parts, content=False, copy=False)
    if message["msg_type"] != "comm_msg" or message["header"].get("subshell_id"):
        return
    content = session.unpack(message["content"])
    if content["data"].get("method") != "request_states":
        return
    Widget._control_comm = comm.create_comm(comm_id=content["comm_id"], primary=False)
    Widget._handle_control_comm_msg({"content": content})
