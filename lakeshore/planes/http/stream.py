"""Read a journal over HTTP: parse the stream into rows, and reconnect to continue after the last row.

The end of a response is not the end of the journal. A journal is finished after a final frame, if its job had
finished before the last request was sent, or if a response header says so.

The timeout of a read limits the wait for the next frame to be written. It does not limit the time that a
request or a frame spends on the network.
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing
from typing import Any, Final

import msgpack

from lakeshore import settings
from lakeshore.errors import DispatchError, WaitTimeout
from lakeshore.planes.contract import invocation_of
from lakeshore.planes.http.client import HttpClient, RetryableError, state_request
from lakeshore.planes.http.connection import (
    RESPONSE_SECONDS,
    ConnectionFailure,
    Response,
    Transport,
    media_type,
    run,
)
from lakeshore.planes.protocol import (
    AWAIT,
    FINISHED,
    FRAMES,
    HEADER,
    KEEPALIVE_SECONDS,
    ROWS,
    STREAM,
    read_state,
)
from lakeshore.states import TERMINAL, State
from lakeshore.wire import FrameKind

_SILENT_SECONDS: Final = 3 * KEEPALIVE_SECONDS
"""The seconds without any data after which a connection is considered dead."""
_POLL_SECONDS: Final = 2.0
"""With ``timeout=0``, the seconds to wait for a legacy control plane, which ignores ``wait=0``."""
_LEAST_WAIT: Final = 0.05
_LONGEST_PAUSE: Final = 1.0
_SNIPPET_BYTES: Final = 2048
_ROW_SLACK: Final = 1024 * 1024
"""The buffer space in bytes for a row's overhead, and again for the data that may follow the row."""


class EventParser:
    """Parses msgpack ``[seq, bytes]`` pairs. A nil between two pairs is a keepalive."""

    def __init__(self) -> None:
        self._items = msgpack.Unpacker(
            raw=False,
            max_buffer_size=settings.max_payload() + 2 * _ROW_SLACK,
            max_array_len=2,
            max_map_len=0,
            max_str_len=0,
            max_ext_len=0,
            list_hook=_pair,  # rejects nested lists before they are built
        )
        self._fed = self._whole = 0
        self.partial = False

    def feed(self, data: bytes) -> Iterator[tuple[int, bytes]]:
        """Add bytes and yield the rows that are complete."""
        try:
            self._items.feed(data)
        except msgpack.BufferFull:
            raise ValueError(
                "invalid rows: one row exceeds the size limit set by LAKESHORE_MAX_PAYLOAD"
            ) from None
        self._fed += len(data)
        while True:
            self.partial = self._whole < self._fed
            try:
                item = self._items.unpack()
            except msgpack.OutOfData:
                return
            except (TypeError, msgpack.exceptions.UnpackException) as exc:
                raise ValueError(f"invalid rows ({type(exc).__name__})") from exc
            self._whole = self._items.tell()
            if item is None:
                continue
            if type(item) is not list:
                raise _no_pair()
            yield item[0], item[1]


def _pair(item: list[Any]) -> list[Any]:
    if len(item) == 2 and type(item[0]) is int and type(item[1]) is bytes:
        return item
    raise _no_pair()


def _no_pair() -> ValueError:
    return ValueError("invalid rows: expected each row to be a pair of a sequence number and bytes")


class ChunkParser:
    """Parses concatenated frames. Each frame's header contains its seq, and bodies are not decoded."""

    def __init__(self) -> None:
        self._scan = msgpack.Unpacker(max_buffer_size=settings.max_payload() + 2 * _ROW_SLACK)
        self._bytes = bytearray()
        self._done = 0
        self.partial = False

    def feed(self, data: bytes) -> Iterator[tuple[int, bytes]]:
        """Add bytes and yield the frames that are complete."""
        try:
            self._scan.feed(data)
        except msgpack.BufferFull:
            raise ValueError(
                "invalid frames: one frame exceeds the size limit set by LAKESHORE_MAX_PAYLOAD"
            ) from None
        self._bytes += data
        while True:
            self.partial = bool(self._bytes)
            if self._bytes and self._bytes[0] not in (0x94, 0xDC, 0xDD):
                raise ValueError(
                    "invalid frames: expected each journal frame to be a list [kind, seq, body, meta]"
                )
            try:
                self._scan.skip()
            except msgpack.OutOfData:
                return
            except (TypeError, msgpack.exceptions.UnpackException) as exc:
                raise ValueError(f"invalid frames ({type(exc).__name__})") from exc
            size = self._scan.tell() - self._done
            whole = bytes(self._bytes[:size])
            del self._bytes[:size]
            self._done += size
            yield _seq_of(whole), whole


StreamParser = EventParser | ChunkParser
"""Yields ``(seq, frame)`` rows, or raises `ValueError`. `partial` is True while a row is incomplete."""


def _seq_of(frame: bytes) -> int:
    head = msgpack.Unpacker()
    head.feed(frame[:24])
    if head.read_array_header() == 4:
        kind, seq = head.unpack(), head.unpack()
        if type(kind) is int and type(seq) is int and 0 <= kind <= FrameKind.ERROR and seq >= 0:
            return seq
    raise ValueError("invalid frames: expected each journal frame to be a list [kind, seq, body, meta]")


def _is_terminal(frame: bytes) -> bool:
    return frame[:1] == b"\x94" and frame[1:2] in (bytes((FrameKind.END,)), bytes((FrameKind.ERROR,)))


class JournalStream:
    """A single read of one journal, which may span several responses.

    Parameters
    ----------
    journal : str
        The journal's id.
    since, timeout
        See `Plane.journal_read`.
    """

    def __init__(
        self, client: HttpClient, transport: Transport, journal: str, *, since: int, timeout: float | None
    ) -> None:
        self._client, self._transport, self._journal = client, transport, journal
        self._path = client.path(STREAM, id=journal)
        self._cursor, self._timeout = since, timeout
        self._backoff = client.backoff()
        self._restart_timeout()
        self._job_ended = False  # the job had finished before the current request was sent
        self._final = False  # the last frame was END or ERROR
        self._interrupted = False  # the last response was cut off
        self._latency = 0.0  # the seconds that the last response's headers took
        self._idle = 0  # the number of consecutive short responses without a row

    async def rows(self) -> AsyncGenerator[tuple[int, bytes], None]:
        """Yield ``(seq, frame)`` until the journal is finished."""
        while True:
            before, began = self._cursor, time.monotonic()
            stream = await self._open()
            if stream is not None:
                self._finished = False
                try:
                    async with aclosing(self._read(stream)) as rows:
                        async for row in rows:
                            yield row
                finally:
                    await self._transport.close(stream)
                if self._finished:
                    return
                short = self._cursor == before and time.monotonic() - began < _LONGEST_PAUSE
                self._idle = self._idle + 1 if short else 0
            if self._timeout == 0 and not (self._job_ended or self._interrupted):
                raise self._too_late()
            if not self._job_ended and self._idle > 1:
                left = self._deadline - time.monotonic()
                if left <= 0:
                    raise self._too_late()
                await self._transport.sleep(min(_LONGEST_PAUSE, 0.05 * 2.0 ** min(self._idle, 8), left))

    async def _open(self) -> Any:
        """Open the stream after the cursor. Return None if the journal does not exist yet."""
        poll = self._timeout == 0
        while True:
            began = time.monotonic()
            seconds = self._header_seconds()
            stream = await self._transport.open(
                STREAM.method,
                f"{self._path}?since={self._cursor}" + ("&wait=0" if poll else ""),
                content=None,
                accept=f"{ROWS}, {FRAMES}",
                read_timeout=seconds,
            )
            try:
                self._client.check_answered("journal_read", STREAM, stream)
            except RetryableError as error:
                failure = error
            else:
                self._backoff.reset()
                self._latency = time.monotonic() - began
                return await self._checked(stream)
            if not isinstance(stream, ConnectionFailure):
                await self._transport.close(stream)
            elif failure.timed_out and not poll and seconds < _SILENT_SECONDS:
                raise self._too_late()  # some servers send no header before the first frame
            until = self._deadline
            if poll and not self._backoff.failures:
                until = time.monotonic() + _POLL_SECONDS
            if not await self._client.wait_to_retry(
                self._transport, "journal_read", failure, self._backoff, until
            ):
                if poll:
                    raise self._client.unavailable("journal_read", failure)
                raise self._too_late(f" ({failure.reason})")

    def _header_seconds(self) -> float:
        """Return how long to wait for a response. The transport always allows for a slow round trip."""
        if self._timeout != 0:
            return max(_LEAST_WAIT, min(self._deadline - time.monotonic(), _SILENT_SECONDS))
        if self._client.legacy is False:
            return max(_POLL_SECONDS, self._client.timeout)
        return _POLL_SECONDS

    def _body_seconds(self, stream: Any, parser: StreamParser) -> float:
        """Return how long to wait for the next part of a response."""
        if parser.partial or self._ends_by_itself(stream):  # the data is already on its way
            return max(RESPONSE_SECONDS, min(self._client.timeout, _SILENT_SECONDS), self._header_seconds())
        left = _POLL_SECONDS if self._timeout == 0 else self._deadline - time.monotonic()
        # Stored frames may come a round trip after the headers, while TCP waits for an acknowledgement.
        return min(max(left, _LEAST_WAIT + 1.5 * self._latency), _SILENT_SECONDS)

    def _ends_by_itself(self, stream: Any) -> bool:
        """Return whether the server sends only what it has already stored."""
        return FINISHED.lower() in stream.headers or (self._timeout == 0 and HEADER.lower() in stream.headers)

    async def _checked(self, stream: Any) -> Any:
        """Return the response if it is a stream, or None if the journal is not found. Otherwise raise."""
        if stream.status < 300 and _media(stream) in (ROWS, FRAMES):
            return stream
        part = await self._transport.read(stream)
        await self._transport.close(stream)
        response = Response(stream.status, stream.headers, part if isinstance(part, bytes) else b"")
        if stream.status < 300 or self._client.is_foreign_404(response):
            raise self._client.not_lakeshore("journal_read", response)
        if stream.status != 404:
            raise self._client.error_of("journal_read", STREAM, response)
        self._idle += 1
        return None

    async def _read(self, stream: Any) -> AsyncGenerator[tuple[int, bytes], None]:
        """Yield the rows of one response, and set `_finished`."""
        frames_only = _media(stream) == FRAMES
        parser: StreamParser = ChunkParser() if frames_only else EventParser()
        before = self._cursor
        self._interrupted = False
        while True:
            part = await self._transport.read(stream, self._body_seconds(stream, parser))
            if isinstance(part, ConnectionFailure):
                self._finished = self._final and frames_only
                if not self._finished:
                    self._note_interruption(stream, part)
                return
            if part is None:
                self._finished = await self._ends_with(
                    stream, is_empty=self._cursor == before and not frames_only
                )
                return
            has_rows, problem = False, ""
            try:
                for seq, frame in parser.feed(part):
                    has_rows = True
                    if seq > self._cursor:
                        self._cursor, self._final = seq, _is_terminal(frame)
                        yield seq, frame
            except ValueError as exc:
                problem = str(exc)
            if problem and self._cursor == before:
                response = Response(stream.status, stream.headers, part[:_SNIPPET_BYTES])
                raise self._client.not_lakeshore("journal_read", response, problem)
            if problem:  # the earlier rows were valid, so reconnect and continue after them
                self._interrupted = True
                return
            if has_rows or parser.partial:
                self._restart_timeout()
            elif self._timeout and time.monotonic() >= self._deadline:
                raise self._too_late()

    def _note_interruption(self, stream: Any, failure: ConnectionFailure) -> None:
        self._interrupted = not failure.timed_out
        is_stalled = failure.timed_out and self._ends_by_itself(stream)  # this must not pass for "no frames"
        if self._timeout == 0 and (is_stalled or (self._interrupted and self._idle > 2)):
            error = RetryableError(failure.reason, maybe_applied=True)
            raise self._client.unavailable("journal_read", error)
        if self._timeout != 0 and time.monotonic() >= self._deadline:
            raise self._too_late("" if failure.timed_out else f" ({failure.reason})")

    async def _ends_with(self, stream: Any, *, is_empty: bool) -> bool:
        """Return whether the journal is finished, given that this response ended cleanly."""
        if self._final or self._job_ended or FINISHED.lower() in stream.headers:
            return True
        if is_empty and self._ends_by_itself(stream):  # the header would have reported the end
            return False
        if await self._job_state() in TERMINAL:
            self._job_ended = True  # one more request reads the frames that were written on completion
        elif self._timeout != 0 and time.monotonic() >= self._deadline:
            raise self._too_late()
        return False

    async def _job_state(self) -> State | None:
        """Return the state of the journal's job, or None if there is no such job or no response."""
        body = state_request(invocation_of(self._journal), 0.0)
        try:
            reply = await self._client.request_async(
                self._transport, "journal_read", AWAIT, body, expect=(404,)
            )
            return read_state(reply.body)
        except (DispatchError, ValueError):
            return None

    def _restart_timeout(self) -> None:
        self._deadline = float("inf") if self._timeout is None else time.monotonic() + self._timeout

    def _too_late(self, reason: str = "") -> WaitTimeout:
        return WaitTimeout(
            f"journal_read: no frame arrived in journal {self._journal!r} "
            f"within {self._timeout:g} s{reason}. "
            f"The job is not affected. Continue reading with since={self._cursor}, "
            "and pass timeout=None to wait without a limit."
        )


def _media(stream: Any) -> str:
    """Return the media type of a stream. A legacy control plane may omit it."""
    return media_type(stream.headers) if "content-type" in stream.headers else FRAMES


def iterate(rows: AsyncGenerator[tuple[int, bytes], None]) -> Iterator[tuple[int, bytes]]:
    """Yield the rows of a stream over a `BlockingTransport`."""
    try:
        while True:
            try:
                row = run(anext(rows))
            except StopAsyncIteration:
                return
            yield row
    finally:
        run(rows.aclose())
