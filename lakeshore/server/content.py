"""The routes for content: large data that is stored once per namespace and transferred in chunks."""

from __future__ import annotations

import asyncio
from typing import Any, Final

from lakeshore.base.text import size
from lakeshore.errors import DispatchError
from lakeshore.planes import protocol
from lakeshore.planes.content.folder import PIECE_BYTES
from lakeshore.planes.content.store import StorageError, Use
from lakeshore.server import access
from lakeshore.server.context import PRODUCERS, Call, Routes, serves
from lakeshore.server.fields import Field, Fields, choice, data, flag, name, nested, several, whole
from lakeshore.server.http import Refusal
from lakeshore.server.openapi import content_of
from lakeshore.wire import content

_MOST_NAMES: Final = 100_000
_NAME: Final = Field(
    (str,),
    {
        "type": "string",
        "pattern": f"^{content.NAME.pattern}$",
        "description": "The BLAKE3 digest in hexadecimal, a hyphen, and the size in bytes.",
    },
    lambda value, _: content.check_name(value),
)
_START: Final = whole("The byte offset of the chunk.", 0, 2**63 - 1)
USE: Final = Fields(
    kind=choice(
        ("upload", "job", "checkpoint"),
        "What uses the content: an upload for a job that is being submitted, a job, or a checkpoint.",
    ),
    owner=name("The job id or, for an upload, an id chosen by the submitter."),
    worker_id=name("The worker that holds the job's claim.", default=None),
    fence=whole("The fence of that claim.", 0, 2**63 - 1, default=None),
    names=several(
        _NAME,
        "The content to hold. In a release request, the content to keep holding.",
        maximum=_MOST_NAMES,
        default=[],
    ),
)
WRITE: Final = Fields(name=_NAME, start=_START, bytes=data("The chunk."))
READ: Final = Fields(name=_NAME, start=_START)
CHECK: Final = Fields(name=_NAME)
_RECEIVED: Final = content_of(received=whole(default=None))
_BY_DIGEST: Final = access.IN_HANDLER
"""Content has no owner. Its name is its digest, so no request can change content that is complete."""


class ContentRoutes(Routes):
    """The handlers of the content routes. Each sees only the content of the caller's namespace."""

    @serves(protocol.CONTENT, rule=access.READS, answers=content_of(limit=whole(), put_limit=whole()))
    async def limit(self, call: Call) -> dict[str, Any]:
        """Return the maximum size in bytes of the content of one job, value or checkpoint, and of one PUT."""
        options = self._context.options
        return {"limit": options.content_limit, "put_limit": options.body_limit}

    @serves(
        protocol.CONTENT_HOLD,
        rule=access.IN_HANDLER,
        body=USE,
        answers=content_of(missing=nested(Fields())),
        payload=True,
    )
    async def hold(self, call: Call) -> dict[str, Any]:
        """Protect content from pruning, and return the bytes received so far for each incomplete item."""
        names, limit = set(call.body["names"]), self._context.options.content_limit
        if (total := sum(map(content.size_of, names))) > limit:
            raise DispatchError(
                f"the data is {size(total)}, which exceeds this server's limit of {size(limit)}. Raise the "
                "limit with lakeshore serve --max-content, or have the job read the data from a file.",
            )
        use = await self._context.read(self._use, call)
        return {"missing": await self._context.write(call.plane.content_store.hold, use, names)}

    @serves(protocol.CONTENT_RELEASE, rule=access.IN_HANDLER, body=USE, payload=True)
    async def release(self, call: Call) -> dict[str, Any]:
        """Release content, and delete the items that nothing else uses."""
        use = await self._context.read(self._use, call)
        await self._in_storage(0, call.plane.content_store.release, use, call.body["names"])
        return {"ok": True}

    def _use(self, call: Call) -> Use:
        kind, owner = call.body["kind"], call.body["owner"]
        if kind == "upload":
            self._context.allowed(call.token, call.ns, PRODUCERS)
            # The id is the client's choice, so it must not be able to name the upload of another user.
            return Use(kind, owner if call.user is None else f"{owner}/{call.user}")
        _, worker, fence = self._context.claim_of(call, owner, "content")
        return Use(kind, owner, worker, fence)

    @serves(protocol.CONTENT_WRITE, rule=_BY_DIGEST, body=WRITE, answers=_RECEIVED, payload=True)
    async def write(self, call: Call) -> dict[str, Any]:
        """Append the next chunk to held content; `received` is null once the content is complete."""
        return {
            "received": await self._write(call, call.body["name"], call.body["start"], call.body["bytes"])
        }

    @serves(
        protocol.CONTENT_PUT,
        rule=_BY_DIGEST,
        query=READ,
        answers=_RECEIVED,
        payload=True,
        media=protocol.FILE,
    )
    async def put(self, call: Call) -> dict[str, Any]:
        """Append the body to held content; `received` is null once the content is complete."""
        its_name = call.query["name"]
        start = call.query["start"]
        writing: asyncio.Task[int | None] | None = None
        try:
            # Each piece is written while the next one arrives. One that the store has already is ignored.
            async for piece in self._context.bodies.pieces(call.request, PIECE_BYTES):
                if writing is not None:
                    await writing
                writing = asyncio.create_task(self._write(call, its_name, start, piece))
                start += len(piece)
            assert writing is not None
            return {"received": await writing}
        finally:
            if writing is not None:
                await asyncio.gather(writing, return_exceptions=True)

    async def _write(self, call: Call, its_name: str, start: int, piece: bytes) -> int | None:
        write = call.plane.content_store.write
        received: int | None = await self._in_storage(
            content.size_of(its_name), write, its_name, start, piece
        )
        return received

    @serves(protocol.CONTENT_READ, rule=access.READS, body=READ, answers=content_of(bytes=data()))
    async def read(self, call: Call) -> dict[str, Any]:
        """Return a chunk of content, up to 4 MiB."""
        await self._context.read(call.plane.check_content, call.body["name"])
        read = call.plane.content_store.read
        start = min(call.body["start"], content.size_of(call.body["name"]))
        return {"bytes": await self._in_storage(0, read, call.body["name"], start)}

    @serves(protocol.CONTENT_CHECK, rule=_BY_DIGEST, body=CHECK, answers=content_of(sound=flag()))
    async def check(self, call: Call) -> dict[str, Any]:
        """Verify content against its digest, and delete it if it is damaged."""
        its_name = call.body["name"]
        return {
            "sound": await self._in_storage(
                content.size_of(its_name), call.plane.content_store.check, its_name
            )
        }

    async def _in_storage(self, n_bytes: int, verb: Any, *args: Any) -> Any:
        """Run a method that may hash `n_bytes` bytes in a storage thread, so that it delays no job."""
        try:
            return await self._context.use_storage(verb, *args, more_seconds=n_bytes / protocol.SLOWEST_CHECK)
        except StorageError as error:
            reason = getattr(error.__cause__, "strerror", None) or "its storage is unusable"
            message = (
                f"the control plane cannot store large data ({reason}). Free disk space on the server, or "
                "prune old jobs."
            )
            raise Refusal("storage_full", message) from None
