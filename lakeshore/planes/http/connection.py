"""The HTTP connections of a control plane's client, blocking and awaited. Only this file imports httpx.

No exception of httpx leaves this file, because each holds the request and so the token. A request without an
answer returns a `ConnectionFailure` instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import ssl
import threading
import time
from collections.abc import Awaitable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

from lakeshore import settings
from lakeshore.errors import DispatchError, PlaneUnavailable
from lakeshore.planes.http.access import Address, ConfigError, Secret, certificates, proxy_of, refused_proxy
from lakeshore.planes.protocol import FRAMES, MSGPACK, ROWS
from lakeshore.version import __version__

if TYPE_CHECKING:
    import httpx

T = TypeVar("T")

_BINARY: Final = frozenset(
    {MSGPACK, "application/msgpack", "application/vnd.msgpack", "application/octet-stream", FRAMES, ROWS}
)
"""Media types of a response that may be msgpack."""
_HEADERS: Final = {
    "User-Agent": f"lakeshore/{__version__}",
    "Accept-Encoding": "identity",  # a small compressed body could fill the memory
}
_CONNECT_SECONDS: Final = 10.0
_WRITE_SECONDS: Final = 60.0
_CHUNK_BYTES: Final = 1024 * 1024
_JOINED_BYTES: Final = 64 * 1024
"""Up to so many bytes of a request are sent by one system call."""
_CACHED_URLS: Final = 256
_LEAST_BYTES_PER_SECOND: Final = 1024
"""A body that comes slower than this is given up."""


@dataclass(frozen=True, slots=True)
class Response:
    """Status, headers with lower-case names, and the body (of an error, its beginning)."""

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def is_binary(self) -> bool:
        """Whether the body may be msgpack."""
        return media_type(self.headers) in _BINARY


@dataclass(frozen=True, slots=True)
class ConnectionFailure:
    """A request without a complete response.

    Attributes
    ----------
    reason : str
        Without any secret.
    maybe_applied : bool
        Whether the request may have reached the control plane.
    permanent : bool
        Whether the same request would always fail like this.
    timed_out : bool
        Whether no byte came in the time given.
    """

    reason: str
    maybe_applied: bool
    permanent: bool = False
    timed_out: bool = False


def media_type(headers: Mapping[str, str]) -> str:
    """Return a response's media type without parameters; where two proxies each added one, the first."""
    return headers.get("content-type", MSGPACK).partition(";")[0].partition(",")[0].strip().lower()


class HttpxConnection:
    """The connection pool of this process."""

    def __init__(self, address: Address, secret: Secret) -> None:
        self._address, self._secret = address, secret
        self._closed = False
        self._verify: ssl.SSLContext | bool | None = None
        self._proxy: str | None = None
        self._urls: dict[str, httpx.URL] = {}
        self._deadline = HeadersDeadline()
        self._transport = self._connect()
        self._pid = os.getpid()
        self._inherited: list[httpx.HTTPTransport] = []
        self._tokenless: dict[str | None, httpx.HTTPTransport] = {}

    @property
    def url(self) -> str:
        """The base URL."""
        return self._address.url

    def options(self) -> dict[str, Any]:
        """Return the arguments with which an httpx client of this control plane is made."""
        self._check_open()
        return {
            "headers": {**_HEADERS, **self._secret.headers()},
            "verify": self._verify,
            "proxy": self._proxy,
            "trust_env": False,
            "follow_redirects": False,
        }

    def _check_open(self) -> None:
        if self._closed:
            raise DispatchError("this HttpDispatch cannot be used: it was closed. Make a new one.")

    def _connect(self) -> httpx.HTTPTransport:
        import httpx  # loads only where a control plane is used

        try:
            if self._verify is None:
                self._verify = certificates() if self._address.secure else False
                self._proxy = None if self._address.loopback else proxy_of(self._address.url)
            return self._new_transport(self._verify, self._proxy)
        except ConfigError as exc:
            problem = str(exc)
        except (ImportError, ValueError, httpx.InvalidURL) as exc:  # a proxy's URL may hold a password
            problem = str(refused_proxy(self._address.url, exc))
        raise PlaneUnavailable(f"HttpDispatch: {problem}.")

    def _new_transport(self, verify: ssl.SSLContext | bool, proxy: str | None) -> httpx.HTTPTransport:
        """Return a pool of connections.

        An `httpx.Client` would add cookies, redirects and logins, which take half the time of a request.
        """
        import httpx

        limits = httpx.Limits(max_connections=None, max_keepalive_connections=20, keepalive_expiry=30.0)
        transport = httpx.HTTPTransport(verify=verify, proxy=proxy, trust_env=False, limits=limits)
        wrap_connections(transport, self._deadline)
        return transport

    def _own_transport(self) -> httpx.HTTPTransport:
        """Return this process's connections; a forked child gets new ones."""
        if self._pid != os.getpid():
            # The pool's lock may have been held during the fork, and its sockets belong to the parent.
            self._inherited.append(self._transport)
            self._transport = self._connect()
            self._tokenless = {}
            self._pid = os.getpid()
        self._check_open()
        return self._transport

    def renew_token(self, refused: str | None) -> bool:
        """Read the token again, where it can be; return whether its header is no longer the refused one."""
        if self._secret.headers().get("Authorization") == refused:  # else another thread has read it
            self._secret.renew()
        return self._secret.headers().get("Authorization") != refused

    def _transport_without_token(self, url: str) -> httpx.HTTPTransport:
        """Return the connections for another server's signed URL."""
        proxy = proxy_of(url)
        if proxy not in self._tokenless:
            self._tokenless[proxy] = self._new_transport(certificates(), proxy)
        return self._tokenless[proxy]

    def close(self) -> None:
        """Close every connection."""
        if not self._closed:
            transport = self._own_transport()
            self._closed = True
            transport.close()
            for each in self._tokenless.values():
                each.close()

    def send(
        self,
        method: str,
        path: str,
        *,
        content: bytes | None,
        accept: str,
        read_timeout: float,
        headers: Mapping[str, str] | None = None,
        payloads: int = 1,
    ) -> Response | ConnectionFailure:
        """Send one request and read its whole response.

        Parameters
        ----------
        path : str
            Or the whole URL of another server, which does not get the token.
        headers : mapping, optional
            Added to the headers of every request, or instead of them.
        payloads : int
            The most payloads that the response may hold; bounds its size.
        """
        opened = self.open(
            method, path, content=content, accept=accept, read_timeout=read_timeout, headers=headers
        )
        if isinstance(opened, ConnectionFailure):
            return opened
        with opened:
            body = BoundedBody(opened, payloads, read_timeout)
            while body.incomplete:
                body.add(opened.read())
            return body.outcome

    def open(
        self,
        method: str,
        path: str,
        *,
        content: bytes | None,
        accept: str,
        read_timeout: float,
        headers: Mapping[str, str] | None = None,
    ) -> HttpxStream | ConnectionFailure:
        """Send one request and return its response, whose body is read in parts. Parameters as for `send`."""
        import httpx

        transport, is_own = self._own_transport(), path.startswith("/")
        secret = self._secret.headers() if is_own else {}
        sent_headers = {**_HEADERS, **secret, "Accept": accept}
        if content is not None:
            sent_headers["Content-Type"] = MSGPACK
        if method != "GET":
            sent_headers["Content-Length"] = str(len(content or b""))
        sent_headers |= headers or {}
        seconds = max(read_timeout, 0.05)
        timeouts = {
            "connect": min(_CONNECT_SECONDS, seconds),
            "read": seconds,
            "write": _WRITE_SECONDS,
            "pool": seconds,
        }
        try:
            if not is_own:
                transport = self._transport_without_token(path)
            url = self._parsed(self._address.url + path if is_own else path)
            fields = [(b"Host", url.netloc)]
            fields += [(name.encode(), value.encode("latin-1")) for name, value in sent_headers.items()]
            body: dict[str, Any] = {"stream": httpx.ByteStream(content or b"")}
            if content is not None and len(content) > _CHUNK_BYTES:
                body = {"content": _chunks(content)}
            request = httpx.Request(method, url, headers=fields, extensions={"timeout": timeouts}, **body)
            with self._deadline.running():
                response = transport.handle_request(request)
        except (httpx.HTTPError, httpx.InvalidURL, OSError, UnicodeError) as exc:
            return self.failure(exc)
        except RuntimeError:
            if not self._closed:
                raise
        else:
            if response.status_code == 401 and is_own and self.renew_token(secret.get("Authorization")):
                response.close()
                return self.open(
                    method, path, content=content, accept=accept, read_timeout=read_timeout, headers=headers
                )
            stream = HttpxStream(self, response)
            refused = refuse_compressed(stream)
            if refused is not None:
                stream.close()
            return refused or stream
        self._own_transport()  # another thread closed it meanwhile: this raises
        raise AssertionError("a closed client answered")

    def _parsed(self, url: str) -> httpx.URL:
        """Return a URL as httpx reads it, which takes long."""
        import httpx

        parsed = self._urls.get(url)
        if parsed is None:
            if len(self._urls) >= _CACHED_URLS:
                self._urls.clear()
            parsed = self._urls[url] = httpx.URL(url)
        return parsed

    def failure(self, exc: Exception) -> ConnectionFailure:
        """Return what an exception of httpx means, without the request that it holds."""
        import httpx

        reason = self._secret.scrub(str(exc)) or "no reason given"
        fix = _fix_for(str(exc))
        unsent = isinstance(
            exc, (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout, httpx.ProxyError)
        )
        invalid = isinstance(
            exc, (httpx.UnsupportedProtocol, httpx.LocalProtocolError, httpx.InvalidURL, UnicodeError)
        )
        return ConnectionFailure(
            f"{type(exc).__name__}: {reason}{fix and '. '}{fix}",
            maybe_applied=not (unsent or invalid),
            permanent=invalid or bool(fix),
            timed_out=isinstance(exc, httpx.ReadTimeout),
        )


class HttpxStream:
    """A response whose body is read in parts."""

    def __init__(self, connection: HttpxConnection, response: httpx.Response) -> None:
        self._connection, self._response = connection, response
        self.status = response.status_code
        self.headers: Mapping[str, str] = _read_headers(response)
        self._parts = response.iter_bytes()
        if "content-encoding" not in self.headers:  # then there is nothing to decode, which takes long
            self._parts = iter(response.stream)  # type: ignore[arg-type]

    def __enter__(self) -> HttpxStream:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    def read(self) -> bytes | ConnectionFailure | None:
        """Return the next part; None at a clean end."""
        import httpx

        try:
            return next(self._parts, None)
        except (httpx.HTTPError, httpx.StreamError, OSError) as exc:
            return self._connection.failure(exc)

    def close(self) -> None:
        """Return the connection to the pool, or close it where the body was not read to its end."""
        import httpx

        with contextlib.suppress(httpx.HTTPError, OSError):  # the connection is given up either way
            self._response.close()


class BlockingTransport:
    """`HttpxConnection` with the methods of `AsyncTransport`: each await blocks, and none suspends.

    The verbs that wait are coroutines over a transport. `run` carries one out where no event loop runs, so
    that blocking and awaited waits are the same code.
    """

    def __init__(self, connection: HttpxConnection) -> None:
        self._connection = connection

    async def send(self, method: str, path: str, **options: Any) -> Response | ConnectionFailure:
        """Send one request and read its whole response."""
        return self._connection.send(method, path, **options)

    async def open(self, method: str, path: str, **options: Any) -> HttpxStream | ConnectionFailure:
        """Send one request and return its response, whose body is read in parts."""
        return self._connection.open(method, path, **options)

    async def read(self, stream: Any) -> bytes | ConnectionFailure | None:
        """Return the next part of a body; None at a clean end."""
        part: bytes | ConnectionFailure | None = stream.read()
        return part

    async def close(self, stream: Any) -> None:
        """Close a stream."""
        stream.close()

    async def sleep(self, seconds: float) -> None:
        """Wait."""
        time.sleep(max(0.0, seconds))  # noqa: ASYNC251 - no event loop runs


def run(work: Awaitable[T]) -> T:
    """Carry out a coroutine over a `BlockingTransport`, and return its result."""
    try:
        next(work.__await__())
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("a blocking transport does not suspend")


class AsyncTransport:
    """Requests that an event loop awaits, each with a connection of its own.

    So no connection is left open when the loop ends.
    """

    def __init__(self, connection: HttpxConnection) -> None:
        self._connection = connection

    async def send(
        self,
        method: str,
        path: str,
        *,
        content: bytes | None,
        accept: str,
        read_timeout: float,
        payloads: int = 1,
    ) -> Response | ConnectionFailure:
        """Send one request and read its whole response."""
        opened = await self.open(method, path, content=content, accept=accept, read_timeout=read_timeout)
        if isinstance(opened, ConnectionFailure):
            return opened
        try:
            body = BoundedBody(opened, payloads, read_timeout)
            while body.incomplete:
                body.add(await self.read(opened))
            return body.outcome
        finally:
            await self.close(opened)

    async def open(
        self, method: str, path: str, *, content: bytes | None, accept: str, read_timeout: float
    ) -> AsyncStream | ConnectionFailure:
        """Send one request and return its response, whose body is read in parts."""
        import httpx

        options = self._connection.options()
        client = httpx.AsyncClient(**options)
        token = options["headers"].get("Authorization")
        seconds = max(read_timeout, 0.05)
        connect = min(_CONNECT_SECONDS, seconds)
        timeout = httpx.Timeout(connect=connect, read=seconds, write=_WRITE_SECONDS, pool=seconds)
        headers = {"Accept": accept}
        if content is not None:
            headers["Content-Type"] = MSGPACK
        try:
            request = client.build_request(
                method, self._connection.url + path, headers=headers, content=content, timeout=timeout
            )
            async with asyncio.timeout(connect + len(content or b"") / _LEAST_BYTES_PER_SECOND + seconds):
                response = await client.send(request, stream=True)
        except (httpx.HTTPError, httpx.InvalidURL, OSError, UnicodeError) as exc:
            await client.aclose()
            return self._connection.failure(exc)
        except BaseException:
            await client.aclose()
            raise
        stream = AsyncStream(client, response)
        if stream.status == 401 and self._connection.renew_token(token):
            await self.close(stream)
            return await self.open(method, path, content=content, accept=accept, read_timeout=read_timeout)
        refused = refuse_compressed(stream)
        if refused is not None:
            await self.close(stream)
        return refused or stream

    async def read(self, stream: Any) -> bytes | ConnectionFailure | None:
        """Return the next part of a body; None at a clean end."""
        import httpx

        try:
            return await anext(stream.parts, None)
        except (httpx.HTTPError, httpx.StreamError, OSError) as exc:
            return self._connection.failure(exc)

    async def close(self, stream: Any) -> None:
        """Close a stream and its connection."""
        import httpx

        with contextlib.suppress(httpx.HTTPError, OSError):  # the connection is given up either way
            await stream.response.aclose()
        await stream.client.aclose()

    async def sleep(self, seconds: float) -> None:
        """Wait."""
        await asyncio.sleep(max(0.0, seconds))


class AsyncStream:
    """A response whose body an `AsyncTransport` reads in parts."""

    def __init__(self, client: httpx.AsyncClient, response: httpx.Response) -> None:
        self.client, self.response = client, response
        self.status = response.status_code
        self.headers: Mapping[str, str] = _read_headers(response)
        self.parts = response.aiter_bytes()


Transport = BlockingTransport | AsyncTransport


def _read_headers(response: httpx.Response) -> dict[str, str]:
    """Return the headers by lower-case name; repeated ones are joined, as HTTP defines it."""
    read: dict[str, str] = {}
    for raw, value in response.headers.raw:
        name, text = raw.decode("latin-1").lower(), value.decode("latin-1")
        read[name] = f"{read[name]}, {text}" if name in read else text
    return read


def _chunks(content: bytes) -> Iterator[bytes]:
    for start in range(0, len(content), _CHUNK_BYTES):
        yield content[start : start + _CHUNK_BYTES]


def _fix_for(reason: str) -> str:
    """Return what repairs a connection that would always fail; empty for one that may succeed later."""
    if "CERTIFICATE_VERIFY_FAILED" in reason:
        if re.search("(?i)hostname mismatch|IP address mismatch", reason):
            return "Its certificate is for another host: use the host name in the certificate"
        if "expired" in reason or "not yet valid" in reason:
            return "Have its certificate renewed, or set this machine's clock"
        return "Set SSL_CERT_FILE to the certificate of the authority that signed it"
    if re.search("WRONG_VERSION_NUMBER|RECORD_LAYER_FAILURE|HTTP_REQUEST", reason):
        return "This port speaks plain HTTP: write http://, or name the port that has TLS"
    if "illegal request line" in reason:  # httpx's message for a binary answer, such as TLS
        return "This port does not speak plain HTTP: if it has TLS, write https://"
    return ""


class HeadersDeadline(threading.local):
    """The time by which all headers of a thread's response must have arrived.

    httpx bounds each read, not their sum, so a server that sends a line now and then would block a caller for
    hours.

    Attributes
    ----------
    active : bool
        Whether this thread waits for headers.
    until : float or None
        A `time.monotonic` value, set by the first read so that a long upload does not count.
    """

    def __init__(self) -> None:
        self.active, self.until = False, None

    active: bool
    until: float | None

    @contextmanager
    def running(self) -> Iterator[None]:
        """Bound all reads of this thread together."""
        self.active, self.until = True, None
        try:
            yield
        finally:
            self.active = False

    def left(self, timeout: float | None) -> float | None:
        """Return the seconds that the next read may take.

        Raises
        ------
        TimeoutError
            When the time for the headers is over.
        """
        if not self.active or timeout is None:
            return timeout
        now = time.monotonic()
        if self.until is None:
            self.until = now + timeout
        if now >= self.until:
            raise TimeoutError("the answer's headers came too slowly")
        return min(timeout, self.until - now)


class _Stream:
    def __init__(self, stream: Any, deadline: HeadersDeadline) -> None:
        self._stream, self._deadline, self._unsent = stream, deadline, b""
        self.close, self.get_extra_info = stream.close, stream.get_extra_info

    def write(self, buffer: bytes, timeout: float | None = None) -> None:
        """Send what was written before a read together: headers and a small body are written apart."""
        self._unsent += buffer
        if len(self._unsent) > _JOINED_BYTES:
            self._send(timeout)

    def _send(self, timeout: float | None) -> None:
        data, self._unsent = self._unsent, b""
        self._stream.write(data, timeout=timeout)

    def read(self, max_bytes: int, timeout: float | None = None) -> bytes:
        import httpcore

        if self._unsent:
            with contextlib.suppress(httpcore.WriteError):  # the server may have answered already
                self._send(_WRITE_SECONDS)
        data: bytes = self._stream.read(max_bytes, timeout=self._deadline.left(timeout))
        return data

    def start_tls(
        self, ssl_context: ssl.SSLContext, server_hostname: str | None = None, timeout: float | None = None
    ) -> _Stream:
        return _Stream(self._stream.start_tls(ssl_context, server_hostname, timeout), self._deadline)


class _Backend:
    def __init__(self, backend: Any, deadline: HeadersDeadline) -> None:
        self._backend, self._deadline = backend, deadline
        self.sleep = backend.sleep

    def connect_tcp(self, *args: Any, **options: Any) -> _Stream:
        return _Stream(self._backend.connect_tcp(*args, **options), self._deadline)


def wrap_connections(transport: Any, deadline: HeadersDeadline) -> None:
    """Apply the deadline to the connections that a transport will make, and have them send less often.

    httpx has no public way to do it. Where its private attributes differ, only each single read is bounded.
    """
    pool = getattr(transport, "_pool", None)
    backend = getattr(pool, "_network_backend", None)
    if pool is not None and backend is not None:
        pool._network_backend = _Backend(backend, deadline)


_ERROR_BYTES: Final = 64 * 1024
"""As much of an error's body is read."""
_MOST_BYTES: Final = 1024 * 1024 * 1024
"""The most bytes of a response with several payloads."""
_SLACK: Final = 16 * 1024 * 1024
"""Bytes of a response beside its payloads."""
_UNCOMPRESSED: Final = ("", "identity")
_READABLE: Final = ("gzip", "x-gzip", "deflate")


class ResponseHead(Protocol):
    """The status and headers of a response whose body is not read yet."""

    status: int
    headers: Mapping[str, str]


class BoundedBody:
    """Collects a response's body within limits of size and time; any server may have sent it.

    A body over its limit is given up. Half of it would look like a broken whole.
    """

    def __init__(self, head: ResponseHead, payloads: int, read_timeout: float) -> None:
        self._head, self._is_error = head, head.status >= 400
        payload = settings.max_payload()
        limit = max(payload, min(payload * payloads, _MOST_BYTES)) + _SLACK
        binary = media_type(head.headers) in _BINARY
        self._limit = limit if binary and not self._is_error else _ERROR_BYTES
        self._parts: list[bytes] = []
        self._failure: ConnectionFailure | None = None
        self._size, self._deadline = 0, time.monotonic() + read_timeout
        self.incomplete = True

    def add(self, part: bytes | ConnectionFailure | None) -> None:
        """Add the next part; None or a failure is the end."""
        if isinstance(part, ConnectionFailure) and not self._is_error:  # an error's status is enough
            self._failure = part
        if not isinstance(part, bytes):
            self.incomplete = False
            return
        self._parts.append(part)
        self._size += len(part)
        if self._size > self._limit:
            self.incomplete = False
            if self._limit > _ERROR_BYTES:
                reason = f"its answer has more than {self._limit:,} bytes: see LAKESHORE_MAX_PAYLOAD"
                self._failure = ConnectionFailure(reason, maybe_applied=True, permanent=True)
        elif time.monotonic() > self._deadline + self._size / _LEAST_BYTES_PER_SECOND:
            self.incomplete = False
            reason = f"the answer came too slowly: {self._size:,} bytes so far"
            self._failure = ConnectionFailure(reason, maybe_applied=True)

    @property
    def outcome(self) -> Response | ConnectionFailure:
        """The whole response, or why there is none."""
        return self._failure or Response(self._head.status, self._head.headers, b"".join(self._parts))


def refuse_compressed(head: ResponseHead) -> ConnectionFailure | None:
    """Return why a compressed response is not read, or None; an error's page is read within its limit."""
    coding = head.headers.get("content-encoding", "").strip().lower()
    if coding in _UNCOMPRESSED or (head.status >= 400 and coding in _READABLE):
        return None
    reason = (
        f"its answer of status {head.status} is compressed ({coding[:40]}), which the client did not ask "
        "for. A proxy probably does that: switch compression off there for application/x-msgpack and "
        "application/octet-stream"
    )
    return ConnectionFailure(reason, maybe_applied=True, permanent=True)
