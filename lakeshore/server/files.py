"""The routes for files, which are accessed through signed URLs, and for stored code.

A signed URL specifies one file, an operation (read or write), a maximum size and an expiry time. Anyone who
has the URL can perform that operation without a token.
"""

from __future__ import annotations

import base64
import binascii
import contextlib
import functools
import hashlib
import hmac
import json
import logging
import re
import time
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, Any, Final

from starlette.requests import Request
from starlette.responses import Response, StreamingResponse

from lakeshore.base.locks import Lock
from lakeshore.errors import ClaimLost, DispatchError, LakeshoreError, PlaneUnavailable
from lakeshore.keys import check_prefix
from lakeshore.planes.blobs import FULL
from lakeshore.planes.contract import check_name, check_whole
from lakeshore.planes.files import JOBS, job_key, job_of
from lakeshore.planes.protocol import (
    FILE,
    FILE_PATH,
    FOLDER,
    LOOKUP,
    OBJECT_BYTES,
    PART_LIMIT,
    PRESIGN,
    REGISTER,
    digest_header,
    read_content_range,
    read_digest,
    read_range,
)
from lakeshore.server import access, blobs
from lakeshore.server.blobs import (
    UPLOAD_SECONDS,
    BlobStore,
    FileRecord,
    FileStore,
    ObjectKey,
    blob_store_at,
    hash_names,
    wrong_digest,
)
from lakeshore.server.context import PRODUCERS, Call, Routes, ServerContext, serves
from lakeshore.server.fields import Field, Fields, choice, flag, invocation_id, text, whole
from lakeshore.server.file_backups import FileNotes, restore_files, restored_blobs, take_place
from lakeshore.server.http import JSON, PROTOCOL, Refusal, in_json
from lakeshore.server.namespaces import SystemStore
from lakeshore.server.openapi import ANY_MAP, BYTES, ERRORS, ApiRoute, Operation, error_response
from lakeshore.shipping.git_trees.git import clean_url
from lakeshore.states import State

KEY_BYTES: Final = 1024
_log = logging.getLogger("lakeshore.server")
_URL_SECONDS: Final = 900.0
_LONGEST_URL_SECONDS: Final = 3600.0
"""The maximum lifetime of a URL. Longer requested lifetimes are reduced to this."""
_EXPIRES_IN_LIMIT: Final = 86400.0
LINE_BYTES: Final = 2048
"""The maximum size of a string in a stored-code record."""
_SUBMODULES_BYTES: Final = 64 * 1024
_ENTITY_TAG: Final = re.compile(r'(?:W/)?"[^"]*"|[^\s,]+')
_SWEEP_SECONDS: Final = 6 * 3600.0
"""How long a sweep may take."""
_SLOWEST_STORAGE: Final = 1024 * 1024
"""The minimum transfer rate expected of a storage, in bytes per second."""
_BUFFER_BYTES: Final = 256 * 1024
"""How much of an upload is held in memory."""


def _check_size(value: int, name: str) -> int:
    if check_whole(value, name, 0) > OBJECT_BYTES:
        raise Refusal("too_large", f"{name}: expected at most {OBJECT_BYTES:,} bytes, got {value:,}.")
    return value


def _check_expiry(value: float, name: str) -> float:
    if not 0 < value <= _EXPIRES_IN_LIMIT:
        raise ValueError(
            f"{name}: expected a number of seconds > 0 and at most {_EXPIRES_IN_LIMIT:g}, got {value:g}"
        )
    return float(value)


def _check_key(key: str, name: str) -> str:
    """Validate a key and normalize it as `run.write` does."""
    if len(key.encode("utf-8", "surrogatepass")) > KEY_BYTES:
        raise ValueError(f"{name}: the value is longer than {KEY_BYTES} bytes")
    if not key:
        raise ValueError(f"{name}: the value is empty")
    try:
        return check_prefix(key)
    except LakeshoreError as exc:
        raise ValueError(str(exc).replace("prefix", name, 1)) from None


def _check_line(value: str, name: str) -> str:
    if not value or len(value.encode("utf-8", "surrogatepass")) > LINE_BYTES or not value.isprintable():
        raise ValueError(f"{name}: expected a printable string of 1 to {LINE_BYTES} bytes")
    return value


def _check_remote(value: str, name: str) -> str:
    remote = clean_url(_check_line(value, name))
    if not remote:
        raise ValueError(f"{name}: expected the URL or name of a repository")
    return remote


def _check_submodules(value: Any, name: str) -> Any:
    if len(json.dumps(value)) > _SUBMODULES_BYTES:
        raise ValueError(f"{name}: expected at most {_SUBMODULES_BYTES:,} bytes of JSON")
    return value


_KEY_SCHEMA: Final = {
    "type": "string",
    "description": (
        f"A relative path that stays inside its root: at most {KEY_BYTES:,} bytes of UTF-8, and 255 bytes "
        "per segment."
    ),
    "format": "key",
    "minLength": 1,
    "maxLength": KEY_BYTES,
    "pattern": r"^(?![A-Za-z]:)[^/\\\u0000]{1,255}(?:/[^/\\\u0000]{0,255}){0,254}$",
}
_LINE_SCHEMA: Final = {
    "type": "string",
    "description": f"1 to {LINE_BYTES:,} bytes of printable UTF-8.",
    "format": "line",
    "minLength": 1,
    "maxLength": LINE_BYTES,
    "pattern": r"^[^\u0000-\u001f\u007f-\u00a0]+$",
}
_KEY: Final = Field((str,), _KEY_SCHEMA, _check_key)
_LINE: Final = Field((str,), _LINE_SCHEMA, _check_line)
_REMOTE: Final = Field((str,), _LINE_SCHEMA, _check_remote)
PRESIGN_FIELDS: Final = Fields(
    key=_KEY,
    operation=choice(("get", "put"), "Whether the file is read or written."),
    expiresIn=Field(
        (int, float),
        {
            "type": "number",
            "exclusiveMinimum": 0,
            "maximum": _EXPIRES_IN_LIMIT,
            "description": "The lifetime of the URL in seconds.",
        },
        _check_expiry,
        _URL_SECONDS,
    ),
    sizeBytes=Field(
        (int,), {"type": "integer", "minimum": 0, "maximum": OBJECT_BYTES}, _check_size, OBJECT_BYTES
    ),
    invocation_id=invocation_id(
        "The job that writes the file, whose claim must be current, or that reads its owner's file.",
        default=None,
    ),
    fence=whole("The fence of that claim.", default=None),
    worker_id=text("The worker that holds the claim.", default=None),
)
LOOKUP_FIELDS: Final = Fields(remote=_REMOTE, commit=_LINE)
REGISTER_FIELDS: Final = Fields(
    remote=_REMOTE,
    commit=_LINE,
    branch=replace(_LINE, default=None),
    backend=replace(_LINE, default="git"),
    archiveKey=_KEY,
    storageName=replace(_LINE, default="code"),
    sizeBytes=whole("The size of the archive in bytes.", 0, 2**63 - 1, default=0),
    submodules=Field((list, dict), {"type": ["array", "object"]}, _check_submodules, []),
    dirty=flag("Whether the working tree had uncommitted changes.", default=False),
)


_FILE_ERRORS: Final = {
    status: error_response(ERRORS[status]) for status in ("404", "408", "412", "416", "429", "507")
} | {
    "403": error_response("This server did not sign the URL, or the URL has expired."),
    "413": error_response("The file or part exceeds the size limit of the URL."),
}
_FILE_OPERATIONS: Final = {
    "GET": Operation(
        "Read a stored file.",
        {FILE: BYTES},
        headers=("Range", "If-Match", "If-None-Match", "If-Range"),
        public=True,
        responses=_FILE_ERRORS
        | {status: {"description": ERRORS[status]} for status in ("412", "416")}
        | {"304": {"description": "The file matches If-None-Match."}}
        | {"206": {"description": "The requested byte range.", "content": {FILE: {"schema": BYTES}}}},
    ),
    "PUT": Operation(
        "Store a file, or a part of one.",
        body_schema=BYTES,
        media=FILE,
        headers=("Content-Range", "Repr-Digest", "If-Match", "If-None-Match"),
        public=True,
        responses=_FILE_ERRORS
        | {"412": {"description": "The stored file does not match If-Match, or matches If-None-Match."}}
        | {
            "202": {
                "description": "The upload is incomplete. The Range header lists the bytes received.",
                "content": {JSON: {"schema": ANY_MAP}},
            }
        },
    ),
}


_ANSWERED: Final = "lakeshore.answered"
Claim = tuple[str, int, int | None]
"""A job id, the fence of its claim, and its row number (None in URLs signed by earlier versions)."""


class FileRoutes(Routes):
    """The handlers of the file routes."""

    def __init__(self, context: ServerContext) -> None:
        super().__init__(context)
        self._lock = Lock()
        self._opened: tuple[Signer, FileStore] | None = None
        self._restore()

    def _restore(self) -> None:
        """Put the files of a restored backup into the storage, before any request looks for them."""
        engine = self._context.engine
        is_restored = False
        with contextlib.suppress(DispatchError):  # each request reports an unavailable store itself
            is_restored = bool(restored_blobs(engine))
        if not is_restored:
            return
        try:
            restore_files(engine, self._open()[1].blobs)
        except (DispatchError, OSError) as exc:
            _log.error("the files of a restored backup stay in the store until the next start: %s", exc)

    def routes(self) -> list[ApiRoute]:
        """Return the routes, including that of the signed URLs, and have the server sweep the storage."""
        sweep = functools.partial(self._context.use_storage, self.sweep, more_seconds=_SWEEP_SECONDS)
        self._context.chores.append(sweep)
        return [*super().routes(), ApiRoute(FILE_PATH, self.serve, _FILE_OPERATIONS)]

    def _open(self) -> tuple[Signer, FileStore]:
        """Return the signer and file store, which all servers of the store share. Blocks on first use."""
        with self._lock:
            if self._opened is None:
                place = take_place(self._context.engine, self._context.options.storage)
                self._opened = (Signer(place.secret), FileStore(blob_store_at(place.location)))
            return self._opened

    def blobs(self, *, is_local_only: bool) -> BlobStore | None:
        """Return the storage, but with `is_local_only` no object store, which is slow and costly to list."""
        if is_local_only and "://" in (self._context.options.storage or ""):
            return None
        _, files = self._open()
        return files.blobs

    def sweep(self) -> None:
        """Remove the files of pruned jobs, and unreferenced content. Blocks."""
        _, files = self._open()
        for ns in self._context.namespaces():
            if unknown := FileNotes(self._context.plane(ns)).sweep(files):
                _log.warning(
                    "the storage has files of jobs that the database does not list (%d in namespace %r), "
                    "probably because a backup was restored. To delete them, run: lakeshore prune "
                    "--unknown-files",
                    len(unknown),
                    ns,
                )
        files.blobs.remove_broken_writes(UPLOAD_SECONDS)

    @serves(PRESIGN, body=PRESIGN_FIELDS, rule=access.IN_HANDLER, answers={JSON: ANY_MAP}, media=JSON)
    async def presign(self, call: Call) -> Response:
        """Sign a URL for one operation on one file."""
        body, headers, storage = call.body, call.request.headers, check_name(call.names["name"], "storage")
        key = body["key"]
        stored = ObjectKey(call.ns, storage, key)
        claim: Claim | None = None
        if body["operation"] == "put":
            is_of_job = storage == JOBS or body["invocation_id"] is not None
            if is_of_job and not await self._context.read(self._may_store_for_job, call):
                raise Refusal(
                    "forbidden",
                    f"cannot upload {key[:80]!r}: only a job's worker can store the files of that job. To "
                    "upload a file under a key of your own, use `lakeshore put`.",
                )
            if body["invocation_id"] is not None:
                if body["fence"] is None:
                    raise ValueError(
                        "fence: this field is required when invocation_id is given. Send the fence number "
                        "that you received when you claimed the job."
                    )
                claim = body["invocation_id"], body["fence"], None
                claim = await self._context.read(self._check_claim, stored, claim, body["worker_id"], call)
            if storage == JOBS:
                claim = await self._context.read(self._claim_for, call, key, claim)
        stored = await self._context.read(_key_for, call, stored)
        signer, _ = self._opened or await self._context.use_storage(self._open)
        until = time.time() + min(body["expiresIn"], _LONGEST_URL_SECONDS)
        token = "" if call.token is None else call.token.digest
        signed = signer.sign(Grant(stored, body["operation"], body["sizeBytes"], until, claim, token))
        # Set by a proxy that terminates TLS. A chain of proxies may produce a comma-separated list.
        scheme = headers.get("x-forwarded-proto", "").partition(",")[0].strip().lower()
        if scheme not in ("http", "https"):
            scheme = call.request.scope["scheme"]
        return in_json({"url": f"{scheme}://{headers['host']}/v1/files/{signed}", "expiresAt": until})

    def _may_store_for_job(self, call: Call) -> bool:
        """Return False for a member, unless their own worker has claimed their job. Blocks."""
        id, fence = call.body["invocation_id"], call.body["fence"]
        if access.may_change(call.token, None):
            return True
        row = None if id is None or fence is None else call.plane.row_of(id)
        is_own = row is not None and call.plane.owners_of([id]).get(id) == call.user
        return is_own and row is not None and self._context.is_maker(call.token, row, fence)

    def _claim_for(self, call: Call, key: str, claim: Claim | None) -> Claim | None:
        """Return the claim for writing a key in `JOBS`, which must belong to the key's job. Blocks.

        A client that specifies no claim writes under the claim made with its token. An admin needs no claim.
        """
        if claim is not None:
            if not key.startswith(job_key(claim[0], "")):
                raise Refusal("forbidden", f"key {key[:80]!r} does not belong to job {claim[0]!r}.")
            return claim
        if call.token is None or call.token.role == "admin":
            return None
        id = job_of(key)
        holder = None if id is None else call.plane.holder(id)
        if id is None or holder is None:
            raise Refusal(
                "forbidden",
                f"cannot upload {key[:80]!r}: the storage area {JOBS!r} only accepts the files of running "
                "jobs, and this key does not belong to a running job. Choose another storage area.",
            )
        return self._check_claim(ObjectKey(call.ns, JOBS, key), (id, holder.fence, holder.row), None, call)

    def _check_claim(
        self, key: ObjectKey, claim: Claim, worker: str | None = None, call: Call | None = None
    ) -> Claim:
        """Return a claim with its row, or raise `ClaimLost` if it is stale or not the caller's. Blocks."""
        id, fence, row = claim
        plane = self._context.plane(key.ns)
        holder = plane.holder(id)
        # An owner has no other way to get the checkpoint of a job that they have cancelled.
        is_cancelled = holder is not None and holder.state == State.CANCELLED
        may_finish = is_cancelled and key.storage == JOBS and plane.owners_of([id]).get(id) is not None
        if (
            holder is None
            or (holder.state != State.RUNNING and not may_finish)
            or holder.fence != fence
            or row not in (None, holder.row)
            or worker not in (None, holder.worker_id)
            or (call is not None and not self._context.is_maker(call.token, holder.row, fence))
        ):
            now = (
                "the job was deleted"
                if holder is None
                else f"the job is {holder.state} with fence {holder.fence}"
            )
            if holder is not None and row not in (None, holder.row):
                now = "another job has reused the id"
            raise ClaimLost(
                f"the file was not stored, because job {id!r} is not assigned to this client. Stop sending "
                f"data for this job. (The upload was sent with fence {fence}, but {now}.)"
            )
        return id, fence, holder.row

    async def serve(self, request: Request) -> Response:
        """Read or write the file that a signed URL names."""
        try:
            signer, files = self._opened or await self._context.use_storage(self._open)
            grant = signer.read(request.path_params["signed"], time.time())
            request.scope["lakeshore.ns"] = grant.key.ns
            if grant.token:
                request.scope["lakeshore.token"] = grant.token[:12]
            await self._context.read(self._check_token, grant)
            operation = "put" if request.method == "PUT" else "get"
            if grant.operation != operation:
                message = (
                    f"the URL was signed for {grant.operation} requests. Request a new presigned URL for "
                    f"{operation}."
                )
                raise Refusal("forbidden", message)
            return await (self._put if operation == "put" else self._get)(request, files, grant)
        except OSError as exc:
            if exc.errno not in FULL:
                raise
            _log.error("storage: could not store a file (%s). Free space, or prune old jobs.", exc.strerror)
            message = (
                f"the control plane's storage is full ({exc.strerror}), so the file was not stored. Free "
                "space on the server or prune old jobs, then retry."
            )
            raise Refusal("storage_full", message) from None
        finally:
            request.scope[_ANSWERED] = True
            self._context.bodies.release(request)

    def _check_token(self, grant: Grant) -> None:
        """Raise `Refusal` unless the token that requested the URL is still valid. Blocks."""
        tokens, token = self._context.tokens, grant.token
        valid = (tokens.cached(token) or tokens.get(token)) if token else None
        if self._context.options.auth and valid is None:
            raise Refusal(
                "forbidden",
                "this presigned URL was requested with a token that is now revoked or expired. Request a "
                "new URL with a valid token.",
            )
        if grant.key.storage == JOBS:  # the job may no longer be shared
            self._context.readable(grant.key.ns, valid).check_readable(grant.key.name.partition("/")[0])

    def _check_grant(self, request: Request, grant: Grant) -> None:
        """Raise unless the file may still be written: the token is valid and the claim is current. Blocks."""
        id = job_of(grant.key.name) if grant.key.storage == JOBS else None
        if id is not None:  # this comes first, because it may have to wait for other writers
            with contextlib.suppress(PlaneUnavailable):  # the next sweep adds the note
                FileNotes(self._context.plane(grant.key.ns)).add(id)
        if _ANSWERED in request.scope:  # the storage timed out, and a newer file may have been stored since
            raise PlaneUnavailable("the request ended before the file was stored. Retry the upload.")
        self._check_token(grant)
        if grant.claim is not None:
            self._check_claim(grant.key, grant.claim)

    async def _get(self, request: Request, files: FileStore, grant: Grant) -> Response:
        key = grant.key
        use_storage = self._context.use_storage
        record = await use_storage(files.find, key)
        if record is None and blobs.owner_of(key) is not None:
            key = blobs.common(key)
            record = await use_storage(files.find, key)
        if record is None:
            raise Refusal("not_found", f"file {key.name!r} not found in storage {key.storage!r}.")
        headers = {
            **PROTOCOL,
            "Content-Type": record.media,
            "ETag": f'"{record.digest}"',
            "Repr-Digest": digest_header(record.digest),
            "Accept-Ranges": "bytes",
            "Cache-Control": "private, no-store",
            # A user's file is served from this origin, and must never execute in it.
            "Content-Disposition": "attachment",
            "Content-Security-Policy": "sandbox; default-src 'none'",
            "X-Content-Type-Options": "nosniff",
        }
        # RFC 9110, 13.2.2: If-Match first, then If-None-Match, then If-Range.
        if not _names(request, "if-match", record.digest, default=True):
            return Response(status_code=412, headers=headers)
        if _names(request, "if-none-match", record.digest, default=False, weakly=True):
            return Response(status_code=304, headers=headers)
        first, size, status = 0, record.size, 200
        range = read_range(request.headers.get("range"))
        # RFC 9110, 13.1.5: send the whole file if If-Range has another ETag, or a date (none is ever sent).
        if range is not None and request.headers.get("if-range", headers["ETag"]).strip() == headers["ETag"]:
            first = range[0]
            if first >= record.size:
                headers["Content-Range"] = f"bytes */{record.size}"
                return Response(status_code=416, headers=headers)
            last = record.size - 1 if range[1] is None else min(range[1], record.size - 1)
            size, status = last - first + 1, 206
            headers["Content-Range"] = f"bytes {first}-{last}/{record.size}"
        headers["Content-Length"] = str(size)
        if request.method == "HEAD":
            return Response(status_code=status, headers=headers)
        parts = files.blobs.parts(key.content(record.digest), first, size)
        try:
            part = await use_storage(next, parts, b"")
        except FileNotFoundError:
            if await use_storage(files.find, key) == record:
                raise Refusal(
                    "not_found", f"the storage has lost the content of file {key.name!r}."
                ) from None
            raise PlaneUnavailable(
                f"file {key.name!r} was replaced while it was being read. Retry the download."
            ) from None

        async def body(part: bytes) -> AsyncIterator[bytes]:
            while part:
                yield part
                part = await use_storage(next, parts, b"")

        return StreamingResponse(body(part), status, headers)

    async def _put(self, request: Request, files: FileStore, grant: Grant) -> Response:
        headers, use_storage = request.headers, self._context.use_storage
        key = grant.key if grant.claim is None else replace(grant.key, writer=grant.claim[0])
        check = functools.partial(self._check_grant, request, grant)
        await self._context.read(check)
        if "if-match" in headers or "if-none-match" in headers:  # RFC 9110, 13.1: check before any write
            record = await use_storage(files.find, key)
            if record is None:
                is_met = "if-match" not in headers
            else:
                is_met = _names(request, "if-match", record.digest, default=True) and not _names(
                    request, "if-none-match", record.digest, default=False, weakly=True
                )
            if not is_met:
                return Response(status_code=412, headers=PROTOCOL)
        digest = read_digest(headers.get("repr-digest"))
        media = headers.get("content-type", FILE).partition(";")[0].strip().lower()
        media = media if media in (FILE, FOLDER) else FILE
        if "content-range" not in headers:
            length = headers.get("content-length", "")
            if length.isdigit() and int(length[:20]) > grant.limit:
                raise _too_large(grant.limit)
            async with self._scratch(files) as (path, file):
                size, actual = await self._receive(request, file, grant.limit)
                if digest not in (None, actual):
                    raise Refusal("bad_digest", wrong_digest(actual, str(digest)))
                publish = functools.partial(files.publish, key, path, size, actual, media, check)
                return _stored(key, await use_storage(publish, more_seconds=size / _SLOWEST_STORAGE))
        part, total = read_content_range(headers["content-range"])
        if total > grant.limit:
            raise _too_large(grant.limit)
        if digest is None:
            raise ValueError(
                "Repr-Digest: the header is missing. It is required to identify a file that is uploaded in "
                "parts."
            )
        if part is not None:
            size = part[1] - part[0] + 1
            if size > PART_LIMIT:
                raise Refusal("too_large", f"expected a part of at most {PART_LIMIT:,} bytes, got {size:,}.")
            async with self._scratch(files) as (path, file):
                received, _ = await self._receive(request, file, size)
                if received != size:
                    raise ValueError(f"body: expected {size:,} bytes, got {received:,}. Send the part again.")
                add_part = functools.partial(files.add_part, key, path, part[0], size, total, digest)
                await use_storage(add_part, more_seconds=size / _SLOWEST_STORAGE)
        seconds = total / _SLOWEST_STORAGE
        record = await use_storage(files.link, key, total, digest, media, check, more_seconds=seconds)
        if record is None:  # otherwise the upload has already finished, and its response was lost
            received = await use_storage(files.received, key, total, digest)
            if received < total:
                range = {"Range": f"bytes=0-{received - 1}"} if received else {}
                return in_json({"receivedBytes": received, "totalBytes": total}, 202, range)
            finish = functools.partial(files.finish, key, total, digest, media, check)
            return _stored(key, await use_storage(finish, more_seconds=2 * seconds))
        return _stored(key, record)

    @contextlib.asynccontextmanager
    async def _scratch(self, files: FileStore) -> AsyncIterator[tuple[Path, IO[bytes]]]:
        """Yield a scratch file and its path. The file is removed after the block unless it was stored."""
        stack = contextlib.ExitStack()

        def create() -> tuple[Path, IO[bytes]]:
            path = stack.enter_context(files.blobs.scratch())
            return path, stack.enter_context(path.open("wb"))

        created = await self._context.use_storage(create)
        try:
            yield created
        finally:
            await self._context.use_storage(stack.close)

    async def _receive(self, request: Request, file: IO[bytes], limit: int) -> tuple[int, str]:
        """Write the request body to a file, close the file, and return its size and SHA-256.

        Raises
        ------
        Refusal
            If the body exceeds the limit or arrives too slowly.
        """
        sha256, size, buffer = hashlib.sha256(), 0, bytearray()
        self._context.bodies.hold(request, _BUFFER_BYTES)
        async for part in self._context.bodies.parts(request, limit, lambda: _too_large(limit)):
            size += len(part)
            buffer += part
            if len(buffer) >= _BUFFER_BYTES:
                await self._context.use_storage(_write, file, sha256, bytes(buffer))
                buffer.clear()
        await self._context.use_storage(_write, file, sha256, bytes(buffer), True)
        return size, sha256.hexdigest()


def _key_for(call: Call, key: ObjectKey) -> ObjectKey:
    """Return the file that a request means by a key, or raise `Refusal` if it is private. Blocks."""
    if key.storage == JOBS:
        id = key.name.partition("/")[0]
        call.plane.check_readable(id)
        # The files of a deleted job may remain for a while, and no row says whose they were.
        is_gone = not access.may_change(call.token, None) and call.plane.row_of(id) is None
        return blobs.owned(key, call.user) if is_gone else key
    id = call.body["invocation_id"]
    # A job reads its owner's keys. Sharing it shares none of the others.
    if id is None or (call.token is not None and call.token.role == "producer"):
        return blobs.owned(key, call.user)
    return blobs.owned(key, call.plane.owners_of([id]).get(id))


def _names(request: Request, header: str, digest: str, *, default: bool, weakly: bool = False) -> bool:
    """Return whether a header's entity tags (RFC 9110, 8.8.3) match a digest, or `default` if it has none.

    Parameters
    ----------
    weakly : bool
        Whether a weak tag (``W/"..."``), which does not guarantee identical bytes, may match.
    """
    values = request.headers.getlist(header)
    tags = _ENTITY_TAG.findall(",".join(values))
    wanted = {"*", digest, f'"{digest}"'} | ({f'W/"{digest}"'} if weakly else set())
    return not wanted.isdisjoint(tags) if tags else default


def _write(file: IO[bytes], sha256: Any, data: bytes, is_last: bool = False) -> None:
    sha256.update(data)
    file.write(data)
    if is_last:
        file.close()


def _stored(key: ObjectKey, record: FileRecord) -> Response:
    body = {"key": key.name, "sizeBytes": record.size, "digest": f"sha256:{record.digest}"}
    return in_json(body, 200, {"Repr-Digest": digest_header(record.digest), "ETag": f'"{record.digest}"'})


def _too_large(limit: int) -> Refusal:
    return Refusal(
        "too_large", f"the file exceeds the limit of {limit:,} bytes that the presigned URL allows."
    )


@dataclass(frozen=True, slots=True)
class Grant:
    """What a signed URL allows: one operation on one file, up to a size, until a time (Unix seconds).

    A grant is valid only while the `token` that requested it (a digest, or "" for none) is valid and the
    `claim` is current. A worker that has lost its job thus cannot overwrite the next attempt's files.
    """

    key: ObjectKey
    operation: str
    limit: int
    until: float
    claim: Claim | None = None
    token: str = ""


class Signer:
    """Encodes grants as signed URL path segments, and verifies them."""

    def __init__(self, secret: bytes) -> None:
        self._secret = secret

    def sign(self, grant: Grant) -> str:
        """Return the segment for a grant."""
        key = grant.key
        fields = [key.ns, key.storage, key.name, grant.operation, grant.limit, grant.until, grant.token]
        body = json.dumps([*fields, *(grant.claim or ())], separators=(",", ":")).encode()
        return ".".join(
            base64.urlsafe_b64encode(data).rstrip(b"=").decode() for data in (body, self._mac(body))
        )

    def read(self, signed: str, now: float) -> Grant:
        """Verify a segment and return its grant.

        Raises
        ------
        Refusal
            If this server did not sign the segment, or the grant has expired.
        """
        try:
            body, mac = (
                base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
                for text in signed.split(".")
            )
        except (binascii.Error, ValueError):
            body, mac = b"", b""
        if not hmac.compare_digest(self._mac(body), mac):
            raise Refusal("forbidden", "this server did not sign the URL. Request a new presigned URL.")
        ns, storage, key, operation, limit, until, token, *claim = json.loads(body)
        if now > until:
            raise Refusal("forbidden", "the URL has expired. Request a new presigned URL.")
        held = (claim[0], claim[1], claim[2] if len(claim) > 2 else None) if claim else None
        return Grant(ObjectKey(ns, storage, key), operation, limit, until, held, token)

    def _mac(self, body: bytes) -> bytes:
        return hmac.digest(self._secret, b"lakeshore file url 2\0" + body, "sha256")


def _code_id(ns: str, fields: Mapping[str, Any], owner: str | None) -> str:
    names = [ns, fields["remote"], fields["commit"]]
    if owner is not None:
        names.append(owner)
    return f"code-{hash_names(*names)}"


class CodeRoutes(Routes):
    """The handlers for stored code. The store has one record per owner, remote and commit."""

    def __init__(self, context: ServerContext) -> None:
        super().__init__(context)
        self._rows = SystemStore(context.engine)

    @serves(LOOKUP, query=LOOKUP_FIELDS, rule=access.READS, answers={JSON: ANY_MAP})
    async def lookup(self, call: Call) -> Response:
        """Find the stored code of a commit."""
        row = await self._context.read(self._find, _code_id(call.ns, call.query, call.user))
        if row is None and call.user is not None:
            row = await self._context.read(self._find, _code_id(call.ns, call.query, None))
        if row is None:
            raise Refusal(
                "not_found",
                "no code is stored for this Git remote and commit. Register the code first with "
                f"{REGISTER.method} {REGISTER.template}.",
            )
        return in_json(row)

    @serves(
        REGISTER, PRODUCERS, body=REGISTER_FIELDS, rule=access.IN_HANDLER, answers={JSON: ANY_MAP}, media=JSON
    )
    async def register(self, call: Call) -> Response:
        """Register stored code, replacing any earlier record of the same remote and commit."""
        await self._context.write(self._store, _code_id(call.ns, call.body, call.user), call.body)
        return in_json(call.body)

    def _find(self, id: str) -> dict[str, Any] | None:
        """Return the newest record. Updates are journal frames, because an envelope cannot change."""
        data = self._rows.last_frame(id) or self._rows.envelope(id)
        row: dict[str, Any] | None = None if data is None else json.loads(data)
        return row

    def _store(self, id: str, row: dict[str, Any]) -> None:
        data, stored = json.dumps(row).encode(), self._find(id)
        if stored is None:
            self._rows.submit("code-repos", data, id=id, key=id)
            stored = self._find(id)  # another server may have been first
        if stored != row:
            self._rows.journal_append(id, None, data)
            self._rows.journal_trim(id, keep_last=1)
