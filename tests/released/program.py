"""A program written against the releases: `test_program.py` runs it and compares what it prints.

``python program.py`` works on a plane in memory and prints ``program.txt``. ``python program.py STORE IDS``
finishes the work in a copy of a release's store, and prints the ``says.txt`` of that release.
"""

from __future__ import annotations

import asyncio
import json
import sys
import tempfile
from pathlib import Path
from typing import Any

import lakeshore
from lakeshore import (
    Claimed,
    Dispatch,
    InvocationCancelled,
    InvocationFailed,
    Plane,
    Queue,
    State,
    Submission,
    SyncQueue,
    WaitTimeout,
    WorkerThread,
    errors,
    run,
    run_worker,
    scope,
    thunk,
    track,
    udf,
    wire,
)

WORKER = {"host", "pid", "queue", "running", "seen_at", "version", "worker_id"}


def show(name: str, value: Any) -> None:
    print(f"{name}: {value!r}")


def open_store(address: str, ns: str = "default") -> Plane:
    """Open a PostgreSQL database or an SQLite file."""
    if not address.startswith("postgres"):
        return Dispatch(address, ns=ns)
    from lakeshore.planes.postgres import PostgresDispatch

    return PostgresDispatch(address, ns=ns)


def finished(plane: Plane, ids: dict[str, str]) -> None:
    """Read the jobs that ended in the release."""
    q = SyncQueue("work", dispatch=plane)
    show("train", q.result(ids["train"]))
    show("stream", list(q.stream(ids["train"])))
    show("log", "".join(each["text"] for each in q.logs(ids["train"])))
    show("keyed", q.submit(thunk(print), key="nightly") == ids["train"])
    try:
        q.result(ids["boom"])
    except InvocationFailed as error:
        show("boom", (error.type, error.message))
    show("values", q.result(ids["values"]))
    array = q.result(ids["array"])
    show("array", (array.dtype.str, array.tolist()))
    show("big", len(q.result(ids["big"])))
    show("twice", q.result(ids["twice"]))
    show("once_more", q.result(ids["once_more"]))
    try:
        q.result(ids["cancelled"])
    except InvocationCancelled:
        show("cancelled", True)
    show("metrics", list(q.topic("metrics").listen()))
    show("counts", {name: dict(sorted(states.items())) for name, states in sorted(plane.queues().items())})


def unfinished(plane: Plane, ids: dict[str, str]) -> None:
    """Run the jobs that the release left queued, and the one whose worker it lost."""
    later, ran = SyncQueue("later", dispatch=plane), 0
    while later.count():
        ran += run_worker(later, once=True, allow_pickled=True)
    show("ran", ran)
    show("queued", later.result(ids["queued"]))
    show("queued_method", later.result(ids["queued_method"]))
    with SyncQueue("plain", dispatch=plane).working() as job:
        show("payload", job.payload)
    again = plane.claim("held", "w-new")
    show("held", (again.id == ids["held"], again.attempt, again.fence))
    plane.ack(again.id, "w-new", result=wire.pack(1), fence=again.fence)
    show("held result", wire.unpack(plane.result(again.id)))


def verbs(plane: Dispatch) -> None:
    """Call each verb of a plane, with its arguments by name."""
    show("submit", plane.submit("gpu", b"e", id="a", key="k", priority=1.0, parent=None))
    items = [Submission(envelope=b"1", id="b"), Submission(envelope=b"2", id="c", priority=5.0)]
    show("submit_many", plane.submit_many("gpu", items))
    job = plane.claim("gpu", "w1", kind="fifo", temperature=1.0, lease=30.0, wait=0.0)
    show("claim", (job.id, job.envelope, job.attempt, job.queue, job.fence, isinstance(job, Claimed)))
    plane.heartbeat(job.id, "w1", lease=60.0, fence=job.fence)
    show("journal_append", plane.journal_append(job.id, None, b"f", final=False))
    show("journal_append again", plane.journal_append(job.id, 0, b"f"))
    show("journal_extend", plane.journal_extend(job.id, [b"g", b"h"], worker_id="w1", fence=job.fence))
    show("ack", plane.ack(job.id, "w1", result=b"r", fence=job.fence))
    show("result", plane.result(job.id, timeout=1.0, poll=0.02))
    job = plane.claim("gpu", "w1")
    plane.nack(job.id, "w1", error="E: no", retry=True)
    show("nack", plane.get(job.id)["state"])
    for job in plane.claim_many("gpu", "w1", 2):
        plane.release(job.id, "w1", fence=job.fence)
    show("cancel", (plane.cancel("b"), plane.cancel("b"), plane.cancel("unknown")))
    counts = (plane.count("gpu"), plane.count("gpu", "cancelled"), plane.count("gpu", State.SUCCEEDED))
    show("count", counts)
    show("requeue", plane.requeue("b"))
    show("journal_read", list(plane.journal_read("c", since=-1, timeout=0.2, poll=0.02)))
    show("journal_trim", plane.journal_trim("c", keep_last=1))
    show("envelope", plane.envelope("c"))
    show("row", sorted(plane.get("c")))
    show("invocations", [row["id"] for row in plane.invocations("gpu", state="queued", limit=5)])
    show("queues", plane.queues())
    show("missing in a worker", WORKER.difference(*plane.workers("gpu")))
    show("prune", plane.prune(older_than=0, states=["succeeded"]))
    for row in plane.invocations("gpu"):
        plane.cancel(row["id"])


@udf
def double(x):
    return 2 * x


@udf(retries=0, queue="gpu")
def fails():
    raise KeyError("k")


def writes(name):
    path = run.write(name)
    path.write_text("written")
    return name


def counts(n):
    yield from track(range(n), description="counting")
    return n


async def increment(x):
    await asyncio.sleep(0)
    return x + 1


def functions(plane: Dispatch, folder: Path) -> None:
    """Run functions of each kind on a worker of this process."""
    q = SyncQueue("gpu", dispatch=plane, kind="fifo")
    with q.worker(root=folder) as worker:
        show("worker", (isinstance(worker, WorkerThread), worker.running))
        show("local", double(4))
        show("remote", q.result(q.submit(thunk(double, 4))))
        show("map", list(double.map([1, 2, 3], _queue=q)))
        job = q.submit(thunk(counts, 3), priority=1, delay=0)
        stream = q.stream(job)
        show("stream", (list(stream), stream.cursor >= 2, stream.attempt))
        show("result of a generator", q.result(job, timeout=10))
        show("call", q.call(thunk(increment, 1)))
        show("write", q.result(q.submit(thunk(writes, "a/b.txt"))))
        show("file", (folder / "a/b.txt").read_text())
        with scope("runs/1"):
            show("scope", run.prefix)
        try:
            q.result(q.submit(thunk(fails)))
        except InvocationFailed as error:
            show("failed", (error.type, error.message))
        try:
            q.result(q.submit({"no": "function"}, delay=100), timeout=0.05)
        except WaitTimeout:
            show("timeout", True)
        show("async", asyncio.run(awaited(plane)))
    topic = q.topic("metrics")
    topic.post({"loss": 1.0})
    topic.post({"loss": 0.5}, final=True)
    show("topic", list(topic.listen()))


async def awaited(plane: Dispatch) -> Any:
    q = Queue("gpu", dispatch=plane)
    job = await q.submit(thunk(counts, 2))
    return [value async for value in q.stream(job)], await q.result(job)


def in_memory() -> None:
    with Dispatch(":memory:", ns="x") as plane, tempfile.TemporaryDirectory() as folder:
        verbs(plane)
        functions(plane, Path(folder))
    show("wire", wire.pack({"a": (1, 2.5, None, b"x"), 1: [True]}).hex())
    show("unpack", wire.unpack(wire.pack({"a": (1, 2)})))
    classes = {name: value for name, value in vars(errors).items() if isinstance(value, type)}
    show("errors", sorted(name for name, value in classes.items() if issubclass(value, BaseException)))
    show("names", sorted(lakeshore.__all__))


def in_store(address: str, ids_file: str) -> None:
    ids = json.loads(Path(ids_file).read_text("utf-8"))["ids"]
    with open_store(address) as plane:
        finished(plane, ids)
        unfinished(plane, ids)


if __name__ == "__main__":
    if sys.argv[1:]:
        in_store(*sys.argv[1:])
    else:
        in_memory()
