"""Runs the control plane on uvicorn: the socket, connection and header limits, and graceful shutdown.

On a signal, polls are completed and streams are aborted immediately, so that clients move to another server.
Other requests are allowed to finish.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import errno
import logging
import re
import signal
import socket
import threading
from collections.abc import Callable, Iterator, Sequence
from types import FrameType
from typing import Any, Final

import httptools
import uvicorn
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol

from lakeshore.errors import PlaneUnavailable
from lakeshore.planes.http import HttpDispatch
from lakeshore.planes.store.jobs import Store
from lakeshore.server.app import App, create_app
from lakeshore.server.options import Options

try:
    import resource
except ImportError:  # Windows has no resource limits
    resource = None  # type: ignore[assignment]
_BACKLOG: Final = 2048
_ACCEPTED: Final = 32
"""Connections accepted per batch. Old ones are closed between batches, before file descriptors run out."""
_OPEN_FILES: Final = 65536
_RESERVED_FILES: Final = 200
"""Open files that the store, its notifier and the storage may need."""
_DRAIN_SECONDS: Final = 20
_REST_SECONDS: Final = 30.0
"""How long the rest of a rejected body is read and discarded, so that its sender receives the response."""
_READ_BYTES: Final = 256 * 1024
"""The read size of asyncio. Each read allocates it, so only a large body gets `_LARGE_READ_BYTES`."""
_LARGE_READ_BYTES: Final = 1024 * 1024
_JOINED_BYTES: Final = 64 * 1024
"""A larger body is sent separately from its headers, to avoid copying it."""
_clients: Final[dict[Store, HttpDispatch]] = {}
_servers: Final = contextlib.ExitStack()


def listen(host: str, port: int) -> socket.socket:
    """Return a listening socket.

    Raises
    ------
    PlaneUnavailable
        If the address is in use or does not belong to this machine.
    """
    try:
        family, kind, proto, _, address = socket.getaddrinfo(
            host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )[0]
        sock = socket.socket(family, kind, proto)
        try:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind(address)
            sock.listen(_BACKLOG)
        except OSError:
            sock.close()
            raise
    except OSError as exc:
        fix = {
            errno.EADDRINUSE: "Stop the server that uses it, or pass another --port (0 picks a free port).",
            errno.EACCES: "Ports below 1024 require root; pass another --port.",
        }.get(exc.errno or 0, "Check --host and --port.")
        raise PlaneUnavailable(
            f"serve: cannot listen on {host} port {port} ({exc.strerror or exc}). {fix}"
        ) from exc
    return sock


def url_of(sock: socket.socket, host: str, *, secure: bool) -> str:
    """Return the URL of a listening socket."""
    port = sock.getsockname()[1]
    shown = f"[{host}]" if ":" in host else host
    return f"{'https' if secure else 'http'}://{shown}:{port}"


class Parser(httptools.HttpRequestParser):
    """An httptools parser that ignores requests to upgrade to another protocol.

    A server may ignore Upgrade (RFC 9110, 7.8). But httptools stops after the headers of such a request, and
    treats its body as the other protocol. This parser resumes with a synthetic head that frames the body.
    """

    def __init__(self, protocol: Protocol) -> None:
        super().__init__(protocol)
        self._protocol = protocol

    def feed_data(self, data: Any) -> None:
        """Parse bytes."""
        while True:
            try:
                super().feed_data(data)
            except httptools.HttpParserUpgrade as exc:
                framing = [
                    b"%b: %b\r\n" % header
                    for header in self._protocol.headers
                    if header[0] in (b"content-length", b"transfer-encoding")
                ]
                data = b"POST / HTTP/1.1\r\n%b\r\n%b" % (b"".join(framing), data[exc.args[0] :])
            else:
                return


class JoinedWrites:
    """A transport wrapper that sends a response's head and the first part of its body in one packet."""

    def __init__(self, transport: asyncio.Transport, loop: asyncio.AbstractEventLoop) -> None:
        self._transport, self._loop = transport, loop
        self._head = b""

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def write(self, data: bytes) -> None:
        """Send bytes. A response head is buffered until the next write or the next iteration of the loop."""
        if self._head:
            head, self._head = self._head, b""
            if len(data) > _JOINED_BYTES:
                self._transport.write(head)
            else:
                data = head + data
        elif data.startswith(b"HTTP/1.1 "):
            self._head = data
            self._loop.call_soon(self._flush)
            return
        self._transport.write(data)

    def _flush(self) -> None:
        if self._head:
            self.write(b"")

    def close(self) -> None:
        """Flush the buffered head and close the connection."""
        self._flush()
        self._transport.close()


class Protocol(HttpToolsProtocol):
    """uvicorn's HTTP protocol, with limits on headers, on connections, and on clients that stop reading."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.parser = Parser(self)
        self.parser.set_dangerous_leniencies(lenient_data_after_close=True)  # as uvicorn sets it
        app = self.config.app
        assert isinstance(app, App)
        options = app.context.options
        self._header_bytes, self._header_seconds = options.header_bytes, options.header_seconds
        self._stall_seconds = options.stall_seconds
        files = 2**31 if resource is None else resource.getrlimit(resource.RLIMIT_NOFILE)[0]
        if resource is not None and files == resource.RLIM_INFINITY:
            files = 2**31
        self._connection_limit = min(options.connections, max(files - _RESERVED_FILES, files // 2))
        self._idle_since = self.loop.time()
        self._unparsed, self._header_size, self._between = 0, 0, True
        self._ambiguity: str | None = None
        self._header_timer: asyncio.TimerHandle | None = None
        self._stall_timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        """Start the header timeout, and close one connection if there are too many."""
        super().connection_made(transport)
        self._raw_transport: Any = transport
        self.transport = JoinedWrites(transport, self.loop)  # type: ignore[assignment]
        self._limit_time(self._header_seconds)
        if len(self.connections) <= self._connection_limit:
            return
        others = [each for each in self.connections if isinstance(each, Protocol) and each is not self]
        idle = [each for each in others if each.is_idle]
        stalled = [(each._has_token, each._stall_timer.when(), each) for each in others if each._stall_timer]
        if idle:
            min(idle, key=lambda each: each._idle_since)._abort()
        elif stalled:  # their clients have stopped reading
            min(stalled, key=lambda each: each[:2])[2]._abort()
        else:
            self._abort()

    @property
    def _has_token(self) -> bool:
        """Whether the current request has a valid token."""
        return self.cycle is not None and "lakeshore.token" in self.cycle.scope

    @property
    def is_idle(self) -> bool:
        """Whether all responses are complete, even if the rest of a rejected body is still arriving."""
        closing = self.transport is None or self.transport.is_closing()
        return not closing and (self.cycle is None or self.cycle.response_complete)

    def on_response_complete(self) -> None:
        """Mark the connection idle, and limit the time spent discarding the rest of a rejected body."""
        self._idle_since = self.loop.time()
        super().on_response_complete()
        if self.is_idle and not self._between and self._header_timer is None:
            self._limit_time(_REST_SECONDS)

    def connection_lost(self, exc: Exception | None) -> None:
        """Cancel the timers."""
        self._cancel_timers()
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        """Parse bytes, rejecting oversized headers or trailers before they are complete."""
        if self._header_timer is None and self._between:
            self._unparsed = 0
            self._limit_time(self._header_seconds)
        self._unparsed += len(data)
        super().data_received(data)
        if self._unparsed > self._header_bytes and not self.transport.is_closing():
            self.send_400_response("")

    def send_400_response(self, msg: str) -> None:
        """Reject a malformed request or oversized headers, and close the connection."""
        self._cancel_timers()
        if max(self._unparsed, self._header_size) > self._header_bytes:
            msg = f"the headers exceed the limit of {self._header_bytes} bytes"
        msg = self._ambiguity or msg
        if self.pipeline or not (self.is_idle or not self.cycle.response_started):
            self._abort()  # another response has already started
        else:
            super().send_400_response(msg)

    def on_message_begin(self) -> None:
        """Start counting the header bytes of a new request."""
        if self._between:
            self._header_size = 0
            super().on_message_begin()

    def on_url(self, url: bytes) -> None:
        """Store the target."""
        if self._between:
            super().on_url(url)

    def on_header(self, name: bytes, value: bytes) -> None:
        """Store a header; trailers are counted and dropped.

        Raises
        ------
        ValueError
            If the headers exceed the limit. The parser then stops and calls `send_400_response`.
        """
        self._header_size += len(name) + len(value) + len(b": \r\n")
        if self._header_size > self._header_bytes:
            raise ValueError(f"the headers exceed the limit of {self._header_bytes} bytes")
        if self._between:
            super().on_header(name, value)

    def on_headers_complete(self) -> None:
        """Start the request; a target that names a host replaces the Host header.

        Raises
        ------
        ValueError
            If a proxy could have parsed the request differently. The connection is then closed.
        """
        if not self._between:
            return  # these are the headers of the synthetic head from `Parser`
        self._unparsed, self._between = 0, False
        self._end_time_limit()
        version, is_connect = self.parser.get_http_version(), self.parser.get_method() == b"CONNECT"
        self._ambiguity = ambiguity(version, self.url, self.headers, is_connect=is_connect)
        if self._ambiguity is not None:
            raise ValueError(self._ambiguity)
        scheme, absolute, rest = self.url.partition(b"://")
        if absolute and not scheme.startswith(b"/"):
            host = re.split(rb"[/?#]", rest, maxsplit=1)[0]
            self.headers[:] = [header for header in self.headers if header[0] != b"host"] + [(b"host", host)]
            self.url = rest[len(host) :] if rest[len(host) :].startswith(b"/") else b"/" + rest[len(host) :]
        super().on_headers_complete()

    def on_body(self, body: bytes) -> None:
        """Pass on a part of the body. The rest of a large one is read in larger parts."""
        self._unparsed = 0
        if len(body) > _LARGE_READ_BYTES // 8:
            self._set_read_size(_LARGE_READ_BYTES)
        super().on_body(body)

    def on_message_complete(self) -> None:
        """Expect another request."""
        if self.parser.should_upgrade():
            return  # `Parser` reads the body next
        self._unparsed, self._between = 0, True
        self._end_time_limit()
        self._set_read_size(_READ_BYTES)
        super().on_message_complete()

    def _set_read_size(self, n_bytes: int) -> None:
        """Set how much asyncio reads at a time. This has no effect on a transport without `max_size`."""
        self._raw_transport.max_size = n_bytes

    def pause_writing(self) -> None:
        """Start the timeout for a client that has stopped reading."""
        super().pause_writing()
        if self._stall_timer is None:
            self._stall_timer = self.loop.call_later(self._stall_seconds, self._abort)

    def resume_writing(self) -> None:
        """Cancel the timeout for a client that had stopped reading."""
        super().resume_writing()
        if self._stall_timer is not None:
            self._stall_timer.cancel()
            self._stall_timer = None

    def _limit_time(self, seconds: float) -> None:
        self._header_timer = self.loop.call_later(seconds, self._abort)

    def _end_time_limit(self) -> None:
        if self._header_timer is not None:
            self._header_timer.cancel()
            self._header_timer = None

    def _abort(self) -> None:
        if self.transport is not None:
            self.transport.abort()

    def _cancel_timers(self) -> None:
        self._end_time_limit()
        if self._stall_timer is not None:
            self._stall_timer.cancel()
            self._stall_timer = None


def _allow_files() -> None:
    """Raise the soft limit on open files, up to `_OPEN_FILES` or the hard limit."""
    if resource is None:
        return
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = _OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, _OPEN_FILES)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        with contextlib.suppress(OSError, ValueError):  # some systems allow less than they report
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def _is_no_broken_stream(record: logging.LogRecord) -> bool:
    """Filter out uvicorn's log records about streams that were aborted on purpose."""
    return "without completing response" not in str(record.msg)


class Server(uvicorn.Server):
    """A uvicorn server that drains the application before it shuts down."""

    def __init__(self, config: uvicorn.Config, app: App, ready: Callable[[], None]) -> None:
        super().__init__(config)
        self._app, self._ready = app, ready

    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        """Start, then call `ready`."""
        _allow_files()
        await super().startup(sockets)
        for sock in sockets or ():
            sock.listen(_BACKLOG)  # asyncio has reduced the backlog to its accept batch size
        self._ready()

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        """Complete all waiting requests, then shut down."""
        self._app.context.drain()
        await super().shutdown(sockets)

    def handle_exit(self, sig: int, frame: FrameType | None) -> None:
        """Shut down on the first signal. After a second Ctrl-C, do not wait for open requests."""
        self.force_exit = self.should_exit and sig == signal.SIGINT
        self.should_exit = True


def server_of(
    app: App,
    *,
    certfile: str | None = None,
    keyfile: str | None = None,
    ready: Callable[[], None] = lambda: None,
) -> Server:
    """Return the server that runs `app`; ``server.run(sockets=[listen(...)])`` blocks until it is stopped."""
    logging.getLogger("uvicorn.error").addFilter(_is_no_broken_stream)
    config = uvicorn.Config(
        app,
        http=Protocol,
        ws="none",
        loop="asyncio",
        lifespan="on",
        access_log=False,
        log_config=None,
        log_level="warning",
        server_header=False,
        proxy_headers=False,
        timeout_keep_alive=app.context.options.idle_seconds,
        timeout_graceful_shutdown=_DRAIN_SECONDS,
        backlog=_ACCEPTED,
        ssl_certfile=certfile,
        ssl_keyfile=keyfile,
    )
    return Server(config, app, ready)


@contextlib.contextmanager
def background(app: App, host: str = "127.0.0.1", port: int = 0) -> Iterator[str]:
    """Serve `app` from a background thread during the block, and yield its URL."""
    started = threading.Event()
    sock = listen(host, port)
    server = server_of(app, ready=started.set)
    thread = threading.Thread(target=server.run, args=([sock],), name="lakeshore-serve", daemon=True)
    url = url_of(sock, host, secure=False)
    thread.start()
    try:
        if not started.wait(60):
            raise PlaneUnavailable("serve: the server did not start within 60 s.")
        yield url
    finally:
        server.should_exit = True
        thread.join(30)


def ambiguity(
    version: str, target: bytes, headers: Sequence[tuple[bytes, bytes]], *, is_connect: bool
) -> str | None:
    """Return why a proxy could parse a request's head differently, or None if the head is unambiguous.

    Rejecting such requests prevents request smuggling, in which part of one client's body is treated as a
    request from another client.

    Parameters
    ----------
    version : str
        The HTTP version as parsed, such as ``1.1``.
    target : bytes
        The request target as sent.
    headers : sequence of tuple
        Pairs of a lowercase name and a value.
    is_connect : bool
        Whether the method is CONNECT, after which the data would not be HTTP.
    """
    if version not in ("1.0", "1.1"):
        return f"HTTP/{version} is not supported. Use HTTP/1.1."
    if is_connect:
        return "CONNECT: this server is not a proxy. Send the request directly to its destination."
    if b"#" in target:
        return "the request target contains a '#'. Encode it as %23."
    codings = [value.strip().lower() for name, value in headers if name == b"transfer-encoding"]
    if codings and (codings != [b"chunked"] or version == "1.0"):
        return "Transfer-Encoding: expected a single 'chunked' with HTTP/1.1. Otherwise, use Content-Length."
    if sum(name == b"host" for name, _ in headers) > 1:
        return "Host: expected one header, got several."
    return None


# The `threading` hook is private, but `atexit` handlers would run only after the server's threads exit.
getattr(threading, "_register_atexit", atexit.register)(_servers.close)


def local_page(store: Store) -> HttpDispatch:
    """Serve a store on a free port of 127.0.0.1 until the process exits, and return an authorized client.

    Later calls return the same client. Its token is never stored. Any Host header is accepted, because
    requests may come through a proxy such as Jupyter's.
    """
    if store not in _clients:
        app = create_app(store, Options(hosts=("*",)))
        url = _servers.enter_context(background(app))
        token = app.context.tokens.lend(ns=store._ns, role="producer")
        _clients[store] = HttpDispatch(url, token=token, namespace=store._ns)
        _servers.callback(_clients[store].close)
    return _clients[store]
