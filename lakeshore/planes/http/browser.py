"""Open a control plane's web page in this machine's browser."""

from __future__ import annotations

import atexit
import html
import os
import socket
import sys
import tempfile
import webbrowser
from pathlib import Path
from urllib.parse import urlsplit

from lakeshore.errors import NotSupported
from lakeshore.planes.http import HttpDispatch


def link_to(client: HttpDispatch) -> str:
    """Return a link that opens the page once; that of an older control plane asks for the token."""
    try:
        return client.page_link()
    except NotSupported:
        return client.url


def tunnel_to(client: HttpDispatch) -> str:
    """Return the command that brings a page of this machine to another one, under the same address."""
    port = urlsplit(client.url).port
    return f"ssh -N -L {port}:127.0.0.1:{port} {socket.gethostname()}"


def has_browser() -> bool:
    """Whether a person at this machine can see a browser; one that runs in a terminal does not count."""
    if os.environ.get("BROWSER") or os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY"):
        return True
    return sys.platform == "darwin" and "SSH_CONNECTION" not in os.environ


def open_page(client: HttpDispatch) -> bool:
    """Open the page in the browser of this machine; return False where there is none.

    The browser gets a file that only this user can read, and that leads to the page: others on this machine
    see the arguments of every process.
    """
    if not has_browser():
        return False
    link = html.escape(link_to(client))
    handle, name = tempfile.mkstemp(prefix="lakeshore-", suffix=".html")  # with mode 0600
    atexit.register(Path(name).unlink, missing_ok=True)
    with os.fdopen(handle, "w") as file:
        file.write(
            f'<!doctype html><meta http-equiv="refresh" content="0; url={link}"><a href="{link}">Open</a>'
        )
    try:
        return webbrowser.open(Path(name).as_uri())
    except webbrowser.Error:
        return False
