"""Where a process runs: its machine and its Python environment, as short ids that jobs record."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import os
import socket
import sys
from pathlib import Path


def short_id(*parts: str) -> str:
    """Return 16 hexadecimal digits that depend on all parts."""
    return hashlib.sha256("\0".join(parts).encode("utf-8", "surrogatepass")).hexdigest()[:16]


@functools.cache
def machine_id() -> str:
    """Return an id that is equal in processes for which a path means the same file."""
    with contextlib.suppress(OSError):
        if known := Path("/etc/machine-id").read_text("ascii").strip():
            return short_id(known, socket.gethostname())  # containers of one image share the first
    return short_id(socket.gethostname())


@functools.cache
def environment_id() -> str:
    """Return an id of this interpreter and its packages, which differs between virtual environments."""
    added = os.environ.get("PYTHONPATH", "")
    return short_id(os.path.realpath(sys.prefix), sys.version, added)
