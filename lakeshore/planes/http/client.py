"""`HttpClient` sends requests to the control plane, retries them, and parses the responses."""

from __future__ import annotations

import copy
import email.utils
import json
import sys
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final, TypeVar
from urllib.parse import urlencode

from lakeshore.base.retry import Backoff, retry_async
from lakeshore.errors import ClaimLost, DispatchError, NotSupported, PlaneUnavailable, store_closed
from lakeshore.planes import protocol
from lakeshore.planes.http.access import Address, Secret
from lakeshore.planes.http.connection import (
    RESPONSE_SECONDS,
    BlockingTransport,
    ConnectionFailure,
    HttpxConnection,
    Response,
    ResponseHead,
    Transport,
    exchange,
    media_type,
    run,
)
from lakeshore.planes.outage_notice import note_retry
from lakeshore.planes.owned_job import is_in_owned_job
from lakeshore.planes.protocol import BODY_LIMIT, HEADER, MSGPACK, TRY_AGAIN, Route, field
from lakeshore.version import __version__
from lakeshore.wire.envelope import version_in
from lakeshore.wire.versions import UPGRADE, WIRE_VERSION

T = TypeVar("T")

FIRST_PAUSE: Final = 0.1
LONGEST_PAUSE: Final = 5.0
_HOLD_MARGIN: Final = 10.0
"""The seconds that a long poll's response may take beyond the requested hold time."""
_OUTAGE_GAP: Final = 10.0
"""Failures that are more than this many seconds apart count as separate outages."""
_SHOWN_CHARACTERS: Final = 300
_SCANNED_BYTES: Final = 64 * 1024
"""The number of bytes of a body that are scanned for secrets before its start is displayed."""
_READ_ONLY: Final = (protocol.AWAIT, protocol.GET, protocol.STREAM)
"""Routes that are retried on a 500, which a legacy control plane returns while its storage is unavailable."""
_EMPTY_SUCCESS: Final = (protocol.ACK, protocol.HEARTBEAT, protocol.RELEASE)
"""Routes whose successful response may have no body, such as a 204."""


@dataclass(frozen=True, slots=True)
class Reply:
    """The control plane's parsed response to a request.

    Attributes
    ----------
    body : dict
        The response body. It is empty for an error.
    status : int
        The HTTP status.
    error : DispatchError or None
        The exception that corresponds to an error response.
    maybe_applied : bool
        Whether an earlier attempt, whose response was lost, may have been applied.
    """

    body: dict[str, Any]
    status: int = 200
    error: DispatchError | None = None
    maybe_applied: bool = False


@dataclass(eq=False)
class RetryableError(Exception):
    """A request failed for a reason that may be temporary.

    Attributes
    ----------
    reason : str
        The cause, with secrets redacted.
    maybe_applied : bool
        Whether the request may have been applied despite the failure.
    retry_after : float
        The minimum number of seconds that the control plane asked the client to wait.
    busy : bool
        Whether the control plane is running but has too many requests.
    timed_out : bool
        Whether the timeout expired before any data arrived.
    message : str
        The control plane's own error message, including the fix, or an empty string.
    """

    reason: str
    maybe_applied: bool
    retry_after: float = 0.0
    busy: bool = False
    timed_out: bool = False
    message: str = ""


class HttpClient:
    """Sends the requests of one `HttpDispatch`.

    In all methods, `verb` is the name of the plane method that makes the request. It is used in errors.

    Attributes
    ----------
    legacy : bool or None
        Whether the control plane predates the `Lakeshore-Protocol` header, or None before its first response.
    is_outdated : bool
        Whether it is a server of lakeshore 0.6 or earlier, which accepts any client.
    stores_content : bool or None
        Whether the control plane has a content store, or None until it has been asked.
    put_limit : int
        The largest body that `protocol.CONTENT_PUT` accepts, or 0 until the control plane has been asked.
    """

    def __init__(
        self, connection: HttpxConnection, address: Address, secret: Secret, namespace: str, timeout: float
    ) -> None:
        protocol.AWAIT.path(ns=namespace)  # rejects a namespace that cannot be part of a URL
        self.connection, self.address, self.secret = connection, address, secret
        self.namespace, self.timeout = namespace, timeout
        self.blocking = BlockingTransport(connection)
        self.legacy: bool | None = None
        self.is_outdated = False
        self.stores_content: bool | None = None
        self.put_limit = 0
        self._outage: tuple[float, float] | None = None  # the times of the first and the latest failure

    def with_timeout(self, seconds: float) -> HttpClient:
        """Return a client that shares the connections but has a different timeout."""
        other = copy.copy(self)
        other.timeout, other._outage = seconds, None
        return other

    def path(self, route: Route, **names: str) -> str:
        """Return the path of a route in this namespace."""
        return route.path(ns=self.namespace, **names) if "{ns}" in route.template else route.path(**names)

    # Requests

    def request(
        self,
        verb: str,
        route: Route,
        body: Mapping[str, Any] | None = None,
        *,
        retry_body: Mapping[str, Any] | None = None,
        expect: Collection[int] = (),
        **names: str,
    ) -> Reply:
        """Send a request, and retry it for up to `timeout` seconds until the control plane responds.

        Parameters
        ----------
        body : mapping, optional
            The request body, or the query parameters of a GET or a PUT. A PUT sends the entry ``bytes`` as
            its body.
        retry_body : mapping, optional
            The body to send instead of `body` once an earlier attempt may have been applied.
        expect : collection of int
            The error statuses that are returned in the reply instead of being raised.
        **names : str
            The values for the placeholders in the route's path.

        Raises
        ------
        DispatchError
            If the response has an error status that is not in `expect`.
        PlaneUnavailable
            If the control plane did not respond in time.
        """
        return run(
            self.request_async(
                self.blocking, verb, route, body, retry_body=retry_body, expect=expect, **names
            )
        )

    async def request_async(
        self,
        transport: Transport,
        verb: str,
        route: Route,
        body: Mapping[str, Any] | None = None,
        *,
        retry_body: Mapping[str, Any] | None = None,
        expect: Collection[int] = (),
        **names: str,
    ) -> Reply:
        """Send a request over `transport`. See `request`."""
        path = self.path(route, **names)
        content: Any = None
        options: dict[str, Any] = {}
        if route.method == "PUT":
            body = dict(body or {})
            content = body.pop("bytes")
            options["headers"] = {"Content-Type": protocol.FILE}
        if route.method in ("GET", "PUT"):
            query = {name: value for name, value in (body or {}).items() if value is not None}
            path = f"{path}?{urlencode(query)}" if query else path
        else:
            content = protocol.pack(body or {})
        backoff, maybe_applied, message = self.backoff(), False, ""
        hold = (body or {}).get("timeout_s", 0.0)  # the time for which the server may wait before it responds

        async def send() -> Reply:
            # A server whose store is unavailable retries for a similar time before it reports the reason.
            seconds = max(backoff.seconds_left + self.timeout / 10, 1.0)
            if hold:
                seconds = max(seconds, hold + RESPONSE_SECONDS)
            response = await exchange(
                transport,
                route.method,
                path,
                content=content,
                accept=MSGPACK,
                read_timeout=seconds,
                **options,
            )
            size = len(content or b"")
            return self.read(verb, route, response, expect=expect, maybe_applied=maybe_applied, size=size)

        def after(error: RetryableError) -> float:
            nonlocal content, maybe_applied, message
            if error.timed_out:
                error.message = message  # the last attempt timed out before the server repeated the reason
            message = error.message
            if error.maybe_applied and not maybe_applied:
                maybe_applied = True
                content = content if retry_body is None else protocol.pack(retry_body)
            note_retry(self.address.url, self.timeout - backoff.seconds_left)
            return error.retry_after

        try:
            return await retry_async(
                send, errors=RetryableError, backoff=backoff, on_error=after, sleep=transport.sleep
            )
        except RetryableError as error:
            failure = error
        raise self.unavailable(verb, failure, size=len(content or b""))

    async def request_once(
        self,
        transport: Transport,
        verb: str,
        route: Route,
        body: Mapping[str, Any],
        *,
        hold: float,
        expect: Collection[int] = (),
    ) -> Reply:
        """Send a long poll that the control plane may hold open for `hold` seconds. It is not retried.

        Raises
        ------
        RetryableError
            If the request can be retried.
        DispatchError
            For the same reasons as `request`.
        """
        response = await exchange(
            transport,
            route.method,
            self.path(route),
            content=protocol.pack(body),
            accept=MSGPACK,
            read_timeout=hold + _HOLD_MARGIN,
            payloads=body.get("capacity", 1),
        )
        return self.read(verb, route, response, expect=expect)

    async def is_legacy(self, transport: Transport, verb: str) -> bool:
        """Return whether the control plane is a legacy one. If unknown, find out with a read-only request."""
        if self.legacy is None:
            body = state_request("0", 0.0)
            reply = await self.request_async(transport, verb, protocol.AWAIT, body, expect=range(400, 600))
            if self.legacy is None and reply.error is not None and reply.status != 404:
                raise reply.error
        return self.legacy is not False

    def check_readable(self, verb: str, envelopes: Iterable[bytes]) -> None:
        """Raise `DispatchError` if the server would store jobs without knowing their content and limits."""
        if all(version_in(envelope) < WIRE_VERSION for envelope in envelopes):
            return
        if self.is_outdated:
            self.legacy = None  # ask again, since the server may have been upgraded
        if run(self.is_legacy(self.blocking, verb)) or not self.is_outdated:
            return
        raise DispatchError(
            f"cannot use {self.address.url}: the server runs lakeshore 0.6 or earlier, but this is lakeshore "
            f"{__version__}, so upgrade the server with `{UPGRADE}`.",
            subject=verb,
        )

    # Retries

    def backoff(self) -> Backoff:
        """Return the backoff for one call, which is retried for `timeout` seconds."""
        return Backoff(FIRST_PAUSE, LONGEST_PAUSE, seconds=self.timeout, jitter=0.5)

    async def wait_to_retry(
        self, transport: Transport, verb: str, error: RetryableError, backoff: Backoff, until: float
    ) -> bool:
        """Sleep before retrying a long poll. Return False if the monotonic time `until` is reached first.

        Raises
        ------
        PlaneUnavailable
            If the control plane has not responded to any request for `timeout` seconds.
        """
        outage = self._outage
        if not error.busy and outage is not None and outage[1] - outage[0] >= self.timeout:
            raise self.unavailable(verb, error)
        pause, left = backoff.next_pause(error.retry_after), until - time.monotonic()
        await transport.sleep(min(pause, left))
        return pause < left

    def check_answered(
        self, verb: str, route: Route, response: Response | ResponseHead | ConnectionFailure
    ) -> None:
        """Check that the control plane responded. An error response that is final also counts.

        Raises
        ------
        RetryableError
            If the request can be retried.
        PlaneUnavailable
            If every retry would fail in the same way.
        """
        if isinstance(response, ConnectionFailure):
            if response.permanent:
                raise self._unusable(verb, response.reason)
            error = RetryableError(
                response.reason, maybe_applied=response.maybe_applied, timed_out=response.timed_out
            )
        else:
            status, current = response.status, HEADER.lower() in response.headers
            body = response.body if isinstance(response, Response) else b""
            storage_down = status == 500 and route in _READ_ONLY and not current
            if status not in TRY_AGAIN and not storage_down:
                self._outage = None
                if current:
                    self.legacy = False
                    self.is_outdated = protocol.RELEASE_HEADER.lower() not in response.headers
                return
            code, message = _read_error(body)
            if code == protocol.PLANE_MOVED:
                url, message = self.address.url, self.secret.scrub(message)
                raise store_closed(f"cannot use the control plane at {url}: {message}", subject=verb)
            error = RetryableError(
                f"HTTP {status}" + (f": {self.snippet(body)}" if status == 500 and body else ""),
                maybe_applied=status != 429,
                retry_after=retry_after(response.headers),
                busy=status == 429,
                message=self.secret.scrub(message) if code and current else "",
            )
        now = time.monotonic()
        same_outage = self._outage is not None and now - self._outage[1] < _OUTAGE_GAP
        self._outage = (self._outage[0] if self._outage and same_outage else now, now)
        raise error

    # Responses

    def read(
        self,
        verb: str,
        route: Route,
        response: Response | ConnectionFailure,
        *,
        expect: Collection[int] = (),
        maybe_applied: bool = False,
        size: int = 0,
    ) -> Reply:
        """Parse a response into a `Reply`. This raises the same errors as `request_once`."""
        self.check_answered(verb, route, response)
        assert isinstance(response, Response)
        if self.is_foreign_404(response):
            raise self.not_lakeshore(verb, response)
        if response.status >= 300:
            error = self.error_of(verb, route, response, size=size)
            if response.status not in expect or isinstance(error, NotSupported):
                raise error
            return Reply({}, response.status, error, maybe_applied)
        if not response.body and route in _EMPTY_SUCCESS:
            return Reply({}, response.status, None, maybe_applied)
        body, problem = None, ""
        if response.is_binary:
            try:
                body = protocol.unpack(response.body)
            except ValueError as exc:
                problem = str(exc)
        if body is None:
            raise self.not_lakeshore(verb, response, problem)
        self.legacy = HEADER.lower() not in response.headers
        self.secret.accepted()
        return Reply(body, response.status, None, maybe_applied)

    def read_field(
        self, verb: str, body: Mapping[str, Any], name: str, kind: type[T], default: Any = ...
    ) -> T:
        """Return a field of a response. Raise `PlaneUnavailable` if it is missing or has the wrong type."""
        return self.parse(verb, lambda: field(body, name, kind, default))

    def parse(self, verb: str, read: Callable[..., T], *args: Any) -> T:
        """Call a function that reads a part of a response. Its `ValueError` becomes `PlaneUnavailable`."""
        try:
            return read(*args)
        except ValueError as exc:
            problem = str(exc)
        raise self.malformed(verb, problem)  # not chained, since the first message may contain the token

    def is_foreign_404(self, response: Response | ResponseHead) -> bool:
        """Return whether the response is a 404 from a proxy, for example while the control plane starts."""
        if response.status != 404 or HEADER.lower() in response.headers:
            return False
        return self.legacy is False or media_type(response.headers) == "text/html"

    def snippet(self, body: bytes) -> str:
        """Return the start of a body as one line, with secrets redacted."""
        text = body[:_SCANNED_BYTES].decode("utf-8", "replace")
        if len(body) > _SCANNED_BYTES:  # a token may be cut in two at the end
            text = self.secret.scrub(text)[: -_SCANNED_BYTES // 2]
        text = self._one_line(text)
        return text if len(text) <= _SHOWN_CHARACTERS else f"{text[:_SHOWN_CHARACTERS]}..."

    def _one_line(self, text: str) -> str:
        """Return untrusted text as one line, with secrets redacted and control characters escaped."""
        line = " ".join(self.secret.scrub(text).split())
        return "".join(each if each.isprintable() else repr(each)[1:-1] for each in line)

    # Errors

    def unavailable(self, verb: str, error: RetryableError, *, size: int = 0) -> PlaneUnavailable:
        """Return the error for a request that will not be retried again."""
        if error.message:
            return PlaneUnavailable(
                f"{self.address.url} is temporarily unavailable: {error.message}", subject=verb
            )
        if self.connection.tunnel is not None:
            return PlaneUnavailable(
                f"cannot reach {self.address.url} ({error.reason}). The jobs on that host are kept."
            )
        wait = f", retry after {error.retry_after:g} s" if error.retry_after else ""
        large = (
            f" The request body has {size:,} bytes, which may be too large." if size > BODY_LIMIT // 8 else ""
        )
        return PlaneUnavailable(
            f"the control plane at {self.address.url} is not responding ({error.reason}{wait}). "
            f"Check that it is running and reachable from this machine, then try again.{large}",
            subject=verb,
        )

    def _unusable(self, verb: str, reason: str) -> PlaneUnavailable:
        if self.connection.tunnel is not None:
            return PlaneUnavailable(f"cannot reach {self.address.url}: {reason}.")
        return PlaneUnavailable(
            f"the control plane at {self.address.url} cannot be used: {reason}.", subject=verb
        )

    def malformed(self, verb: str, problem: str) -> PlaneUnavailable:
        """Return the error for a response with a missing or invalid field."""
        return PlaneUnavailable(
            f"{self.address.url} sent an invalid response ({self.secret.scrub(problem)}). "
            "Check LAKESHORE_URL and the lakeshore versions of the client and the server.",
            subject=verb,
        )

    def not_lakeshore(self, verb: str, response: Response, problem: str = "") -> PlaneUnavailable:
        """Return the error for a web page or another response that a control plane would not send."""
        media = self.secret.scrub(response.headers.get("content-type", "none"))[:100]
        problem = f", {problem}" if problem else ""
        return PlaneUnavailable(
            f"{self.address.url} did not respond like a lakeshore server: status {response.status}, "
            f"content type {media!r}{problem}, body {self.snippet(response.body)!r}. Check LAKESHORE_URL. A "
            "proxy may have responded instead, for example with a login page.",
            subject=verb,
        )

    def error_of(self, verb: str, route: Route, response: Response, *, size: int = 0) -> DispatchError:
        """Return the exception for a response with a status of 300 or higher."""
        status, url = response.status, self.address.url
        if status < 400:
            target = self.secret.scrub(response.headers.get("location", "nowhere").partition("?")[0])[:200]
            return PlaneUnavailable(
                f"{url} redirects to {target!r} ({status}). Redirects are not followed, so the request had "
                "no effect. Set the base URL (LAKESHORE_URL) to the new address.",
                subject=verb,
            )
        code, message = _read_error(response.body)
        message = self._one_line(message)[:2000]
        if code == protocol.WRONG_VERSION:
            return DispatchError(f"cannot use {url}: {message}", subject=verb)
        if code == protocol.PRIVATE:
            return DispatchError(message)
        if status == 413:
            limit = message or f"the default limit is {BODY_LIMIT:,} bytes"
            refusal = DispatchError(
                f"the request of {size:,} bytes is too large for {url} (413: {limit}). Write large "
                "data to a file with run.write, or to external storage, and send its key instead.",
                subject=verb,
            )
            refusal.too_large = True
            return refusal
        answer = message or self.snippet(response.body) or "no message"
        if status in (401, 403):
            reason = "no valid token" if status == 401 else "the token lacks permission"
            if status == 401 and self.secret.may_be_replaced():
                return PlaneUnavailable(
                    f"{url} rejected the request (401, {reason}): {answer.rstrip('.')}.",
                    fix=f"Write a valid token to {str(self.secret.source)!r}; it is reloaded automatically.",
                    subject=verb,
                )
            if is_in_owned_job() and (status == 401 or answer.endswith("got worker.")):
                return DispatchError(
                    f"this job has no valid producer token for {url} ({status}).",
                    fix="Submit the job again with `--env LAKESHORE_CLIENT_TOKEN` on its %%lakeshore line. "
                    "Without the magics, set that variable in the job before it creates a queue.",
                    subject=verb,
                )
            fix = (
                "Use a token with the required role and namespace: set LAKESHORE_CLIENT_TOKEN, or "
                "{pass_token}."
            )
            if not self.secret.source:
                fix += " That variable is not sent while LAKESHORE_URL names another server."
            if status == 401 and "IPython" in sys.modules:
                fix += (
                    f" A running kernel reads the variable again only when you run `%lakeshore plane {url}`. "
                    "After that, create your queue objects again."
                )
            return DispatchError(
                f"{url} rejected the request ({status}, {reason}): {answer.rstrip('.')}.",
                fix=fix,
                subject=verb,
            )
        if route.extension and status in (404, 405, 501):
            if HEADER.lower() not in response.headers:
                return self.not_supported(verb)
            if message == protocol.NO_ROUTE:
                return self.not_supported(verb, reason="it has no such route")
        kind = protocol.error_class(status, code)
        if kind is ClaimLost and message:
            return ClaimLost(message)
        if route in protocol.GUARDED and status in (404, 409):
            return ClaimLost(
                f"{verb}: {url} reports that this worker no longer holds the job ({status}: {answer}). "
                "Discard this result."
            )
        return kind(f"{url} responded with {status}: {answer}", subject=verb)

    def not_supported(
        self,
        verb: str,
        instead: str = "Upgrade the control plane.",
        *,
        reason: str = f"its responses have no {HEADER} header",
    ) -> NotSupported:
        """Return the error for a method that the control plane does not support."""
        return NotSupported(
            f"the control plane at {self.address.url} does not support this request ({reason}). {instead}",
            subject=verb,
        )


def state_request(inv_id: str, hold: float) -> dict[str, Any]:
    """Return the request body that asks for a job's state and result."""
    return {"invocation_id": inv_id, "timeout_s": hold, "accept_result_ref": False}


def _read_error(body: bytes) -> tuple[str, str]:
    """Return the code and message of an error body in msgpack or JSON, or empty strings for other data."""
    read: Any = None
    try:
        read = protocol.unpack(body)
    except ValueError:
        try:
            read = json.loads(body)
        except (ValueError, RecursionError):
            return "", ""
    error = read.get("error") if isinstance(read, dict) else None
    if isinstance(error, dict):
        return str(error.get("code") or ""), str(error.get("message") or "")
    return "", error if isinstance(error, str) else ""


def retry_after(headers: Mapping[str, str]) -> float:
    """Return the delay in seconds from a Retry-After header, or 0 if it is missing or invalid."""
    text = headers.get("retry-after", "").strip()
    if text.isascii() and text.isdigit() and len(text) < 10:  # otherwise it is a date: RFC 9110, 10.2.3
        return float(text)
    when = _timestamp(text)
    return 0.0 if when is None else max(0.0, when - (_timestamp(headers.get("date", "")) or time.time()))


def _timestamp(date: str) -> float | None:
    """Return the Unix time of an HTTP date, or None if it is invalid."""
    try:
        return email.utils.parsedate_to_datetime(date).timestamp()
    except (TypeError, ValueError, IndexError, OverflowError):
        return None
