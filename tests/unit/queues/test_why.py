"""`why` identifies each cause that keeps a job from running, and suggests a command."""

import os

import pytest
from support.waiting import wait_until

from lakeshore import Dispatch, InvocationFailed, SyncQueue, UnknownInvocation, result_of, thunk, wire


@pytest.fixture
def q(home):
    with Dispatch(home / "dispatch.sqlite") as plane:
        yield SyncQueue("gpu", dispatch=plane)


def test_a_job_that_waits_names_the_one_it_waits_for(q):
    first = q.submit(thunk(pow, 2, 3))
    second = q.submit(thunk(pow, 2, 4), after=first)
    last = q.submit(thunk(pow, 2, 5), after_any=[first, second])
    why = q.why(second)
    assert why.cause == "waits"
    assert f"{first} (pow, queued)" in why.text
    assert why.command == f"lakeshore why {first}"
    assert "1 more" in q.why(last).text
    q.cancel(first)
    assert q.why(last).cause == "no_worker"
    assert first in q.why(second).text
    assert q.why(first).cause == "cancelled"


@pytest.mark.parametrize(("total", "shown"), [(20, "running, 45 %"), (None, "running"), (0, "running")])
def test_how_far_the_other_job_is(q, total, shown):
    first = q.submit(thunk(pow, 2, 3))
    second = q.submit({}, after=first)
    q.claim()
    for seq, done in enumerate((1, 9)):
        (frame,) = wire.value_frames({"done": done, "total": total, "note": None})
        q.plane.journal_append(f"{first}.progress", seq, frame)
    assert f"{first} (pow, {shown})" in q.why(second).text


def test_a_paused_queue(q):
    job = q.submit(thunk(pow, 2, 3))
    q.pause()
    why = q.why(job)
    assert (why.cause, why.command) == ("paused", "lakeshore resume gpu")
    assert str(why) == f"{why.text}. Run: {why.command}"
    q.resume()
    assert q.why(job).cause == "no_worker"


def test_a_delay_and_a_retry(q):
    assert q.why(q.submit({}, delay=900)).cause == "later"
    job = q.submit({})
    q.nack(q.claim(), ValueError("bad"), delay=600)
    why = q.why(job)
    assert why.cause == "retry"
    assert "ValueError: bad" in why.text


def test_a_limit_and_a_turn(q):
    q.limit(running=1)
    running, waiting = q.submit({"n": 1}), q.submit({"n": 2})
    claimed = q.claim(lease=600)
    assert claimed.id == running
    assert q.why(running).cause == "running"
    assert q.why(waiting).cause == "limit"
    q.limit()
    assert q.why(waiting).cause == "turn"
    q.limit(per_minute=1)
    assert q.why(waiting).cause == "rate"


def test_the_limits_of_a_name(q):
    q.limit(running=1, name="big fit")
    _, waiting = q.submit_many([thunk(abs, 1).with_options(name="big fit")] * 2)
    q.claim(lease=600)
    why = q.why(waiting)
    assert (why.cause, why.command) == ("limit", "lakeshore limit --running 2 --name 'big fit' gpu")
    assert "'big fit'" in why.text
    assert q.why(q.submit(thunk(abs, 1))).cause == "turn"
    q.limit(running=2, per_minute=6, name="big fit")
    why = q.why(waiting)
    assert why.cause == "rate"
    assert why.command == "lakeshore limit --running 2 --per-minute 12 --name 'big fit' gpu"
    assert "6 jobs" in why.text


def test_a_job_that_idle_workers_do_not_take(q):
    q.plane.claim("gpu", "elsewhere")
    why = q.why(q.submit({}))
    assert why.cause == "turn"
    assert "last poll" in why.text


def test_no_worker_and_no_job(q):
    why = q.why(q.submit({}))
    assert why.cause == "no_worker"
    assert why.command == ("q.worker()" if os.name == "nt" else "lakeshore worker start --queue gpu")
    with pytest.raises(UnknownInvocation, match="'nobody'"):
        q.why("nobody")


def test_a_job_that_has_ended(q):
    job = q.submit({})
    q.nack(q.claim(), ValueError("it is bad."), retry=False)
    assert q.why(job).cause == "failed"
    assert str(q.why(job)).endswith(f"ValueError: it is bad. Run: lakeshore requeue {job}")


def test_a_job_that_failed_with_others_names_the_one_to_requeue_and_its_error(q):
    parts = q.submit_many([thunk(divmod, n, 0).with_options(name=f"part {n}", retries=0) for n in range(2)])
    last = q.submit(thunk(str, result_of(q.submit(thunk(sum, result_of(parts))))))
    with q.worker(), pytest.raises(InvocationFailed):
        q.result(last)
    why = q.why(last)
    assert (why.cause, why.command) == ("failed", f"lakeshore requeue {parts[0]}")
    assert f"{parts[0]} (part 0)" in why.text
    assert "ZeroDivisionError" in why.text


@pytest.mark.parametrize(
    ("file", "command", "worker"),
    [
        (":memory:", "q.resume()", "q.worker()"),
        ("other.sqlite", "lakeshore resume 'a b' --plane {folder}/other.sqlite", "q.worker()"),
        (
            "dispatch.sqlite",
            "lakeshore resume 'a b' --plane {folder}",
            "lakeshore worker start --queue 'a b' --plane {folder}",
        ),
    ],
)
def test_the_command_reaches_the_plane(home, tmp_path, file, command, worker):
    with Dispatch(file if file == ":memory:" else tmp_path / file) as plane:
        q = SyncQueue("a b", dispatch=plane)
        job = q.submit({})
        assert q.why(job).command == worker.format(folder=tmp_path)
        q.pause()
        assert q.why(job).command == command.format(folder=tmp_path)


def test_a_job_whose_worker_died(q):
    job = q.submit({})
    q.plane.claim("gpu", "elsewhere", lease=0.01)
    wait_until(lambda: q.why(job).cause == "lost")
    why = q.why(job)
    assert "worker elsewhere" in why.text
    assert "lease expired" in why.text


def test_only_the_cost_of_the_position_grows_with_the_queue(q, monkeypatch):
    monkeypatch.setattr(Dispatch, "jobs_ahead", lambda self, id: 1)

    def steps_with(more_jobs):
        q.submit_many([{}] * more_jobs)
        job, steps = q.submit({}, priority=-1), []
        q.plane._read(lambda tx: tx.raw.set_progress_handler(lambda: bool(steps.append(1)), 10))
        q.why(job)
        q.plane._read(lambda tx: tx.raw.set_progress_handler(None))
        return len(steps)

    few = steps_with(20)
    assert 0 < steps_with(2000) < 2 * few


def test_the_suggested_call_raises_one_limit_and_keeps_the_other():
    with Dispatch(":memory:") as plane:
        q = SyncQueue("gpu", dispatch=plane)
        q.submit(1)
        second = q.submit(2)
        q.limit(running=1, per_minute=600)
        plane.claim("gpu", "w")
        exec(q.why(second).command, {"q": q})
        assert (q.limits().running, q.limits().per_minute) == (2, 600)
