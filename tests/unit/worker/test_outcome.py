"""How a job ends: retries, their delays, and what the log says of earlier attempts."""

import math
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lakeshore import InvocationFailed, run, thunk, wire
from lakeshore.planes.contract import Claimed
from lakeshore.worker.outcome import (
    DELAY_CAP,
    Done,
    Ending,
    Failed,
    JobOptions,
    Stopped,
    ending,
    read_job,
    retry_delay,
    user_traceback,
)


def test_two_retries_make_three_attempts(plane, q, drain, tmp_path):
    log = tmp_path / "log"

    def flaky():
        with log.open("a") as file:
            file.write("x")
        if log.stat().st_size < 3:
            raise OSError("not yet")
        return "third"

    inv, dead = q.submit(thunk(flaky)), q.submit(thunk(int, "no number"))
    assert drain(retries=2) == 6
    assert q.result(inv) == "third"
    assert plane.get(inv)["attempt"] == plane.get(dead)["attempt"] == 3


def test_a_function_that_may_not_be_imported_fails_at_once(plane, q, drain, monkeypatch):
    monkeypatch.setattr(type(plane), "trusted", False)
    inv = q.submit(thunk(math.hypot, 3, 4))
    assert drain(retries=2) == 1
    with pytest.raises(InvocationFailed) as caught:
        q.result(inv)
    assert str(caught.value).count("standard library") == 1, "a traceback would only repeat it"


def noted(q, inv):
    """Return what a log tells of earlier attempts."""
    texts = [line for item in q.logs(inv) for line in item["text"].splitlines()]
    return [text for text in texts if text.startswith("[lakeshore: ")]


def test_the_log_of_a_retry_begins_with_how_the_attempt_before_failed(q, drain, isolation):
    def flaky():
        print("trying")
        if run.attempt < 3:
            raise OSError(f"blink {run.attempt}\nand more")
        return run.attempt

    inv, silent = q.submit(thunk(flaky)), q.submit(thunk(flaky).with_options(log=False))
    drain(retries=2, isolation=isolation)
    assert q.result(inv) == q.result(silent) == 3
    texts = "".join(item["text"] for item in q.logs(inv))
    assert texts == "[lakeshore: attempt 2 failed: OSError: blink 2]\ntrying\n"
    assert list(q.logs(silent)) == []


def test_a_worker_without_logs_notes_no_earlier_attempts(q, drain):
    inv = q.submit(thunk(lambda: 1 / 0))
    assert drain(retries=1, log=False) == 2
    assert list(q.logs(inv)) == []


def test_the_log_notes_attempts_that_were_lost_with_their_worker(plane, q, drain):
    inv = q.submit(thunk(print, "hello"))
    assert plane.claim("gpu", "dead", lease=0.01)
    while not drain():
        pass
    (note,) = noted(q, inv)
    assert "attempt 1" in note
    assert "lost" in note
    inv = q.submit(thunk(print, "hello"))
    assert plane.claim("gpu", "dead", lease=0.01)
    failing = plane.claim("gpu", "w", wait=60)
    plane.nack(failing.id, "w", error="ValueError: no", fence=failing.fence)
    drain()
    (note,) = noted(q, inv)
    assert "1 of 2 attempts" in note
    assert note.endswith("ValueError: no]")


def test_the_job_s_retries_override_the_worker_s(plane, q, drain):
    never = q.submit(thunk(lambda: 1 / 0).with_options(retries=0))
    often = q.submit(thunk(lambda: 1 / 0).with_options(retries=3))
    drain(retries=1)
    assert plane.get(never)["attempt"] == 1
    assert plane.get(often)["attempt"] == 4


def unknown_name():
    return no_such_name  # noqa: F821


def wrong_call():
    return len(1)


@pytest.mark.slow
@pytest.mark.parametrize("isolation", ["inline", "process"])
@pytest.mark.parametrize(
    ("call", "attempts"),
    [
        (thunk(unknown_name), 1),
        (thunk(compile, "x x", "f", "exec"), 1),
        (thunk(pow, "a", 2), 1),
        (thunk(input, "who?"), 1),
        (thunk(sys.exit), 1),
        (thunk(sys.exit, 3), 3),
        (thunk(wrong_call), 3),
    ],
    ids=[
        "name",
        "syntax",
        "arguments",
        "input",
        "exit",
        "exit with an error",
        "a TypeError within the function",
    ],
)
def test_a_plain_bug_is_not_tried_again(plane, q, drain, isolation, call, attempts):
    job = q.submit(call.with_options(retries=2))
    drain(isolation=isolation)
    assert plane.get(job)["attempt"] == attempts


CLAIMED = Claimed("j", b"", 1, "gpu", 1, 0.0)


FAILED = Failed("ValueError", "x")


def test_a_lost_worker_uses_up_no_retry():
    third = Claimed("j", b"", 3, "gpu", 3, 0.0)
    assert ending(FAILED, third, JobOptions(), retries=1, backoff=0, losses=2).retry
    assert not ending(FAILED, third, JobOptions(), retries=1, backoff=0, losses=1).retry


def test_each_outcome_has_one_ending():
    def of(outcome):
        return ending(outcome, CLAIMED, JobOptions(timeout=2.0), retries=0, backoff=0)

    assert of(Done(b"r")) == Ending("ack", b"r")
    assert of(Done(b"r", 2)).frame == wire.end_frame(2)
    assert of(Stopped("lost")) == of(Stopped("cancelled")) == Ending("drop")
    assert of(Stopped("release")) == Ending("release")
    timed_out = of(Stopped("timeout"))
    assert timed_out.error["type"] == "TimeoutError"
    assert "2 s" in timed_out.error["message"]
    assert of(Failed("A", "b", refused=True)).frame is None


@given(st.integers(1, 10_000), st.floats(0, 86400))
def test_delays_are_bounded(attempt, base):
    delay = retry_delay(attempt, base)
    assert 0 <= delay <= DELAY_CAP
    if attempt <= 2 or base == 0:
        assert delay == 0
    else:
        assert delay <= base * 2.0 ** min(attempt - 3, 60)


@given(st.binary(max_size=200))
def test_any_bytes_are_read_or_refused(data):
    job = read_job(data)
    assert isinstance(job, tuple) or (job.refused and job.message)


def test_retries_and_backoff_are_capped():
    envelope = wire.Envelope(
        id="j",
        fn={},
        args=wire.pack([]),
        kwargs=wire.pack({}),
        cfg={"retries": 10**9, "backoff": 1e9, "log": False},
    )
    _, options = read_job(envelope.to_bytes())
    assert options == JobOptions(retries=100, backoff=86400.0, timeout=None, log=False)


def test_the_traceback_of_errors_that_cause_each_other():
    first = ValueError("first")
    second = KeyError("second")
    group = ExceptionGroup("both", [first, second])
    first.__cause__ = group
    second.__context__ = second
    text = user_traceback(first)
    assert "ValueError: first" in text
    assert "KeyError: 'second'" in text
