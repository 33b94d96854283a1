"""The host's end of a `lakeshore.planes.ssh.hub`. Each connection starts with a line that has a request.

- ``input ID`` and ``output ID`` become the standard streams of a script.
- ``script ID`` runs that script, and gets a line with its exit status, followed by its error output.
- ``keeper FOLDER`` leads to the keeper of a kernel.
- ``ping`` gets an empty line.
"""

from __future__ import annotations

import asyncio
import os
import socket
import socketserver
import subprocess
import tempfile
import threading
from collections import defaultdict
from queue import SimpleQueue
from typing import Final

from lakeshore.agent.bridge import splice
from lakeshore.base import posix
from lakeshore.kernel.host.ports import dial_keeper
from lakeshore.planes.ssh.command import SHELL
from lakeshore.planes.ssh.multiplex import Multiplexer
from lakeshore.planes.ssh.protocol import READY

_IDLE_SECONDS: Final = 60.0
_streams: defaultdict[tuple[str, str], SimpleQueue[socket.socket]] = defaultdict(SimpleQueue)


class _Handler(socketserver.StreamRequestHandler):
    rbufsize = 0  # what follows the first line is not ours

    def handle(self) -> None:
        match self.rfile.readline().decode().removesuffix("\n").split(" ", 1):
            case ["input" | "output" as name, id]:
                _streams[name, id].put(socket.socket(fileno=self.request.detach()))
            case ["script", id]:
                with _stream("input", id) as source, _stream("output", id) as sink:
                    done = subprocess.run(  # noqa: S603 - only this account can reach the socket
                        ["/bin/sh", "-c", SHELL],
                        stdin=source.fileno(),
                        stdout=sink.fileno(),
                        stderr=subprocess.PIPE,
                        check=False,
                    )
                self.wfile.write(b"%d\n%b" % (done.returncode, done.stderr))
            case ["keeper", folder]:
                asyncio.run(_join(self.request, folder))
            case ["ping"]:
                self.wfile.write(b"\n")


def _stream(name: str, id: str) -> socket.socket:
    """Return a stream of a script. Its connections may arrive in any order."""
    stream = _streams[name, id].get(timeout=_IDLE_SECONDS)
    del _streams[name, id]
    return stream


async def _join(connection: socket.socket, folder: str) -> None:
    keeper = await dial_keeper(folder)
    relay = await asyncio.open_connection(sock=connection)
    await splice(relay, keeper)
    await asyncio.gather(relay[1].wait_closed(), keeper[1].wait_closed())  # the last bytes may be buffered


class _Server(socketserver.ThreadingUnixStreamServer):
    daemon_threads = True
    request_queue_size = socket.SOMAXCONN


def main() -> None:
    """Serve until the login ends, or one of the regular checks finds the hub unused."""
    with tempfile.TemporaryDirectory(dir=posix.private_folder("kernels")) as private:
        asyncio.run(_serve(f"{private}/hub"))


async def _serve(path: str) -> None:
    server = _Server(path, _Handler)
    os.write(1, f"{READY}\n{path}\n".encode())
    asyncio.get_running_loop().add_reader(server, server.handle_request)
    carrying = asyncio.create_task(Multiplexer(os.fdopen(0, "rb"), os.fdopen(1, "wb")).forward(path))
    await asyncio.wait([carrying], timeout=_IDLE_SECONDS)
    while not carrying.done() and threading.active_count() > 1:  # each connection has a thread
        os.utime(path)  # old files in /tmp may be deleted
        await asyncio.wait([carrying], timeout=_IDLE_SECONDS)
