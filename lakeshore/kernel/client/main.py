"""The entry point of the relay."""

from __future__ import annotations

import argparse
import asyncio
import os
import sys
import traceback
from pathlib import Path

from lakeshore.kernel.client.front_end import FrontEnd
from lakeshore.kernel.client.line import ErrandOutput
from lakeshore.kernel.client.relay import Relay
from lakeshore.kernel.client.sites import site_of
from lakeshore.kernel.client.specs import Spec


def main(*arguments: str) -> None:
    """Serve a front end. nbclient adds options for ipykernel, which are ignored."""
    parser = argparse.ArgumentParser()
    # VS Code replaces ``-f FILE`` with ``--f=FILE``, and puts quotes around a path with spaces.
    parser.add_argument("-f", "--f", dest="connection_file", type=lambda text: Path(text.strip('"')))
    parser.add_argument("--spec", type=Path)
    options, _ = parser.parse_known_args(arguments)
    asyncio.run(_serve(options.connection_file, Spec.read(options.spec) if options.spec else Spec()))


async def _serve(connection_file: Path, spec: Spec) -> None:
    """Run the relay, and exit without waiting for threads, which may be waiting for ssh."""
    front = FrontEnd(connection_file)
    sys.stderr = ErrandOutput(front, sys.stderr)
    try:
        async with asyncio.TaskGroup() as tasks:
            await Relay(front, site_of(spec), str(connection_file), tasks).serve()
            front.close()
            os._exit(0)
    except Exception:  # noqa: BLE001 - the front end starts another relay, which finds the same kernel
        traceback.print_exc()
        os._exit(1)
