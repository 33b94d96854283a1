"""``python -m lakeshore.kernel ROLE``: the processes of a kernel. Each imports only what it needs."""

from __future__ import annotations

import sys
from importlib import import_module

from lakeshore.base import posix

_ROLES = {
    "relay": "client.main",
    "dock": "host.dock",
    "hub": "host.hub",
    "visit": "host.visits",
    "depot": "files.depot",
    "saves": "moving.endpoint",
    "process": "process.main",
}

if __name__ == "__main__":
    posix.require("the lakeshore kernel")
    import_module(f"lakeshore.kernel.{_ROLES[sys.argv[1]]}").main(*sys.argv[2:])
