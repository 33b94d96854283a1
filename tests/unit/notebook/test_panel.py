"""Panels without a front end: text output, waiting, buttons, and stopping the UI thread."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from support.waiting import disappearing, wait_until

from lakeshore import Dispatch, SyncQueue, wire
from lakeshore.errors import Detached, PlaneUnavailable, UnknownInvocation, WaitTimeout
from lakeshore.notebook.panels.job_feeds import Feed, GroupFeed, JobFeed
from lakeshore.notebook.panels.live_panel import REDRAW_SECONDS, Panel, show_jobs, show_queue, show_stream
from lakeshore.notebook.panels.surface import MESSAGES_PER_SECOND, TICK_SECONDS, UI_THREAD, Surface, UiThread
from tests.unit.notebook.conftest import interrupt_inside


@pytest.fixture
def plane() -> Iterator[Dispatch]:
    plane = Dispatch(":memory:")
    yield plane
    plane.close()


@pytest.fixture
def job(plane: Dispatch) -> str:
    return SyncQueue("gpu", dispatch=plane).submit({"x": 1})


def finish(plane: Dispatch, id: str, *values: Any) -> None:
    plane.claim("gpu", "w")
    plane.journal_extend(id, [frame for value in values for frame in wire.value_frames(value)])
    plane.ack(id, "w", frame=wire.end_frame(0))


def panel_threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "lakeshore-panels"]


def shutdown() -> None:
    UI_THREAD.shutdown(timeout=60)
    wait_until(lambda: not panel_threads())  # a thread that was already exiting is not joined


class Recorder(Surface):
    """A surface that records what it displays."""

    live = True

    def __init__(self) -> None:
        self.drawn: list[str] = []
        self.records: list[str] = []
        self.labels: list[tuple[str, str]] = []
        self.threads: set[str] = set()
        self.click: Callable[[str], None] = lambda gesture: None

    def open(self, feed: Feed, on_gesture: Callable[[str], None]) -> None:
        self.click = on_gesture

    def update(self, feed: Feed) -> int:
        self.threads.add(threading.current_thread().name)
        self.drawn.append(feed.record())
        return 1

    def label(self, gesture: str, text: str) -> None:
        self.labels.append((gesture, text))

    def settle(self, feed: Feed) -> None:
        self.threads.add(threading.current_thread().name)
        self.records.append(feed.text())


def live(plane: Dispatch, id: str) -> tuple[Panel, Recorder]:
    recorder = Recorder()
    return Panel(JobFeed(plane, id, name="train"), recorder).show(), recorder


def test_a_finished_stream_is_its_record_at_once(
    plane: Dispatch, job: str, capsys: pytest.CaptureFixture[str]
) -> None:
    finish(plane, job, "alpha-1", "beta-2", "gamma-3")
    reader = SyncQueue("gpu", dispatch=plane).stream(job)
    show_stream(reader)
    out = capsys.readouterr().out
    assert job in out and "succeeded" in out and "gamma-3" in out
    assert list(reader) == ["alpha-1", "beta-2", "gamma-3"], "the caller's iterator is not consumed"
    assert panel_threads() == []


def test_a_stream_shows_itself(plane: Dispatch, job: str, capsys: pytest.CaptureFixture[str]) -> None:
    finish(plane, job, "value")
    q = SyncQueue("gpu", dispatch=plane)
    q.stream(job)._ipython_display_()
    q._ipython_display_()
    assert "value" in capsys.readouterr().out
    show_queue(q)
    assert "gpu · 1 succeeded" in capsys.readouterr().out


def test_without_a_front_end_a_live_job_is_text_and_no_thread(
    plane: Dispatch, job: str, capsys: pytest.CaptureFixture[str]
) -> None:
    panel = show_jobs(plane, job, name="train")
    out = capsys.readouterr().out
    assert "queued" in out and "%lakeshore worker start gpu" in out
    assert panel_threads() == [] and panel.state == "queued" and panel.id == job
    finish(plane, job, "value-7")
    assert panel.wait(60) == "succeeded"
    assert "value-7" in capsys.readouterr().out


def test_an_unknown_id_is_rejected(plane: Dispatch) -> None:
    with pytest.raises(UnknownInvocation, match="01NOSUCHID"):
        show_jobs(plane, "01NOSUCHID")
    with pytest.raises(UnknownInvocation, match="01NOSUCHID"):
        show_jobs(plane, ["01NOSUCHID"])


def test_a_live_panel_follows_from_the_one_thread(plane: Dispatch, job: str) -> None:
    panel, recorder = live(plane, job)
    plane.claim("gpu", "w")
    plane.journal_extend(job, wire.value_frames({"loss": 0.5}))
    wait_until(lambda: any("0.5" in html for html in recorder.drawn))
    assert panel.state == "running"
    plane.ack(job, "w", frame=wire.end_frame(0))
    assert panel.wait(60) == "succeeded"
    assert "loss=0.5" in recorder.records[-1] and len(recorder.records) == 1
    assert recorder.threads == {"lakeshore-panels"}
    shutdown()


@pytest.mark.slow
def test_a_flood_is_drawn_at_the_pace_of_the_ticks(plane: Dispatch, job: str) -> None:
    panel, recorder = live(plane, job)
    plane.claim("gpu", "w")
    began = time.monotonic()
    for n in range(100):
        frames = [wire.value_frames({"n": n * 100 + k})[0] for k in range(100)]
        plane.journal_extend(job, frames)
    plane.ack(job, "w", frame=wire.end_frame(0))
    assert panel.wait(60) == "succeeded"
    spent = time.monotonic() - began
    assert len(recorder.drawn) <= spent / TICK_SECONDS + 5  # the first ticks are shorter
    assert "10,000 frames" in recorder.records[-1] and "n=9999" in recorder.records[-1]


def test_an_idle_panel_is_drawn_by_its_clock_only(plane: Dispatch, job: str) -> None:
    began = time.monotonic()
    _, recorder = live(plane, job)
    wait_until(lambda: len(recorder.drawn) >= 2)
    assert time.monotonic() - began >= REDRAW_SECONDS


def test_clicks_are_handled_by_the_ui_thread(
    plane: Dispatch, job: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lakeshore.notebook.panels.live_panel.CONFIRM_SECONDS", 600.0)
    panel, recorder = live(plane, job)
    recorder.click("requeue")
    wait_until(lambda: recorder.labels == [("requeue", "Cancel and run again?")])
    assert panel.state == "queued"
    plane.claim("gpu", "w")
    wait_until(lambda: panel.state == "running")
    recorder.click("requeue")
    wait_until(lambda: panel.state == "queued")
    recorder.click("cancel")
    assert panel.wait(60) == "cancelled"
    row = plane.get(job)
    assert row is not None and row["state"] == "cancelled"
    assert f"%lakeshore requeue {job[-8:]}" in recorder.records[-1]


def test_a_shutdown_ends_the_thread_of_a_live_panel(plane: Dispatch, job: str) -> None:
    Panel(GroupFeed(plane, [job]), Recorder()).show()
    with disappearing(panel_threads):
        UI_THREAD.shutdown(timeout=60)


def test_cancel_asks_once_for_several_jobs(plane: Dispatch, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lakeshore.notebook.panels.live_panel.CONFIRM_SECONDS", 600.0)
    ids = SyncQueue("gpu", dispatch=plane).submit_many([{"n": n} for n in range(3)])
    recorder = Recorder()
    panel = Panel(GroupFeed(plane, ids), recorder).show()
    recorder.click("cancel")
    wait_until(lambda: recorder.labels == [("cancel", "Cancel 3 jobs?")])
    assert panel.state == "queued"
    recorder.click("cancel")
    assert panel.wait(60) == "cancelled"
    assert [(plane.get(id) or {})["state"] for id in ids] == ["cancelled"] * 3


def test_one_delayed_read_does_not_freeze_the_panel_of_a_sweep(plane: Dispatch, job: str) -> None:
    class Delayed(GroupFeed):
        def poll(self) -> bool:
            changed = super().poll()
            if threading.current_thread() in panel_threads() and not self.ended:
                time.sleep(0.5)  # as if a worker held the database
                finish(plane, job, 1)
                self.pause = 500.0
            return changed

    recorder = Recorder()
    Panel(Delayed(plane, [job]), recorder).show()
    wait_until(lambda: recorder.records)
    assert "1 succeeded" in recorder.records[0]


def test_a_failed_job_runs_again_in_its_panel(plane: Dispatch, job: str) -> None:
    panel, recorder = live(plane, job)
    for n in range(2):
        plane.claim("gpu", "w")
        plane.nack(job, "w", error="ValueError: bad", retry=False)
        assert panel.wait(60) == "failed"
        wait_until(lambda n=n: len(recorder.records) == n + 1)
        recorder.click("requeue")
        wait_until(lambda: panel.state == "queued")
    assert recorder.labels == [], "a failed job needs no confirmation"
    finish(plane, job, "well")
    assert panel.wait(60) == "succeeded"


@pytest.mark.parametrize("order", ["freeze", "detach"])
def test_a_panel_stops_following_and_the_job_continues(plane: Dispatch, job: str, order: str) -> None:
    panel, recorder = live(plane, job)
    getattr(panel, order)()
    wait_until(lambda: recorder.records)
    assert f"%lakeshore stream {job[-8:]}" in recorder.records[-1]
    with pytest.raises(WaitTimeout):
        panel.wait(0.2)
    finish(plane, job, "later")
    drawn = len(recorder.drawn)
    other, _ = live(plane, SyncQueue("gpu", dispatch=plane).submit({}))
    plane.cancel(other.id)
    other.wait(60)  # the UI thread has run at least one more round
    assert len(recorder.drawn) == drawn and len(recorder.records) == 1
    assert panel.state == "succeeded" and panel.wait(60) == "succeeded", "the handle still reads the plane"


def test_shutdown_leaves_dated_records_and_ends_the_thread(plane: Dispatch, job: str) -> None:
    panels = [live(plane, job) for _ in range(3)]
    shutdown()
    assert all(recorder.records and "as of " in recorder.records[0] for _, recorder in panels)
    panel, recorder = live(plane, job)
    plane.cancel(job)
    assert panel.wait(60) == "cancelled", "a later panel starts the thread again"


def test_a_plane_that_cannot_be_used_is_reported_and_retried(
    plane: Dispatch, job: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    feed = JobFeed(plane, job)
    recorder = Recorder()
    panel = Panel(feed, recorder).show()
    poll, broken = feed.poll, threading.Event()
    broken.set()

    def flaky() -> bool:
        if broken.is_set():
            raise PlaneUnavailable("database is locked by 'x'; try again")
        return poll()

    monkeypatch.setattr(feed, "poll", flaky)
    wait_until(lambda: any("locked by" in html for html in recorder.drawn))
    broken.clear()
    plane.cancel(job)
    assert panel.wait(60) == "cancelled"
    assert "locked by" not in recorder.records[-1]


def test_one_broken_panel_leaves_the_others_alone(
    plane: Dispatch, job: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    feed = JobFeed(plane, job)
    recorder = Recorder()
    broken = Panel(feed, recorder).show()
    panel, _ = live(plane, job)

    def raises() -> bool:
        raise RuntimeError("a bug")

    monkeypatch.setattr(feed, "poll", raises)
    wait_until(lambda: recorder.records)
    assert "RuntimeError: a bug" in recorder.records[0]
    monkeypatch.undo()
    plane.cancel(job)
    assert panel.wait(60) == "cancelled"
    assert broken.state == "cancelled", "the handle of the broken panel still reads the plane"


def test_a_wait_times_out(plane: Dispatch, job: str) -> None:
    panel, _ = live(plane, job)
    with pytest.raises(WaitTimeout, match=f"%lakeshore cancel {job[-8:]}"):
        panel.wait(0.2)
    with pytest.raises(WaitTimeout):
        show_jobs(plane, job).wait(0.2)


@pytest.mark.parametrize("show", [lambda plane, id: live(plane, id)[0], show_jobs], ids=["live", "text"])
@pytest.mark.parametrize("on_interrupt", ["detach", "cancel"])
def test_an_interrupt_ends_a_wait_at_once(
    plane: Dispatch, job: str, show: Callable[[Dispatch, str], Panel], on_interrupt: Any
) -> None:
    panel = show(plane, job)
    with pytest.raises(Detached) as caught, interrupt_inside("Panel.wait"):
        panel.wait(on_interrupt=on_interrupt)
    assert isinstance(caught.value, KeyboardInterrupt)
    row = plane.get(job)
    assert row is not None
    if on_interrupt == "detach":
        assert str(caught.value) == str(Detached.of(job[-8:]))
        assert row["state"] == "queued"
    else:
        assert row["state"] == "cancelled" and "cancelled" in str(caught.value)


def test_messages_of_many_panels_stretch_the_tick() -> None:
    class Busy:
        def __init__(self) -> None:
            self.ticks = 0
            self.over = False

        def tick(self, now: float) -> int:
            self.ticks += 1
            return 5

        def close(self) -> None:
            self.over = True

    ticker = UiThread()
    panels = [Busy() for _ in range(10)]
    try:
        for panel in panels:
            ticker.add(panel)
        began, before = time.monotonic(), sum(panel.ticks for panel in panels)
        wait_until(lambda: all(panel.ticks >= 2 for panel in panels))
        sent = 5 * (sum(panel.ticks for panel in panels) - before)
        seconds = time.monotonic() - began
    finally:
        ticker.shutdown(timeout=60)
    assert sent <= MESSAGES_PER_SECOND * (seconds + 3 * TICK_SECONDS)  # `add` wakes the thread early
    assert all(panel.over for panel in panels)


class Far:
    """A slow remote plane that responds only while `open` is set, and records the calling threads."""

    def __init__(self, plane: Dispatch) -> None:
        self._plane, self.open, self.threads = plane, threading.Event(), set[str]()
        self.open.set()

    def __getattr__(self, name: str) -> Any:
        verb = getattr(self._plane, name)
        if not callable(verb):
            return verb

        def ask(*args: Any, **options: Any) -> Any:
            self.threads.add(threading.current_thread().name)
            assert self.open.wait(120)
            return verb(*args, **options)

        return ask


def test_a_remote_plane_is_read_by_one_thread_and_blocks_no_other_panel(plane: Dispatch) -> None:
    q, far = SyncQueue("gpu", dispatch=plane), Far(plane)
    ids = [q.submit(n) for n in range(4)]
    shown = [live(far, id) for id in ids[:3]]  # type: ignore[arg-type]
    near, recorder = live(plane, ids[3])
    far.threads.clear()
    far.open.clear()
    wait_until(lambda: far.threads)
    plane.cancel(ids[3])
    assert near.wait(60) == "cancelled", "an unresponsive plane blocked the panel of another plane"
    shown[0][1].click("cancel")
    shown[1][0].freeze()
    wait_until(lambda: shown[1][1].records)
    far.open.set()
    assert shown[0][0].wait(60) == "cancelled"
    plane.cancel(ids[2])
    assert shown[2][0].wait(60) == "cancelled"
    assert len(far.threads) == 1 and not far.threads & {"lakeshore-panels", "MainThread"}
    assert all(each.threads == {"lakeshore-panels"} for _, each in shown)


@pytest.fixture(autouse=True)
def no_panel_left() -> Iterator[None]:
    yield
    shutdown()
