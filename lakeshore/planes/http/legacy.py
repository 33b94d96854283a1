"""Support for legacy control planes, which predate the `Lakeshore-Protocol` header.

`HttpDispatch` uses only the current protocol. Once a control plane has responded without the header,
`LegacyProtocol` translates each request that the control plane would not understand, and its response.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Any, Final

from lakeshore.errors import DispatchError, PlaneUnavailable
from lakeshore.planes import protocol
from lakeshore.planes.http.client import HttpClient, Reply, state_request
from lakeshore.planes.http.connection import Transport
from lakeshore.planes.http.frame_counters import FrameCounters
from lakeshore.planes.protocol import Route
from lakeshore.states import State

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
