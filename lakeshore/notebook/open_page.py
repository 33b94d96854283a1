"""`%lakeshore open`: open a plane's web page with a link that is not saved in the notebook."""

from __future__ import annotations

import html
import json
import os
import sys
import threading
from pathlib import Path
from urllib.parse import urlsplit

import ipywidgets
from IPython.core.getipython import get_ipython

from lakeshore.base.hub import hub_path
from lakeshore.notebook.panels.displays import Display
from lakeshore.notebook.panels.surface import is_colab, widget_bundle
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.http import browser
from lakeshore.planes.remote import RemotePlane

LINK_SECONDS = 240.0
"""How long the link is displayed. The server accepts it for one more minute."""
_NEEDS_PROXY = " (the Jupyter server needs jupyter-server-proxy)"


def open_page(plane: Plane) -> None:
    """Open the web page of a plane in this machine's browser, and show a link to it.

    Raises
    ------
    NotSupported
        If the packages needed to serve the page are not installed.
    """
    client = capabilities(plane).remote
    is_local = client is None
    if client is None:
        client = _local_page(plane)
    is_open = browser.open_page(client)
    link = browser.link_to(client)
    if getattr(get_ipython(), "kernel", None) is None:
        sys.stdout.write(f"the web page: {link}\n")
        return
    words = "Opened in your browser. Open the web page again" if is_open else "Open the web page"
    if is_local and is_colab():
        from google.colab import output  # type: ignore[import-not-found, import-untyped, unused-ignore]

        address = urlsplit(link)
        output.serve_kernel_port_as_window(address.port, path=f"/#{address.fragment}", anchor_text=words)
        return
    if is_local:
        paragraphs = _local_paragraphs(client, link, words, is_open=is_open)
        where = f"{client.url} while this kernel runs"
    else:
        paragraphs = [_anchor(link, words)]
        where = client.url
    content = "".join(f"<p>{paragraph}</p>" for paragraph in paragraphs)
    _show(content, f"the web page is at {where}. Run %lakeshore open to get a link to it")


def _local_paragraphs(client: RemotePlane, link: str, words: str, *, is_open: bool) -> list[str]:
    """Return HTML with the link to a page that this kernel serves, and the ways to reach that page."""
    base = hub_path()
    if base:
        return [
            _anchor(browser.through_jupyter(link, base), words) + _NEEDS_PROXY,
            f"Without the proxy, {_by_tunnel(client)}, then {_anchor(link, 'use this link')}",
        ]
    paragraphs = [_anchor(link, words)]
    if not is_open or browser.is_remote():
        paragraphs.append(_from_elsewhere(client, link))
    return paragraphs


def _local_page(plane: Plane) -> RemotePlane:
    from lakeshore.server.run import local_page  # it imports starlette

    return local_page(plane)  # type: ignore[arg-type]  # a plane that is not remote is a store


def _anchor(link: str, words: str) -> str:
    # VS Code shows a widget on white, but gives its links the colour of the theme.
    attributes = 'target="_blank" rel="noopener noreferrer" style="color:inherit;text-decoration:underline"'
    return f'<a href="{html.escape(link)}" {attributes}>{html.escape(words)}</a>'


def _by_tunnel(client: RemotePlane) -> str:
    return f"first run <code>{html.escape(browser.tunnel_to(client))}</code> on the browser's machine"


def _from_elsewhere(client: RemotePlane, link: str) -> str:
    """Return HTML instructions for reaching this machine's page from a browser on another machine."""
    ways = _by_tunnel(client)
    base = _jupyter_path()
    if base is not None:
        proxied = _anchor(browser.through_jupyter(link, base), "open it through Jupyter")
        ways = f"{proxied}{_NEEDS_PROXY}, or {ways}"
    return f"If your browser and Jupyter are on different machines: {ways}"


def _jupyter_path() -> str | None:
    """Return the base URL path of this kernel's Jupyter server, or None if it is unknown."""
    from jupyter_core.paths import jupyter_runtime_dir  # a dependency of ipykernel

    try:
        file = Path(jupyter_runtime_dir(), f"jpserver-{os.environ.get('JPY_PARENT_PID')}.json")
        return str(json.loads(file.read_bytes())["base_url"])
    except (OSError, ValueError, KeyError):
        return None


def _show(content: str, text: str) -> None:
    """Show the link in a widget, since widget content is not saved. Replace it by text when it expires."""
    view = ipywidgets.HTML(content)
    display = Display()
    display.show({**widget_bundle(view), "text/plain": text})

    def settle() -> None:
        display.replace({"text/plain": text}, last=True)
        view.close()

    timer = threading.Timer(LINK_SECONDS, settle)
    timer.daemon = True
    timer.start()
