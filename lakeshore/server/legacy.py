"""Translates the requests of legacy clients into the current protocol.

A legacy client does not identify its claim, so the claim is derived from the request's token. It sends no
lease, so `Options.field_lease` applies. It numbers frames per attempt, and sends the ERROR frame of a failure
before it reports whether the job may be retried. Other requests go to the route's own handler.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, Final

from starlette.responses import Response

from lakeshore.errors import ClaimLost
from lakeshore.server.context import Call, Handler, ServerContext
from lakeshore.server.namespaces import stem_of
from lakeshore.states import State
from lakeshore.wire import FrameKind

_ERROR: Final = b"\x94" + bytes((FrameKind.ERROR,))
"""The first bytes of an ERROR frame."""


def with_queue(body: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return a submit request with `queue` set. Legacy clients send the queue only in `run_config`."""
    config = body.get("run_config")
    if body.get("queue") not in (None, "") or not isinstance(config, dict):
        return body
    return {**body, "queue": config.get("queue")}


async def end(context: ServerContext, call: Call, handler: Handler) -> Mapping[str, Any] | Response:
    """Finish a job. Repeating a successful request succeeds again."""
    if call.body["worker_id"] is not None or call.body["fence"] is not None:
        return await handler(call)
    if call.body["state"] == State.FAILED:
        return await handler(await context.read(_with_error_frame, context, call))
    try:
        return await handler(call)
    except ClaimLost:
        if await context.read(_was_applied, context, call):
            return {"ok": True, "commands": []}
        raise


async def chunk(context: ServerContext, call: Call, handler: Handler) -> Mapping[str, Any] | Response:
    """Append frames whose sequence numbers are relative to the attempt, and extend the lease."""
    if call.body["fence"] is not None or "namespace" in call.sent:
        return await handler(call)
    stem = stem_of(call.body["invocation_id"])
    if stem is None or await context.read(call.plane.holder, stem) is None:
        return await handler(call)  # a topic
    seq, duplicate = await context.write(_append, context, call, stem)
    return {"seq": seq, "duplicate": duplicate}


def _append(context: ServerContext, call: Call, stem: str) -> tuple[int, bool]:
    plane, journal = call.plane, call.body["invocation_id"]
    holder, worker, fence = context.claim_of(call, stem, "result-chunk")
    frames = call.body["frames"] or [(call.body["seq"], call.body["bytes"], call.body["final"])]
    seq, frame, final = frames[-1]
    is_error = final and frame.startswith(_ERROR) and journal == stem and holder.state == State.RUNNING
    answer = plane.journal_put(
        journal,
        frames[:-1] if is_error else frames,
        worker_id=worker,
        fence=fence,
        in_attempt=True,
        lease=context.options.field_lease,
    )
    if not is_error:
        return answer
    # Hold the frame back: readers must not see the error until it is known that there is no retry.
    context.notes.hold(holder.row, holder.fence, frame)
    return (0 if seq is None else seq), False


def _with_error_frame(context: ServerContext, call: Call) -> Call:
    """Add the held-back ERROR frame to a failure report, unless the job will be retried."""
    holder = call.plane.holder(call.body["invocation_id"])
    if holder is None or call.body["frame"] is not None or call.body["error"]["retry"]:
        return call
    frame = context.notes.held(holder.row, holder.fence)
    return replace(call, body={**call.body, "frame": frame})


def _was_applied(context: ServerContext, call: Call) -> bool:
    """Return whether this successful result is already stored."""
    plane, id = call.plane, call.body["invocation_id"]
    job, row = plane.get(id), plane.row_of(id)
    return (
        job is not None
        and row is not None
        and job["state"] == State.SUCCEEDED
        and (job["result"] or b"") == (call.body["result_blob"] or b"")
        and context.is_maker(call.token, row, job["fence"])
    )
