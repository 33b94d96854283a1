"""The routes for workers: claim jobs, renew leases, append frames and finish jobs."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from typing import Any, Final

from lakeshore.errors import ClaimLost, DispatchError
from lakeshore.inventory import Inventory
from lakeshore.planes import protocol
from lakeshore.planes.contract import KINDS, SEQ_LIMIT, Claimed, ClaimSpec
from lakeshore.planes.protocol import NONCE_BYTES
from lakeshore.planes.store.jobs import PASSED_SECONDS
from lakeshore.server import access, legacy
from lakeshore.server.context import WORKERS, Call, Routes, Rule, revoked, serves
from lakeshore.server.fields import (
    Field,
    Fields,
    anything,
    choice,
    data,
    flag,
    invocation_id,
    name,
    nested,
    number,
    row,
    several,
    span,
    text,
    whole,
)
from lakeshore.server.namespaces import IdempotencyKey, NamespaceStore, Presence, stem_of
from lakeshore.server.openapi import content_of
from lakeshore.server.privacy import job_of_journal
from lakeshore.server.producer import HOLD
from lakeshore.states import State

_CLAIM_LIMIT: Final = 1000


def _check_nonce(value: bytes, name: str) -> bytes:
    if len(value) != NONCE_BYTES:
        raise ValueError(f"{name}: expected {NONCE_BYTES} bytes, got {len(value)}")
    return value


_SEQ: Final = whole("The frame's sequence number (default: the next one).", 0, SEQ_LIMIT - 1, default=None)
_NONCE_SCHEMA: Final = {
    "type": "string",
    "format": "binary",
    "minLength": NONCE_BYTES,
    "maxLength": NONCE_BYTES,
    "description": "An idempotency key. Retries send the same value, so the request is applied only once.",
}
_REPEATABLE: Final = {
    "nonce": Field((bytes,), _NONCE_SCHEMA, _check_nonce, None),
    "again": flag("Whether an earlier attempt of this request may have been applied.", default=False),
}
_NEXT: Final = {
    "queue": name("The queue to claim from."),
    "kind": choice(KINDS, "Which of the ready jobs is claimed first.", default="fifo"),
    "temperature": number("The temperature, if `kind` is `boltzmann`.", 0, default=1.0),
    "lease": span("Seconds until the claim expires (default: the server's --legacy-lease).", default=None),
}
_CLAIM: Final = {
    "namespace": name("The job's namespace (default: the token's namespace).", default=None),
    "worker_id": name("The worker that holds the claim.", default=None),
    "fence": whole("The fence of the claim.", -(2**63), 2**63 - 1, default=None),
}
_WORKER: Final = nested(
    Fields(
        host=text("The worker's host name.", default=""),
        pid=whole("The worker's process id.", default=0),
        version=text("The worker's lakeshore version.", default=""),
        resumes=flag(
            "Whether the worker resumes jobs from checkpoints instead of restarting them.", default=False
        ),
        wire=whole(
            "The highest version of the envelopes that the worker runs. It receives no other jobs.",
            default=1,
        ),
        described=flag("Whether the worker reports an inventory, in this request or another.", default=False),
        inventory=anything("The worker's Python version, platform, packages, modules, paths and GPUs."),
    ),
    "Information about the worker, shown in the list of workers.",
    default={},
)
POLL: Final = Fields(
    **_NEXT,
    **_REPEATABLE,
    worker_id=name("The id of the claiming worker."),
    namespace=_CLAIM["namespace"],
    capacity=whole("Maximum number of jobs to claim.", 1, _CLAIM_LIMIT, default=1),
    timeout_s=HOLD,
    worker=_WORKER,
)
ANNOUNCE: Final = Fields(
    **{each: POLL.fields[each] for each in ("queue", "worker_id", "namespace", "worker")}
)
_ENDING: Final = {
    "invocation_id": invocation_id("The job."),
    "result_blob": data("The result of a job that succeeded.", default=None),
    "error": nested(
        Fields(
            type=anything("The class of the error."),
            message=anything(),
            traceback=anything(),
            retry=flag("Whether the job may be retried.", default=True),
        ),
        "The error of a job that failed.",
        default={},
    ),
    "delay": span("Seconds until a failed job is retried.", default=0.0),
    "frame": data("The last frame of the job's journal.", default=None),
}
END: Final = Fields(
    **_CLAIM,
    **_ENDING,
    state=choice((State.SUCCEEDED, State.FAILED), "The job's outcome."),
    next=nested(Fields(**_NEXT), "Claims the next job in the same transaction.", default=None),
    worker=_WORKER,
)
END_MANY: Final = Fields(
    namespace=_CLAIM["namespace"],
    worker_id=name("The worker that holds the claims."),
    endings=several(
        nested(
            Fields(
                **_ENDING,
                fence=_CLAIM["fence"],
                state=choice(
                    (State.SUCCEEDED, State.FAILED, State.QUEUED),
                    "The job's outcome. Pass `queued` to return an unfinished job to its queue.",
                ),
            )
        ),
        "The jobs.",
        minimum=1,
        maximum=_CLAIM_LIMIT,
    ),
    next=nested(Fields(**_NEXT), "Claims the next jobs in the same transaction.", default=None),
    capacity=whole("Maximum number of jobs to claim.", 1, _CLAIM_LIMIT, default=1),
    worker=_WORKER,
)
CHUNK: Final = Fields(
    **_CLAIM,
    **_REPEATABLE,
    invocation_id=name("The journal of a job or topic."),
    seq=_SEQ,
    bytes=data("The frame.", default=None),
    final=flag("Whether this is the journal's last frame.", default=False),
    frames=several(
        row(seq=_SEQ, bytes=data(), final=flag(default=False)),
        "Several frames. Use this instead of `seq`, `bytes` and `final`, which describe one frame.",
        minimum=1,
        default=None,
    ),
).needs_one_of("bytes", "frames")
CHECKPOINT: Final = Fields(
    **_CLAIM,
    invocation_id=invocation_id("The job."),
    frame=data("The checkpoint's last frame, or null to delete the checkpoint.", default=None),
    pieces=whole("The number of earlier frames that belong to the checkpoint.", 0, SEQ_LIMIT - 1, default=0),
)
CUT_LOG: Final = Fields(
    **_CLAIM,
    invocation_id=invocation_id("The job."),
    after=whole("The last frame to keep before the deleted ones, or -1.", -1, SEQ_LIMIT - 1),
    before=whole("The first frame to keep after the deleted ones.", 0, SEQ_LIMIT - 1),
)
POST_MORTEM: Final = Fields(
    **_CLAIM, invocation_id=invocation_id("The job."), data=data("The serialized frames of its error.")
)
HEARTBEAT: Final = Fields(
    **_CLAIM,
    invocation_id=invocation_id("The job."),
    lease=span("Seconds until the claim expires.", default=30.0),
)
RELEASE: Final = Fields(**_CLAIM, invocation_id=invocation_id("The job."))
_COMMANDS: Final = several(
    nested(
        Fields(
            kind=text(),
            body=nested(Fields(invocation_id=invocation_id(), args_blob=data(), attempt=whole())),
        )
    )
)
_ENDED: Final = content_of(ok=flag(), commands=_COMMANDS)
_MANY_ENDED: Final = content_of(commands=_COMMANDS, refused=nested(Fields()))
_APPENDED: Final = content_of(seq=whole(), duplicate=flag())


def _check_post(call: Call) -> None:
    """Let a member post to any topic, except those that belong to the job of another owner."""
    if job := stem_of(job_of_journal(call.body["invocation_id"])):
        access.check_jobs(call, [job])


def _check_end(call: Call) -> None:
    """Let a member finish only their own jobs, and claim the next ones only for their own worker."""
    endings = call.body.get("endings", [call.body])
    access.check_jobs(call, [ending["invocation_id"] for ending in endings])
    access.check_worker(call)


class WorkerRoutes(Routes):
    """The handlers of the worker routes."""

    @serves(protocol.POLL, WORKERS, rule=access.OWN_WORKER, body=POLL, answers=content_of(commands=_COMMANDS))
    async def poll(self, call: Call) -> dict[str, Any]:
        """Claim jobs, waiting for one if none is ready."""
        context, worker, n = self._context, call.body["worker_id"], call.body["capacity"]
        spec = self._spec(call.body)
        hold = min(call.body["timeout_s"], context.options.hold)
        presence = _presence(call)
        plane = context.plane(call.ns, presence, call.token)

        async def claim() -> list[dict[str, Any]]:
            return await context.write(self._claim, plane, spec, worker, n, call)

        if context.draining:
            return {"commands": []}
        commands = await claim()
        if not commands and hold > 0:
            topic = plane.queue_topic(spec.queue)
            loop = asyncio.get_running_loop()
            end = loop.time() + hold

            def is_due() -> bool:
                return plane.seconds_until_due(spec.queue) <= 0

            # A worker that might skip the job must not be the only one that is woken.
            takes_all = not plane.may_skip(spec.queue, worker)
            registration = context.waiters.register(topic, is_due, one=takes_all)
            async with context.listening(call, registration) as (waiter, gone):
                while not (gone.done() or context.draining):
                    waiter.clear()
                    due = await context.read(plane.seconds_until_due, spec.queue)
                    if due <= 0 and not await context.is_still_valid(call):
                        context.waiters.wake_next(topic)  # another worker may take the job
                        raise revoked()
                    commands = await claim() if due <= 0 and not gone.done() else []
                    if commands:
                        context.waiters.wake_next(topic)  # there may be more jobs
                        break
                    if due <= 0 and plane.may_skip(spec.queue, worker):
                        # The worker that the job was left for may become busy or die, which wakes nobody.
                        due = PASSED_SECONDS
                        if waiter.one:  # it has begun to skip jobs during this request
                            waiter.one = False
                            context.waiters.wake_others(waiter)
                    seconds = end - loop.time()
                    if seconds <= 0:
                        break
                    await waiter.wait(min(seconds, due) if 0 < due < 1 else seconds)
                if commands and gone.done():  # so that other workers need not wait for the lease to expire
                    for job in (command["body"] for command in commands):
                        await context.write(plane.release, job["invocation_id"], worker, fence=job["fence"])
                    commands = []
        return {"commands": commands}

    def _claim(
        self, plane: NamespaceStore, spec: ClaimSpec, worker: str, n: int, call: Call
    ) -> list[dict[str, Any]]:
        key = _idempotency_key(call.body)
        if key is None:
            claims = plane.claim_many(
                spec.queue, worker, n, kind=spec.kind, temperature=spec.temperature, lease=spec.lease
            )
        else:
            claims = plane.claim_once(spec, worker, n, key)
        return [self._command(call, claimed) for claimed in claims]

    def _command(self, call: Call, claimed: Claimed) -> dict[str, Any]:
        """Return the command that hands a claimed job to its worker."""
        plane, notes = call.plane, self._context.notes
        row = plane.row_of(claimed.id)
        command = protocol.command(claimed, None if row is None else notes.submission(row))
        return self._with_seqs(plane, claimed, command)

    @staticmethod
    def _with_seqs(plane: NamespaceStore, claimed: Claimed, command: dict[str, Any]) -> dict[str, Any]:
        """Add the next sequence numbers of a job's journals, so that a resent first frame is detected."""
        if claimed.fence > 1:  # nobody has written to them before the first claim
            command["body"]["next_seqs"] = plane.next_seqs(claimed.id)
        return command

    def _as_holder(self, call: Call, verb: str, method: Callable[..., None], *fields: str) -> None:
        """Call a method of the plane under the caller's claim, with these fields of the body. Blocks."""
        id = call.body["invocation_id"]
        _, worker, fence = self._context.claim_of(call, id, verb)
        method(id, worker, fence=fence, **{field: call.body[field] for field in fields})

    @serves(protocol.ANNOUNCE, WORKERS, rule=access.OWN_WORKER, body=ANNOUNCE, payload=True)
    async def announce(self, call: Call) -> dict[str, Any]:
        """Record that a worker is present, without claiming a job."""
        plane = self._context.plane(call.ns, _presence(call), call.token)
        await self._context.write(plane.announce_worker, call.body["queue"], call.body["worker_id"])
        return {"ok": True}

    @serves(protocol.HEARTBEAT, WORKERS, rule=access.OWN_CLAIM, body=HEARTBEAT)
    async def heartbeat(self, call: Call) -> dict[str, Any]:
        """Extend a lease."""
        await self._context.write(self._as_holder, call, "heartbeat", call.plane.heartbeat, "lease")
        return {"ok": True}

    @serves(protocol.SAVE_POST_MORTEM, WORKERS, rule=access.OWN_CLAIM, body=POST_MORTEM, payload=True)
    async def save_post_mortem(self, call: Call) -> dict[str, Any]:
        """Store the frames of a job's error, with their local variables."""
        save = call.plane.save_post_mortem
        await self._context.write(self._as_holder, call, "save_post_mortem", save, "data")
        return {"ok": True}

    @serves(protocol.RELEASE, WORKERS, rule=access.OWN_CLAIM, body=RELEASE)
    async def release(self, call: Call) -> dict[str, Any]:
        """Return a job to its queue."""
        await self._context.write(self._as_holder, call, "release", call.plane.release)
        return {"ok": True}

    @serves(
        protocol.ACK, WORKERS, rule=Rule(_check_end), body=END, answers=_ENDED, payload=True, older=legacy.end
    )
    async def end(self, call: Call) -> dict[str, Any]:
        """Finish a job, and optionally claim the next one in the same transaction."""
        spec = None if call.body["next"] is None else self._spec(call.body["next"])
        plane = self._context.plane(call.ns, _presence(call), call.token)
        return {"ok": True, "commands": await self._context.write(self._end, call, plane, spec)}

    @serves(
        protocol.END_MANY, WORKERS, rule=Rule(_check_end), body=END_MANY, answers=_MANY_ENDED, payload=True
    )
    async def end_many(self, call: Call) -> dict[str, Any]:
        """Finish several jobs, and optionally claim the next ones in the same transaction."""
        spec = None if call.body["next"] is None else self._spec(call.body["next"])
        plane = self._context.plane(call.ns, _presence(call), call.token)
        return await self._context.write(self._end_many, call, plane, spec)

    def _end_many(self, call: Call, plane: NamespaceStore, spec: ClaimSpec | None) -> dict[str, Any]:
        worker, endings = call.body["worker_id"], []
        refused: dict[str, DispatchError] = {}
        for body in call.body["endings"]:
            claimed = Claimed(body["invocation_id"], b"", 0, "", body["fence"])
            try:
                self._context.check_maker(call, claimed)
            except ClaimLost as exc:
                refused[claimed.id] = exc
            else:
                endings.append((claimed, protocol.read_ending(body)))
        ended = plane.end_many(worker, endings, next=spec, n=call.body["capacity"])
        errors = {id: protocol.error_answer(exc)[1]["error"] for id, exc in (refused | ended.refused).items()}
        commands = [
            self._with_seqs(plane, claimed, protocol.plain_command(claimed)) for claimed in ended.claims
        ]
        return {"commands": commands, "refused": errors}

    def _end(self, call: Call, plane: NamespaceStore, spec: ClaimSpec | None) -> list[dict[str, Any]]:
        id = call.body["invocation_id"]
        ending = protocol.read_ending(call.body)
        _, worker, fence = self._context.claim_of(call, id, ending.verb)
        if ending.error is None:
            claimed = plane.ack(id, worker, result=ending.result, fence=fence, frame=ending.frame, next=spec)
        else:
            claimed = plane.nack(
                id,
                worker,
                error=ending.error,
                retry=ending.retry,
                delay=ending.delay,
                fence=fence,
                frame=ending.frame,
                next=spec,
            )
        return [] if claimed is None else [self._command(call, claimed)]

    @serves(
        protocol.CHUNK,
        rule=Rule(_check_post),
        body=CHUNK,
        answers=_APPENDED,
        payload=True,
        older=legacy.chunk,
    )
    @serves(
        protocol.CHECKPOINT_CHUNK,
        WORKERS,
        rule=Rule(_check_post),
        body=CHUNK,
        answers=_APPENDED,
        payload=True,
    )
    async def chunk(self, call: Call) -> dict[str, Any]:
        """Append frames to the journal of a job or topic."""
        seq, duplicate = await self._context.write(self._append, call)
        return {"seq": seq, "duplicate": duplicate}

    def _append(self, call: Call) -> tuple[int, bool]:
        plane, body, journal = call.plane, call.body, call.body["invocation_id"]
        frames = body["frames"] or [(body["seq"], body["bytes"], body["final"])]
        stem, worker, fence = stem_of(journal), body["worker_id"], body["fence"]
        if stem is None and (worker, fence) != (None, None):
            raise ClaimLost(f"result-chunk: job {journal!r} not found. Stop sending data for this job.")
        if stem is not None and plane.holder(stem) is not None:
            _, worker, fence = self._context.claim_of(call, stem, "result-chunk")
        key = _idempotency_key(body)
        return plane.journal_put(journal, frames, worker_id=worker, fence=fence, once=key)

    @serves(
        protocol.CHECKPOINT,
        WORKERS,
        rule=access.OWN_CLAIM,
        body=CHECKPOINT,
        answers=content_of(next_seqs=several(whole())),
        payload=True,
    )
    async def checkpoint(self, call: Call) -> dict[str, Any]:
        """Store a job's latest checkpoint, and return the next sequence numbers of its journals."""

        def keep() -> list[int]:
            self._as_holder(call, "checkpoint", call.plane.checkpoint, "frame", "pieces")
            return call.plane.next_seqs(call.body["invocation_id"])

        return {"next_seqs": await self._context.write(keep)}

    @serves(protocol.CUT_LOG, WORKERS, rule=access.OWN_CLAIM, body=CUT_LOG)
    async def cut_log(self, call: Call) -> dict[str, Any]:
        """Delete the output that a resumed job wrote after its snapshot."""
        await self._context.write(self._as_holder, call, "cut-log", call.plane.cut_log, "after", "before")
        return {"ok": True}

    def _spec(self, body: Mapping[str, Any]) -> ClaimSpec:
        lease = self._context.options.field_lease if body["lease"] is None else body["lease"]
        return ClaimSpec(body["queue"], body["kind"], body["temperature"], lease)


def _idempotency_key(body: Mapping[str, Any]) -> IdempotencyKey | None:
    return None if body["nonce"] is None else IdempotencyKey(body["nonce"], body["again"])


def _presence(call: Call) -> Presence:
    """Return the worker's details for the list of workers. The host defaults to the client's address."""
    client, worker = call.request.client, call.body["worker"]
    host = worker["host"] or (client.host if client else "")
    pid = worker["pid"]
    pid = pid if 0 <= pid < 2**31 else 0
    inventory = None
    if worker["inventory"] is not None:
        with contextlib.suppress(ValueError):  # the worker can run jobs without one
            inventory = Inventory.from_data(worker["inventory"])
    version = worker["version"][:40]
    return Presence(
        host[:255], pid, version, worker["resumes"], worker["wire"], worker["described"], inventory
    )
