"""The journals of a running job: order, group commits, bounded logs, outages of the plane."""

import contextlib
import time

import pytest
from support.waiting import wait_until

from lakeshore import ClaimLost, Dispatch, PlaneUnavailable, WaitTimeout, wire
from lakeshore.queues.stream import Stream
from lakeshore.worker.cancel import CancelScope
from lakeshore.worker.heartbeat import RunningJob
from lakeshore.worker.reporting import log_buffer
from lakeshore.worker.reporting.gathering import PAUSE
from lakeshore.worker.reporting.journals import Flusher, Journals
from lakeshore.worker.reporting.log_buffer import LOG_FRAMES_A_SECOND


@pytest.fixture
def flusher():
    flusher = Flusher()
    flusher.start()
    yield flusher
    flusher.close()


def running(plane, lease, **options):
    plane.submit("gpu", b"e", id="j")
    job = RunningJob(plane.claim("gpu", "w"), "w", lease, **options)
    job.cancel = CancelScope()
    return job


def journals_of(plane, flusher, *, tee=None, **options):
    return Journals(plane, running(plane, 5, **options), flusher, tee=tee)


def most_log_items(since):
    """Return how many items the rate limit allows since then, with the initial burst and the final flush."""
    return LOG_FRAMES_A_SECOND * (3 + time.monotonic() - since)


def bodies(plane, id):
    return list(_bodies(plane, id))


def _bodies(plane, id):
    with contextlib.suppress(WaitTimeout):  # the journal is open: what is there comes first
        yield from Stream(plane, "j", timeout=0, journal=id, raises=False)


class Counting(Dispatch):
    """Counts commits of frames; can be away for a while."""

    commits = 0
    away = 0

    def journal_append(self, *args, **options):
        self._commit()
        return super().journal_append(*args, **options)

    def journal_extend(self, *args, **options):
        self._commit()
        return super().journal_extend(*args, **options)

    def _commit(self):
        if self.away:
            self.away -= 1
            raise PlaneUnavailable("append: the disk is full")
        self.commits += 1


@pytest.fixture
def plane():
    plane = Counting(":memory:")
    yield plane
    plane.close()


def test_a_slow_value_is_committed_before_the_call_returns(plane, flusher):
    journals = journals_of(plane, flusher)
    for n in range(3):
        journals.values(wire.value_frames(n))
        assert bodies(plane, "j") == list(range(n + 1))
        time.sleep(PAUSE)


def test_fast_values_share_commits_and_keep_their_order(plane, flusher):
    journals = journals_of(plane, flusher)
    for n in range(5000):
        journals.values(wire.value_frames(n))
    wait_until(lambda: len(bodies(plane, "j")) >= 5000)
    assert bodies(plane, "j") == list(range(5000))
    assert plane.commits < 2500


def test_close_writes_everything(plane, flusher):
    journals = journals_of(plane, flusher)
    for n in range(100):
        journals.values(wire.value_frames(n))
        journals.write("stdout", f"{n}\n")
        journals.progress(n, 100)
    journals.close()
    assert bodies(plane, "j") == list(range(100))
    assert "".join(item["text"] for item in bodies(plane, "j.log")) == "".join(f"{n}\n" for n in range(100))
    assert bodies(plane, "j.progress")[-1]["done"] == 99


def test_an_outage_neither_loses_nor_doubles_a_value(plane, flusher):
    journals = journals_of(plane, flusher)
    plane.away = 3
    for n in range(10):
        journals.values(wire.value_frames(n))
    journals.close()
    assert bodies(plane, "j") == list(range(10))


def test_an_outage_longer_than_the_lease_loses_no_value(plane, flusher):
    journals = Journals(plane, running(plane, 0), flusher)
    plane.away = 5
    journals.values(wire.value_frames(1))
    assert bodies(plane, "j") == [1]


@pytest.mark.parametrize("reason", ["release", "lost", "cancelled"])
def test_a_stopped_body_does_not_wait_for_the_plane(plane, flusher, reason):
    job = running(plane, 30)
    journals = Journals(plane, job, flusher)
    plane.away = 10**6
    job.cancel.reason = reason
    with pytest.raises(ClaimLost, match="unavailable.*stop"):
        journals.values(wire.value_frames(1))


def test_a_lost_claim_is_raised_at_the_next_value(plane, flusher):
    journals = journals_of(plane, flusher)
    plane.cancel("j")
    with pytest.raises(ClaimLost):
        for n in range(10):
            journals.values(wire.value_frames(n))
            time.sleep(0.002)


@pytest.mark.slow
def test_a_flood_of_lines_is_stored_whole_in_few_items(plane, flusher):
    journals, began = journals_of(plane, flusher), time.monotonic()
    lines = [f"{n:099}\n" for n in range(80_000)]
    for line in lines:
        journals.write("stdout", line)
    journals.close()
    items = bodies(plane, "j.log")
    assert "".join(item["text"] for item in items) == "".join(lines)
    assert len(items) < most_log_items(began) + 8_000_000 // 250_000


def test_output_that_waits_too_long_loses_its_start_with_a_mark(plane, monkeypatch):
    monkeypatch.setattr(log_buffer, "BUFFER_BYTES", 1000)
    journals = journals_of(plane, Flusher())
    for n in range(100):
        journals.write("stdout", f"{n}\n")
    journals.close()
    mark, rest = bodies(plane, "j.log")
    assert "output was dropped here" in mark["text"]
    assert rest["text"].split() == [str(n) for n in range(90, 100)]


@pytest.mark.parametrize(
    ("written", "logged"),
    [(["\r 10%|\x1b[31m#\x1b[0m", "\r 20%|##"], "\r 10%|\x1b[31m#\x1b[0m\r 20%|##"), (["caf\udce9"], "caf?")],
    ids=["colours and carriage returns", "a lone surrogate"],
)
def test_a_log_keeps_what_was_written(plane, flusher, written, logged):
    journals = journals_of(plane, flusher)
    for text in written:
        journals.write("stderr", text)
    journals.close()
    assert bodies(plane, "j.log") == [{"stream": "stderr", "text": logged}]


def test_a_burst_of_displays_is_kept(plane, flusher):
    journals = journals_of(plane, flusher)
    for n in range(500):
        journals.display({"text/plain": str(n)})
    journals.close()
    assert bodies(plane, "j.log") == [{"display": {"text/plain": str(n)}} for n in range(500)]


def test_without_a_log_output_goes_only_to_the_tee(plane, flusher):
    printed = []
    journals = journals_of(plane, flusher, log=False, tee=printed.append)
    journals.write("stdout", "hi\n")
    journals.display({"text/plain": "x"})
    journals.close()
    assert bodies(plane, "j.log") == []
    assert printed == ["hi\n"]
