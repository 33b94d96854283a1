"""`KernelProcess`: one ipykernel, as its keeper sees it."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import secrets
import shlex
import shutil
import signal
import subprocess
import sys
import sysconfig
import tempfile
import threading
import time
import zlib
from collections.abc import Callable, Iterator, Mapping
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import psutil
import zmq
import zmq.asyncio

from lakeshore import settings
from lakeshore.base import credentials, own_code, own_copy
from lakeshore.base.own_programs import activated, with_own_programs
from lakeshore.base.processes import tree
from lakeshore.errors import DispatchError
from lakeshore.kernel.messages import Message, Signer
from lakeshore.kernel.options import NAMED_VARIABLES, KernelOptions, origin_of
from lakeshore.kernel.senders import is_shell
from lakeshore.metrics.memory import MemoryKills
from lakeshore.planes.ssh.address import LOCAL
from lakeshore.planes.ssh.login import KernelVariables
from lakeshore.planes.ssh.protocol import VARIABLES

_CHANNELS: Final = ("iopub", "shell", "stdin", "control")
_POLL_SECONDS: Final = 0.05
_MODULE: Final = "lakeshore.kernel"
_KEPT_BYTES: Final = 64 << 10
_MOST_LINES: Final = 40
_LONGEST_LINE: Final = 300
_END_SECONDS: Final = 2.0
"""The wait for the end of the pipe, which a program that the process has started may keep open."""
_SHORTEST_SECRET: Final = 6
_COLOR: Final = re.compile(r"\x1b\[[0-9;]*m")
_N_REQUESTS: Final = 8
"""A relay that is awake supplies a new agent within this many seconds."""
_AGENT_SECONDS: Final = 3.0
_OF_THE_WORKER: Final = re.compile(r"LAKESHORE_(?!NO_INTERNALS$)|JPY_|SLURM|TMPDIR$|\w+_VISIBLE_DEVICES$")
_FIRST_PIP: Final = """\
import os, subprocess, sys
if __name__ != "__main__":
    raise ModuleNotFoundError("No module named 'pip'", name="pip")
if subprocess.run([sys.executable, "-m", "ensurepip"], capture_output=True).returncode:
    if subprocess.run([{uv!a}, "pip", "install", "--quiet", "--python", sys.executable, "pip"]).returncode:
        sys.exit("lakeshore: this host has no pip, and it could not be installed.")
os.execv(sys.executable, [sys.executable, "-m", "pip", *sys.argv[1:]])
"""
"""Installs pip on its first use. uv itself would ignore the shared packages, and install them all again."""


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


class LastOutput:
    """A pipe whose data goes on to the job's log.

    Attributes
    ----------
    descriptor : int
        The end for writing. The caller closes it, once the process has its own copy.
    """

    def __init__(self, variables: Mapping[str, str]) -> None:
        self._variables = variables
        self._data = b""
        source, self.descriptor = os.pipe()
        self._thread = threading.Thread(target=self._copy, args=(source,), daemon=True)
        self._thread.start()

    def _copy(self, source: int) -> None:
        with open(source, "rb", buffering=0) as pipe:
            while data := pipe.read(_KEPT_BYTES):
                self._data = (self._data + data)[-_KEPT_BYTES:]
                with contextlib.suppress(OSError):
                    os.write(2, data)

    def report(self) -> str:
        """Wait for the rest of the output, and return a paragraph with its last lines."""
        self._thread.join(_END_SECONDS)
        text = _COLOR.sub("", self._data.decode(errors="replace"))
        lines = [
            line[:_LONGEST_LINE] for line in redacted(text, self._variables).splitlines() if line.strip()
        ]
        if not lines:
            return "\nIt has written no output."
        return "\n  ".join(["\nIts last output was:", *lines[-_MOST_LINES:]])


def redacted(text: str, variables: Mapping[str, str]) -> str:
    """Return a text without the private environment variables, and without what looks like a credential."""
    for name, value in sorted(variables.items(), key=lambda item: -len(item[1])):
        is_path = value.startswith(("/", "~", "."))
        if len(value) >= _SHORTEST_SECRET and not is_path and credentials.is_possible_credential(name, value):
            text = text.replace(value, "***")
    return credentials.redacted(text)


# `Variables`: the environment of a kernel's processes. A relay gives its `KernelVariables` to the agent with
# each job, and to the keeper with each connection. Both keep them in memory only, and the keeper hands them
# back, in case the agent has been replaced meanwhile.


class Variables:
    """The worker's variables, with those of the latest relay. `fetch` and `hand_back` block."""

    def __init__(self, options: KernelOptions) -> None:
        self._options = options
        self._text = ""
        self._latest = KernelVariables()
        self._first_login: dict[str, str] = {}
        self._has_other_login = False
        self.is_new = False

    def take(self, text: str) -> None:
        """Use a relay's variables from the next process on. They are `is_new` until they are handed back."""
        if text and text != self._text:
            self._text = text
            self._latest = KernelVariables.read(text)
            self._first_login = self._first_login or self._latest.login
            self.is_new = True

    def fetch(self) -> bool:
        """Get the variables from the agent, and return whether the kernel can start."""
        for _ in range(_N_REQUESTS):
            self.take(self._exchange(None))
            if self._text or not self._options.variables:
                self._has_other_login = self._options.host == LOCAL and not self._text
                return True
            time.sleep(1.0)
        return False

    def hand_back(self, *, is_needed: bool = True) -> None:
        """Leave the variables with the agent for the job's next attempt, or have it forget them."""
        self.is_new = False
        self._exchange(self._text if is_needed else "")

    def _exchange(self, text: str | None) -> str:
        if self._options.host is not None:
            from lakeshore.planes.http import HttpDispatch

            plane = HttpDispatch(settings.read().url or "", token="", timeout=_AGENT_SECONDS)
            with contextlib.closing(plane), contextlib.suppress(DispatchError):
                reply = plane._request("start", VARIABLES, {"kernel": self._options.id, "text": text})
                return str(reply.body["text"])
        return ""

    def warnings(self) -> Iterator[str]:
        """Yield a sentence for whatever the next process lacks."""
        if unset := [name for name, value in self._latest.named.items() if value is None]:
            yield (
                f"--env names {', '.join(unset)}, which Jupyter's environment lacks, so nothing was sent. "
                "Export it, start Jupyter again, and restart the kernel."
            )
        if self._has_other_login:
            yield (
                "the agent was restarted, so this kernel has its environment variables instead of Jupyter's. "
                "To get those, run `%lakeshore kernel stop` and then any cell."
            )

    def of_process(self, saves: Path) -> dict[str, str]:
        """Return the environment of a new process. It lacks what the worker sets for ordinary jobs."""
        variables: dict[str, str | None] = dict(psutil.Process(os.getppid()).environ())
        # Jupyter may have been restarted since the worker was. What --setup or SLURM has set still applies.
        for name in self._first_login.keys() | self._latest.login.keys():
            if variables.get(name) == self._first_login.get(name) and not _OF_THE_WORKER.match(name):
                variables[name] = self._latest.login.get(name)
        variables |= {name: value for name, value in self._latest.named.items() if value is not None}
        variables[NAMED_VARIABLES] = ",".join(self._latest.named) or None
        variables["JPY_PARENT_PID"] = str(os.getpid())
        if self._options.notebook is not None:
            variables["JPY_SESSION_NAME"] = self._options.notebook
        # Sets of strings then have the same order in all processes that load these saves.
        seed = {"PYTHONHASHSEED": str(zlib.crc32(origin_of(saves).encode()))}
        return seed | {name: value for name, value in variables.items() if value is not None}


# The virtual environment of one kernel on a host. It is a thin layer on the copy that notebooks share. pip
# sees the shared packages, but only ever changes this layer. The agent starts the workers for the kernel's
# jobs in it, so it has the files that `lakeshore.agent.assemble` gives a copy.


def activate(options: KernelOptions, variables: dict[str, str]) -> str:
    """Return the kernel's interpreter, and adapt its environment variables."""
    if options.host is None:
        variables["PATH"] = with_own_programs(variables.get("PATH"))
        return sys.executable
    variables[settings.KERNEL_HOST] = options.host
    prefix = Path(options.folder, "environment")
    try:
        if (prefix / "base").resolve() != Path(sys.prefix).resolve():
            _build(prefix)
    except OSError:  # a full disk must not stop the kernel, but pip must leave the shared copy alone
        variables["PIP_PREFIX"] = str(prefix)
        return sys.executable
    variables["PATH"] = activated(variables["PATH"], prefix)
    variables["VIRTUAL_ENV"] = str(prefix)
    return str(prefix / "bin" / "python")


def _build(prefix: Path) -> None:
    """Put the layer on top of this process's environment. What pip has installed in it stays."""
    from lakeshore.agent.assemble import create_environment  # a local kernel does not need it

    base = Path(sys.prefix)
    for link in (prefix / "base", prefix / "enter", *prefix.glob("bin/python*")):
        if link.is_symlink() or link.name == "python":
            link.unlink()
    libraries = base / "libraries"
    create_environment(prefix, libraries.read_text() if libraries.exists() else "")
    _write_programs(base, prefix)
    shared = Path(sysconfig.get_path("purelib"))
    lines = [f"import site; site.addsitedir({str(shared)!a})"]
    if find_spec("pip") is None:
        uv = max(base.parents[1].glob("tools/uv*/uv"), default="uv")
        (prefix / "fallback").mkdir(exist_ok=True)
        (prefix / "fallback" / "pip.py").write_text(_FIRST_PIP.format(uv=str(uv)))
        lines.append(f"import sys; sys.path.append({str(prefix / 'fallback')!a})")
    # Python reads these files in the order of their names, and an editable installation must come first.
    (prefix / shared.relative_to(base) / "zz-lakeshore-shared.pth").write_text("\n".join(lines))
    path = [str(prefix / "programs"), str(base / "bin")]
    with contextlib.suppress(FileNotFoundError):
        path.append((base / "path").read_text())
    (prefix / "path").write_text(os.pathsep.join(path))
    (prefix / "notes.json").write_text("[]")
    (prefix / "enter").symlink_to(base / "enter")  # it dangles unless Python has a wrapper
    (prefix / "base").symlink_to(base)  # last, because it marks the layer as complete


def _write_programs(base: Path, prefix: Path) -> None:
    """Make pip and the scripts of the shared packages, such as torchrun, use the layer's interpreter."""
    theirs = os.fsencode(shlex.quote(str(base / "bin" / "python")))
    ours = os.fsencode(shlex.quote(str(prefix / "bin" / "python")))
    shared = {path.name: path.read_bytes() for path in (base / "bin").iterdir() if not path.is_symlink()}
    scripts = {name: text.replace(theirs, ours) for name, text in shared.items() if theirs in text}
    for name in ("pip", "pip3", f"pip{sysconfig.get_python_version()}"):
        scripts[name] = b'#!/bin/sh\nexec %b -m pip "$@"\n' % ours
    folder = prefix / "programs"
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    for name, text in scripts.items():
        (folder / name).write_bytes(text)
        (folder / name).chmod(0o755)
