"""Blocking and async HTTP connections to a control plane. No other module of the client imports httpx.

httpx exceptions never leave this module, because each one references its request and therefore the token. A
request that gets no response returns a `ConnectionFailure` instead.

The private certificate authority of a control plane.

Other libraries read ``SSL_CERT_FILE``, and then trust no public authority. A worker therefore cannot use that
variable without breaking the downloads of its jobs.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import re
import socket
import ssl
import threading
import time
from collections.abc import Awaitable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

from lakeshore import settings
from lakeshore.errors import DispatchError, PlaneUnavailable
from lakeshore.planes.http.access import Address, ConfigError, Secret, certificates, proxy_of, refused_proxy
from lakeshore.planes.protocol import FRAMES, MSGPACK, ROWS
from lakeshore.settings import CA_FILE, ca_file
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
RESPONSE_SECONDS: Final = 3.0
"""The least time that a response gets, however soon its caller gives up. A round trip may take a second."""
_CONNECT_SECONDS: Final = 10.0
_WRITE_SECONDS: Final = 60.0
_CHUNK_BYTES: Final = 1024 * 1024
_JOINED_BYTES: Final = 64 * 1024
"""Writes are buffered up to this many bytes, so that a small request takes one system call."""
_CACHED_URLS: Final = 256
_LEAST_BYTES_PER_SECOND: Final = 1024
"""A body that arrives more slowly than this is abandoned."""


@dataclass(frozen=True, slots=True)
class Response:
    """A response's status, its headers with lowercase names, and its body, which is truncated for errors."""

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
        The cause, with secrets redacted.
    maybe_applied : bool
        Whether the request may have reached the control plane.
    permanent : bool
        Whether every retry would fail in the same way.
    timed_out : bool
        Whether the timeout expired before any data arrived.
    """

    reason: str
    maybe_applied: bool
    permanent: bool = False
    timed_out: bool = False


class Tunnel(Protocol):
    """A local socket that leads to a server on another machine."""

    @property
    def path(self) -> Path:
        """The socket."""

    @property
    def is_open(self) -> bool:
        """Whether the socket leads to the server now."""

    def ensure(self, timeout: float) -> ConnectionFailure | None:
        """Open the tunnel if necessary. Return the failure, or None if it is open."""


def media_type(headers: Mapping[str, str]) -> str:
    """Return a response's media type without parameters. If proxies added several, return the first."""
    return headers.get("content-type", MSGPACK).partition(";")[0].partition(",")[0].strip().lower()


class HttpxConnection:
    """The connection pool of this process."""

    def __init__(self, address: Address, secret: Secret, tunnel: Tunnel | None = None) -> None:
        import httpx

        self._address, self._secret, self.tunnel = address, secret, tunnel
        self._closed = False
        self._verify: ssl.SSLContext | bool | None = None
        self._proxy: str | None = None
        self._parsed = functools.lru_cache(_CACHED_URLS)(httpx.URL)  # parsing is slow
        self._deadline = HeadersDeadline()
        self._transport = self._connect()
        self._pid = os.getpid()
        self._inherited: list[httpx.HTTPTransport] = []
        self._tokenless: dict[str | None, httpx.HTTPTransport] = {}

    @property
    def url(self) -> str:
        """The URL that requests start with."""
        return self._address.url if self.tunnel is None and not self._address.socket else "http://localhost"

    def _socket(self) -> str | None:
        path = self._address.socket if self.tunnel is None else self.tunnel.path
        return None if path is None else str(path)

    def options(self) -> dict[str, Any]:
        """Return the keyword arguments for creating an httpx client for this control plane."""
        import httpx

        self._check_open()
        path = self._socket()
        return {
            "transport": path and httpx.AsyncHTTPTransport(uds=path, verify=False),
            "headers": {**_HEADERS, **self._secret.headers()},
            "verify": self._verify,
            "proxy": self._proxy,
            "trust_env": False,
            "follow_redirects": False,
        }

    def _check_open(self) -> None:
        if self._closed and self.tunnel is not None:
            raise DispatchError(f"the connection to {self._address.url} is closed. Connect again.")
        if self._closed:
            raise DispatchError("this HttpDispatch is closed. Create a new one.")

    def _connect(self) -> httpx.HTTPTransport:
        import httpx  # imported only if a control plane is used

        try:
            if self._verify is None:
                self._verify = plane_certificates() if self._address.secure else False
                self._proxy = None if self._address.loopback else proxy_of(self._address.url)
            return self._new_transport(self._verify, self._proxy, self._socket())
        except ConfigError as exc:
            problem = str(exc)
        except (ImportError, ValueError, httpx.InvalidURL) as exc:  # a proxy's URL may hold a password
            problem = str(refused_proxy(self._address.url, exc))
        raise PlaneUnavailable(f"HttpDispatch: {problem}.")

    def _new_transport(
        self, verify: ssl.SSLContext | bool, proxy: str | None, uds: str | None = None
    ) -> httpx.HTTPTransport:
        """Return a new connection pool.

        An `httpx.Client` would add cookies, redirects and authentication, which double a request's time.
        """
        import httpx

        limits = httpx.Limits(max_connections=None, max_keepalive_connections=20, keepalive_expiry=30.0)
        transport = httpx.HTTPTransport(verify=verify, proxy=proxy, trust_env=False, limits=limits, uds=uds)
        wrap_connections(transport, self._deadline)
        return transport

    def _own_transport(self) -> httpx.HTTPTransport:
        """Return this process's connection pool. A forked child gets a new one."""
        if self._pid != os.getpid():
            # The pool's lock may have been held during the fork, and its sockets belong to the parent.
            self._inherited.append(self._transport)
            self._transport = self._connect()
            self._tokenless = {}
            self._pid = os.getpid()
        self._check_open()
        return self._transport

    def renew_token(self, refused: str | None) -> bool:
        """Reload the token if possible, and return whether its header now differs from the rejected one."""
        if self._secret.headers().get("Authorization") == refused:  # otherwise another thread reloaded it
            self._secret.renew()
        return self._secret.headers().get("Authorization") != refused

    def _transport_without_token(self, url: str) -> httpx.HTTPTransport:
        """Return the connection pool for a signed URL on another server."""
        proxy = proxy_of(url)
        if proxy not in self._tokenless:
            self._tokenless[proxy] = self._new_transport(plane_certificates(), proxy)
        return self._tokenless[proxy]

    def close(self) -> None:
        """Close every connection."""
        if not self._closed:
            transport = self._own_transport()
            self._closed = True
            transport.close()
            for each in self._tokenless.values():
                each.close()

    def open(
        self,
        method: str,
        path: str,
        *,
        content: bytes | memoryview | None,
        accept: str,
        read_timeout: float,
        headers: Mapping[str, str] | None = None,
    ) -> HttpxStream | ConnectionFailure:
        """Send one request and return the response as a stream.

        Parameters
        ----------
        path : str
            A path on the control plane, or the full URL of another server, which is not sent the token.
        headers : mapping, optional
            Headers that extend or override the default ones.
        """
        import httpx

        transport, is_own = self._own_transport(), path.startswith("/")
        if is_own and self.tunnel and not self.tunnel.is_open and (down := self.tunnel.ensure(read_timeout)):
            return down
        secret = self._secret.headers() if is_own else {}
        sent_headers = {**_HEADERS, **secret, "Accept": accept}
        if content is not None:
            sent_headers["Content-Type"] = MSGPACK
        if method != "GET":
            sent_headers["Content-Length"] = str(len(content or b""))
        sent_headers |= headers or {}
        seconds = max(read_timeout, RESPONSE_SECONDS)
        timeouts = {
            "connect": min(_CONNECT_SECONDS, seconds),
            "read": seconds,
            "write": _WRITE_SECONDS,
            "pool": seconds,
        }
        try:
            if not is_own:
                transport = self._transport_without_token(path)
            url = self._parsed(self.url + path if is_own else path)
            fields = [(b"Host", url.netloc)]
            fields += [(name.encode(), value.encode("latin-1")) for name, value in sent_headers.items()]
            body: dict[str, Any]
            if content is not None and len(content) > _CHUNK_BYTES:
                body = {"content": _chunks(content)}
            else:
                body = {"stream": httpx.ByteStream(bytes(content or b""))}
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
            stream = HttpxStream(self, response, self._deadline)
            refused = refuse_compressed(stream)
            if refused is not None:
                stream.close()
            return refused or stream
        self._own_transport()  # raises, because another thread has closed the connection
        raise AssertionError("internal error: the request was abandoned, but the connection is still open")

    def failure(self, exc: Exception) -> ConnectionFailure:
        """Convert an httpx exception to a `ConnectionFailure`, dropping its reference to the request."""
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


class HttpxStream(contextlib.AbstractContextManager["HttpxStream"]):
    """A response whose body is read incrementally."""

    def __init__(
        self, connection: HttpxConnection, response: httpx.Response, deadline: HeadersDeadline
    ) -> None:
        self._connection, self._response = connection, response
        self._deadline = deadline
        self.status = response.status_code
        self.headers: Mapping[str, str] = _read_headers(response)
        self._parts = response.iter_bytes()
        if "content-encoding" not in self.headers:  # skip httpx's slow decoding layer
            self._parts = iter(response.stream)  # type: ignore[arg-type]

    def __exit__(self, *exc: object) -> None:
        self.close()

    def read(self, seconds: float | None = None) -> bytes | ConnectionFailure | None:
        """Return the next part of the body, or None at its end. `seconds` replaces the read timeout."""
        import httpx

        self._deadline.body_seconds = seconds
        try:
            return next(self._parts, None)
        except (httpx.HTTPError, httpx.StreamError, OSError) as exc:
            return self._connection.failure(exc)
        finally:
            self._deadline.body_seconds = None

    def close(self) -> None:
        """Return the connection to the pool, or close it if the body was not read completely."""
        import httpx

        with contextlib.suppress(httpx.HTTPError, OSError):  # the connection is discarded either way
            self._response.close()


class BlockingTransport:
    """Gives `HttpxConnection` the interface of `AsyncTransport`. Every await blocks and none suspends.

    Methods that wait are written once, as coroutines that take a transport. With this transport, `run`
    executes them without an event loop, so the blocking and async APIs share their code.
    """

    def __init__(self, connection: HttpxConnection) -> None:
        self._connection = connection

    async def open(self, method: str, path: str, **options: Any) -> HttpxStream | ConnectionFailure:
        """Send one request and return the response as a stream."""
        return self._connection.open(method, path, **options)

    async def read(self, stream: Any, seconds: float | None = None) -> bytes | ConnectionFailure | None:
        """Return the next part of a body, or None at its end. Wait for at most `seconds`, if given."""
        part: bytes | ConnectionFailure | None = stream.read(seconds)
        return part

    async def close(self, stream: Any) -> None:
        """Close a stream."""
        stream.close()

    async def sleep(self, seconds: float) -> None:
        """Block for `seconds`."""
        time.sleep(max(0.0, seconds))  # noqa: ASYNC251 - no event loop runs


def run(work: Awaitable[T]) -> T:
    """Run a coroutine that uses a `BlockingTransport`, and return its result."""
    try:
        next(work.__await__())
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("internal error: a synchronous request tried to await an asynchronous operation")


class AsyncTransport:
    """Sends requests from an event loop.

    Each request has its own connection, so that no connection is left open when the loop closes.
    """

    def __init__(self, connection: HttpxConnection) -> None:
        self._connection = connection

    async def open(
        self, method: str, path: str, *, content: bytes | None, accept: str, read_timeout: float
    ) -> AsyncStream | ConnectionFailure:
        """Send one request and return the response as a stream."""
        import httpx

        options, tunnel = self._connection.options(), self._connection.tunnel
        if tunnel and not tunnel.is_open and (down := await asyncio.to_thread(tunnel.ensure, read_timeout)):
            return down
        client = httpx.AsyncClient(**options)
        token = options["headers"].get("Authorization")
        seconds = max(read_timeout, RESPONSE_SECONDS)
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

    async def read(self, stream: Any, seconds: float | None = None) -> bytes | ConnectionFailure | None:
        """Return the next part of a body, or None at its end. Wait for at most `seconds`, if given."""
        import httpx

        try:
            async with asyncio.timeout(seconds):
                return await anext(stream.parts, None)
        except TimeoutError:
            return self._connection.failure(httpx.ReadTimeout("timed out"))
        except (httpx.HTTPError, httpx.StreamError, OSError) as exc:
            return self._connection.failure(exc)

    async def close(self, stream: Any) -> None:
        """Close a stream and its connection."""
        import httpx

        with contextlib.suppress(httpx.HTTPError, OSError):  # the connection is discarded either way
            await stream.response.aclose()
        await stream.client.aclose()

    async def sleep(self, seconds: float) -> None:
        """Sleep for `seconds`."""
        await asyncio.sleep(max(0.0, seconds))


class AsyncStream:
    """A response whose body an `AsyncTransport` reads incrementally."""

    def __init__(self, client: httpx.AsyncClient, response: httpx.Response) -> None:
        self.client, self.response = client, response
        self.status = response.status_code
        self.headers: Mapping[str, str] = _read_headers(response)
        self.parts = response.aiter_bytes()


Transport = BlockingTransport | AsyncTransport


async def exchange(
    transport: Transport, method: str, path: str, *, read_timeout: float, payloads: int = 1, **options: Any
) -> Response | ConnectionFailure:
    """Send one request and read its whole response.

    `payloads` is the maximum number of payloads in the response, which determines its size limit.
    The other parameters are those of `HttpxConnection.open`.
    """
    opened = await transport.open(method, path, read_timeout=read_timeout, **options)
    if isinstance(opened, ConnectionFailure):
        return opened
    try:
        body = BoundedBody(opened, payloads, read_timeout)
        while body.incomplete:
            body.add(await transport.read(opened))
        return body.outcome
    finally:
        await transport.close(opened)


def _read_headers(response: httpx.Response) -> dict[str, str]:
    """Return the headers by lowercase name. Repeated headers are joined with commas, as HTTP specifies."""
    read: dict[str, str] = {}
    for raw, value in response.headers.raw:
        name, text = raw.decode("latin-1").lower(), value.decode("latin-1")
        read[name] = f"{read[name]}, {text}" if name in read else text
    return read


def _chunks(content: bytes | memoryview) -> Iterator[bytes]:
    for start in range(0, len(content), _CHUNK_BYTES):
        yield bytes(content[start : start + _CHUNK_BYTES])


def _fix_for(reason: str) -> str:
    """Return the fix for a permanent connection failure, or an empty string if a retry may succeed."""
    if "CERTIFICATE_VERIFY_FAILED" in reason:
        if re.search("(?i)hostname mismatch|IP address mismatch", reason):
            return "The server's certificate is for another host. Use the host name in the certificate"
        if "expired" in reason or "not yet valid" in reason:
            return "Renew the server's certificate, or correct this machine's clock"
        return fix_for_untrusted(reason)
    if re.search("WRONG_VERSION_NUMBER|RECORD_LAYER_FAILURE|HTTP_REQUEST", reason):
        return "This port serves plain HTTP. Use http://, or the port that serves TLS"
    if "illegal request line" in reason:  # httpx's message for a binary response, such as TLS
        return "This port does not serve plain HTTP. If it serves TLS, use https://"
    return ""


class HeadersDeadline(threading.local):
    """A per-thread deadline for receiving all headers of a response.

    httpx limits each read but not their sum, so a server that trickles header lines could block the caller
    for hours.

    Attributes
    ----------
    active : bool
        Whether this thread is waiting for headers.
    until : float or None
        The deadline as a `time.monotonic` value. The first read sets it, so a long upload does not count.
    body_seconds : float or None
        The timeout for the current read of a body. httpx itself has one timeout for a whole response.
    """

    active = False
    until: float | None = None
    body_seconds: float | None = None

    @contextmanager
    def running(self) -> Iterator[None]:
        """Apply one shared deadline to all reads that this thread makes in the block."""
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
            If the deadline has passed.
        """
        if not self.active or timeout is None:
            return self.body_seconds or timeout
        now = time.monotonic()
        if self.until is None:
            self.until = now + timeout
        if now >= self.until:
            raise TimeoutError("the response headers arrived too slowly")
        return min(timeout, self.until - now)


class _Stream:
    def __init__(self, stream: Any, deadline: HeadersDeadline) -> None:
        self._stream, self._deadline, self._unsent = stream, deadline, b""
        self._is_streaming = False
        self.close, self.get_extra_info = stream.close, stream.get_extra_info

    def write(self, buffer: bytes, timeout: float | None = None) -> None:
        """Buffer data until the next read, because httpcore writes the headers and the body separately."""
        self._unsent += buffer
        if len(self._unsent) > _JOINED_BYTES:
            self._send(timeout)

    def _send(self, timeout: float | None) -> None:
        data, self._unsent = self._unsent, b""
        self._stream.write(data, timeout=timeout)

    def read(self, max_bytes: int, timeout: float | None = None) -> bytes:
        import httpcore

        if self._unsent:
            with contextlib.suppress(httpcore.WriteError):  # the server may have responded already
                self._send(_WRITE_SECONDS)
        # httpcore asks for 64 KiB, but passes on whatever it gets. Each read costs a pass through its parser.
        most = max(max_bytes, _CHUNK_BYTES) if self._is_streaming else max_bytes
        data: bytes = self._stream.read(most, timeout=self._deadline.left(timeout))
        self._is_streaming = len(data) >= max_bytes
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

    def connect_unix_socket(self, path: str, timeout: float | None = None, **options: Any) -> _Stream:
        """Connect as httpcore does, but close the socket if that fails."""
        import httpcore
        from httpcore._backends.sync import SyncStream

        sock = socket.socket(socket.AF_UNIX)
        try:
            sock.settimeout(timeout)
            sock.connect(path)
        except OSError as exc:
            sock.close()
            raise httpcore.ConnectError(exc) from None
        return _Stream(SyncStream(sock), self._deadline)


def wrap_connections(transport: Any, deadline: HeadersDeadline) -> None:
    """Add the headers deadline and write buffering to the connections that a transport will open.

    httpx has no public API for this. If its private attributes change, only the per-read timeout applies.
    """
    pool = getattr(transport, "_pool", None)
    backend = getattr(pool, "_network_backend", None)
    if pool is not None and backend is not None:
        pool._network_backend = _Backend(backend, deadline)


_ERROR_BYTES: Final = 64 * 1024
"""The maximum number of bytes that are read of an error's body."""
_MOST_BYTES: Final = 1024 * 1024 * 1024
"""The maximum size of a response with several payloads."""
_SLACK: Final = 16 * 1024 * 1024
"""The bytes that a response may have in addition to its payloads."""
_UNCOMPRESSED: Final = ("", "identity")
_READABLE: Final = ("gzip", "x-gzip", "deflate")


class ResponseHead(Protocol):
    """The status and headers of a response whose body is not read yet."""

    status: int
    headers: Mapping[str, str]


class BoundedBody:
    """Collects a response body within size and time limits, because the server is not trusted.

    A body over the limit is a failure and is not truncated, since a truncated body would look corrupt.
    """

    def __init__(self, head: ResponseHead, payloads: int, read_timeout: float) -> None:
        self._head, self._is_error = head, head.status >= 400
        payload = settings.max_payload()
        limit = max(payload, min(payload * payloads, _MOST_BYTES)) + _SLACK
        binary = media_type(head.headers) in _BINARY
        self._limit = limit if binary and not self._is_error else _ERROR_BYTES
        self._parts: list[bytes] = []
        self._failure: ConnectionFailure | None = None
        self._size = 0
        self._deadline = time.monotonic() + max(read_timeout, RESPONSE_SECONDS)
        self.incomplete = True

    def add(self, part: bytes | ConnectionFailure | None) -> None:
        """Add the next part. None or a failure ends the body."""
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
                reason = f"the response is larger than {self._limit:,} bytes. Raise LAKESHORE_MAX_PAYLOAD"
                self._failure = ConnectionFailure(reason, maybe_applied=True, permanent=True)
        elif time.monotonic() > self._deadline + self._size / _LEAST_BYTES_PER_SECOND:
            self.incomplete = False
            reason = f"the response arrived too slowly: {self._size:,} bytes so far"
            self._failure = ConnectionFailure(reason, maybe_applied=True)

    @property
    def outcome(self) -> Response | ConnectionFailure:
        """The complete response, or the failure that prevented it."""
        return self._failure or Response(self._head.status, self._head.headers, b"".join(self._parts))


def refuse_compressed(head: ResponseHead) -> ConnectionFailure | None:
    """Return a failure if the response is compressed. A compressed error page is read up to its limit."""
    coding = head.headers.get("content-encoding", "").strip().lower()
    if coding in _UNCOMPRESSED or (head.status >= 400 and coding in _READABLE):
        return None
    reason = (
        f"the response (status {head.status}) is compressed with {coding[:40]}, which the client did not "
        "request. A proxy is the likely cause. Turn off the proxy's compression for application/x-msgpack "
        "and application/octet-stream"
    )
    return ConnectionFailure(reason, maybe_applied=True, permanent=True)


def plane_certificates() -> ssl.SSLContext:
    """Return an SSL context that trusts LAKESHORE_CA_FILE in addition to the usual authorities.

    Raises
    ------
    ConfigError
        If the variable of another library does not name a certificate file.
    DispatchError
        If LAKESHORE_CA_FILE does not. A worker then exits, instead of waiting for the control plane.
    """
    context = certificates()
    if (file := ca_file()) is None:
        return context
    try:
        context.load_verify_locations(cafile=file)
    except OSError as exc:
        reason = "no certificate found" if isinstance(exc, ssl.SSLError) else exc.strerror
        raise DispatchError(
            f"{CA_FILE} must be the path of a certificate in PEM format, but {str(file)!r} cannot be loaded "
            f"({reason})."
        ) from None
    os.environ[CA_FILE] = str(file)  # later connections may be made from another directory
    return context


def fix_for_untrusted(reason: str) -> str:
    """Return the fix for a certificate that OpenSSL has rejected for `reason`."""
    # https://docs.python.org/3/library/ssl.html#ssl.create_default_context describes VERIFY_X509_STRICT.
    if re.search("key usage extension|Missing (Authority|Subject) Key|not marked critical", reason):
        return "Create the certificate again with that extension, which Python requires since version 3.13"
    fix = f"Set {CA_FILE} to the certificate of the CA that signed the server's certificate"
    file = ca_file()
    return fix if file is None else f"{fix}. The file {str(file)!r} does not contain it"
