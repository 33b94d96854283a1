"""Random mixes of all that decides a job's fate, on each plane, compared with a model after every step.

`LONG_TESTS=1` runs 150 seeds of 300 steps on each plane. A failure prints its steps; its seed repeats them.
"""

import contextlib
import random
import secrets
from datetime import UTC, datetime

import pytest
from integration.queues.features_model import ENDED, RETRIES, Model, Plan
from support import postgres_server
from support.long_form import LONG

from lakeshore import (
    Dispatch,
    DispatchError,
    HttpDispatch,
    InvocationCancelled,
    InvocationFailed,
    SyncQueue,
    WaitTimeout,
    result_of,
    run,
    run_worker,
    thunk,
)
from lakeshore.planes.base import capabilities
from lakeshore.server import Options, create_app
from lakeshore.server.run import background

SEEDS, STEPS = (150, 300) if LONG else (1, 150)
NOW = datetime.now(UTC)
MONTH = (NOW.month + 5) % 12 + 1
"""The schedule's month is half a year away, so only the test makes it due."""
NEXT = {}


def work(*results):
    plan, epoch = NEXT["plan"], NEXT["epoch"]
    epoch, n = run.resume((epoch, 0)) if plan.resumes else (epoch, 0)
    for step in plan.steps:
        if step == "yield":
            yield epoch, n
            n += 1
        else:
            run.checkpoint((epoch, n))
    if plan.fails:
        raise OSError("as planned")
    return n + sum(results)


@pytest.fixture(params=["sqlite", "postgres", "http"])
def planes(request, tmp_path):
    """The plane that the test uses, and the store behind it."""
    with contextlib.ExitStack() as stack:
        if request.param == "postgres":
            dsn = postgres_server.shared().fresh()  # the workers of earlier seeds would slow a shared one
            from lakeshore.planes.postgres import PostgresDispatch

            store = plane = stack.enter_context(PostgresDispatch(dsn, ns=secrets.token_hex(6)))
        else:
            store = plane = stack.enter_context(Dispatch(tmp_path / "d.sqlite", durable=False))
        if request.param == "http":
            url = stack.enter_context(background(create_app(store, Options(auth=False))))
            plane = stack.enter_context(contextlib.closing(HttpDispatch(url)))
        yield plane, store


class Steps:
    """Each method whose name is in `WEIGHTS` does one thing to the plane and to the model."""

    def __init__(self, rng, plane, store, told):
        self.rng, self.store, self.told = rng, store, told
        self.q, self.model = SyncQueue("q", dispatch=plane), Model()
        self.held, self.readers, self.n_told = {}, {}, 0
        self.notify = ["sh", "-c", 'echo "$1" >> "$0"', str(told)]
        told.touch()
        self.q.schedule(self.call("b"), f"0 0 1 {MONTH} *", name="yearly", missed="all")

    def call(self, name, *args):
        return thunk(work, *args).with_options(name=name, retries=RETRIES, backoff=0)

    def any_job(self, *states):
        jobs = [job for job in self.model.jobs.values() if not states or job.state in states]
        return self.rng.choice(jobs) if jobs else None

    def rows(self):
        return {row["id"]: row for row in reversed(self.q.invocations(limit=1000))}

    def new_ids(self):
        return [id for id in self.rows() if id not in self.model.jobs]

    def submit(self):
        others = [job.id for job in self.model.jobs.values() if job.name != "notice"][-5:]
        parents = self.rng.sample(others, min(len(others), self.rng.choice([0, 0, 1, 1, 2])))
        needs = {id: self.rng.choice(["result", "success", "any"]) for id in parents}
        results, after, after_any = (
            [id for id in needs if needs[id] == kind] for kind in ("result", "success", "any")
        )
        name, notify = self.rng.choice("ab"), self.rng.random() < 0.3 and self.notify
        call = self.call(name, *result_of(results))
        id = self.q.submit(call, after=after, after_any=after_any, notify=notify)
        self.model.add(id, name, needs)
        for notice in self.new_ids():
            self.model.add(notice, "notice", {id: "any"})
        return id, needs

    def taken(self, id):
        claimable = self.model.claimable()
        assert id in claimable if id else not claimable
        if id:
            self.held.pop(id, None)
            self.model.claim(self.model.jobs[id])
        return self.model.jobs.get(id)

    def work(self):
        steps = self.rng.choices(["yield", "save"], [2, 1], k=self.rng.randint(0, 5))
        NEXT.update(plan=Plan(self.rng.random() < 0.75, steps, self.rng.random() < 0.6), epoch=self.epoch)
        run_worker(self.q, once=True, allow_pickled=True, allow_modules=[__name__])
        claimed = [id for id, row in self.rows().items() if row["fence"] != self.model.jobs[id].claims]
        assert len(claimed) <= 1
        job = self.taken(claimed[0] if claimed else None)
        if job is None:
            return None
        if job.name != "notice":
            self.model.run(job, NEXT["plan"], self.epoch)
        elif self.model.is_poison(job):
            self.model.end(job, "failed")
        elif job.open:  # its job was requeued while the notice was with a worker that was lost
            job.state = "queued"
        else:
            self.n_told += 1
            if parent := self.model.jobs.get(*job.needs):
                assert self.told.read_text().splitlines()[-1].startswith(f"Job {parent.name}: {parent.state}")
            self.model.end(job, "succeeded")
        return job.id, NEXT["plan"]

    def claim(self):
        claimed = self.q.claim(lease=3600)
        if job := self.taken(claimed and claimed.id):
            self.held[job.id] = claimed
        return claimed

    def let_go(self):
        """End a claim by hand, or lose its worker."""
        if not self.held:
            return None
        claimed = self.held.pop(self.rng.choice(list(self.held)))
        job = self.model.jobs[claimed.id]
        how = self.rng.choice(["release", "retry", *["lose"] * 5 * (self.model.running_a is None)])
        if how == "lose":
            self.q.plane.heartbeat(job.id, self.q.worker_id, lease=0, fence=claimed.fence)
            job.is_lapsed = True
        elif how == "retry":
            claimed.nack("again")
            job.state = "queued"
        else:
            claimed.release()
            job.state, job.attempt = "queued", job.attempt - 1
        return job.id, how

    def lose_a_worker(self):
        return self.claim(), self.let_go()

    def cancel(self):
        if job := self.any_job("queued", "running"):
            only_new = self.rng.random() < 0.3
            expected = not only_new or not job.claims
            assert (self.q.plane.withdraw if only_new else self.q.cancel)(job.id) is expected
            if expected:
                self.held.pop(job.id, None)
                self.model.end(job, "cancelled")
            return job.id, only_new
        return None

    def requeue(self):
        if job := self.any_job("failed", "cancelled"):
            resume = self.rng.random() < 0.5
            if self.model.is_blocked(job):
                with pytest.raises(DispatchError, match=f"^requeue: .*{job.id}"):
                    self.q.requeue(job.id, resume=resume)
            else:
                assert self.q.requeue(job.id, resume=resume)
                self.model.requeue(job, resume=resume)
            return job.id, resume
        return None

    def limit(self):
        model, what = self.model, self.rng.choice(["paused", "running", "name"])
        if model.paused or what == "paused":  # a pause ends at the next change, so that jobs run
            model.paused = not model.paused and self.rng.random() < 0.5
            (self.q.pause if model.paused else self.q.resume)()
        elif what == "running":
            model.running = self.rng.choice([None, None, 1, 2])
            self.q.limit(running=model.running)
        elif not any(job.is_lapsed for job in model.jobs.values()):
            model.running_a = self.rng.choice([None, None, 1])
            self.q.limit(running=model.running_a, name="a")
        limits = self.q.limits()
        assert (limits.paused, limits.running) == (model.paused, model.running)
        assert limits.of("a").running == model.running_a
        return limits

    def miss_times(self):
        """Turn the schedule back, as if no worker had run for some of its times."""
        n, (schedule,) = self.rng.randint(1, 4), capabilities(self.q.plane).schedules()
        year = datetime.fromtimestamp(schedule.next_at, UTC).year - n
        row = {"ns": self.store._ns, "name": "yearly", "due": schedule.next_at, "last_id": None}
        row["next_at"] = datetime(year, MONTH, 1, tzinfo=UTC).timestamp()
        self.store._write(lambda tx: tx.update("take_schedule", row))
        self.store.submit_due()
        ids = self.new_ids()
        is_busy = any(job.state not in ENDED for job in self.model.turns)
        is_unsure = any(job.was_requeued for job in self.model.turns)  # those need not count for an overlap
        assert len(ids) in ((0, n) if is_unsure else (0,) if is_busy else (n,))
        if ids:
            needs = [{}, *({id: "turn"} for id in ids)]
            self.model.turns = [self.model.add(id, "b", each) for id, each in zip(ids, needs, strict=False)]
        return ids

    def prune(self):
        self.q.plane.prune(older_than=0)
        self.model.prune()

    def read(self, id, since):
        stream, values = self.q.stream(id, since=since, timeout=0), []
        with contextlib.suppress(WaitTimeout, InvocationFailed, InvocationCancelled):
            values.extend(stream)
        return stream.cursor, values

    def check(self, before):
        jobs, rows = self.model.jobs, self.rows()
        expected = {id: (job.state, job.attempt, job.losses) for id, job in jobs.items()}
        assert {id: (row["state"], row["attempt"], row["losses"]) for id, row in rows.items()} == expected
        assert len(self.told.read_text().splitlines()) == self.n_told
        for id, job in jobs.items():
            if before.get(id) == (job.state, job.claims):
                continue
            assert self.read(id, -1)[1] == job.values
            cursor, seen = self.readers.get(id, (-1, []))
            cursor, more = self.read(id, cursor)
            self.readers[id] = cursor, (seen := seen + more)
            if job.state == "succeeded" and job.name != "notice":
                assert self.q.result(id) == job.result
                # A live reader has each value once, and maybe some that came after a checkpoint.
                of_last_start = [value for value in seen if value[0] == job.epoch]
                assert of_last_start[: len(job.values)] == job.values
                assert len(set(of_last_start)) == len(of_last_start)

    def step(self, epoch):
        self.epoch = epoch
        before = {id: (job.state, job.claims) for id, job in self.model.jobs.items()}
        (name,) = self.rng.choices(list(WEIGHTS), list(WEIGHTS.values()))
        print(epoch, name, end=" ")
        print(getattr(self, name)())
        self.check(before)


WEIGHTS = {
    "submit": 4,
    "work": 10,
    "claim": 1,
    "let_go": 2,
    "lose_a_worker": 5,
    "cancel": 2,
    "requeue": 4,
    "limit": 2,
    "miss_times": 1,
    "prune": 0.5,
}


@pytest.mark.parametrize("seed", range(SEEDS))
def test_a_plane_follows_the_model(planes, seed, tmp_path, request):
    plane, store = planes
    steps = Steps(random.Random(f"{request.node.callspec.id}"), plane, store, tmp_path / "told")
    for epoch in range(STEPS):
        steps.step(epoch)
    assert any(seen for _, seen in steps.readers.values())


@pytest.mark.parametrize("planes", ["sqlite"], indirect=True)
def test_waiting_for_a_cancelled_turn_gives_the_next_turn_no_dependency(planes, tmp_path):
    steps = Steps(random.Random(5), *planes, tmp_path / "told")
    q = steps.q
    first, second, third = steps.miss_times()
    q.cancel(first)
    q.cancel(second)
    q.requeue(first)
    waiter = q.submit(steps.call("a"), after_any=[second])
    assert [q.plane.claim("q", "w").id for _ in range(3)] == [first, third, waiter]
    q.cancel(first)
    q.plane.prune(older_than=0)
    assert first not in steps.rows()
