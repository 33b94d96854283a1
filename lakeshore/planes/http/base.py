"""What all parts of `HttpDispatch` share: the client, and how a request is sent."""

from __future__ import annotations

import os
import threading
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, TypeVar

from lakeshore.base.locks import Lock
from lakeshore.errors import DispatchError, PlaneUnavailable
from lakeshore.planes import protocol
from lakeshore.planes.base import BasePlane
from lakeshore.planes.contract import SIBLINGS
from lakeshore.planes.http.client import HttpClient, Reply, state_request
from lakeshore.planes.http.connection import Transport, run
from lakeshore.planes.protocol import Route
from lakeshore.states import State

T = TypeVar("T")
_ORDERS: Final = ("fifo", "priority")
"""The claim orders that a legacy control plane supports. It ignores any other order."""
_MOST_TAKEN: Final = 10_000
"""The maximum number of seqs to try before concluding that other writers fill the journal just as fast."""
_INSTEAD: Final = {
    protocol.SUBMIT: "The server would ignore the delay. Submit the job without a delay.",
    protocol.SUBMIT_MANY: "Submit the jobs one by one.",
    protocol.SUBMIT_GRAPH: "Submit each job without tags, and only after its dependencies have finished.",
}
_STOPPED: Final = "WorkerStopped: the worker was stopped before the job had ended"


class HttpBase(BasePlane):
    """The base class of the parts of `HttpDispatch`."""

    _client: HttpClient
    _counters: FrameCounters

    def _request(
        self,
        method: str,
        route: Route,
        body: Mapping[str, Any] | None = None,
        *,
        retry_body: Mapping[str, Any] | None = None,
        expect: Collection[int] = (),
        **names: str,
    ) -> Reply:
        """Send a request as `HttpClient.request` does, translating it for a legacy control plane."""
        client, body = self._client, body or {}
        if needs_translation(route, body) and run(client.is_legacy(client.blocking, method)):
            return LegacyProtocol(client, self._counters).request(method, route, body, expect=expect, **names)
        return client.request(method, route, body, retry_body=retry_body, expect=expect, **names)

    def _ask(
        self,
        field: str,
        kind: type[T],
        method: str,
        route: Route,
        body: Mapping[str, Any] | None = None,
        **names: Any,
    ) -> T:
        """Send a request, and return one field of its response."""
        response = self._request(method, route, body, **names).body
        return self._client.read_field(method, response, field, kind)

    def _read_rows(self, method: str, kind: type[T], rows: Iterable[Any]) -> list[T]:
        """Convert the rows of a response to objects, ignoring fields that this version does not know."""
        try:
            return [kind(**{name: row[name] for name in kind.__annotations__}) for row in rows]
        except (TypeError, KeyError, ValueError) as exc:
            problem = f"{type(exc).__name__}: {exc}"
        raise self._client.malformed(method, problem)

    def _claim_fields(self, inv_id: str, worker_id: str, fence: int | None) -> dict[str, Any]:
        return {
            "invocation_id": inv_id,
            "namespace": self._client.namespace,
            "worker_id": worker_id,
            "fence": fence,
        }


def poll_pause(responses: int, left: float, poll: float | None = None) -> float:
    """Return the pause after a response that came early. It grows each time, up to `poll`."""
    return min(poll or 1.0, 0.02 * 2.0 ** min(responses, 6), left)


# Track the next sequence number (seq) of each journal that this process appends to over HTTP. The control
# plane assigns seqs, so an append whose response was lost cannot simply be retried. While this process holds
# the claim, it is the journal's only writer. It can therefore retry with the seqs that the first attempt
# would have received, which makes the retry idempotent.


@dataclass(slots=True)
class FrameCounter:
    """The position in one journal. Hold `lock` during an append, so that seqs are assigned in order.

    Attributes
    ----------
    fence : int or None
        The fence of the claim that the position belongs to.
    next : int or None
        The seq of the next frame, or None until a response reveals it.
    unanswered : tuple of bytes
        The frames of an append that was abandoned without a response.
    """

    fence: int | None = None
    next: int | None = None
    unanswered: tuple[bytes, ...] = ()
    lock: threading.RLock = field(default_factory=threading.RLock)

    def start(self, fence: int, next: int | None) -> None:
        """Reset the counter for a claim. `next` is the next seq, if it is known."""
        self.fence, self.next, self.unanswered = fence, next, ()

    def use_fence(self, fence: int) -> None:
        """Reset the counter if `fence` belongs to a different claim."""
        if self.fence != fence:
            self.start(fence, None)

    def next_seqs(self, n: int) -> range | None:
        """Return the seqs that the next `n` frames will get, or None if they are not known."""
        return None if self.next is None else range(self.next, self.next + n)

    def appended(self, last: int) -> None:
        """Record `last` as the seq of the most recently appended frame."""
        self.next, self.unanswered = last + 1, ()


class FrameCounters:
    """The counters of all journals. A forked child starts with none."""

    def __init__(self) -> None:
        self._clear()

    def _clear(self) -> None:
        self._pid, self._lock = os.getpid(), Lock()
        self._counters: dict[str, FrameCounter] = {}

    def of(self, journal: str) -> FrameCounter:
        """Return the journal's counter."""
        if self._pid != os.getpid():  # a lock may have been held during the fork
            self._clear()
        with self._lock:
            return self._counters.setdefault(journal, FrameCounter())

    def start(self, inv_id: str, fence: int, seqs: Sequence[int] | None) -> None:
        """Reset a job's counters for a new claim. `seqs` are the next seqs of its journals, if known."""
        self.forget(inv_id)
        if fence == 1:  # the journals are empty before the first claim
            seqs = [0] * (1 + len(SIBLINGS))
        for suffix, seq in zip(("", *SIBLINGS), seqs or (), strict=False):
            self.of(inv_id + suffix).start(fence, seq)

    def forget(self, inv_id: str) -> None:
        """Drop the counters of a job that has finished or was claimed again."""
        if self._pid != os.getpid():
            self._clear()
        with self._lock:
            for suffix in ("", *SIBLINGS):
                self._counters.pop(inv_id + suffix, None)


# Support for legacy control planes, which predate the `Lakeshore-Protocol` header. `HttpDispatch` uses only
# the current protocol. Once a control plane has responded without the header, `LegacyProtocol` translates
# each request that the control plane would not understand, and its response.


def needs_translation(route: Route, body: Mapping[str, Any]) -> bool:
    """Return whether a legacy control plane would handle this request differently from a current one."""
    delayed = route == protocol.SUBMIT and "delay" in body
    return route.extension or route in (protocol.ACK, protocol.CHUNK) or delayed


class LegacyProtocol:
    """Translates requests for a legacy control plane."""

    def __init__(self, client: HttpClient, counters: FrameCounters) -> None:
        self._client, self._counters = client, counters

    async def check_order(self, transport: Transport, kind: str) -> None:
        """Raise `NotSupported` if the control plane would ignore this claim order."""
        if kind not in _ORDERS and await self._client.is_legacy(transport, "claim"):
            raise self._client.not_supported(
                "claim",
                f"The server does not support claiming jobs in {kind!r} order. Use 'fifo' order instead.",
            )

    def request(
        self, verb: str, route: Route, body: Mapping[str, Any], *, expect: Collection[int], **names: str
    ) -> Reply:
        """Perform a request of the current protocol. Raise `NotSupported` if it cannot be translated."""
        if route == protocol.GET:
            return self._get(verb, names["id"])
        if route == protocol.CHUNK:
            frames = body.get("frames") or [(body["seq"], body["bytes"], body["final"])]
            return Reply({"seq": [self._append(body["invocation_id"], *frame) for frame in frames][-1]})
        if route == protocol.HEARTBEAT:
            return Reply({})  # the control plane decides how long a lease is
        if route == protocol.RELEASE:
            error = protocol.error_body(_STOPPED, retry=True)
            return self._end(verb, {**body, "state": str(State.FAILED), "error": error}, expect)
        if route == protocol.ACK:
            return self._end(verb, dict(body), expect)
        raise self._client.not_supported(verb, _INSTEAD.get(route, "Upgrade the control plane."))

    def _get(self, verb: str, inv_id: str) -> Reply:
        """Build a job's row from its state, result and error."""
        answer = self._client.request(verb, protocol.AWAIT, state_request(inv_id, 0.0), expect=(404,)).body
        state = self._client.parse(verb, protocol.read_state, answer)
        if state is None:
            return Reply({})
        row: dict[str, Any] = {"id": inv_id, "ns": self._client.namespace, "state": str(state)}
        if state is State.SUCCEEDED:
            row["result"] = self._client.read_field(verb, answer, "result_blob", bytes, b"")
        elif state is State.FAILED:
            kind, message, row["traceback"] = protocol.read_error(answer)
            row["error"] = f"{kind}: {message}" if message else kind
        return Reply(row)

    def _end(self, verb: str, body: dict[str, Any], expect: Collection[int]) -> Reply:
        """Complete a job. Its last frame and the next claim are sent as separate requests."""
        frame, following = body.pop("frame", None), body.pop("next", None)
        if frame is not None:
            self._append(body["invocation_id"], None, frame, True)
        if "error" in body:  # a legacy control plane rejects an empty error type
            body["error"] = {**body["error"], "type": body["error"]["type"] or "Error"}
        reply = self._client.request(verb, protocol.ACK, body, expect=expect)
        if following is None or following["kind"] not in _ORDERS or reply.error is not None:
            return reply
        claimer = {name: body[name] for name in ("worker_id", "namespace")}
        try:
            claim = self._client.request(
                "claim", protocol.POLL, {**following, **claimer, "capacity": 1, "timeout_s": 0.0}
            )
            protocol.read_commands(claim.body, following["queue"])
        except (DispatchError, ValueError):
            return reply  # the job is complete, and its worker will claim the next one itself
        return claim

    def _append(self, journal: str, seq: int | None, data: bytes, final: bool) -> int:
        """Append one frame. A legacy control plane does not assign seqs, so use the first free one."""
        body = {"invocation_id": journal, "bytes": data, "final": final}
        if seq is not None:
            reply = self._client.request("journal_append", protocol.CHUNK, {**body, "seq": seq})
            return self._client.read_field("journal_append", reply.body, "seq", int)
        counter = self._counters.of(journal)
        with counter.lock:
            start = counter.next or 0
            for free in range(start, start + _MOST_TAKEN):
                try:
                    reply = self._client.request("journal_append", protocol.CHUNK, {**body, "seq": free})
                except PlaneUnavailable:
                    counter.next, counter.unanswered = free, (data,)
                    raise
                own = reply.maybe_applied or counter.unanswered == (data,)
                counter.appended(free)
                taken = self._client.read_field("journal_append", reply.body, "duplicate", bool, False)
                if own or not taken:
                    return free
        raise DispatchError(
            f"journal_append: cannot add an entry to journal {journal!r}, because no free sequence number "
            f"was found. The numbers below {counter.next} are already in use, and the control plane at "
            f"{self._client.address.url} does not assign numbers itself. Pass an unused number as seq=."
        )
