"""What this machine remembers about a host: the options of `connect`, and how much it may be sent."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from lakeshore import settings
from lakeshore.base import posix
from lakeshore.base.text import size
from lakeshore.errors import DispatchError
from lakeshore.planes.ssh import prompts
from lakeshore.planes.ssh.address import SshAddress

LARGE_BYTES: Final = 2 * 1024**3
"""The user is asked before a host gets this much more than was agreed."""


def _file(host: str) -> Path:
    # The directory is hidden, so that no job takes it along if LAKESHORE_HOME is in a project.
    return settings.read().home / ".hosts" / f"{quote(host, safe='@')}.json"


def read(host: str) -> dict[str, Any]:
    """Return what was saved about a host."""
    try:
        return dict(json.loads(_file(host).read_bytes()))
    except (FileNotFoundError, ValueError, TypeError):  # after a power failure, the file may be empty
        return {}


def save(host: str, **entries: Any) -> None:
    """Change some entries. Without any, forget the host."""
    file = _file(host)
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)  # --setup may export a token
    data = json.dumps(entries and read(host) | entries, default=str)
    posix.write_atomically(file, data.encode(), suffix=f".{os.getpid()}")


def confirm(address: SshAddress, what: str, n_bytes: int, alternative: str) -> None:
    """Raise `DispatchError` unless the amount of `what` is small, or the user agrees to it."""
    if n_bytes < LARGE_BYTES or address.is_local:
        return
    host, known = address.name, read(address.name)
    if known.get("yes") or n_bytes < known.get(what, 0) + LARGE_BYTES:
        return
    amount = f"about {size(n_bytes)} of {what} to {host}"
    answer = prompts.ask(f"lakeshore: copy {amount}? [y/N] ", False) if prompts.can_ask() else ""
    if answer.strip().lower() not in ("y", "yes"):
        raise DispatchError(
            f"copying {amount} needs your consent. To give it, connect to {host} with --yes (in Python: "
            f"yes=True). Alternatively, {alternative}."
        )
    save(host, **{what: n_bytes})
