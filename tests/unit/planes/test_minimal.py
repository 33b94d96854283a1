"""Any object with the twelve verbs works as a plane, and every other feature names the verb that it lacks."""

import asyncio
import threading
import time
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
from support.waiting import wait_until

import lakeshore
from lakeshore import (
    Dispatch,
    Executor,
    NotSupported,
    Queue,
    SyncQueue,
    Topic,
    run,
    run_worker,
    thunk,
    udf,
    wire,
)
from lakeshore.errors import (
    ClaimLost,
    DispatchError,
    InvocationCancelled,
    InvocationFailed,
    PlaneUnavailable,
    UnknownInvocation,
    WaitTimeout,
)
from lakeshore.notebook.panels.job_feeds import JobFeed
from lakeshore.planes.minimal import VERBS
from lakeshore.worker import heartbeat, loop
from lakeshore.worker.running import results

FINISHED = ("succeeded", "failed", "cancelled")
ALLOWED = {"allow_pickled": True, "allow_modules": [__name__, "builtins"]}


@dataclass
class Claimed:
    id: str
    envelope: bytes
    attempt: int
    queue: str


class Refused(Exception):
    pass


class ReadTimeout(Exception):
    pass


class InMemory:
    """A plane that shares no code with lakeshore. Its rows have only the keys in `shown`."""

    def __init__(self, shown=("id", "queue", "state", "error", "worker_id", "attempt")):
        self._shown, self._rows, self._frames, self._lock = shown, {}, {}, threading.RLock()

    def submit(self, queue, envelope, *, id, key=None, priority=0.0, parent=None):
        with self._lock:
            for row in self._rows.values():
                if key is not None and (row["queue"], row["key"]) == (queue, key):
                    return row["id"]
            if id in self._rows:
                raise Refused(f"{id} exists")
            row = {"id": id, "queue": queue, "envelope": envelope, "key": key, "priority": priority}
            self._rows[id] = row | {"state": "queued", "attempt": 0, "worker_id": None, "error": None}
            return id

    def claim(self, queue, worker_id, *, kind="fifo", temperature=1.0):
        with self._lock:
            rows = [row for row in self._rows.values() if (row["queue"], row["state"]) == (queue, "queued")]
            if not rows:
                return None
            row = max(rows[::-1] if kind == "filo" else rows, key=lambda row: row["priority"])
            row.update(state="running", worker_id=worker_id, attempt=row["attempt"] + 1)
            return Claimed(row["id"], row["envelope"], row["attempt"], queue)

    def _finish(self, inv_id, worker_id, **changes):
        with self._lock:
            row = self._rows[inv_id]
            if (row["state"], row["worker_id"]) != ("running", worker_id):
                raise Refused("not yours")
            row.update(changes)

    def ack(self, inv_id, worker_id, *, result=None):
        self._finish(inv_id, worker_id, state="succeeded", result=result)

    def nack(self, inv_id, worker_id, *, error, retry=True):
        assert type(error) is str
        self._finish(inv_id, worker_id, state="queued" if retry else "failed", error=error)

    def cancel(self, inv_id):
        with self._lock:
            if inv_id not in self._rows or self._rows[inv_id]["state"] in FINISHED:
                return False
            self._rows[inv_id]["state"] = "cancelled"
            return True

    def get(self, inv_id):
        with self._lock:
            row = self._rows.get(inv_id)
            return row and {name: row[name] for name in self._shown}

    def result(self, inv_id, *, timeout=30.0, poll=0.02):
        row, deadline = self._rows[inv_id], time.monotonic() + timeout
        while row["state"] not in FINISHED:
            if time.monotonic() > deadline:
                raise ReadTimeout(inv_id)
            time.sleep(poll)
        if row["state"] != "succeeded":
            raise Refused(row["error"])
        return row["result"] or b""

    def count(self, queue, state="queued"):
        with self._lock:
            return sum((row["queue"], row["state"]) == (queue, state) for row in self._rows.values())

    def close(self):
        pass

    def journal_append(self, inv_id, seq, frame_bytes, *, final=False):
        with self._lock:
            frames = self._frames.setdefault(inv_id, {})
            seq = max(frames, default=-1) + 1 if seq is None else seq
            frames.setdefault(seq, (frame_bytes, final))
            return seq

    def journal_read(self, inv_id, *, since=-1, timeout=30.0, poll=0.02):
        deadline = time.monotonic() + timeout
        while True:
            with self._lock:
                is_over = self._rows.get(inv_id, {}).get("state") in FINISHED
                new = sorted(item for item in self._frames.get(inv_id, {}).items() if item[0] > since)
            for seq, (frame, final) in new:
                yield seq, frame
                if final:
                    return
                since, deadline = seq, time.monotonic() + timeout
            if is_over:
                return
            if time.monotonic() > deadline:
                raise ReadTimeout(inv_id)
            time.sleep(poll)

    def journal_trim(self, inv_id, *, keep_last=0):
        with self._lock:
            frames = self._frames.get(inv_id, {})
            old = sorted(frames)[: max(0, len(frames) - keep_last)]
            for seq in old:
                del frames[seq]
            return len(old)


class Narrowed:
    """A real `Dispatch` behind the twelve verbs, with exactly their signatures."""

    def __init__(self, store):
        self._store = store

    def submit(self, queue, envelope, *, id, key=None, priority=0.0, parent=None):
        return self._store.submit(queue, envelope, id=id, key=key, priority=priority, parent=parent)

    def claim(self, queue, worker_id, *, kind="fifo", temperature=1.0):
        found = self._store.claim(queue, worker_id, kind=kind, temperature=temperature)
        return found and Claimed(found.id, found.envelope, found.attempt, found.queue)

    def ack(self, inv_id, worker_id, *, result=None):
        self._store.ack(inv_id, worker_id, result=result)

    def nack(self, inv_id, worker_id, *, error, retry=True):
        self._store.nack(inv_id, worker_id, error=error, retry=retry)

    def journal_append(self, inv_id, seq, frame_bytes, *, final=False):
        return self._store.journal_append(inv_id, seq, frame_bytes, final=final)

    def __getattr__(self, name):
        if name not in VERBS:
            raise AttributeError(name)
        return getattr(self._store, name)


def opaque(plane):
    """Return the twelve verbs of a plane, with their signatures hidden."""

    def forward(verb):
        return lambda *args, **keywords: verb(*args, **keywords)

    return SimpleNamespace(**{name: forward(getattr(plane, name)) for name in VERBS})


@pytest.fixture
def store():
    with Dispatch() as store:
        yield store


@pytest.fixture(params=["in memory", "only a state", "narrowed"])
def given(request):
    if request.param == "narrowed":
        return Narrowed(request.getfixturevalue("store"))
    return InMemory(shown=("state",)) if request.param == "only a state" else InMemory()


@pytest.fixture
def q(given):
    return SyncQueue("gpu", dispatch=given)


def work(q, **options):
    while run_worker(q, once=True, **ALLOWED, **options):
        pass


def chatty(n):
    for i in range(n):
        print(f"loss={i}")
        run.log(loss=i)
        run.progress(i, n)
        yield i
    return "done"


def failing(always):
    yield f"attempt {run.attempt}"
    if always or run.attempt == 1:
        raise KeyError("missing")


def saving():
    run.checkpoint(1)


def test_a_job_that_prints_streams_its_values_and_returns(q, caplog):
    job = q.submit(thunk(chatty, 3))
    assert (q.count(), q.status(job)["state"]) == (1, "queued")
    work(q)
    stream = q.stream(job)
    assert (next(stream), q.result(job), q.count("succeeded")) == (0, "done", 1)
    assert list(q.stream(job, since=stream.cursor)) == [1, 2]
    assert caplog.text.count("journal_extend") == 1


def test_keys_priorities_and_cancel(q):
    low, cancelled = q.submit_many(["low", "cancelled"])
    high = q.submit("high", key="k", priority=1)
    assert q.submit("again", key="k") == high
    assert (q.cancel(cancelled), q.cancel(cancelled)) == (True, False)
    assert [q.claim().id, q.claim().id, q.claim(wait=0.01)] == [high, low, None]
    with pytest.raises(InvocationCancelled):
        q.result(cancelled)


def test_a_failure_is_retried_once_and_a_stream_has_only_the_last_attempt(q):
    mended, broken = q.submit(thunk(failing, False)), q.submit(thunk(failing, True))
    work(q)
    assert list(q.stream(mended)) == ["attempt 2"]
    stream = q.stream(broken)
    assert (next(stream), stream.attempt) == ("attempt 2", 2)
    for read in (lambda: next(stream), lambda: q.result(broken)):
        with pytest.raises(InvocationFailed) as caught:
            read()
        assert (caught.value.type, caught.value.message) == ("KeyError", "'missing'")
        assert "in failing" in caught.value.traceback


def test_the_errors_are_those_of_lakeshore(q):
    job = q.submit("payload")
    for wait in (lambda: q.result(job, timeout=0.01), lambda: next(q.stream(job, timeout=0.01))):
        with pytest.raises(WaitTimeout):
            wait()
    with pytest.raises(UnknownInvocation):
        q.result("unknown")
    with pytest.raises(DispatchError):
        q.submit("other", id=job)
    claimed = q.claim()
    q.cancel(job)
    with pytest.raises(ClaimLost):
        claimed.ack()


def test_the_plane_is_shared(q):
    job = q.submit(thunk(lambda: 1))
    run_worker(q, once=True)
    with pytest.raises(InvocationFailed, match="PickleRefused"):
        q.result(job)


def test_udfs_executors_and_the_async_queue_with_a_thread_worker(given, q):
    async def main():
        queue = Queue("gpu", dispatch=given)
        job = await queue.submit(thunk(chatty, 2))
        return [value async for value in queue.stream(job)], await queue.result(job)

    double = udf(queue=q)(lambda x: 2 * x)
    worker = q.worker(**ALLOWED)
    try:
        assert (double(2), list(double.map([1, 2]))) == (4, [2, 4])
        assert asyncio.run(main()) == ([0, 1], "done")
        with Executor("gpu", dispatch=given) as executor:
            assert executor.submit(pow, 2, 3).result(60) == 8
    finally:
        worker.stop(timeout=0)
    assert worker.error is None


@pytest.mark.slow
@pytest.mark.parametrize(("action", "state"), [("stop", "queued"), ("cancel", "cancelled")])
def test_a_running_job_keeps_its_claim_until_it_is_stopped(q, monkeypatch, caplog, action, state):
    monkeypatch.setattr(heartbeat, "CHECK_EVERY", 0.01)

    def endless():
        while True:
            yield 1
            time.sleep(0.01)

    job = q.submit(thunk(endless))
    with q.worker(**ALLOWED) as worker:
        stream = q.stream(job)
        next(stream)
        (running,) = worker._worker.running
        running.renew_at = 0.0
        wait_until(lambda: running.renew_at > 0)
        assert [next(stream) for _ in range(5)] and running.reason is None
        assert worker.stop(drain=False, timeout=60) if action == "stop" else q.cancel(job)
        wait_until(lambda: worker.current is None)
    assert q.status(job)["state"] == state
    assert "heartbeat" not in caplog.text


def test_a_panel_follows_a_job(q, capsys):
    job, broken = q.submit(thunk(chatty, 3)), q.submit(thunk(failing, True))
    feed = JobFeed(q.plane, job, offers_load=True)
    feed.poll()
    assert "queued" in feed.html()
    work(q)
    feed.poll()
    assert feed.ended and "done" in feed.record()
    q.stream(broken)._ipython_display_()
    assert "KeyError" in capsys.readouterr().out


def test_topics(given):
    topic = Topic("my news", dispatch=given)
    assert [topic.post("a"), topic.post("b")] == [0, 1]
    assert list(topic.listen(timeout=0.01)) == ["a", "b"]
    with pytest.raises(NotSupported, match="journal_extend"):
        topic.post(bytes(2 * wire.CHUNK_SIZE))
    end = topic.post(None, final=True)
    for _ in range(2):
        with pytest.raises(DispatchError, match="closed"):
            topic.post("late")
    assert (list(topic.stream()), list(topic.stream(since=end))) == (["a", "b"], [])


REFUSED = {
    "delay": (lambda q, job: q.submit(1, delay=1), r"submit\(delay="),
    "after": (lambda q, job: q.submit_many([1, thunk(abs, 1).after(job)]), r"submit\(after="),
    "result_of": (lambda q, job: q.submit(thunk(abs, lakeshore.result_of(job))), r"submit\(after="),
    "tags": (lambda q, job: q.submit(1, tags="a"), r"submit\(tags="),
    "notify": (lambda q, job: q.submit(1, key="k", notify="true"), r"submit\(after_any="),
    "backoff": (lambda q, job: q.submit(thunk(abs, 1).with_options(backoff=1)), r"nack\(delay="),
    "resume": (lambda q, job: q.submit(thunk(saving).with_options(resume=True)), "checkpoint"),
    "schedule": (lambda q, job: q.schedule(thunk(abs, 1), "0 3 * * *"), "schedule"),
    "listing": (lambda q, job: q.invocations(), "invocations"),
    "short id": (lambda q, job: q.cancel(job[-8:]), "invocations"),
    "workers": (lambda q, job: q.workers(), "workers"),
    "logs": (lambda q, job: q.logs(job), "journal_extend"),
    "curves": (lambda q, job: q.curves(job), "journal_extend"),
    "pause": (lambda q, job: q.pause(), "limits"),
    "tag": (lambda q, job: q.tag(job, "a"), "tag"),
    "requeue": (lambda q, job: q.requeue(job), "requeue"),
    "fetch": (lambda q, job: q.fetch(job, "a"), "envelope"),
    "lease": (lambda q, job: q.claim(lease=5), "heartbeat"),
    "worker's lease": (lambda q, job: q.worker(lease=5), "heartbeat"),
    "worker's backoff": (lambda q, job: q.worker(backoff=1), r"nack\(delay="),
    "fair": (lambda q, job: SyncQueue("gpu", dispatch=q.plane, kind="fair").worker(), "fair"),
}


@pytest.mark.parametrize("feature", REFUSED)
def test_another_feature_names_its_verb_and_stores_nothing(feature):
    q = SyncQueue("gpu", dispatch=InMemory())
    job = q.submit("payload")
    use, verb = REFUSED[feature]
    with pytest.raises(NotSupported, match=f"needs the verb .*{verb}.*InMemory lacks"):
        use(q, job)
    assert q.count() == 1


def test_a_notebook_job_is_refused_before_it_is_stored(tmp_path):
    file = tmp_path / "empty.ipynb"
    file.write_text('{"cells": [], "metadata": {}, "nbformat": 4, "nbformat_minor": 5}')
    q = SyncQueue("gpu", dispatch=InMemory())
    with pytest.raises(NotSupported, match="verb checkpoint"):
        q.submit(lakeshore.notebook_job(file))
    assert q.count() == 0


def test_a_claimed_job_refuses_what_needs_further_verbs(q):
    q.submit("payload")
    job = q.claim()
    uses = {"heartbeat": job.heartbeat, "release": job.release, "interrupt": lambda: q.interrupt(job.id)}
    for verb, use in (uses | {"nack": lambda: job.nack("later", delay=1)}).items():
        with pytest.raises(NotSupported, match=f"verb {verb}"):
            use()
    job.ack(1)
    assert q.result(job.id) == 1


def test_a_job_fails_if_it_needs_a_further_verb(monkeypatch):
    q = SyncQueue("gpu", dispatch=InMemory())
    monkeypatch.setattr(results, "RESULT_BYTES", 100)
    jobs = {"checkpoint": q.submit(thunk(saving)), "journal_extend": q.submit(thunk(bytes, 1000))}
    newer = wire.Envelope(
        "id", {}, b"", b"", content=(64 * "0" + "-2000000",)
    ).to_bytes()  # a worker would leave it for 30 s
    jobs[r"nack\(delay="] = q.submit(envelope=newer)
    work(q)
    for verb, job in jobs.items():
        with pytest.raises(InvocationFailed, match=f"needs the verb {verb}"):
            q.result(job, timeout=0)


def test_a_worker_that_cannot_prune_says_so_and_continues(monkeypatch, caplog):
    monkeypatch.setenv("LAKESHORE_KEEP", "1d")
    monkeypatch.setattr(loop, "PRUNE_AFTER", 0.0)
    worker = loop.Worker(
        SyncQueue("gpu", dispatch=InMemory()),
        loop.WorkerOptions.checked(stop=lambda: "verb prune" in caplog.text),
        claim_wait=0.01,
    )
    assert worker.run() == 0


def test_an_outage_is_reported_and_duplicates_no_value():
    class Flaky(InMemory):
        has_failed = False

        def count(self, queue, state="queued"):
            raise ConnectionError("away")

        def journal_append(self, inv_id, seq, frame_bytes, *, final=False):
            seq = super().journal_append(inv_id, seq, frame_bytes, final=final)
            if not self.has_failed:
                self.has_failed = True
                raise ConnectionError("the reply was lost")
            return seq

    q = SyncQueue("gpu", dispatch=Flaky())
    with pytest.raises(PlaneUnavailable, match="away"):
        q.count()
    job = q.submit(thunk(chatty, 2))
    work(q)
    assert list(q.stream(job)) == [0, 1]


def test_further_verbs_are_used_and_unrelated_attributes_are_not():
    class More(InMemory):
        trusted = True
        path = "jobs.db"
        workers = ("a", "b")

        def envelope(self, inv_id):
            return self._rows[inv_id]["envelope"]

        def release(self, inv_id, worker_id):
            self._finish(inv_id, worker_id, state="queued", attempt=0)

    q = SyncQueue("gpu", dispatch=More())
    job = q.submit(thunk(lambda: (yield 1)))
    claimed = q.claim()
    q.plane.journal_append(job, None, wire.value_frames("of the released attempt")[0])
    claimed.release()
    assert q.status(job)["attempt"] == 0 and q.plane.envelope(job)
    run_worker(q, once=True)
    assert list(q.stream(job)) == [1]
    with pytest.raises(NotSupported, match="verb workers"):
        q.workers()


def test_an_object_has_one_adapter_and_a_whole_plane_has_none(given, store):
    class Proxy:
        def __getattr__(self, name):
            return getattr(store, name)

    q = SyncQueue("gpu", dispatch=given)
    assert q.plane is SyncQueue("cpu", dispatch=given).plane is SyncQueue("cpu", dispatch=q.plane).plane
    for plane in (store, Proxy(), SimpleNamespace(submit=store.submit)):
        assert SyncQueue("gpu", dispatch=plane).plane is plane


@pytest.mark.parametrize("hides_signatures", [False, True])
def test_a_wrapper_that_forwards_keywords_keeps_their_features(store, hides_signatures):
    bound = SimpleNamespace(**{name: getattr(store, name) for name in VERBS})
    q = SyncQueue("gpu", dispatch=opaque(store) if hides_signatures else bound)
    job = q.submit(thunk(chatty, 1), tags="a")
    later = q.submit("later", after=job, delay=600)
    work(q)
    assert (store.get(job)["tags"], store.get(later)["state"]) == (["a"], "queued")
    assert "loss=0" in "".join(item["text"] for item in q.logs(job))


def test_hidden_signatures_get_no_further_keyword_unless_a_feature_needs_it():
    q = SyncQueue("gpu", dispatch=opaque(InMemory()))
    job = q.submit(thunk(failing, False))
    work(q)
    assert list(q.stream(job)) == ["attempt 2"]
    with pytest.raises(NotSupported, match="submit.*delay"):
        q.submit(1, delay=1)
