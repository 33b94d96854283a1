"""This machine's end of a hub, which carries any number of scripts and ports with one of sshd's sessions.

It is a process of its own, since it outlives the notebook that has started it. It ends with the host's end,
`lakeshore.kernel.host.hub`. OpenSSH forwards that end's socket if sshd allows it, and otherwise the session
carries the connections.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import sys
from pathlib import Path

from lakeshore.planes.ssh.address import SshAddress
from lakeshore.planes.ssh.command import Ssh, call_hub
from lakeshore.planes.ssh.multiplex import Multiplexer
from lakeshore.planes.ssh.protocol import READY


def main(host: str, path: Path) -> None:
    """Start the host's end, and leave a child that listens at `path`."""
    ssh = Ssh(SshAddress.read(host))
    session = ssh.start_at_once('exec "$home/current/bin/python" -P -m lakeshore.kernel hub', asks=False)
    if READY not in iter(lambda: session.read_line(None), None):
        raise session.failure()
    forwarded = path.with_suffix(".ssh")
    forwarded.unlink(missing_ok=True)
    ssh.forward(f"{forwarded}:{session.read_line(None)}")
    if not _answers(forwarded):
        forwarded.unlink(missing_ok=True)
    path.unlink(missing_ok=True)
    listener = socket.create_server(str(path), family=socket.AF_UNIX)
    if os.fork() == 0:
        os.chdir("/")  # so that the notebook's drive can be ejected
        asyncio.run(Multiplexer(session.output, session.input).accept(listener))


def _answers(path: Path) -> bool:
    """Try a forwarded socket, since sshd only refuses when it gets a connection."""
    with contextlib.suppress(OSError), call_hub(path, "ping") as connection:
        return bool(connection.recv(1))
    return False


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
