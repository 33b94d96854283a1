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

from lakeshore.base.hub import hub_path
from lakeshore.errors import NotSupported
from lakeshore.planes.remote import RemotePlane


def link_to(client: RemotePlane) -> str:
    """Return a single-use login link. For a legacy control plane, return its address."""
    try:
        return client.page_link()
    except NotSupported:
        if not client.url.startswith("http"):
            raise
        return client.url


def tunnel_to(client: RemotePlane) -> str:
    """Return the ssh command that forwards the page's port from this machine to the user's machine."""
    port = urlsplit(client.url).port
    return f"ssh -N -L {port}:127.0.0.1:{port} {socket.gethostname()}"


def through_jupyter(link: str, base: str) -> str:
    """Convert a local link to its jupyter-server-proxy equivalent on the Jupyter server at `base`."""
    address = urlsplit(link)
    return f"{base}proxy/{address.port}/#{address.fragment}"


def is_remote_editor() -> bool:
    """Return whether this is a VS Code remote session, which forwards the port of a clicked link."""
    return "VSCODE_IPC_HOOK_CLI" in os.environ or os.environ.get("BROWSER", "").endswith("helpers/browser.sh")


def is_remote() -> bool:
    """Return whether the user is known to be working from another machine."""
    return "SSH_CONNECTION" in os.environ or is_remote_editor() or hub_path() is not None


def has_browser() -> bool:
    """Return whether the user can see a graphical browser that runs on this machine."""
    if os.environ.get("BROWSER"):  # in a remote session, this starts the browser on the user's own machine
        return not is_remote()
    if os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY"):
        return hub_path() is None
    return sys.platform in ("darwin", "win32") and not is_remote()


def open_page(client: RemotePlane) -> bool:
    """Open the page in this machine's browser. Return False if there is no browser.

    The browser is given a private file that redirects to the page. The link itself is not passed as an
    argument, because other users of the machine can see the arguments of every process.
    """
    if not has_browser():
        return False
    link = html.escape(link_to(client))
    handle, name = tempfile.mkstemp(prefix="lakeshore-", suffix=".html", dir=_folder())  # with mode 0600
    atexit.register(Path(name).unlink, missing_ok=True)
    with os.fdopen(handle, "w") as file:
        file.write(
            f'<!doctype html><meta http-equiv="refresh" content="0; url={link}"><a href="{link}">Open</a>'
        )
    try:
        return webbrowser.open(Path(name).as_uri())
    except webbrowser.Error:
        return False


def _folder() -> Path | None:
    """Return a directory that the browser can read, or None for the default temporary directory.

    A snap, such as Ubuntu's Firefox, has its own temporary directory and cannot read hidden directories in
    the user's home (https://snapcraft.io/docs/home-interface).
    """
    home = Path("~").expanduser()
    has_snaps = Path("/snap/bin/firefox").exists() or (home / "snap").is_dir()
    return home if has_snaps and os.access(home, os.W_OK) else None
