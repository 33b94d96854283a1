"""`KernelProcess`: one ipykernel, as its keeper sees it."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import secrets
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

import psutil
import zmq
import zmq.asyncio

from lakeshore.base import own_code, own_copy
from lakeshore.base.processes import tree
from lakeshore.kernel.host.environment import activate
from lakeshore.kernel.host.last_output import LastOutput
from lakeshore.kernel.messages import Message, Signer
from lakeshore.kernel.options import KernelOptions
from lakeshore.kernel.senders import is_shell
from lakeshore.metrics.memory import MemoryKills

_CHANNELS: Final = ("iopub", "shell", "stdin", "control")
_POLL_SECONDS: Final = 0.05
_MODULE: Final = "lakeshore.kernel"


class KernelProcess:
    """Starts an ipykernel whose sockets are in a private directory, and exchanges messages with it.

    Attributes
    ----------
    is_ready : bool
        Whether the kernel handles requests, and its output arrives.
    last_output : LastOutput or None
        What it has written to its own descriptors, if it `is_watched`.
    """

    def __init__(
        self,
        options: KernelOptions,
        variables: dict[str, str],
        calls: Path,
        on_message: Callable[[Message], object],
        *,
        is_watched: bool = False,
    ) -> None:
        self._on_message = on_message
        self._files = contextlib.ExitStack()
        folder = Path(self._files.enter_context(tempfile.TemporaryDirectory(prefix="", dir=calls.parent)))
        key = secrets.token_hex(32)
        self._signer = Signer(key)
        ports = {f"{channel}_port": number for number, channel in enumerate((*_CHANNELS, "hb"), 1)}
        connection_file = folder / f"kernel-{options.id}.json"
        connection_file.write_text(json.dumps({"transport": "ipc", "ip": f"{folder}/s", "key": key, **ports}))
        self._sockets = {
            each: self._connect(each, f"{folder}/s-{ports[f'{each}_port']}") for each in _CHANNELS
        }

        wakeup, self._wakeup = self._pipe()
        stop, self._stop = self._pipe()
        hang_up, _ = self._pipe()  # it carries no data
        arguments = [str(each) for each in (connection_file, calls, wakeup, stop, hang_up)]
        python = activate(options, variables)
        self.last_output = LastOutput(variables) if is_watched else None
        output = None if self.last_output is None else self.last_output.descriptor
        self._process = subprocess.Popen(  # noqa: S603 - our own module
            [python, "-Xfrozen_modules=off", "-c", _program(), _MODULE, "process", *arguments],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            pass_fds=(wakeup, stop, hang_up),
            env=variables,
            start_new_session=True,
        )
        if output is not None:
            os.close(output)
        self.memory_kills = MemoryKills()
        self.is_ready = False
        self._greetings: set[str] = set()
        self._subshells: set[str | None] = {None}
        self._heard_at = time.monotonic()
        self._listeners = [asyncio.create_task(self._listen(channel)) for channel in _CHANNELS]

    def _pipe(self) -> tuple[int, int]:
        ends = os.pipe()
        for end in ends:
            self._files.callback(os.close, end)
        os.set_blocking(ends[1], False)
        return ends

    def _connect(self, channel: str, path: str) -> zmq.asyncio.Socket:
        socket = zmq.asyncio.Context.instance().socket(zmq.SUB if channel == "iopub" else zmq.DEALER)
        self._files.callback(socket.close, 0)
        socket.hwm = 0
        socket.reconnect_ivl = 10
        if channel == "iopub":
            socket.subscribe(b"")
        else:
            socket.identity = b"keeper"  # the kernel sends a prompt to the identity that has sent the cell
        socket.connect(f"ipc://{path}")
        return socket

    async def _listen(self, channel: str) -> None:
        while True:
            frames = await self._sockets[channel].recv_multipart()
            self._heard_at = time.monotonic()
            try:
                _, message = self._signer.parse(channel, frames)
            except ValueError:  # an interrupt has cut a message short
                continue
            if message.kind == "create_subshell_reply":
                self._subshells.add(message.content.get("subshell_id"))
            if message.parent_id in self._greetings:
                self.is_ready = self.is_ready or channel == "iopub"
            elif message.parent_id or message.kind not in ("status", "iopub_welcome"):
                self._on_message(message)
            await asyncio.sleep(0)  # a flood of output must not delay an interrupt

    async def greet(self) -> None:
        """Wait until the kernel `is_ready`, or has exited. A subscription takes a moment to work."""
        while not self.is_ready and self._process.poll() is None:
            # Not kernel_info, for which IPython draws a tip from the restored random generator.
            self._send_own(Message.new("shell", "comm_info_request"))
            await asyncio.sleep(_POLL_SECONDS / 2)

    def _send_own(self, message: Message) -> None:
        self._greetings.add(message.id)
        self.send(message)

    def send(self, message: Message) -> None:
        """Send a message, and make a save in progress give way."""
        header = message.read("header")
        if header.get("subshell_id") not in self._subshells:  # the front end has it from an earlier process
            message = message.replacing("header", header | {"subshell_id": None})
        # A save need not give way to a command in a shell, which would only start that save again.
        if message.channel == "shell" and not is_shell(message.session):
            with contextlib.suppress(BlockingIOError):
                os.write(self._wakeup, b".")
        self._sockets[message.channel].send_multipart(self._signer.frames(message))

    def ask_to_leave(self) -> None:
        """Make the kernel save itself and exit, as soon as it is idle or its cell can be saved."""
        with contextlib.suppress(BlockingIOError):
            os.write(self._stop, b".")

    def shut_down(self) -> None:
        """Make the kernel exit as usual, without a save. Its open requests are left to the next process."""
        self._on_message = lambda message: None
        self.is_ready = False
        self.send(Message.new("control", "shutdown_request", restart=False))

    def signal(self, number: int) -> None:
        """Signal the kernel and the programs that it has started."""
        with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS refuses to signal a zombie
            os.killpg(self._process.pid, number)

    def cpu_seconds(self) -> float:
        """Return the processor time of the kernel and of its descendants."""
        total = 0.0
        with tree.UNLESS_UNREADABLE:
            kernel = psutil.Process(self._process.pid)
            for process in (kernel, *tree.descendants(kernel.pid)):
                total += sum(process.cpu_times()[:4])
        return total

    async def settle(self) -> None:
        """Wait for the messages that are on their way, unless they keep coming."""
        for _ in range(100):
            await asyncio.sleep(_POLL_SECONDS)
            if time.monotonic() > self._heard_at + _POLL_SECONDS:
                return

    async def wait(self) -> int:
        """Wait until the process has exited and its last messages are handled. Return its exit code."""
        try:
            code = await asyncio.to_thread(self._process.wait)
            self.is_ready = False
            await self.settle()
            return code
        finally:
            if self._process.returncode != 0:  # a program under ``nohup`` outlives a plain kernel's exit too
                self.signal(signal.SIGKILL)
            for listener in self._listeners:
                listener.cancel()
            self._files.close()


def _program() -> str:
    """Return a program like ``-P -m``, except that IPython then lets cells import from the working directory.

    Like a plain kernel, a new process gets the installed version of lakeshore. It gets the keeper's version
    only if an installer has removed the module.
    """
    is_installed = Path(own_code.ROOT, *_MODULE.split("."), "__main__.py").exists()
    first = [] if is_installed else own_copy.import_path()
    return (
        f"import sys; sys.path[:] = filter(None, {first!a} + sys.path); "
        "import runpy; runpy.run_module(sys.argv.pop(1), run_name='__main__')"
    )
