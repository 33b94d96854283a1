"""Tells a user how jobs have ended: what the text says, and how it is sent.

Addresses are secrets: no text that this module returns contains one.
"""

from __future__ import annotations

import json
import subprocess
from http.client import HTTPException
from typing import Any, Final
from urllib.error import HTTPError, URLError
from urllib.request import HTTPRedirectHandler, Request, build_opener

from lakeshore import settings
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.queues.notice import read_address, text_of_ending
from lakeshore.version import __version__

TIMEOUT: Final = 10.0
"""Seconds that a webhook or a command has."""
_MARKUP: Final = str.maketrans("<>@", "\u2039\u203a\uff20")
"""Chat tools make links of ``<…>``, and call people by ``@…``."""


def text_of(plane: Plane, id: str, name: str) -> str:
    """Return how the jobs have ended that the notice `id` waited for; `name` is what they have in common."""
    needs = capabilities(plane).needs(id)
    if len(needs) == 1:
        row = plane.get(needs[0].id) or {}
        began, ended = row.get("started_at"), row.get("finished_at")
    else:
        row = plane.get(id) or {}
        began, ended = row.get("submitted_at"), row.get("started_at")
    seconds = None if began is None or ended is None else ended - began
    return text_of_ending(name, [str(need.state) for need in needs], seconds)


def send(text: str, address: str | list[str] | None, *, has_page: bool = False) -> str:
    """Send a text to a webhook or by a command; return what went wrong, or an empty text.

    Parameters
    ----------
    address : str, list of str or None
        As `read_address` returns it. None is the address in this process's LAKESHORE_NOTIFY.
    has_page : bool
        Whether a notebook's page tells, too: then no address is needed.
    """
    if address is None:
        given = settings.read().notify
        if given is None and has_page:
            return ""
        if given is None:
            return (
                "LAKESHORE_NOTIFY is not set for this worker. Set it to a webhook's address or a command, "
                "restart the worker, and requeue this notice"
            )
        try:
            address = read_address(given)
        except ValueError as exc:
            return f"the worker's LAKESHORE_NOTIFY is malformed: {exc}"
    return _post(text, address) if isinstance(address, str) else _run(text, address or [])


class _NoRedirects(HTTPRedirectHandler):
    """Takes a redirect for an error: the text is for the address that the user gave."""

    def redirect_request(self, *args: Any) -> None:
        return None


def _post(text: str, url: str) -> str:
    """Post the text as Slack's incoming webhooks take it, and others after them."""
    body = json.dumps({"text": text.translate(_MARKUP)}).encode()
    headers = {"Content-Type": "application/json", "User-Agent": f"lakeshore/{__version__}"}
    try:
        request = Request(url, body, headers)  # noqa: S310 - `read_address` lets http and https pass
        with build_opener(_NoRedirects).open(request, timeout=TIMEOUT):
            return ""
    except HTTPError as exc:
        exc.close()
        return f"the webhook answered with HTTP status {exc.code}"
    except URLError as exc:
        reason = exc.reason  # its text may name the host
    except (OSError, HTTPException, ValueError) as exc:
        reason = exc
    return f"the webhook cannot be reached ({type(reason).__name__})"


def _run(text: str, command: list[str]) -> str:
    """Run a command, with the text for each argument ``{}``, or else as the last one."""
    words = [text if word == "{}" else word for word in command]
    if "{}" not in command:
        words.append(text)
    try:
        done = subprocess.run(  # noqa: S603 - the user's own command, without a shell
            words,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            timeout=TIMEOUT,
            env=settings.without_token(),
        )
    except subprocess.TimeoutExpired:
        return f"the command took longer than {TIMEOUT:g} s"
    except (OSError, ValueError) as exc:
        return f"the command cannot be started ({type(exc).__name__})"
    return f"the command ended with exit code {done.returncode}" if done.returncode else ""
