"""`FrontEnd`: the relay's sockets, and the requests for which the front end is waiting."""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
import os
import threading
import time
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Iterable
from pathlib import Path
from typing import Final

import zmq
import zmq.asyncio

from lakeshore.base.quiet import Quiet
from lakeshore.kernel.messages import Exchange, Message, Signer
from lakeshore.kernel.packets import Request
from lakeshore.kernel.senders import is_shell

_MOST_SIGNATURES: Final = 1 << 16
_SUBSCRIBE_SECONDS: Final = 1.0
_MESSAGES_A_SECOND: Final = 500
_BYTES_A_SECOND: Final = 700_000
"""Jupyter Server discards output above its ``iopub_msg_rate_limit`` and ``iopub_data_rate_limit``."""


class Waiting(Exchange):
    """An exchange with its sender. `number`, `is_cell` and `serial` are those of its `Request`.

    Attributes
    ----------
    routes : list
        The addresses of its sender, and of the reopened pages that show its cell.
    has_left : bool
        Whether it may have reached the host. Otherwise it is certain not to run.
    """

    def __init__(self, request: Message, *routes: list[bytes]) -> None:
        super().__init__(request)
        self.routes = list(routes)
        self.arrived_at = time.monotonic()
        self.number = 0
        self.is_cell = False
        self.serial: float = math.inf
        self.has_left = False

    @classmethod
    def of_earlier(cls, request: Request) -> Waiting:
        """Return the exchange of a cell that an earlier relay has sent."""
        cell = cls(request.message)
        cell.number = request.number
        cell.serial = 0
        cell.is_cell = cell.has_left = True
        return cell


class FrontEnd:
    """Receives the messages of all clients of a connection file, and routes the answers back.

    Attributes
    ----------
    prompt : Message or None
        The input request that waits for an answer.
    on_output : callable
        Gets each message for the clients, and returns the one to send.
    """

    def __init__(self, connection_file: Path) -> None:
        self.connection_file = connection_file
        self.has_clients = False
        info = json.loads(connection_file.read_bytes())
        self._signer = Signer(info["key"], info.get("signature_scheme", "hmac-sha256"))
        self._context = zmq.asyncio.Context()
        self._sockets: dict[str, zmq.asyncio.Socket] = {}
        separator = ":" if info["transport"] == "tcp" else "-"
        prefix = f"{info['transport']}://{info['ip']}{separator}"
        for channel in ("iopub", "shell", "stdin", "control"):
            socket = self._sockets[channel] = self._context.socket(
                zmq.XPUB if channel == "iopub" else zmq.ROUTER
            )
            socket.hwm = 0
            if channel == "iopub":
                socket.xpub_verbose = 1
            else:
                socket.router_handover = 1  # a page that reconnects has the same identity
            socket.bind(f"{prefix}{info[f'{channel}_port']}")
        heart: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.ROUTER)
        heart.bind(f"{prefix}{info['hb_port']}")
        threading.Thread(target=_echo, args=(heart,), daemon=True).start()

        self.waiting: dict[str, Waiting] = {}
        self._seen: OrderedDict[int, None] = OrderedDict()
        self._has_subscriber = asyncio.Event()
        self._count = 1
        self._progress: Message | None = None
        self._quiet = Quiet()
        self._answer: asyncio.Future[str] | None = None
        self._is_prompt_shown = False
        self.prompt: Message | None = None
        self.on_output: Callable[[Message], Message] = lambda message: message

    async def messages(self, channel: str) -> AsyncIterator[Waiting]:
        """Yield the messages of a channel, except forged and replayed ones, and the answers to `ask`."""
        with contextlib.suppress(TimeoutError):  # after a restart, the sockets reconnect one by one
            await asyncio.wait_for(
                self._has_subscriber.wait(), _SUBSCRIBE_SECONDS if channel == "shell" else 0
            )
        while True:
            frames = await self._sockets[channel].recv_multipart()
            try:
                route, message = self._signer.parse(channel, frames)
                exchange = Waiting(message, route)
            except (ValueError, KeyError):
                continue
            mark = hash(tuple(message.parts[:4]))
            if mark in self._seen:
                continue
            self._seen[mark] = None
            if len(self._seen) > _MOST_SIGNATURES:
                self._seen.popitem(last=False)
            if channel == "stdin":
                self.prompt = None
            if channel == "stdin" and self._answer is not None and not self._answer.done():
                self._answer.set_result(message.content["value"])
                continue
            if not exchange.is_complete:
                self.waiting[message.id] = exchange
            yield exchange

    def send(self, *messages: Message) -> None:
        """Send messages of the kernel. Replies are dropped unless somebody waits for them."""
        for message in messages:
            exchange = self.waiting.get(message.parent_id)
            if message.kind == "execute_reply":
                message = self._with_count(message)
            outgoing = self.on_output(message)
            if message.channel == "iopub":
                self._transmit([f"kernel.{message.kind}".encode()], outgoing)
            elif exchange is not None:
                self.reply(exchange, outgoing)
            if message.kind == "input_request":
                self.prompt = message
                self._is_prompt_shown = bool(exchange and exchange.routes)
                self.repeat_prompt()
            elif message.is_reply and self.prompt and self.prompt.parent_id == message.parent_id:
                self.prompt = None
            if exchange is not None and (message.is_reply or message.kind == "status"):
                exchange.note(message)
                if exchange.is_complete:
                    del self.waiting[message.parent_id]

    def reply(self, exchange: Waiting, message: Message) -> None:
        """Send a message only to the clients of an exchange."""
        for route in exchange.routes:
            self._transmit(route, message)

    def add_routes(self, adoption: Waiting) -> None:
        """Send the prompts and the reply of a cell also to a page that has adopted the id of its request."""
        cell = self.waiting.get(adoption.request.id)
        if cell is not None:
            cell.routes += [route for route in adoption.routes if route not in cell.routes]
        if self.prompt is not None and self.prompt.parent_id == adoption.request.id:
            self.reply(adoption, self.prompt)
            self._is_prompt_shown = True

    def _with_count(self, reply: Message) -> Message:
        """Give a cell that the kernel has not run the last count. JupyterLab would otherwise show [*]."""
        content = reply.content
        if content.get("execution_count", 0) is None:
            return reply.replacing("content", content | {"execution_count": self._count})
        self._count = content.get("execution_count") or self._count
        return reply

    async def send_slowly(self, message: Message) -> None:
        """Send one of many stored messages."""
        self.send(message)
        n_bytes = message.size_bytes if message.kind == "stream" else 0
        await asyncio.sleep(max(1 / _MESSAGES_A_SECOND, n_bytes / _BYTES_A_SECOND))

    async def welcome(self) -> None:
        """Confirm each subscription: https://jupyter.org/enhancement-proposals/65-jupyter-xpub."""
        while True:
            event = await self._sockets["iopub"].recv()
            self.has_clients = event.startswith(b"\x01")  # only the last client's departure is reported
            if self.has_clients:
                self._has_subscriber.set()
                topic = event[1:].decode("utf-8", "replace")
                self._transmit([event[1:]], Message.new("iopub", "iopub_welcome", subscription=topic))

    def _transmit(self, route: list[bytes], message: Message) -> None:
        # JupyterLab takes another session for a restart, and drops the widget messages that it has queued.
        self._sockets[message.channel].send_multipart([*route, *self._signer.frames(message.as_own())])

    def repeat_prompt(self) -> None:
        """Show the prompt of a cell from before the notebook was reopened, in a cell that waits behind it."""
        cell = next((each for each in self.waiting.values() if each.is_cell and each.routes), None)
        if cell is not None and self.prompt is not None and not self._is_prompt_shown:
            self.reply(cell, self.prompt.replacing("parent", cell.request.read("header")))
            self._is_prompt_shown = True

    def first_cell(self, page: str | None = None) -> Waiting | None:
        """Return the oldest cell whose end the front end cannot know of, among all or those of a session."""
        cells = (
            each for each in self.waiting.values() if each.is_cell and page in (None, each.request.session)
        )
        return next((cell for cell in cells if cell.needs_reply and cell.needs_idle), None)

    def fail(self, exchanges: Iterable[Waiting], name: str, text: str) -> None:
        """Answer requests with an error. As in a kernel, the cells after the first are aborted."""
        self.show_progress(None)
        has_failed = False
        for each in list(exchanges):
            is_aborted = each.is_cell and has_failed
            has_failed = has_failed or each.is_cell
            self.send(*(each.ending(status="aborted") if is_aborted else each.failure(name, text)))
        if has_failed and self._answer is not None and not self._answer.done():
            self._answer.set_exception(EOFError())

    def say(self, text: str, cell: Waiting | None = None) -> bool:
        """Show a text in a cell, by default the first. Return False if there is none."""
        cell = cell or self.first_cell()
        if cell is not None:
            self.send(cell.request.display(text))
        return cell is not None

    def show_progress(self, text: str | None) -> None:
        """Show a line in the first cell that replaces the previous one. None removes it."""
        shown = self._progress
        cell = self.first_cell() if text else None
        if self._quiet.has_begun(text, cell and cell.request.id, is_active=shown is None):
            return
        data = {"text/plain": f"lakeshore: {text}"}
        if shown is not None:
            stays = cell is not None and cell.request.id == shown.parent_id
            update = Message.new(
                "iopub", "update_display_data", **shown.content | {"data": data if stays else {}}
            )
            self.send(update.replacing("parent", shown.read("parent")))
            self._progress = shown if stays else None
        if cell is not None and self._progress is None:
            transient = {"display_id": os.urandom(8).hex()}
            self._progress = Message.new(
                "iopub", "display_data", cell.request, data=data, metadata={}, transient=transient
            )
            self.send(self._progress)

    def prompting_cell(self) -> Waiting | None:
        """Return the first cell that is not from a shell, if it can show a prompt."""
        pages = (each.request.session for each in self.waiting.values() if each.is_cell)
        cell = self.first_cell(next((page for page in pages if not is_shell(page)), None))
        return cell if cell is not None and cell.request.content.get("allow_stdin") else None

    async def ask(self, prompt: str, is_secret: bool) -> str:
        """Return the user's answer to a prompt of the relay itself. Raise `EOFError` if there is none."""
        cell = self.prompting_cell()
        if cell is None:
            raise EOFError
        self._answer = asyncio.get_running_loop().create_future()
        self.send(Message.new("stdin", "input_request", cell.request, prompt=prompt, password=is_secret))
        return await self._answer

    def close(self) -> None:
        """Send what is still queued, and close the sockets."""
        self._context.destroy(linger=200)


def _echo(heart: zmq.Socket[bytes]) -> None:
    while True:
        with contextlib.suppress(zmq.ZMQError):  # a signal has arrived
            zmq.proxy(heart, heart)
