"""Frequent values share commits, and a reader still gets each one once, in order and as it was yielded."""

import random
import time
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from support.long_form import LONG
from support.waiting import wait_until

from lakeshore import Dispatch, SyncQueue, run_worker, thunk, wire
from lakeshore.operations.frames import frames_so_far, value_in
from lakeshore.worker.heartbeat import RunningJob
from lakeshore.worker.output import COMMIT_BYTES
from lakeshore.worker.reporting import journals as journals_module
from lakeshore.worker.reporting.gathering import LONGEST_WINDOW, PAUSE
from lakeshore.worker.reporting.journals import Flusher, Journals
from lakeshore.worker.running.results import flat_frame


class Attempt:
    """Real journals on a real plane. The test moves their clock, and calls them when the flusher would."""

    def __init__(self, plane):
        self.plane = plane
        self.now = 1000.0
        self.n_commits = 0
        self._calls_at = None
        self._stored = {"j": [], "j.log": []}
        plane.submit("gpu", b"e", id="j")
        self.journals = Journals(plane, RunningJob(plane.claim("gpu", "w"), "w", 600), self)

    def at(self, journals, when):
        self._calls_at = when if self._calls_at is None else min(when, self._calls_at)

    def forget(self, journals):
        self._calls_at = None

    def compute(self, seconds):
        until = self.now + seconds
        while self._calls_at is not None and self._calls_at <= until:
            self.now = max(self.now + 1e-6, self._calls_at)
            self._calls_at = None
            self.journals.flush_due()
        self.now = max(self.now, until)

    def emit(self, value):
        self.journals.values(wire.value_frames(value))

    def stored(self, journal="j"):
        known = self._stored[journal]
        new = [value_in(frame) for _, frame in frames_so_far(self.plane, journal, len(known) - 1)]
        self.n_commits += bool(new) and journal == "j"
        known += new
        return known


@pytest.fixture
def plane():
    with Dispatch(":memory:") as plane:
        yield plane


@pytest.fixture
def attempt(plane, monkeypatch):
    attempt = Attempt(plane)
    monkeypatch.setattr(journals_module, "time", SimpleNamespace(monotonic=lambda: attempt.now))
    return attempt


@pytest.mark.parametrize("step", [0.001, 0.01, 0.025])
def test_a_loop_commits_a_few_times_a_second(attempt, step):
    n_steps = round(3 / step)
    for n in range(n_steps):
        attempt.emit(n)
        attempt.compute(step)
        attempt.stored()
    assert attempt.n_commits <= 10 + 3 / LONGEST_WINDOW
    attempt.compute(LONGEST_WINDOW + PAUSE)
    assert attempt.stored() == list(range(n_steps))


def test_a_job_that_waits_for_its_reader_is_not_slowed_down(attempt):
    began = attempt.now
    for n in range(100):
        attempt.emit(n)
        while len(attempt.stored()) <= n:
            attempt.compute(0.0005)
        attempt.compute(0.0005)
    assert attempt.now - began < 100 * 0.005


def test_large_values_do_not_pile_up_in_memory(attempt):
    value = bytes(COMMIT_BYTES // 8)
    for n in range(20):
        attempt.emit(value)
        assert n - len(attempt.stored()) < 8


@pytest.mark.parametrize("seed", range(200 if LONG else 10))
def test_any_mix_of_values_output_and_pauses(attempt, seed):
    chance = random.Random(seed)
    yielded_at = []
    n_outputs = 0
    step = 0.0
    for _ in range(400):
        if chance.random() < 0.03:
            step = chance.choice([0, 0.0003, 0.001, 0.01, 0.029])
        attempt.compute(chance.uniform(0, 0.3) if chance.random() < 0.02 else step)
        action = chance.choices(["yield", "print", "display", "progress"], [20, 2, 1, 1])[0]
        n = len(yielded_at)
        if action == "yield":
            attempt.emit(n)
            if not n or attempt.now - yielded_at[-1] >= PAUSE:
                assert attempt.stored()[-1] == n, "a value that follows a pause is committed at once"
            yielded_at.append(attempt.now)
        elif action == "print":
            attempt.journals.write_unread("stdout", f"{n} ")
        elif action == "display":
            attempt.journals.display({"text/plain": str(n)})
        else:
            attempt.journals.progress(n)
        n_outputs += action in ("print", "display")
        n_stored = len(attempt.stored())
        n_old = sum(at < attempt.now - LONGEST_WINDOW - PAUSE - 0.001 for at in yielded_at)
        assert n_stored >= n_old, "a crash now would lose more than it may"
        assert n_stored >= max(counts_in(attempt), default=0), "output has overtaken a value"
    attempt.journals.close()
    assert attempt.stored() == list(range(len(yielded_at)))
    assert len(counts_in(attempt)) == n_outputs


def counts_in(attempt):
    """Return how many values had been yielded before each stored print and display."""
    texts = [item.get("text") or item["display"]["text/plain"] for item in attempt.stored("j.log")]
    return [int(word) for text in texts for word in text.split()]


def test_the_flusher_commits_the_last_values_while_the_job_computes(plane):
    flusher = Flusher()
    flusher.start()
    plane.submit("gpu", b"e", id="j")
    journals = Journals(plane, RunningJob(plane.claim("gpu", "w"), "w", 600), flusher)
    try:
        for n in range(200):
            journals.values(wire.value_frames(n))
            time.sleep(0.001)
        wait_until(lambda: len(list(frames_so_far(plane, "j"))) == 200)
    finally:
        flusher.close()


def changing(n, error):
    flat, nested = {"step": 0}, {"losses": []}
    for step in range(n):
        flat["step"] = step
        yield flat
        nested["losses"].append(step)
        yield nested
    flat.clear()
    nested.clear()
    if error:
        raise ValueError("diverged")


@pytest.mark.parametrize("error", [False, True])
def test_a_value_is_stored_as_it_was_yielded_even_if_the_job_fails(plane, error):
    q = SyncQueue("gpu", dispatch=plane)
    id = q.submit(thunk(changing, 100, error).with_options(retries=0))
    run_worker(q, once=True)
    assert q.status(id)["state"] == ("failed" if error else "succeeded")
    values = [value_in(frame) for _, frame in frames_so_far(plane, id)][:200]
    assert values[::2] == [{"step": step} for step in range(100)]
    assert values[1::2] == [{"losses": list(range(step + 1))} for step in range(100)]


ITEMS = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(),
    st.sampled_from([2**63, 2**64, -(2**63) - 1, "\udce9", "x" * 2000, (1, 2), bytearray(1), [0.5]]),
    st.floats(),
    st.text(),
)


@given(
    ITEMS | st.dictionaries(st.text() | st.integers() | st.tuples(st.integers()), ITEMS),
    st.integers(0, 2**40),
    st.none() | st.integers(1, 100),
)
def test_the_shortcut_for_flat_values_gives_the_usual_frame(value, seq, limit):
    frame = flat_frame(value, seq, limit)
    assert frame is None or [frame] == wire.value_frames(value, seq, limit=limit)


@pytest.mark.parametrize("value", [0.5, " token", {"step": 1, "loss": 0.5, "phase": "train"}])
def test_the_usual_values_take_the_shortcut(value):
    assert [flat_frame(value, 7, None)] == wire.value_frames(value, 7)
