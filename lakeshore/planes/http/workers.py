"""The HTTP client's methods for workers, and for the owners of their jobs."""

from __future__ import annotations

import contextlib
import logging
import os
import secrets
import socket
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple, Self
from weakref import WeakKeyDictionary

from lakeshore.errors import DispatchError, NotSupported
from lakeshore.inventory import Inventory
from lakeshore.planes import protocol
from lakeshore.planes.contract import Claimed, ClaimSpec, Ended, Ending, WorkerRow, check_name
from lakeshore.planes.holders import Holder
from lakeshore.planes.http.base import HttpBase, LegacyProtocol, poll_pause
from lakeshore.planes.http.client import RetryableError, state_request
from lakeshore.planes.http.connection import HttpxConnection, Transport, run
from lakeshore.planes.owners import OwnerCount
from lakeshore.planes.protocol import HOLD_SECONDS, Route
from lakeshore.planes.workers import DescribedWorker
from lakeshore.states import State
from lakeshore.version import __version__
from lakeshore.wire import WIRE_VERSION

_log = logging.getLogger("lakeshore.planes.http")
_INVENTORY_SECONDS: Final = 10.0
"""How often a worker repeats its inventory, in case a request was lost."""


class _Caller(NamedTuple):
    """Whether a server knows owners, and the user of the client's token."""

    knows_owners: bool
    user: str | None = None
    is_member: bool = False
    former: str | None = None
    """The hashes of the replaced tokens, which change when the client reads a new token from its file."""


_callers: Final[WeakKeyDictionary[HttpxConnection, _Caller]] = WeakKeyDictionary()
"""The answers by connection, which a client shares with the results of its `with_timeout`."""


class HttpOwners(HttpBase):
    """The part of `HttpDispatch` that asks who the caller is, and whose jobs are waiting."""

    def token_user(self) -> str | None:
        """Return the user of this client's token, or None if the token is not a personal one."""
        return self._ask_caller().user if self._client.secret.source else None

    def _may_change(self, owner: str | None) -> bool:
        return self.token_user() in (None, owner) or not self._ask_caller().is_member

    def _member_name(self) -> str | None:
        return None if self._may_change(None) else self.token_user()

    def _has_members(self) -> bool:
        return bool(self._client.secret.source) and self._ask_caller().knows_owners

    @contextlib.contextmanager
    def pruning_only(self, owner: str | None) -> Iterator[Self]:
        """Yield a client that prunes the jobs of one owner. See `BasePlane.pruning_only`."""
        limited = object.__new__(type(self))  # a client refuses `copy.copy`, like pickling
        vars(limited).update(vars(self))
        limited._pruned_owner = owner or "*"
        yield limited

    def _ask_caller(self) -> _Caller:
        caller = _callers.get(self._client.connection)
        former = self._client.secret.headers().get(protocol.FORMER)
        if caller is None or caller.former != former:
            try:
                response = self._request("token_user", protocol.CALLER).body
                user = self._client.read_field("token_user", response, "user", str, None)
                caller = _Caller(True, user, bool(response.get("is_member")))
            except NotSupported:
                caller = _Caller(False)
            _callers[self._client.connection] = caller._replace(former=former)
        return caller

    def _jobs_ahead(self, inv_id: str) -> int | None:
        response = self._request("jobs_ahead", protocol.AHEAD, id=inv_id).body
        return self._client.read_field("jobs_ahead", response, "count", int, None)

    def owner_counts(self) -> list[OwnerCount]:
        """Count the queued and running jobs, by queue and owner."""
        rows = self._ask("owners", list, "owner_counts", protocol.OWNERS)
        return self._read_rows("owner_counts", OwnerCount, rows)


class HttpWorkers(HttpOwners):
    """The part of `HttpDispatch` that claims and completes jobs, and lists workers and holders."""

    _pending_nonces: dict[tuple[str, str, int], bytes]
    """The nonces of claims that were abandoned without a response."""
    _surplus: dict[tuple[str, str], list[Claimed]]
    """The jobs that the control plane returned in excess of the request, by queue and worker."""
    _described: dict[str, tuple[Inventory, float]]
    """The inventory of each worker, and the monotonic time at which to send it again."""

    def _claim_many(self, spec: ClaimSpec, worker_id: str, n: int, wait: float) -> list[Claimed]:
        return run(self._wait_for_claims(self._client.blocking, spec, worker_id, n, wait))

    async def _wait_for_claims(
        self, transport: Transport, spec: ClaimSpec, worker_id: str, n: int, wait: float
    ) -> list[Claimed]:
        client = self._client
        await LegacyProtocol(client, self._counters).check_order(transport, spec.kind)
        queue = spec.queue
        kept = self._surplus.get((queue, worker_id))
        if kept is not None:
            return self._keep_surplus(n, queue, worker_id, kept)
        call = (queue, worker_id, n)
        nonce = self._pending_nonces.pop(call, None)  # an earlier try of this claim may have been applied
        body = {
            **protocol.spec_body(spec),
            "worker_id": worker_id,
            "namespace": self._client.namespace,
            "capacity": n,
            "worker": self._presence(worker_id),
            "again": nonce is not None,
            "nonce": nonce or secrets.token_bytes(protocol.NONCE_BYTES),
        }
        now = time.monotonic()
        deadline = now + wait
        # A waiting caller retries on its own, and may need to stop soon.
        until = now + (min(client.timeout, max(wait, 1.0)) if wait else client.timeout)
        backoff, responses = client.backoff(), 0
        while True:
            hold = min(max(0.0, deadline - time.monotonic()), HOLD_SECONDS)
            failure = None
            try:
                reply = await client.request_once(
                    transport, "claim", protocol.POLL, {**body, "timeout_s": hold}, hold=hold
                )
            except RetryableError as error:
                failure = error
            if failure is not None:
                if failure.maybe_applied:
                    body["again"] = True
                    self._pending_nonces[call] = body["nonce"]
                if not await client.wait_to_retry(transport, "claim", failure, backoff, until):
                    raise client.unavailable("claim", failure)
                continue
            claims = self._read_claims("claim", reply.body, queue)
            self._pending_nonces.pop(call, None)
            left = deadline - time.monotonic()
            if claims or left <= 0:
                return self._keep_surplus(n, queue, worker_id, claims)
            body |= {"again": False, "nonce": secrets.token_bytes(protocol.NONCE_BYTES)}
            until = max(until, time.monotonic() + 1.0)
            backoff.reset()
            responses += 1
            await transport.sleep(poll_pause(responses, left))

    def describe_worker(self, worker_id: str, inventory: Inventory | None) -> None:
        """Send an inventory with the next claim of a worker. See `BasePlane.describe_worker`."""
        if inventory is None:
            self._described.pop(worker_id, None)
        else:
            self._described[worker_id] = inventory, 0.0

    def announce_worker(self, queue: str, worker_id: str) -> None:
        """Record a worker without a claim. See `BasePlane.announce_worker`."""
        worker = self._presence(check_name(worker_id, "worker_id"))
        if (described := self._described.get(worker_id)) is not None:
            worker["inventory"] = described[0].to_data()
        body = {"namespace": self._client.namespace, "queue": check_name(queue, "queue")}
        self._request(
            "announce_worker", protocol.ANNOUNCE, {**body, "worker_id": worker_id, "worker": worker}
        )

    def _presence(self, worker_id: str) -> dict[str, Any]:
        """Return the details of a worker for the list of workers."""
        details = {
            "host": socket.gethostname(),
            "pid": os.getpid(),
            "version": __version__,
            "resumes": True,
            "wire": WIRE_VERSION,
        }
        if (described := self._described.get(worker_id)) is not None:
            details["described"] = True
            if (now := time.monotonic()) >= described[1]:
                details["inventory"] = described[0].to_data()
                self._described[worker_id] = described[0], now + _INVENTORY_SECONDS
        return details

    def _read_claims(self, method: str, response: Mapping[str, Any], queue: str) -> list[Claimed]:
        claims = self._client.parse(method, protocol.read_commands, response, queue)
        seqs = protocol.read_next_seqs(response)
        for claimed in claims:
            self._counters.start(claimed.id, claimed.fence, seqs.get(claimed.id))
        return claims

    def _keep_surplus(self, n: int, queue: str, worker_id: str, claims: list[Claimed]) -> list[Claimed]:
        """Return `n` claims and buffer the rest. Some control planes return more than requested."""
        self._surplus.pop((queue, worker_id), None)
        if len(claims) > n:
            self._surplus[queue, worker_id] = claims[n:]
        return claims[:n]

    def hand_back(self, queue: str, worker_id: str) -> None:
        """Release the surplus jobs that are buffered for a worker that has stopped claiming."""
        for claimed in self._surplus.pop((queue, worker_id), []):
            try:
                self.release(claimed.id, worker_id, fence=claimed.fence)
            except DispatchError as exc:
                _log.warning(
                    "could not release job %s (%s). It stays claimed until its lease expires.",
                    claimed.id,
                    exc,
                )

    def _heartbeat(self, inv_id: str, worker_id: str, fence: int | None, lease: float) -> None:
        body = {**self._claim_fields(inv_id, worker_id, fence), "lease": lease}
        self._request("heartbeat", protocol.HEARTBEAT, body)

    def _ack(
        self,
        inv_id: str,
        worker_id: str,
        fence: int | None,
        *,
        result: bytes | None,
        frame: bytes | None,
        next: ClaimSpec | None,
    ) -> Claimed | None:
        body = self._claim_fields(inv_id, worker_id, fence)
        if result is not None:
            body["result_blob"] = result
        return self._end("ack", State.SUCCEEDED, body, frame, next)

    def _nack(
        self,
        inv_id: str,
        worker_id: str,
        fence: int | None,
        *,
        error: str | dict[str, Any],
        retry: bool,
        delay: float,
        frame: bytes | None,
        next: ClaimSpec | None,
    ) -> Claimed | None:
        body = self._claim_fields(inv_id, worker_id, fence)
        body["error"] = protocol.error_body(error, retry=retry)
        if retry and delay:
            body["delay"] = delay
        return self._end("nack", State.QUEUED if retry else State.FAILED, body, frame, next)

    def _release(self, inv_id: str, worker_id: str, fence: int | None) -> None:
        body = self._claim_fields(inv_id, worker_id, fence)
        self._finish("release", protocol.RELEASE, State.QUEUED, body)

    def _end(
        self, method: str, target: State, body: dict[str, Any], frame: bytes | None, next: ClaimSpec | None
    ) -> Claimed | None:
        """Complete a job, sending its final frame and the next claim in the same request."""
        inv_id, worker_id = body["invocation_id"], body["worker_id"]
        body["state"] = str(State.SUCCEEDED if target is State.SUCCEEDED else State.FAILED)
        if frame is not None:
            body["frame"] = frame
        kept = [] if next is None else self._surplus.get((next.queue, worker_id), [])
        if next is not None and not kept:
            body |= {"next": protocol.spec_body(next), "worker": self._presence(worker_id)}
        response = self._finish(method, protocol.ACK, target, body)
        self._counters.forget(inv_id)
        if next is None:
            return None
        claims = kept or self._read_claims(method, response, next.queue)
        claims = self._keep_surplus(1, next.queue, worker_id, claims)
        return claims[0] if claims else None

    def end_many(
        self,
        worker_id: str,
        endings: Sequence[tuple[Claimed, Ending]],
        *,
        next: ClaimSpec | None = None,
        n: int = 1,
    ) -> Ended:
        """Complete several jobs and claim up to `n` others in one request unless the server is legacy."""
        if self._client.legacy is not True and endings and not self._surplus:
            body: dict[str, Any] = {
                "namespace": self._client.namespace,
                "worker_id": worker_id,
                "endings": [protocol.ending_body(*each) for each in endings],
                "capacity": n,
            }
            if next is not None:
                body |= {"next": protocol.spec_body(next), "worker": self._presence(worker_id)}
            with contextlib.suppress(NotSupported):
                response = self._request("end_many", protocol.END_MANY, body).body
                return self._read_ended(endings, response, next)
        return super().end_many(worker_id, endings, next=next, n=n)

    def _read_ended(
        self, endings: Sequence[tuple[Claimed, Ending]], response: Mapping[str, Any], next: ClaimSpec | None
    ) -> Ended:
        for claimed, _ in endings:
            self._counters.forget(claimed.id)
        refused = {
            id: protocol.error_class(409, str(error.get("code")))(str(error.get("message")))
            for id, error in self._client.read_field("end_many", response, "refused", dict).items()
        }
        return Ended([] if next is None else self._read_claims("end_many", response, next.queue), refused)

    def _finish(self, method: str, route: Route, target: State, body: dict[str, Any]) -> Mapping[str, Any]:
        """Send a completion. After a lost response, a 409 counts as success if the first try was applied."""
        reply = self._request(method, route, body, expect=(409,))
        if reply.error is None or (reply.maybe_applied and self._was_applied(method, target, body)):
            return reply.body
        raise reply.error

    def _was_applied(self, method: str, target: State, body: Mapping[str, Any]) -> bool:
        request = state_request(body["invocation_id"], 0.0)
        try:
            response = self._client.request(method, protocol.AWAIT, request, expect=(404,)).body
            state = protocol.read_state(response)
        except (DispatchError, ValueError):
            return False
        if target is State.SUCCEEDED:
            return state is target and (response.get("result_blob") or b"") == body.get("result_blob", b"")
        return state is target

    def _workers(self, queue: str | None) -> list[WorkerRow]:
        return self._ask("workers", list, "workers", protocol.WORKERS, {"queue": queue})

    def described_workers(self, queue: str) -> list[DescribedWorker]:
        """Return the present workers that have an inventory. See `BasePlane.described_workers`."""
        method, read = "described_workers", self._client.read_field
        response = self._request(method, protocol.INVENTORIES, {"queue": check_name(queue, "queue")}).body
        try:
            found = read(method, response, "inventories", dict)
            inventories = {digest: Inventory.from_data(data) for digest, data in found.items()}
            return [
                DescribedWorker(row["worker_id"], row["host"], row["is_busy"], inventories[row["inventory"]])
                for row in read(method, response, "workers", list)
            ]
        except (KeyError, TypeError, ValueError) as exc:
            problem = f"{type(exc).__name__}: {exc}"
        raise self._client.malformed(method, problem)

    def holders(self) -> list[Holder]:
        """Return the holders that are alive. See `BasePlane.holders`."""
        rows = self._ask("holders", list, "holders", protocol.HOLDERS)
        return [self._client.parse("holders", Holder.from_data, row) for row in rows]

    def report_holder(self, holder: Holder) -> bool:
        """Record or renew a holder. See `BasePlane.report_holder`."""
        return self._ask("released", bool, "report_holder", protocol.HOLDER_REPORT, holder._asdict())

    def forget_holder(self, queue: str, worker_id: str) -> None:
        """Delete the record of a holder. See `BasePlane.forget_holder`."""
        self._request("forget_holder", protocol.HOLDER_FORGET, {"queue": queue, "worker_id": worker_id})

    def release_holder(self, queue: str, worker_id: str, process: str) -> bool:
        """Ask a holder to end a process. See `BasePlane.release_holder`."""
        body = {"queue": check_name(queue, "queue"), "worker_id": worker_id, "process": process}
        return self._ask("ok", bool, "release_holder", protocol.HOLDER_RELEASE, body)
