"""Reads request bodies within size and time limits, and builds msgpack and JSON responses."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Any, Final, TypeVar

from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response

from lakeshore.base.text import encodable
from lakeshore.errors import LakeshoreError
from lakeshore.planes import protocol
from lakeshore.planes.protocol import HEADER, MSGPACK, RELEASE_HEADER, SMALL_LIMIT, VERSION
from lakeshore.server.options import Options
from lakeshore.version import __version__

T = TypeVar("T")
JSON: Final = "application/json"
JSON_BYTES: Final = 256 * 1024
"""The maximum size of a JSON request body."""
PROTOCOL: Final = {HEADER: VERSION, RELEASE_HEADER: __version__}


class Refusal(Exception):
    """A rejected request. The code identifies the reason, and the message explains what to do."""

    def __init__(self, code: str, message: str, *, retry_after: int | None = None) -> None:
        super().__init__(message)
        self.code, self.message, self.retry_after = code, message, retry_after


def existing(found: T | None, id: str) -> T:
    """Return what was read of a job, or raise `Refusal` (404) if the job does not exist."""
    if found is None:
        raise Refusal("not_found", f"job {id[:140]!r} not found. Check the id and the namespace.")
    return found


def packed(body: Mapping[str, Any], status: int = 200) -> Response:
    """Return a msgpack response."""
    return Response(protocol.pack(body), status, PROTOCOL, MSGPACK)


def in_json(body: Any, status: int = 200, headers: Mapping[str, str] | None = None) -> Response:
    """Return a JSON response."""
    text = json.dumps(body, ensure_ascii=False, allow_nan=False)
    data = text.encode("utf-8", "backslashreplace")
    return Response(data, status, {**PROTOCOL, **(headers or {})}, JSON)


def refused(request: Request, error: Refusal | ValueError | LakeshoreError) -> Response:
    """Return the response for an error, as JSON or msgpack according to the Accept header."""
    headers = {}
    if isinstance(error, Refusal):
        status = protocol.STATUSES.get(error.code, 400)
        body: dict[str, Any] = {"error": {"code": error.code, "message": error.message}}
        if error.retry_after is not None:
            headers["Retry-After"] = str(error.retry_after)
        if status == 401:
            headers["WWW-Authenticate"] = "Bearer"
    else:
        status, body = protocol.error_answer(error)
        if status == 503:
            headers["Retry-After"] = "1"
    if "msgpack" in request.headers.get("accept", ""):
        clean = {name: encodable(text) for name, text in body["error"].items()}
        answer = packed({"error": clean}, status)
        answer.headers.update(headers)
        return answer
    return in_json(body, status, headers)


_SLOWEST: Final = 1024
"""The minimum transfer rate of a request body, in bytes per second."""
_SPARE: Final = 4
"""Bodies without a payload may exceed each limit by ``1 / _SPARE``, so that heartbeats still get through."""
_HELD: Final = "lakeshore.held_bytes"


class Bodies:
    """Reads request bodies, and limits the memory that they use per token and in total.

    `decode_in_thread` decodes a large msgpack body.
    """

    def __init__(
        self, options: Options, decode_in_thread: Callable[[bytes], Awaitable[dict[str, Any]]]
    ) -> None:
        self._options, self._decode_in_thread = options, decode_in_thread
        self.held = 0
        """The total bytes reserved for request bodies."""
        self._of: dict[str, int] = {}

    def hold(self, request: Request, size: int, *, small: bool = False) -> None:
        """Reserve memory for a request until `release` is called.

        Parameters
        ----------
        small : bool
            Whether the body has no payload, and may therefore use the spare capacity.

        Raises
        ------
        Refusal
            If the limit of the token (429) or of the server (503) would be exceeded.
        """
        owner: str = request.scope.get("lakeshore.token", "")
        options, of_owner = self._options, self._of.get(owner, 0)
        limit = options.token_bytes
        if of_owner + size > limit + (limit // _SPARE if small else 0):
            raise Refusal(
                "too_many",
                f"this request would exceed the memory limit of {limit:,} bytes per token. This token's "
                f"requests in progress already use {of_owner:,} bytes, and this request needs {size:,} "
                "more. Retry later, or send fewer requests at a time.",
                retry_after=1,
            )
        limit = options.all_bytes
        if self.held + size > limit + (limit // _SPARE if small else 0):
            raise Refusal(
                "plane_unavailable",
                f"the requests in progress on this server may use at most {limit:,} bytes of memory. They "
                f"already use {self.held:,} bytes, and this request needs {size:,} more. Retry later.",
                retry_after=1,
            )
        self._of[owner] = of_owner + size
        self.held += size
        _, held = request.scope.get(_HELD, (owner, 0))
        request.scope[_HELD] = owner, held + size

    def release(self, request: Request) -> None:
        """Release the memory reserved for a completed request."""
        owner, held = request.scope.pop(_HELD, ("", 0))
        if not held:
            return
        self.held -= held
        self._of[owner] -= held
        if not self._of[owner]:
            del self._of[owner]

    async def parts(
        self, request: Request, limit: int, too_large: Callable[[], Refusal]
    ) -> AsyncIterator[bytes]:
        """Yield the parts of a body as they arrive.

        Raises
        ------
        Refusal
            If the body arrives too slowly or stalls (408), or `too_large` if it exceeds `limit` bytes.
        ClientDisconnect
            If the client disconnects.
        """
        clock, seconds = asyncio.get_running_loop().time, self._options.body_seconds
        began, size, more = clock(), 0, True
        while more:
            until = min(began + seconds + size / _SLOWEST, clock() + seconds)
            try:
                async with asyncio.timeout_at(until):
                    message = await request.receive()
            except TimeoutError:
                raise Refusal(
                    "timeout",
                    f"the request body arrived too slowly ({size:,} bytes in {clock() - began:.0f} s), or "
                    f"stalled for {seconds:g} s. Retry the request.",
                ) from None
            if message["type"] == "http.disconnect":
                raise ClientDisconnect
            part, more = message.get("body", b""), message.get("more_body", False)
            size += len(part)
            if size > limit:
                raise too_large()
            if part:
                yield part

    async def pieces(self, request: Request, n_bytes: int) -> AsyncIterator[bytes]:
        """Yield a body in pieces of `n_bytes`, and then its rest. An empty body is one empty piece.

        Memory is reserved for the piece that is arriving and the one before it. See `read` for errors.
        """
        limit = self._options.body_limit
        length = _declared_length(request, limit, None)
        self.hold(request, min(length or limit, 2 * n_bytes))
        parts: list[memoryview] = []
        size = 0
        async for part in self.parts(request, limit, lambda: _too_large(limit, None)):
            rest = memoryview(part)
            while rest:
                parts.append(rest[: n_bytes - size % n_bytes])
                rest = rest[len(parts[-1]) :]
                size += len(parts[-1])
                if size % n_bytes == 0:
                    yield b"".join(parts)
                    parts = []
        if parts or not size:
            yield b"".join(parts)

    async def read(self, request: Request, most: int | None = None) -> bytes:
        """Return the body.

        Parameters
        ----------
        most : int, optional
            The maximum size in bytes for a request without a payload. The default is `Options.body_limit`.

        Raises
        ------
        Refusal
            If the body exceeds the limit (checked against Content-Length first), arrives too slowly, or would
            use too much memory.
        """
        limit = self._options.body_limit if most is None else min(most, self._options.body_limit)
        counted = _declared_length(request, limit, most)
        self.hold(request, counted, small=most is not None)
        parts: list[bytes] = []
        size = 0
        async for part in self.parts(request, limit, lambda: _too_large(limit, most)):
            size += len(part)
            if size > counted:
                self.hold(request, size - counted, small=most is not None)
                counted = size
            parts.append(part)
        return parts[0] if len(parts) == 1 else b"".join(parts)

    async def read_map(self, request: Request, most: int | None = None) -> dict[str, Any]:
        """Read a msgpack map of at most `most` bytes. An empty body is an empty map.

        Raises
        ------
        ValueError
            If the body is not a msgpack map.
        """
        data = await self.read(request, most)
        if not data:
            return {}
        try:
            if len(data) > SMALL_LIMIT:
                return await self._decode_in_thread(data)
            return protocol.unpack(data)
        except ValueError as exc:
            raise ValueError(
                f"body: expected a msgpack map ({protocol.MSGPACK}), but decoding failed: {exc}"
            ) from None

    async def read_json(self, request: Request, most: int | None = None) -> dict[str, Any]:
        """Read a JSON object of at most `most` bytes.

        Raises
        ------
        ValueError
            If the body is not a JSON object.
        """

        def number(text: str) -> float:  # 1.0 and 1e0 count as integers
            value = float(text)
            return int(value) if value.is_integer() else value

        data = await self.read(request, most)
        try:
            body = json.loads(data, parse_float=number)
        except (ValueError, RecursionError):
            raise ValueError("body: expected a JSON object, got invalid JSON") from None
        if not isinstance(body, dict):
            raise ValueError(f"body: expected a JSON object, got {type(body).__name__}")
        return body


def _declared_length(request: Request, limit: int, most: int | None) -> int:
    """Return a request's Content-Length, or 0 if it has none. Raise `Refusal` if it exceeds `limit`."""
    length = request.headers.get("content-length", "")
    if not length.isdigit():
        return 0
    if len(length) > 15 or int(length) > limit:
        raise _too_large(limit, most)
    return int(length)


def _too_large(limit: int, most: int | None) -> Refusal:
    if limit == most:
        message = f"the request body exceeds {limit:,} bytes, the limit for requests that carry no job data."
        return Refusal("too_large", message)
    return Refusal(
        "too_large",
        f"the request body exceeds the limit of {limit:,} bytes (lakeshore serve --max-body). Write large "
        "data to a file or to external storage, and send its key instead.",
    )
