"""Start a `ShellRelay` as Jupyter would start the notebook's relay, and connect a command to it."""

from __future__ import annotations

import contextlib
import io
import json
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, BinaryIO, Final

import zmq
from jupyter_client.connect import ConnectionFileMixin, write_connection_file
from jupyter_client.session import new_id_bytes

from lakeshore.base import posix
from lakeshore.errors import DispatchError
from lakeshore.kernel.client import identity
from lakeshore.kernel.client.finding import spec_of
from lakeshore.kernel.client.records import KernelRecord, create_kernels_folder
from lakeshore.kernel.messages import Message, Signer
from lakeshore.kernel.runs import Run

KIND: Final = "lakeshore_page_1"
"""See `lakeshore.kernel.client.pages.extension`, which is too slow to import here."""
_CONNECT_SECONDS: Final = 60.0
_TICK_SECONDS: Final = 0.1


def provide_relay(record: KernelRecord, *, is_new: bool = False) -> subprocess.Popen[bytes] | None:
    """Start a relay and return its process, unless the kernel has one. A record that `is_new` is stored."""
    create_kernels_folder()
    with identity.shell_lock(record) or contextlib.nullcontext() as shell_lock:
        if shell_lock is None or record.is_attached:
            return None
        if record.host is not None:  # the relay shares this login, for which ssh can ask in the terminal
            from lakeshore.planes.ssh.address import SshAddress
            from lakeshore.planes.ssh.command import Ssh

            Ssh(SshAddress.read(record.host)).run("true")
        with record.lock() or contextlib.nullcontext() as lock:
            if is_new:  # without the lock, `forget_unused` could delete it
                record.save()
            return None if lock is None else _start(record, lock, shell_lock)


def _start(record: KernelRecord, lock: BinaryIO, shell_lock: BinaryIO) -> subprocess.Popen[bytes]:
    if record.notebook is None or not Path(record.notebook).parent.is_dir():
        raise ValueError(f"the notebook of kernel {record.id} is gone. Pass its present path.")
    folder = Path(tempfile.mkdtemp(prefix="", dir=posix.private_folder("relays")))
    connection_file = folder / "connection.json"
    write_connection_file(
        str(connection_file), ip=str(folder / "socket"), key=new_id_bytes(), transport="ipc"
    )
    identity.wanted_mark(record).unlink(missing_ok=True)
    identity.publish(record, connection_file)
    # The variables need the Python of the kernelspec, which may be in another environment than this command.
    file = spec_of(record).folder / "kernel.json"
    kernelspec: dict[str, Any] = (
        json.loads(file.read_bytes()) if file.exists() else {"argv": [sys.executable]}
    )
    role = ["shell", record.id, str(connection_file), str(lock.fileno())]
    with log_of(record).open("wb") as log:
        process = subprocess.Popen(  # noqa: S603 - the user's own kernelspec
            [kernelspec["argv"][0], "-P", "-m", "lakeshore.kernel", *role],
            cwd=Path(record.notebook).parent,
            env=os.environ | kernelspec.get("env", {}) | {"JPY_SESSION_NAME": record.notebook},
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=[lock.fileno(), shell_lock.fileno()],
            start_new_session=True,
        )
    threading.Thread(target=process.wait, daemon=True).start()  # the relay may end long before the command
    return process


def log_of(record: KernelRecord) -> Path:
    """Return the file with the output of the last `ShellRelay` of a kernel."""
    return identity.relay_link(record).with_suffix(".log")


class Connection:
    """One client session of a relay. Its methods raise `ConnectionResetError` if the relay has ended."""

    def __init__(self, connection_file: str, session: str) -> None:
        client: Any = ConnectionFileMixin()  # the clients of jupyter_client 7 only take asyncio's sockets
        client.load_connection_file(connection_file)
        client.context = zmq.Context.instance()
        client.context.reconnect_ivl = 10  # milliseconds; a new relay has yet to bind its sockets
        client.session.session = session
        self._session = client.session
        self._signer = Signer(client.session.key.decode(), client.session.signature_scheme)
        self._sockets = {"iopub": client.connect_iopub(), "shell": client.connect_shell()}
        self._monitor = self._sockets["iopub"].get_monitor_socket(zmq.EVENT_DISCONNECTED)

    def close(self) -> None:
        """Close the sockets."""
        self._sockets["iopub"].disable_monitor()
        for socket in (self._monitor, *self._sockets.values()):
            socket.close(linger=0)

    def send(self, kind: str, fields: dict[str, Any] | None = None, **content: Any) -> str:
        """Send a request with some `fields` in its header, and return its id."""
        header = self._session.msg_header(kind) | {"msg_id": os.urandom(16).hex()} | (fields or {})
        self._session.send(self._sockets["shell"], kind, content, header=header)
        return str(header["msg_id"])

    def receive(self) -> Message | None:
        """Return the next message for any client, or None after a short wait."""
        ready, _, _ = zmq.select([self._monitor, *self._sockets.values()], [], [], _TICK_SECONDS)
        for channel, socket in self._sockets.items():
            if socket in ready:
                return self._signer.parse(channel, socket.recv_multipart())[1]
        if ready:
            raise ConnectionResetError
        return None

    def messages(self, seconds: float, until: Callable[[], float] = lambda: 0.0) -> Iterator[Message]:
        """Yield the messages that arrive within some seconds, or `until` a later monotonic time."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < max(deadline, until()):
            if message := self.receive():
                yield message

    def serves(self, record: KernelRecord, seconds: float) -> bool:
        """Return whether the relay has a kernel. If so, this client gets all output from now on."""
        is_subscribed = any(message.kind == "iopub_welcome" for message in self.messages(seconds))
        return is_subscribed and self.state(seconds).get("kernel") == record.id

    def state(self, seconds: float) -> dict[str, Any]:
        """Return the relay's state, or nothing if that takes too long. Other messages are dropped."""
        request = self.send(KIND, action="state")
        return next((each.content for each in self.messages(seconds) if each.parent_id == request), {})

    def recall(
        self, shown: dict[str, int], seconds: float, until: Callable[[], float] = lambda: 0.0
    ) -> tuple[list[Run], list[tuple[Message, int]]]:
        """Return all unfinished runs, and the messages of some runs after a seq, each with its own seq.

        The next live message follows the last of these. Raise `TimeoutError` if the host does not answer.
        """
        cursor = max(shown.values(), default=0)
        request = self.send(KIND, action="recall", shown=shown, cursor=cursor, is_exact=True)
        messages: list[tuple[Message, int]] = []
        for message in self.messages(seconds, until):
            part = message.read("metadata").get(KIND, {}) if message.parent_id == request else {}
            if "runs" in part:
                return [Run(**run) for run in part["runs"] if run["status"] == "open"], messages
            data = io.BytesIO(b"".join(message.parts[4:]))
            for channel, seq, *sizes in part.get("index", ()):
                messages.append((Message(channel, list(map(data.read, sizes))), seq))
        raise TimeoutError


def connect(record: KernelRecord, session: str) -> Connection:
    """Connect to the relay of a kernel, and start one if there is none."""
    started_at = time.monotonic()
    process = None
    while (elapsed := time.monotonic() - started_at) < _CONNECT_SECONDS:
        if process is not None and process.poll():  # the new relay has failed
            break
        process = provide_relay(record) or process
        link = identity.relay_link(record)
        # The relay may be starting or leaving.
        with contextlib.suppress(OSError, ValueError), contextlib.ExitStack() as stack:
            connection = Connection(str(link) if link.exists() else record.connection, session)
            stack.callback(connection.close)
            if connection.serves(record, 1.0 + elapsed / 4):
                stack.pop_all()
                return connection
        time.sleep(_TICK_SECONDS)
    raise DispatchError(
        f"cannot connect to kernel {record.id}. If its notebook is open, run this command on the machine of "
        f"that Jupyter. Otherwise, see {log_of(record)}."
    )
