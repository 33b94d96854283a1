"""Where a process runs: its machine and its Python environment, as short ids that jobs record."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import socket
import sys
from pathlib import Path


def _short(*parts: str) -> str:
    return hashlib.sha256("\0".join(parts).encode("utf-8", "surrogatepass")).hexdigest()[:16]


@functools.cache
def machine_id() -> str:
    """Return an id that is equal in processes for which a path means the same file."""
    with contextlib.suppress(OSError):
        if known := Path("/etc/machine-id").read_text("ascii").strip():
            return _short(known, socket.gethostname())  # containers of one image share the first
    return _short(socket.gethostname())


@functools.cache
def environment_id() -> str:
    """Return an id of this interpreter and its packages, which differs between virtual environments."""
    added = os.environ.get("PYTHONPATH", "")
    return _short(os.path.realpath(sys.prefix), sys.version, added)
