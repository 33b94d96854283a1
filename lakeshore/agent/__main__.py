"""``python -m lakeshore.agent``: the commands that a client or SLURM runs on a host. They are internal."""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

from lakeshore.agent import control
from lakeshore.agent.layout import Layout
from lakeshore.base.start_up import lasting_imports
from lakeshore.errors import LakeshoreError
from lakeshore.planes.ssh.login import undo_launcher
from lakeshore.planes.ssh.protocol import NOT_STARTED


def main() -> int:
    """Run one command, and return its exit code."""
    parser = argparse.ArgumentParser(prog="python -m lakeshore.agent")
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("relay").add_argument("--take-over", action="store_true")
    commands.add_parser("serve").add_argument("--depose", type=int)
    commands.add_parser("stop").add_argument("--workers", action="store_true")
    node = commands.add_parser("node")
    for name in ("namespace", "queue", "request"):
        node.add_argument(name)
    for command in commands.choices.values():
        command.add_argument("home", type=Path)
    options = parser.parse_args()
    layout = Layout(options.home)
    undo_launcher(os.environ)
    try:
        if options.command == "serve":
            with lasting_imports():
                from lakeshore.agent.serve import serve  # a relay starts faster without the server

            return serve(layout, depose=options.depose)
        if options.command == "node":
            with lasting_imports():
                from lakeshore.agent.slurm.node import run

            return run(layout, options.namespace, options.queue, options.request)
        if options.command == "stop":
            control.stop(layout, workers=options.workers)
        else:
            control.relay(layout, take_over=options.take_over)
    except (LakeshoreError, OSError) as error:
        sys.stderr.write(f"{error}\n")
        return NOT_STARTED if isinstance(error, control.StartFailed) else 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
