"""The outermost layer: it checks Host, Origin and the client's release, and counts and logs each request.

Paths are matched while still percent-encoded, so that an encoded ``/`` or ``..`` cannot change the route.
"""

from __future__ import annotations

import functools
import ipaddress
import json
import logging
import re
import socket
import sys
import time
from typing import Any, Final, Literal
from urllib.parse import urlsplit

from starlette.requests import Request
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from lakeshore.planes.protocol import WRONG_VERSION
from lakeshore.server.http import Refusal, refused
from lakeshore.server.metrics import Metrics
from lakeshore.server.options import Options
from lakeshore.server.tokens import PREFIX
from lakeshore.version import __version__
from lakeshore.wire.versions import SERVED, UPGRADE, WIRE_VERSION, release_name, release_number

_log = logging.getLogger("lakeshore.server")
access = logging.getLogger("lakeshore.server.access")
_TOKEN: Final = re.compile(f"{PREFIX}[A-Za-z0-9_%-]+")
_CONTROL: Final = re.compile("[\x00-\x09\x0b-\x1f\x7f-\x9f\u2028\u2029]")
_HOST: Final = re.compile(
    r"(?:\[(?P<six>[0-9A-Fa-f:.]{2,45}(?:%(?:25)?[A-Za-z0-9_-]{1,32})?)\]|(?P<name>[A-Za-z0-9._-]{1,255}))"
    r"(?::[0-9]{1,5})?"
)
"""A valid Host header: a bracketed IPv6 address, an IPv4 address or a name, with an optional port."""
_SAME_ORIGIN: Final = (b"cross-origin-resource-policy", b"same-origin")
"""This header prevents pages of other sites from loading responses, even as images."""
_BROWSER_HEADERS: Final = frozenset({b"origin", b"sec-fetch-site"})
_CLIENT: Final = re.compile(r"lakeshore/([0-9A-Za-z.+!-]{1,40})")
_FOR_ANY_RELEASE: Final = frozenset({"/healthz", "/readyz"})
_UNMATCHED: Final = "unmatched"
_METHODS: Final = frozenset({"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"})


class Middleware:
    """The outermost layer of the application.

    Attributes
    ----------
    accepts_newer : bool
        Whether newer releases may connect. An agent allows that, since they upgrade it before they submit.
    """

    accepts_newer = False

    def __init__(self, app: ASGIApp, options: Options, metrics: Metrics) -> None:
        self._app, self._options, self._metrics = app, options, metrics
        hosts = ("localhost", socket.gethostname(), *options.hosts)
        self._hosts = {host.lower() for host in hosts}
        self._is_own_host = functools.lru_cache(maxsize=100)(self._names_this_server)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Serve one request."""
        began, status, sent_bytes = time.perf_counter(), 0, 0

        async def counting_send(message: Message) -> None:
            nonlocal status, sent_bytes
            if message["type"] == "http.response.start":
                status = message["status"]
                message["headers"] = [*message.get("headers", ()), _SAME_ORIGIN]
            else:
                sent_bytes += len(message.get("body", b""))
            await send(message)

        raw: bytes = scope.get("raw_path") or b"/"
        scope["path"] = raw.decode("latin-1")
        request = Request(scope, receive)
        try:
            refusal = self._check_origin(request) or self._check_release(request)
            if refusal is not None:
                await refused(request, refusal)(scope, receive, counting_send)
            else:
                await self._app(scope, receive, counting_send)
        except Exception as exc:  # noqa: BLE001 - every error is logged and gets a response
            _log.error("%s: %s", scope.get("lakeshore.route", _UNMATCHED), type(exc).__name__, exc_info=exc)
            if status == 0:
                refusal = Refusal("error", "internal error in the control plane. See the server log.")
                await refused(request, refusal)(scope, receive, counting_send)
            else:
                scope["lakeshore.cut"] = True
        finally:
            self._log(scope, status, sent_bytes, time.perf_counter() - began)

    def _check_origin(self, request: Request) -> Refusal | None:
        """Return the error for a request with a foreign Host header or from another site, or None."""
        headers = request.scope["headers"]
        hosts = [value.decode("latin-1") for name, value in headers if name == b"host"]
        if len(hosts) != 1 or not self._is_own_host(hosts[0]):
            return Refusal(
                "wrong_host",
                "the Host header does not match this server. Use the server's address, or start the server "
                "with --allow-host NAME.",
            )
        if not any(name in _BROWSER_HEADERS for name, _ in headers):
            return None
        for origin in request.headers.getlist("origin"):
            if urlsplit(origin).netloc.lower() != hosts[0].lower():
                return Refusal("forbidden", "cross-site requests are not allowed (see the Origin header).")
        for site in request.headers.getlist("sec-fetch-site"):
            if site.strip().lower() not in ("same-origin", "none") and not _is_visit(request):
                return Refusal("forbidden", "cross-site requests are not allowed (see Sec-Fetch-Site).")
        return None

    def _check_release(self, request: Request) -> Refusal | None:
        """Return the error for a client or worker of a release that this server does not accept, or None."""
        client = _CLIENT.match(request.headers.get("user-agent", ""))
        number = None if client is None else release_number(client[1])
        if client is None or number is None or number in SERVED or request.scope["path"] in _FOR_ANY_RELEASE:
            return None
        is_newer = number > WIRE_VERSION
        if is_newer and self.accepts_newer:
            return None
        served = " and ".join(map(release_name, SERVED))
        return Refusal(
            WRONG_VERSION,
            f"the server runs lakeshore {__version__} and accepts only {served}, but this is lakeshore "
            f"{client[1]}, so upgrade {'the server' if is_newer else 'it'} with `{UPGRADE}`.",
        )

    def _names_this_server(self, header: str) -> bool:
        match = _HOST.fullmatch(header)
        if match is None:
            return False
        if "*" in self._hosts and self._options.auth:
            return True
        host = (match["six"] or match["name"]).lower()
        if host in self._hosts or host.endswith(".localhost"):
            return True
        text, zone, _ = host.partition("%")
        try:
            address = ipaddress.ip_address(text)
        except ValueError:
            return False
        # An IP address is safe, because DNS rebinding requires a host name.
        return bool(match["six"]) == (address.version == 6) and (not zone or address.is_link_local)

    def _log(self, scope: Scope, status: int, sent_bytes: int, seconds: float) -> None:
        route = scope.get("lakeshore.route", _UNMATCHED)
        method = scope["method"] if scope["method"] in _METHODS else "other"
        self._metrics.count(route, method, status, seconds)
        if not access.isEnabledFor(logging.INFO):
            return
        client = scope.get("client")
        entry = AccessLine(
            at=round(time.time(), 3),
            client=client[0] if client else None,
            method=method,
            route=route,
            status=status,
            ms=round(seconds * 1000, 2),
            sent_bytes=sent_bytes,
        )
        if route == _UNMATCHED:
            entry["path"] = _TOKEN.sub("***", scope["path"])[:200]
        for name in ("ns", "token", "cut"):
            if f"lakeshore.{name}" in scope:
                entry[name] = scope[f"lakeshore.{name}"]
        access.info("%s", entry)


def _is_visit(request: Request) -> bool:
    """Return whether the request is a top-level navigation to the web page or to a signed URL."""
    headers, path = request.headers, request.scope["path"]
    return (
        (path == "/" or path.startswith("/v1/files/"))
        and request.method in ("GET", "HEAD")
        and headers.get("sec-fetch-mode", "").strip().lower() == "navigate"
        and headers.get("sec-fetch-dest", "").strip().lower() == "document"
    )


class AccessLine(dict[str, Any]):
    """An entry of the access log, as JSON or as `text`."""

    def __str__(self) -> str:
        return json.dumps(self)  # escapes control characters

    @property
    def text(self) -> str:
        """The entry in human-readable form."""
        where = self.get("path") or self["route"]
        who = f" {self['token']}" if "token" in self else ""
        ns = f" ns={self['ns']}" if "ns" in self else ""
        line = (
            f"{self['client']}{who} {self['method']} {where}{ns} {self['status']} "
            f"{self['ms']:.1f} ms {self['sent_bytes']} B"
        )
        return json.dumps(line)[1:-1]


Form = Literal["text", "json", "off"]


class _Formatter(logging.Formatter):
    """Formats each event as one line of text or JSON, with tokens and control characters removed."""

    def __init__(self, *, as_json: bool) -> None:
        super().__init__("%(message)s" if as_json else "%(levelname)s: %(message)s")
        self._as_json = as_json

    def format(self, record: logging.LogRecord) -> str:
        entry = record.args
        if not self._as_json:
            text = entry.text if isinstance(entry, AccessLine) else super().format(record)
            line = f"{time.strftime('%H:%M:%S', time.localtime(record.created))} {text}"
        elif isinstance(entry, AccessLine):
            line = str(entry)
        else:
            at, level = round(record.created, 3), record.levelname.lower()
            line = json.dumps({"at": at, "level": level, "message": super().format(record)})
        return _CONTROL.sub(lambda match: f"\\x{ord(match[0]):02x}", _TOKEN.sub("***", line))


def set_up(form: Form) -> None:
    """Send the server's log to stderr in the given format. ``"off"`` logs only warnings and errors."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_Formatter(as_json=form == "json"))
    for name in ("lakeshore.server", "uvicorn.error"):
        logger = logging.getLogger(name)
        logger.handlers, logger.propagate = [handler], False
        logger.setLevel(logging.WARNING if form == "off" or name.startswith("uvicorn") else logging.INFO)
