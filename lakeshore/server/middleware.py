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
from collections.abc import Iterator
from typing import Any, Final, Literal
from urllib.parse import urlsplit

from prometheus_client import CollectorRegistry, Counter, Histogram
from prometheus_client.exposition import CONTENT_TYPE_LATEST, generate_latest
from prometheus_client.metrics_core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector
from starlette.requests import Request
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from lakeshore.errors import LakeshoreError
from lakeshore.planes.health import MEANINGS
from lakeshore.planes.protocol import WRONG_VERSION
from lakeshore.server.cache import QueryCache
from lakeshore.server.context import ServerContext
from lakeshore.server.http import Refusal, refused
from lakeshore.server.options import Options
from lakeshore.server.tokens import PREFIX
from lakeshore.states import TERMINAL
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
QUEUES: Final = 500
"""The maximum number of queues with their own series. The longest are chosen, and the rest are summed."""
OTHERS: Final = "(others)"
STORE_SECONDS: Final = 10.0
"""How long the store's measurements are cached."""
PATIENCE: Final = 3.0
"""Seconds to wait for the store. After that, only the server's own metrics are returned."""
MEDIA = CONTENT_TYPE_LATEST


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


# Prometheus metrics: requests, latencies, waiting requests, streams, queues and the store's health.
# `QueryCache` limits the load on the store, however often the metrics are scraped. The number of series is
# also bounded: labels are route templates, methods, statuses, states, tables, and the longest queues.


class Metrics:
    """The metrics of one server. Queue and namespace names are the only labels that callers control."""

    def __init__(self, context: ServerContext) -> None:
        self._context = context
        self._registry = CollectorRegistry()
        self._requests = Counter(
            "lakeshore_requests",
            "Requests by route, method and status.",
            ("route", "method", "status"),
            registry=self._registry,
        )
        self._seconds = Histogram(
            "lakeshore_request_seconds",
            "Seconds from a request's headers to the end of its response, including long polls and streams.",
            ("route",),
            buckets=(0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0),
            registry=self._registry,
        )
        self._labelled = functools.cache(self._label)  # few routes, methods and statuses
        self._store = QueryCache(lambda: list(context.engine.measures()), lambda value, took: STORE_SECONDS)

    def count(self, route: str, method: str, status: int, seconds: float) -> None:
        """Count one request."""
        requests, durations = self._labelled(route, method, status)
        requests.inc()
        durations.observe(seconds)

    def _label(self, route: str, method: str, status: int) -> tuple[Counter, Histogram]:
        return self._requests.labels(route, method, str(status)), self._seconds.labels(route)

    def start(self) -> None:
        """Start querying the store in the background, so that the first scrape does not wait for it."""
        self._context.plane(self._context.ns).job_counts.start()
        self._store.start()

    def text(self, ns: str | None = None) -> bytes:
        """Return all metrics. If `ns` is given, include only the jobs of that namespace. Blocks."""
        return generate_latest(_Families([*self._registry.collect(), *self._gauges(ns)]))

    def _gauges(self, ns: str | None) -> Iterator[Metric]:
        context, gauge = self._context, GaugeMetricFamily
        yield gauge("lakeshore_streams", "Open streams.", context.streams)
        yield gauge(
            "lakeshore_waiters", "Waiting requests: polls, awaits and streams.", context.waiters.count
        )
        yield gauge("lakeshore_started_at_seconds", "Unix time when the server started.", context.started_at)
        yield gauge("lakeshore_draining", "1 while the server is shutting down.", context.draining)
        is_up = True
        try:
            yield from self._job_gauges(ns)
            yield from self._store_gauges()
        except LakeshoreError as error:
            is_up = False
            _log.warning("metrics: could not query the store (%s: %s)", type(error).__name__, error)
        yield gauge("lakeshore_store_up", "1 if the store responded.", is_up)

    def _job_gauges(self, ns: str | None) -> Iterator[Metric]:
        age, queues = 0.0, []
        for name in self._context.namespaces() if ns is None else [ns]:
            counts = self._context.plane(name).job_counts.get(PATIENCE)
            age = max(age, counts.age)
            queues += [((name, queue), states) for queue, states in counts.value.items()]
        queues.sort(key=lambda queue: _depth(queue[1]), reverse=True)
        lines = dict(queues[:QUEUES])
        for _, states in queues[QUEUES:]:
            others = lines.setdefault((OTHERS, OTHERS), {})
            for state, n in states.items():
                others[state] = others.get(state, 0) + n
        jobs = GaugeMetricFamily(
            "lakeshore_jobs", "Jobs by namespace, queue and state.", labels=("namespace", "queue", "state")
        )
        for labels, states in sorted(lines.items()):
            for state, n in states.items():
                jobs.add_metric((*labels, state), n)
        yield jobs
        yield GaugeMetricFamily(
            "lakeshore_queues", "Number of queues with jobs, across the reported namespaces.", len(queues)
        )
        yield GaugeMetricFamily("lakeshore_jobs_age_seconds", "How long ago the jobs were counted.", age)

    def _store_gauges(self) -> Iterator[Metric]:
        measured = self._store.get(PATIENCE)
        for name, (description, labels) in MEANINGS.items():
            gauge = GaugeMetricFamily(f"lakeshore_store_{name}", description, labels=labels)
            for measure in measured.value:
                if measure.name == name:
                    gauge.add_metric(measure.labels, float(measure.value))
            if gauge.samples:
                yield gauge
        yield GaugeMetricFamily(
            "lakeshore_store_age_seconds", "How long ago the store was measured.", measured.age
        )


class _Families(Collector):
    """The metrics of one response, in the form that `generate_latest` accepts."""

    def __init__(self, families: list[Metric]) -> None:
        self._families = families

    def collect(self) -> list[Metric]:
        return self._families


def _depth(states: dict[str, int]) -> tuple[int, int]:
    """Return a sort key for a queue: its number of unfinished jobs, then its total number of jobs."""
    return sum(n for state, n in states.items() if state not in TERMINAL), sum(states.values())
