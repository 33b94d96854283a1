"""Compose and send the notification that jobs have finished.

Notification addresses are secrets, so no message that this module returns contains one.
"""

from __future__ import annotations

import base64
import contextlib
import html
import logging
import os
import re
import signal
import subprocess
import time
from collections.abc import Mapping
from contextvars import ContextVar
from itertools import pairwise
from typing import Any, Final
from urllib.parse import unquote

import httpx

from lakeshore import settings
from lakeshore.base.patching import Assigned
from lakeshore.base.processes import tree
from lakeshore.base.text import one_line
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.http.access import ConfigError, certificates, proxy_of, refused_proxy
from lakeshore.planes.http.client import retry_after
from lakeshore.queues.notice import read_address, text_of_ending
from lakeshore.states import State
from lakeshore.version import __version__
from lakeshore.worker.outcome import Declined, Postponed

TIMEOUT: Final = 10.0
"""The timeout for a webhook or a command, in seconds."""
_MARKUP: Final = str.maketrans("<>@", "\u2039\u203a\uff20")
"""Replaces characters that chat services interpret: ``<…>`` creates a link, and ``@…`` a mention."""
_TEAMS: Final = re.compile(r".*/workflows/[^/]+/triggers/[^/]+/paths/invoke/?", re.IGNORECASE)
_DISCORD: Final = re.compile(r"/api(/v\d+)?/webhooks/[^/]+/[^/]+/?")
"""The paths of a Teams workflow and of a Discord webhook. Both services have several host names."""
_TEMPORARY: Final = (408, 425, 429)
"""The status codes below 500 for which a retry may succeed."""
_BODY_BYTES: Final = 4096
_BODY_SHOWN: Final = 200
_WORD: Final = re.compile(r"[^\W_]+")
_LONG_WORD: Final = 8
"""A word of the URL with at least this length is redacted even if it appears inside another word."""
_PUBLIC_WORDS: Final = frozenset({
    "api", "bot", "channel", "channels", "chat", "hook", "hooks", "message", "messages", "room", "rooms",
    "send", "service", "services", "token", "trigger", "triggers", "webhook", "webhooks", "workflows",
})  # fmt: skip
"""Words that services have both in their paths and in their errors, and that nobody chooses as a secret."""
_is_posting: ContextVar[bool] = ContextVar("lakeshore_is_posting", default=False)


def text_of(plane: Plane, id: str, name: str) -> str:
    """Return the message of the notification job `id`. `name` is the common name of its dependencies.

    Raises
    ------
    Postponed
        If one of the dependencies was requeued after the notification job was claimed.
    """
    needs = capabilities(plane).needs(id)
    if any(need.state in (State.QUEUED, State.RUNNING) for need in needs):
        raise Postponed
    if len(needs) == 1:
        row: Mapping[str, Any] = plane.get(needs[0].id) or {}
        began, ended = row.get("started_at"), row.get("finished_at")
    else:
        row = plane.get(id) or {}
        began, ended = row.get("submitted_at"), row.get("started_at")
    seconds = None if began is None or ended is None else ended - began
    return text_of_ending(name, [str(need.state) for need in needs], seconds)


def send(text: str, address: str | list[str] | None, *, has_page: bool = False) -> str:
    """Send a notification through a webhook or a command. Return an error message, or "" on success.

    Parameters
    ----------
    address : str, list of str or None
        An address as returned by `read_address`. If None, this process's LAKESHORE_NOTIFY is used.
    has_page : bool
        Whether the notebook's browser page also notifies the user. If so, a missing address is not an error.

    Raises
    ------
    Declined
        If a webhook rejects the notification permanently, or says when to retry.
    """
    if address is None:
        given = settings.read().notify
        if given is None and has_page:
            return ""
        if given is None:
            return (
                "LAKESHORE_NOTIFY is not set for this worker. Set it to a webhook URL or a command, "
                "restart the worker, and requeue this notification"
            )
        try:
            address = read_address(given)
        except ValueError as exc:
            return f"the worker's LAKESHORE_NOTIFY is invalid: {exc}"
    return post_to_webhook(text, address, TIMEOUT) if isinstance(address, str) else _run(text, address or [])


def _run(text: str, command: list[str]) -> str:
    """Run a command with `text` in place of each ``{}`` argument or, if there is none, as the last one."""
    words = [text if word == "{}" else word for word in command]
    if "{}" not in command:
        words.append(text)
    try:
        process = subprocess.Popen(  # noqa: S603 - the user's own command, without a shell
            words,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            env=settings.without_token(),
            start_new_session=True,
        )
    except (OSError, ValueError) as exc:
        return f"the command could not be started ({type(exc).__name__})"
    try:
        code = process.wait(TIMEOUT)
    except subprocess.TimeoutExpired:
        return f"the command took longer than {TIMEOUT:g} s"
    finally:
        if process.returncode is None:
            _kill_with_children(process)
    return f"the command failed with exit code {code}" if code else ""


def _kill_with_children(process: subprocess.Popen[bytes]) -> None:
    """Kill a command and its descendants, which could otherwise deliver the notification a second time."""
    descendants = tree.descendants(process.pid)  # includes other process groups
    if hasattr(os, "killpg"):
        with contextlib.suppress(OSError):
            os.killpg(process.pid, signal.SIGKILL)  # includes orphans
    process.kill()
    for descendant in descendants:
        with tree.UNLESS_UNREADABLE:
            descendant.kill()
    process.wait()


for _name in ("httpx", *(f"httpcore.{part}" for part in ("connection", "http11", "proxy", "socks"))):
    logging.getLogger(_name).addFilter(lambda record: not _is_posting.get())  # they log URLs and headers


# Post a notification to a webhook, in the format that its service expects. The webhook's URL is a secret, so
# it never appears in an error message or a log record.


def post_to_webhook(text: str, address: str, timeout: float) -> str:
    """Post a message without following redirects. Return an error message, or "" on success.

    Raises
    ------
    Declined
        If a retry is pointless, or if the service said how long to wait before retrying.
    """
    try:
        url = httpx.URL(address)
        with (
            Assigned(_is_posting, True),
            _client(address, timeout) as client,
            client.stream("POST", **_request(text, url)) as response,
        ):
            if response.is_success:
                return ""
            reason = _without_address(_start_of_body(response, timeout), url)
    except ConfigError as exc:
        return f"the webhook cannot be reached: {exc}"
    except (httpx.HTTPError, httpx.InvalidURL, OSError, ValueError) as exc:
        return f"the webhook cannot be reached ({_cause_of(exc)})"  # str(exc) may contain the host name
    status = response.status_code
    problem = f"the webhook responded with HTTP status {status}{f': {reason}' if reason else ''}"
    if status < 500 and status not in _TEMPORARY:
        raise Declined("NotSent", problem, retry_after=None)
    if seconds := retry_after(response.headers):
        raise Declined("NotSent", f"{problem} (retry after {seconds:.0f} s)", retry_after=seconds)
    return problem


def _client(address: str, timeout: float) -> httpx.Client:
    """Return a client that uses the environment's proxy and also trusts the system's certificates."""
    context = certificates()
    context.load_default_certs()
    try:
        transport = httpx.HTTPTransport(verify=context, proxy=proxy_of(address))
    except (ImportError, ValueError, httpx.InvalidURL) as exc:
        raise refused_proxy(address, exc) from None
    headers = {"User-Agent": f"lakeshore/{__version__}", "Accept-Encoding": "identity"}
    return httpx.Client(transport=transport, headers=headers, timeout=timeout, trust_env=False)


def _request(text: str, url: httpx.URL) -> dict[str, Any]:
    """Return the request's URL and JSON body. Every body has Slack's ``text``, which most services accept."""
    text = text.translate(_MARKUP)
    body: dict[str, Any] = {"text": text}
    if _TEAMS.fullmatch(url.path):
        # https://learn.microsoft.com/connectors/teams/, "When a Teams webhook request is received"
        block = {"type": "TextBlock", "text": text, "wrap": True}
        schema = "http://adaptivecards.io/schemas/adaptive-card.json"
        card = {"$schema": schema, "type": "AdaptiveCard", "version": "1.2", "body": [block]}
        kind = "application/vnd.microsoft.card.adaptive"
        body |= {
            "type": "message",
            "attachments": [{"contentType": kind, "contentUrl": None, "content": card}],
        }
    elif _DISCORD.fullmatch(url.path):
        # https://discord.com/developers/docs/resources/webhook#execute-webhook: without `wait`, a message
        # that is not saved returns no error.
        body |= {"content": text, "allowed_mentions": {"parse": []}}
        url = url.copy_set_param("wait", "true")
    return {"url": url, "json": body}


def _start_of_body(response: httpx.Response, timeout: float) -> str:
    """Return the start of a response body, with limits on its size and on the time spent reading it."""
    data, deadline = b"", time.monotonic() + timeout
    if response.headers.get("content-encoding", "identity") != "identity":
        return ""
    with contextlib.suppress(httpx.HTTPError):  # the status is enough
        for part in response.iter_raw():
            data += part
            if len(data) > _BODY_BYTES or time.monotonic() > deadline:
                break
        else:
            return data.decode("utf-8", "replace")
    return data[:_BODY_BYTES].decode("utf-8", "replace").rpartition(" ")[0]  # the last word is incomplete


def _without_address(body: str, url: httpx.URL) -> str:
    """Shorten a response body to one line, and redact the URL and its secrets, which servers often echo."""
    secrets = _secret_words(url)
    long_secrets = [secret for secret in secrets if len(secret) >= _LONG_WORD]
    text = unquote(html.unescape(re.sub(r"<[^<>]*>", " ", body)))
    for part in sorted(_parts_of(url), key=len, reverse=True):
        # An ordinary word of a secret, such as a topic's name, is redacted only beside its neighbor there.
        pairs = [
            rf"{first}[\W_]{{1,3}}(?={second}(?![^\W_]))" for first, second in pairwise(_WORD.findall(part))
        ]
        if pairs:
            last = "|".join(_WORD.findall(part))
            text = re.sub(
                rf"(?<![^\W_])(?:{'|'.join(pairs)})+(?:{last})(?![^\W_])", "…", text, flags=re.IGNORECASE
            )

    def hide(match: re.Match[str]) -> str:
        word = match[0].lower()
        is_long = len(word) >= _LONG_WORD
        is_in_secret = is_long and any(secret in word or word in secret for secret in long_secrets)
        return "…" if word in secrets or is_in_secret else match[0]

    return one_line(" ".join(_WORD.sub(hide, text).split()), _BODY_SHOWN)


def _parts_of(url: httpx.URL) -> list[str]:
    """Return the parts of a URL that may be secret. The name of a parameter that has a value is not."""
    values = [value or name for name, value in url.params.multi_items()]
    return [url.host, *url.path.split("/"), *values, url.fragment]


def _secret_words(url: httpx.URL) -> set[str]:
    """Return the words of a URL, in lowercase, that are redacted wherever they appear."""
    credentials = base64.b64encode(f"{url.username}:{url.password}".encode()).decode()
    secrets = set(_WORD.findall(f"{url.username} {url.password} {credentials}"))
    for part in _parts_of(url):
        words = _WORD.findall(part)
        for word in words:
            is_ordinary = word.isalpha() and word.islower() and len(word) < _LONG_WORD and len(words) > 1
            if not is_ordinary and word.lower() not in _PUBLIC_WORDS:
                secrets.add(word)
    return {word.lower() for word in secrets}


def _cause_of(exc: BaseException) -> str:
    """Return the class name of the `OSError` that caused an httpx exception, or else of the exception."""
    cause: BaseException | None = exc
    while cause is not None and not isinstance(cause, OSError):
        cause = cause.__cause__ or cause.__context__
    return type(cause or exc).__name__
