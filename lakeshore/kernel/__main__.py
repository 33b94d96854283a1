"""``python -m lakeshore.kernel ROLE``: the processes of a kernel. Each imports only what it needs."""

from __future__ import annotations

import os
import sys
from importlib import import_module

from lakeshore.base.start_up import lasting_imports

_ROLES = {
    "relay": "client.main",
    "shell": "shell.relay",
    "dock": "host.dock",
    "hub": "host.hub",
    "visit": "host.visits",
    "depot": "files.depot",
    "saves": "moving.endpoint",
    "process": "process.main",
}

if __name__ == "__main__":
    role = _ROLES[sys.argv[1]] if hasattr(os, "fork") else "refusal"
    with lasting_imports():
        module = import_module(f"lakeshore.kernel.{role}")
    module.main(*sys.argv[2:])
