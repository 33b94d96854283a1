"""`ServerContext`, the state that the routes of one server share.

`ServerContext.route` builds a route that authorizes the caller, reads the declared fields, and turns errors
into responses. A server's only state is its open requests, so many servers can share one store.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import logging
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, TypeVar
from urllib.parse import unquote_to_bytes

from starlette.requests import Request
from starlette.responses import Response

from lakeshore.base.caching import remember
from lakeshore.errors import ClaimLost, DispatchError, PlaneUnavailable
from lakeshore.planes import protocol
from lakeshore.planes.contract import Claimed, check_name
from lakeshore.planes.deadline import in_thread
from lakeshore.planes.protocol import BODY_LIMIT, MSGPACK, SMALL_LIMIT
from lakeshore.planes.store.jobs import Store
from lakeshore.server.commits import GroupCommit
from lakeshore.server.fields import Fields, Schema, flag
from lakeshore.server.http import JSON, JSON_BYTES, Bodies, Refusal
from lakeshore.server.namespaces import (
    NO_TOKEN,
    Holder,
    LeaseGrace,
    NamespaceStore,
    Presence,
    RequestMetadata,
)
from lakeshore.server.openapi import BYTES, ApiRoute, Operation, content_of
from lakeshore.server.options import Options
from lakeshore.server.privacy import ProducerStore
from lakeshore.server.tokens import EVERYWHERE, Token, Tokens, digest
from lakeshore.server.waiters import Waiter, Waiters
from lakeshore.states import State

T = TypeVar("T")
_log = logging.getLogger("lakeshore.server")
_NO_FIELDS: Final = Fields()
_OK: Final = content_of(ok=flag())
EVERYONE: Final = frozenset({"producer", "worker", "admin"})
PRODUCERS: Final = frozenset({"producer", "admin"})
WORKERS: Final = frozenset({"worker", "admin"})
ADMINS: Final = frozenset({"admin"})
_WRITERS: Final = 4
_READERS: Final = 6
_STORAGE_THREADS: Final = 16
_STORAGE_SECONDS: Final = 25.0
"""Shorter than the client's 30 s timeout, so that the client receives the reason for the failure."""
_END_SECONDS: Final = 3.0
"""How long a stopping server waits for store calls. After that, the store is closed even if they hang."""
_CACHED_NAMESPACES: Final = 1000
REJOIN_SECONDS: Final = 15.0
"""How long workers have after an outage to renew their leases, before others may claim their jobs."""
_FORGET_SECONDS: Final = 30 * 86400.0
_FORGET_FIRST: Final = 600.0
"""The first cleanup runs early, so that a server that is restarted daily also removes old rows."""
_FORGET_EVERY: Final = 6 * 3600.0
_DUE_SECONDS: Final = 5.0
"""The maximum interval between checks of the schedules, since another process may have added one."""
_LEAST_PAUSE: Final = 0.05
_MOVED_SECONDS: Final = 1.0
"""How often to check whether the store was moved, and to record the time that the server has been up."""


@dataclass(slots=True)
class Call:
    """A validated request, with its token (None if `auth` is off) and the `plane` that this token reads.

    `names` are the decoded path parameters other than the namespace. `query` and `body` are the declared
    fields of the URL and the body. `sent` is the whole body.
    """

    request: Request
    token: Token | None
    ns: str
    plane: NamespaceStore
    names: dict[str, str] = field(default_factory=dict)
    query: dict[str, Any] = field(default_factory=dict)
    body: dict[str, Any] = field(default_factory=dict)
    sent: Mapping[str, Any] = field(default_factory=dict)

    @property
    def user(self) -> str | None:
        """The user of a personal token."""
        return None if self.token is None else self.token.user


@dataclass(frozen=True, slots=True, eq=False)
class Rule:
    """The limit of one route for members; see `server/access.py`. `check` raises `Refusal`, and may block."""

    check: Callable[[Call], None] | None = None


Handler = Callable[[Call], Awaitable[Mapping[str, Any] | Response]]
OlderHandler = Callable[["ServerContext", Call, Handler], Awaitable[Mapping[str, Any] | Response]]


class ServerContext:
    """The state of one server. The caller opens and closes the store."""

    def __init__(self, engine: Store, options: Options) -> None:
        self.engine, self.options = engine, options
        self.ns = engine._ns
        self.tokens, self.notes = Tokens(engine), RequestMetadata(engine)
        self.waiters = Waiters(engine, self.read)
        self.commits = GroupCommit(engine, self.write)
        self.bodies = Bodies(options, self._decode_in_thread)
        self.moved: str | None = None
        self.started_at = time.time()
        self.workers_root: Path | None = None
        """The root directory of an agent's workers. Users run no commands there, so the server prunes it."""
        self.chores: list[Callable[[], Awaitable[object]]] = [
            functools.partial(self.write, self.notes.forget, older_than=_FORGET_SECONDS)
        ]
        self._planes: dict[str, NamespaceStore] = {}
        self._readable: dict[tuple[str, str], NamespaceStore] = {}
        self.open_streams: Counter[str] = Counter()
        self._writers: ThreadPoolExecutor | None = None
        self._readers: ThreadPoolExecutor | None = None
        self._queriers: ThreadPoolExecutor | None = None
        self._decoders: ThreadPoolExecutor | None = None
        self._free_storage_threads = asyncio.Semaphore(_STORAGE_THREADS)
        self._was_unavailable, self._grace_lock, self._grace = True, asyncio.Lock(), LeaseGrace(engine)
        self._in_grace = False

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        """Run the store's thread pools and the background tasks, and observe commits, during the block."""
        self._writers = ThreadPoolExecutor(_WRITERS, "lakeshore-writes")
        self._readers = ThreadPoolExecutor(_READERS, "lakeshore-reads")
        self._queriers = ThreadPoolExecutor(1, "lakeshore-queries")
        # Not the loop's default executor, whose shutdown also needs a new thread (see below).
        self._decoders = ThreadPoolExecutor(thread_name_prefix="lakeshore-decode")
        self._free_storage_threads = asyncio.Semaphore(_STORAGE_THREADS)  # of this loop
        self.waiters.start()
        self._planes.clear()  # their commits are observed from now on
        self._readable.clear()
        self._was_unavailable = True
        with contextlib.suppress(PlaneUnavailable):  # retried before the next write
            await self._grant_grace()
        loops = (self._run_chores, self._watch_for_move, self._submit_due, self.waiters.check_regularly)
        tasks = [asyncio.create_task(each()) for each in loops]
        try:
            yield
        finally:
            for task in tasks:
                task.cancel()
                with contextlib.suppress(asyncio.CancelledError):
                    await task
            self.waiters.close()
            ending = threading.Thread(target=self._end_threads, name="lakeshore-end", daemon=True)
            # Python 3.12 cannot start a thread while it exits. It then joins the pools' threads itself.
            with contextlib.suppress(RuntimeError):
                ending.start()
                ending.join(_END_SECONDS)

    def _end_threads(self) -> None:
        for threads in (self._writers, self._readers, self._queriers, self._decoders):
            assert threads is not None
            threads.shutdown(wait=True)

    def drain(self) -> None:
        """Complete all polls and close all streams before a shutdown. Call this in the loop's thread."""
        self.waiters.wake_all(draining=True)

    @property
    def draining(self) -> bool:
        """Whether the server is shutting down."""
        return self.waiters.draining

    async def _run_chores(self) -> None:
        pause = _FORGET_FIRST
        while True:
            await asyncio.sleep(pause)
            pause = _FORGET_EVERY
            for chore in self.chores:
                try:
                    await chore()
                except (DispatchError, OSError, ValueError) as exc:  # the next run removes them
                    _log.warning(
                        "periodic cleanup could not remove old rows from the store (%s: %s)",
                        type(exc).__name__,
                        exc,
                    )

    async def _watch_for_move(self) -> None:
        """Detect that `lakeshore migrate` has closed the store, since reads would still return old rows."""
        while True:
            await asyncio.sleep(_MOVED_SECONDS)
            with contextlib.suppress(DispatchError):  # each request reports an unavailable store itself
                was, self.moved = self.moved, await self.read(self.plane(self.ns).moved)
                if was is None and self.moved is not None:
                    _log.error("%s", self.moved)
                if (was is None) is not (self.moved is None):
                    self.waiters.wake_all(draining=self.moved is not None)
                if self._in_grace and self.moved is None:
                    self._in_grace = await self.write(self._grace.served, _MOVED_SECONDS)

    async def _submit_due(self) -> None:
        """Submit the jobs of schedules that are due, and unblock jobs whose dependencies have finished."""
        engine = self.engine
        while True:
            pause = _DUE_SECONDS
            try:
                for ns, due_at in await self.read(engine._read, lambda tx: tx.rows("due_namespaces", {})):
                    seconds = due_at - engine._now()
                    if seconds <= 0:
                        seconds = await self.write(self.plane(ns).submit_due)
                    pause = min(pause, seconds)
            except DispatchError as exc:  # each request reports an unavailable store itself
                _log.debug("schedules are delayed: %s", exc)
            except Exception:  # noqa: BLE001 - for example, a time zone that this machine does not know
                _log.exception("could not submit the scheduled jobs that are due")
            await asyncio.sleep(max(_LEAST_PAUSE, pause))

    def plane(self, ns: str, presence: Presence | None = None, token: Token | None = None) -> NamespaceStore:
        """Return one namespace of the store. To claim jobs, pass the worker's `presence` and `token`."""
        if presence is not None:
            if token is None:
                return NamespaceStore(self.engine, ns, presence, NO_TOKEN)
            member = token.user if token.is_member else None
            return NamespaceStore(self.engine, ns, presence, token.digest, member)
        plane = self._planes.get(ns)
        if plane is None:
            plane = remember(self._planes, ns, NamespaceStore(self.engine, ns), most=_CACHED_NAMESPACES)
        return plane

    def readable(self, ns: str, token: Token | None) -> NamespaceStore:
        """Return a namespace as a token may read it. Admins and the shared workers read everything."""
        if token is None or token.role != "producer" or token.is_lent:
            return self.plane(ns)
        key = ns, token.digest
        plane = self._readable.get(key) or ProducerStore(self.plane(ns), token)
        return remember(self._readable, key, plane, most=_CACHED_NAMESPACES)

    def namespaces(self) -> list[str]:
        """Return the namespaces that have tokens, and the store's own."""
        of_tokens = {token.ns for token in self.tokens.list() if token.live} - {EVERYWHERE}
        return sorted(of_tokens | {self.ns} | set(self._planes))

    async def write(self, verb: Callable[..., T], *args: Any, **kwargs: Any) -> T:
        """Run a method that writes, in a thread."""
        if self._was_unavailable:
            await self._grant_grace()
        return await self._run(self._writers, verb, *args, **kwargs)

    async def read(self, verb: Callable[..., T], *args: Any, **kwargs: Any) -> T:
        """Run a read-only method in a separate thread pool, so that long writes do not delay it."""
        return await self._run(self._readers, verb, *args, **kwargs)

    async def read_repeatedly(self, verb: Callable[..., T], *args: Any) -> T:
        """Run an expensive, frequently repeated query in the one thread reserved for such queries."""
        return await self._run(self._queriers, verb, *args)

    async def _decode_in_thread(self, data: bytes) -> dict[str, Any]:
        """Decode a large msgpack body without blocking the event loop."""
        return await self._run(self._decoders, protocol.unpack, data)

    async def use_storage(self, verb: Callable[..., T], *args: Any, more_seconds: float = 0.0) -> T:
        """Run a method of the file storage in a thread, with at most 16 running at a time.

        A storage that hangs must block neither the job routes nor the exit of the process. The threads are
        therefore daemon threads, which an executor cannot provide.

        Parameters
        ----------
        more_seconds : float
            Seconds to allow in addition to the usual 25 s, for a large file.

        Raises
        ------
        PlaneUnavailable
            If the call times out or the server stops first. The call may still complete later.
        """
        loop, free = asyncio.get_running_loop(), self._free_storage_threads

        def release(_: object) -> None:
            with contextlib.suppress(RuntimeError):  # the server has stopped
                loop.call_soon_threadsafe(free.release)

        seconds = _STORAGE_SECONDS + more_seconds
        try:
            async with asyncio.timeout(seconds):
                await free.acquire()
                outcome = in_thread(functools.partial(verb, *args), "lakeshore-storage")
                outcome.add_done_callback(release)
                return await asyncio.wrap_future(outcome)
        except TimeoutError:
            raise PlaneUnavailable(
                f"the control plane's file storage did not respond within {seconds:.0f} s. Jobs that do not "
                "use files are unaffected. Retry the request. If the error persists, check the storage."
            ) from None
        except asyncio.CancelledError:
            raise PlaneUnavailable(
                "the server began shutting down before its file storage responded. Retry the request."
            ) from None

    async def _run(
        self, threads: ThreadPoolExecutor | None, verb: Callable[..., T], *args: Any, **kwargs: Any
    ) -> T:
        assert threads is not None
        call = functools.partial(verb, *args, **kwargs)
        try:
            return await asyncio.get_running_loop().run_in_executor(threads, call)
        except PlaneUnavailable:
            self._was_unavailable = True
            raise

    async def _grant_grace(self) -> None:
        """Grant running jobs a grace period after an outage of this server or of the store.

        Leases cannot be renewed during an outage, so the first claim would take jobs that are still running.
        """
        async with self._grace_lock:
            if self._was_unavailable:
                await self._run(self._writers, self._grace.begin, REJOIN_SECONDS)
                self._was_unavailable, self._in_grace = False, True

    async def caller(self, request: Request) -> Token | None:
        """Return the caller's token, or None if `auth` is off.

        Raises
        ------
        Refusal
            If the token is missing or invalid (401), or the store was moved (503).
        """
        token = None
        if self.options.auth:
            scheme, _, text = request.headers.get("authorization", "").partition(" ")
            text = text.strip()
            if scheme.lower() != "bearer" or not text:
                raise Refusal(
                    "unauthorized",
                    "the request has no token. Set LAKESHORE_CLIENT_TOKEN, or send the header Authorization: "
                    "Bearer TOKEN. To create a token, run: lakeshore token create --user NAME",
                )
            token = await self._valid_token(digest(text))
            if token is None:
                raise revoked()
        if self.moved is not None:
            raise Refusal(protocol.PLANE_MOVED, self.moved)
        if token is not None:
            if self.tokens.needs_use_stored(token):
                await self.write(self.tokens.store_use, token)
            request.scope["lakeshore.token"] = token.id
            if former := request.headers.get(protocol.FORMER):
                token = replace(token, former=tuple(former.split(",")))
        return token

    async def _valid_token(self, digest: str) -> Token | None:
        return self.tokens.cached(digest) or await self.read(self.tokens.get, digest)

    async def is_still_valid(self, call: Call) -> bool:
        """Return whether a call's token is still valid. Long requests check this before sending more data."""
        return call.token is None or await self._valid_token(call.token.digest) is not None

    def allowed(self, token: Token | None, ns: str, roles: frozenset[str]) -> None:
        """Raise `Refusal` unless a caller may act in `ns` (404) with one of these roles (403)."""
        if token is None:
            return
        if token.ns not in (EVERYWHERE, ns):
            message = (
                f"not found: the token is only valid in the namespace {token.ns!r}. Set LAKESHORE_NAMESPACE "
                "to that namespace."
            )
            raise Refusal("not_found", message)
        may_work = token.is_member and "worker" in roles  # the route's rule then limits the member
        if token.role not in roles and not may_work:
            wanted = " or ".join(sorted(roles))
            message = f"expected a token with the role {wanted}, got {token.role}."
            raise Refusal("forbidden", message)

    async def _apply(self, rule: Rule | None, call: Call) -> None:
        """Raise `Refusal` (403) unless the rule of a route allows a member's request."""
        if rule is None:
            raise Refusal("forbidden", "a personal token needs the admin role to use this route.")
        if rule.check is not None:
            await self.read(rule.check, call)

    def is_maker(self, token: Token | None, row: int, fence: int) -> bool:
        """Return whether a token made a claim, or may act for every worker. Blocks."""
        if token is None or token.role == "admin":
            return True
        maker = self.notes.claimer(row, fence)
        return maker != NO_TOKEN and maker in (token.digest, *token.former)

    def check_maker(self, call: Call, claimed: Claimed) -> None:
        """Raise `ClaimLost` unless the caller's token made a claim, or may act for every worker. Blocks."""
        if (call.token is None or call.token.role == "admin") and self.engine.path is None:
            return
        holder = call.plane.holder(claimed.id)
        if holder is None or not self.is_maker(call.token, holder.row, claimed.fence):
            raise ClaimLost(
                f"end_many: this client does not hold the claim on job {claimed.id!r}, so the result was "
                "not accepted. Do not send the result again."
            )
        self._note_writer(holder)

    def _note_writer(self, holder: Holder) -> None:
        """Record that a client writes under a claim, which an admin may not have made itself. Blocks."""
        if holder.fence and self.engine.path is not None:  # only a file can be trusted
            self.notes.note_writer(holder.row, holder.fence)

    def claim_of(self, call: Call, id: str, verb: str) -> tuple[Holder, str, int | None]:
        """Return a job's current claim, and the worker and fence on whose behalf the call reports. Blocks.

        A call that names no worker reports for the claim that was made with its token.

        Raises
        ------
        ClaimLost
            If the job does not exist, or another token made the claim.
        Refusal
            If the token has neither the worker nor the admin role, unless a member made the claim (403).
        """
        holder = self.plane(call.ns).holder(id)
        if holder is None:
            raise ClaimLost(f"{verb}: job {id!r} not found. Stop sending data for this job.")
        worker, fence = call.body["worker_id"], call.body["fence"]
        is_current = worker is not None or fence in (None, holder.fence)
        claimed_fence = holder.fence if worker is None or fence is None else fence
        is_maker = self.is_maker(call.token, holder.row, claimed_fence)
        if call.token is not None and call.token.role not in WORKERS:
            if not (call.token.is_member and is_maker):
                raise Refusal("forbidden", f"a {call.token.role} token may not append to a job's journal.")
            if call.plane.owners_of([id]).get(id) != call.user:  # a caller can name any `former` token
                raise Refusal("forbidden", f"job {id!r} does not belong to {call.user}.")
        if not is_current or not is_maker:
            now = f"it is {holder.state}"
            if holder.state == State.RUNNING:
                now = f"attempt {holder.attempt} is running under another claim"
            raise ClaimLost(
                f"{verb}: this client does not hold the claim on job {id!r} ({now}). Stop sending data for "
                "this job."
            )
        self._note_writer(holder)
        if worker is None:
            worker, fence = holder.worker_id or "-", holder.fence
        return holder, worker, fence

    def route(
        self,
        route: protocol.Route,
        handler: Handler,
        roles: frozenset[str] = EVERYONE,
        *,
        rule: Rule | None = None,
        query: Fields = _NO_FIELDS,
        body: Fields = _NO_FIELDS,
        answers: Mapping[str, Schema] = _OK,
        payload: bool = False,
        media: str = MSGPACK,
        older: OlderHandler | None = None,
    ) -> ApiRoute:
        """Return a route that authorizes the caller, validates the fields, and calls `handler`.

        See `ApiRoute` for what the handler may return or raise. Its docstring is the OpenAPI summary.

        Parameters
        ----------
        roles : frozenset of str
            The token roles that may call the route.
        rule : Rule, optional
            What a personal producer token may do. Without a rule, the route refuses such a token.
        query, body : Fields
            The fields of the URL's query and, for a POST, of the body.
        answers : mapping
            The response schema for each media type, for OpenAPI. The default is ``{"ok": bool}``.
        payload : bool
            Whether the body carries a payload, so that `Options.body_limit` applies to it.
        media : str
            The media type of the body: msgpack, JSON, or plain bytes that the handler of a PUT reads itself.
        older : coroutine function, optional
            A function of `server/legacy.py`, which handles legacy clients and passes others to `handler`.
        """
        has_body, in_path = route.method == "POST", "{ns}" in route.template
        limit = None if payload else JSON_BYTES if media == JSON else SMALL_LIMIT

        async def endpoint(request: Request) -> Mapping[str, Any] | Response:
            try:
                token = await self.caller(request)
                names = {name: _decode(value, name) for name, value in request.path_params.items()}
                if in_path:
                    ns = check_name(names.pop("ns"), "namespace")
                    self.allowed(token, ns, roles)
                sent: Mapping[str, Any] = {}
                if has_body:
                    read = self.bodies.read_json if media == JSON else self.bodies.read_map
                    sent = await read(request, limit)
                if not in_path:
                    ns = protocol.field(sent, "namespace", str, None)
                    if ns is not None:
                        check_name(ns, "namespace")
                    else:
                        ns = self.ns if token is None or token.ns == EVERYWHERE else token.ns
                    self.allowed(token, ns, roles)
                request.scope["lakeshore.ns"] = ns
                fields = body.read(sent)
                values = query.read_query(request.query_params) if query.fields else {}
                call = Call(request, token, ns, self.readable(ns, token), names, values, fields, sent)
                if token is not None and token.is_member:
                    await self._apply(rule, call)
                return await (handler(call) if older is None else older(self, call, handler))
            finally:
                self.bodies.release(request)

        operation = Operation(
            (handler.__doc__ or "").partition("\n")[0],
            answers,
            query,
            body if has_body else None,
            body_schema=BYTES if media == protocol.FILE else None,
            media=media,
            limit=(
                f"The body exceeds the server's limit ({BODY_LIMIT:,} bytes by default)."
                if limit is None
                else f"The body exceeds {limit:,} bytes, the limit for requests that carry no job data."
            ),
        )
        return ApiRoute(route.template, endpoint, {route.method: operation})

    @contextlib.asynccontextmanager
    async def listening(
        self, call: Call, registration: contextlib.AbstractContextManager[Waiter]
    ) -> AsyncIterator[tuple[Waiter, asyncio.Task[None]]]:
        """Yield the waiter of a registration, and a task that is done once the client disconnects."""

        async def disconnect() -> None:
            while (await call.request.receive())["type"] != "http.disconnect":
                pass

        with registration as waiter:
            gone = asyncio.get_running_loop().create_task(disconnect())
            gone.add_done_callback(lambda _: waiter.wake())
            try:
                yield waiter, gone
            finally:
                if not gone.done():
                    gone.cancel()
                    with contextlib.suppress(asyncio.CancelledError):
                        await gone

    @property
    def streams(self) -> int:
        """The number of open streams."""
        return self.open_streams.total()


def serves(route: protocol.Route, roles: frozenset[str] = EVERYONE, **options: Any) -> Callable[[T], T]:
    """Make a method of `Routes` the handler of a route. For the arguments, see `ServerContext.route`."""

    def mark(method: T) -> T:
        vars(method).setdefault("served", []).append((route, roles, options))
        return method

    return mark


class Routes:
    """The base class of a group of handlers."""

    def __init__(self, context: ServerContext) -> None:
        self._context = context

    def routes(self) -> list[ApiRoute]:
        """Return the routes that the class declares with `serves`."""
        return [
            self._context.route(route, getattr(self, name), roles, **options)
            for name, method in vars(type(self)).items()
            for route, roles, options in getattr(method, "served", ())
        ]


@contextlib.contextmanager
def limited(call: Call, counts: Counter[str], n: int, limit: int, what: str) -> Iterator[None]:
    """Add `n` to the count of the call's token during the block. Raise `Refusal` (429) above `limit`."""
    owner = "" if call.token is None else call.token.digest
    if counts[owner] + n > limit:
        raise Refusal(
            "too_many",
            f"this token has {counts[owner]:,} open {what}; the limit is {limit:,}. Close some and retry.",
            retry_after=2,
        )
    counts[owner] += n
    try:
        yield
    finally:
        counts[owner] -= n
        if not counts[owner]:
            del counts[owner]


def revoked() -> Refusal:
    """Return the error for an invalid token."""
    return Refusal("unauthorized", "the token is unknown, revoked or expired. See: lakeshore token list")


def _decode(value: str, name: str) -> str:
    """Percent-decode a path parameter."""
    try:
        return unquote_to_bytes(value).decode("utf-8")
    except UnicodeDecodeError:
        raise ValueError(f"{name}: expected percent-encoded UTF-8") from None
