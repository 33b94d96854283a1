"""``lakeshore open``: opens the web page of a plane in a browser."""

from __future__ import annotations

import contextlib
import sys
import time
from typing import Final

import typer

from lakeshore.base.hub import hub_path
from lakeshore.cli import output
from lakeshore.cli.options import Json, with_plane
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane

_BROWSER_SECONDS: Final = 5.0
"""Seconds to let the browser read the temporary redirect file, which is deleted at exit."""


@with_plane
def open_page(plane: Plane, json: Json = False) -> None:
    """Open the web page that shows your jobs in a browser.

    The command also prints a single-use link to the page. For a local store, it serves the page until you
    press Ctrl-C, and only you can access it.
    """
    from lakeshore.planes.http import browser  # other commands on a local file need no HTTP client

    client = capabilities(plane).remote
    if is_local := client is None:
        from lakeshore.server.local import local_page

        client = local_page(plane)  # type: ignore[arg-type]  # a plane without a control plane is a store
    is_open, link = browser.open_page(client), browser.link_to(client)
    output.answer({"url": link, "opened": is_open}, link, json=json)
    sys.stdout.flush()  # a program may read it from a pipe
    if is_local:
        if base := hub_path():
            proxied = browser.through_jupyter(link, base)
            typer.echo(
                f"If jupyter-server-proxy is installed on this JupyterHub, you can open: {proxied}", err=True
            )
        if browser.is_remote_editor():
            typer.echo("In VS Code, click the link to forward its port.", err=True)
        if not is_open or browser.is_remote():
            typer.echo(
                "If your browser is on another machine, forward the port before you open the link. Run this "
                f"command on that machine: {browser.tunnel_to(client)}",
                err=True,
            )
        typer.echo("Press Ctrl-C to stop serving the page.", err=True)
        with contextlib.suppress(KeyboardInterrupt):
            while True:
                time.sleep(3600)  # unlike a wait for a lock, Ctrl-C interrupts this on Windows too
    elif is_open:
        time.sleep(_BROWSER_SECONDS)
