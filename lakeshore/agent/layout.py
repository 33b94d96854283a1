"""Where the agent keeps its files."""

from __future__ import annotations

import json
import os
from dataclasses import dataclass
from pathlib import Path

from lakeshore.base import posix
from lakeshore.planes.place import machine_id, short_id


@dataclass(frozen=True, slots=True)
class Layout:
    """The paths under the agent's directory, which is ``~/.lakeshore/agent`` by default.

    `lakeshore.planes.ssh.install` adds ``tools``, ``cache``, ``packages`` and ``environments``, and the link
    ``current`` to the environment in which the agent starts.

    Attributes
    ----------
    allocation : str or None
        The id of a SLURM allocation, which has its own `local` directory and logs.
    """

    home: Path
    allocation: str | None = None

    @property
    def local(self) -> Path:
        """A private directory on this machine's own disk. A network file system supports no sockets."""
        kind = "agent" if self.allocation is None else f"slurm-{self.allocation}"
        return posix.private_folder(f"{kind}-{short_id(str(self.home), machine_id())}")

    @property
    def socket(self) -> Path:
        """The socket on which the agent serves the store."""
        return self.local / "socket"

    @property
    def registrations(self) -> Path:
        """The file that lists the environments of the clients."""
        return self.home / "environments.json"

    @property
    def allocations(self) -> Path:
        """The file that lists the SLURM options and allocations. It exists if the jobs use SLURM."""
        return self.home / "slurm.json"

    def environment(self, digest: str) -> Path:
        """Return the directory of a virtual environment."""
        return self.home / "environments" / digest

    def python(self, digest: str) -> Path:
        """Return the program that starts the Python of a virtual environment, inside its wrapper if any."""
        launcher = self.environment(digest) / "enter"  # see `lakeshore.planes.ssh.tools`
        return launcher if launcher.exists() else self.environment(digest) / "bin" / "python"

    def folder(self, name: str) -> Path:
        """Return a directory in the agent's directory, creating it if necessary."""
        path = self.home / name
        path.mkdir(mode=0o700, exist_ok=True)
        return path

    def log(self, name: str) -> Path:
        """Return the path of a log file."""
        prefix = "" if self.allocation is None else f"slurm-{self.allocation}-"
        return self.folder("logs") / f"{prefix}{name}.log"


def open_private(path: str, flags: int) -> int:
    """Open a file that only this user can read. This is an `opener` for `open`."""
    return os.open(path, flags, 0o600)


def save_json(path: Path, data: object) -> None:
    """Replace a private file atomically."""
    with posix.replacing(path, path.with_suffix(".new"), open_private) as file:
        file.write(json.dumps(data).encode())
