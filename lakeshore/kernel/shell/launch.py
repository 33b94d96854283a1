"""Start a `ShellRelay`, as Jupyter would start the relay of the notebook."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import threading
from pathlib import Path
from typing import Any, BinaryIO

from jupyter_client.connect import write_connection_file
from jupyter_client.session import new_id_bytes

from lakeshore.base import posix
from lakeshore.kernel.client import handover
from lakeshore.kernel.client.finding import spec_of
from lakeshore.kernel.client.records import KernelRecord, create_kernels_folder


def provide_relay(record: KernelRecord, *, is_new: bool = False) -> subprocess.Popen[bytes] | None:
    """Start a relay and return its process, unless the kernel has one. A record that `is_new` is stored."""
    create_kernels_folder()
    with handover.shell_lock(record) or contextlib.nullcontext() as shell_lock:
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
    handover.wanted_mark(record).unlink(missing_ok=True)
    handover.publish(record, connection_file)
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
    return handover.relay_link(record).with_suffix(".log")
