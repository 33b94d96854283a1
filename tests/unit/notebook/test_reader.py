"""The panels of a control plane share their requests, and show the same as if each made its own."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from typing import Any

import pytest
from support.waiting import wait_until
from unit.planes_http.legacy_server import LegacyServer
from unit.planes_http.real_server import PROTOCOL_HEADERS, RealServer
from unit.planes_http.scripted_server import status

from lakeshore import HttpDispatch, PlaneUnavailable, SyncQueue, wire
from lakeshore.notebook.panels import reader as notebook_reader
from lakeshore.notebook.panels.job_feeds import GroupFeed, JobFeed
from lakeshore.notebook.panels.reader import BatchReader, reader_of, recover


@pytest.fixture
def ours() -> Iterator[RealServer]:
    with RealServer() as server:
        assert isinstance(server, RealServer)
        yield server


@pytest.fixture
def plane(ours: RealServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[HttpDispatch]:
    monkeypatch.setattr(notebook_reader, "FORGET_SECONDS", 600.0)
    monkeypatch.setattr(notebook_reader, "AWAY_SECONDS", 60.0)
    monkeypatch.setattr(notebook_reader, "HOLD_SECONDS", 0.2)
    with closing(HttpDispatch(ours.url, timeout=60)) as made:
        yield made
        watch = reader_of(made)
        assert isinstance(watch, BatchReader)
        monkeypatch.setattr(notebook_reader, "FORGET_SECONDS", 0.0)
        wait_until(lambda: watch.idle)


def until(condition: Callable[[], object], poll: Callable[[], object]) -> None:
    """Call `poll` until the condition is true."""

    def check() -> object:
        poll()
        return condition()

    wait_until(check)


def is_batched(reader: BatchReader, n_jobs: int) -> bool:
    """Return whether the reader has received the row and all three journals of each job."""
    with reader._lock:
        n_rows = sum(entry.version is not None for entry in reader._rows.values())
        return n_rows == n_jobs and sum(entry.live for entry in reader._journals.values()) == 3 * n_jobs


def jobs(ours: RealServer, n: int) -> list[str]:
    q = SyncQueue("gpu", dispatch=ours.plane)
    ids = [q.submit({"x": k}) for k in range(n)]
    assert len(ours.plane.claim_many("gpu", "w", n, lease=600)) == n
    return ids


def emit(ours: RealServer, id: str, *values: Any, journal: str = "") -> None:
    frames = [frame for value in values for frame in wire.value_frames(value)]
    ours.plane.journal_extend(f"{id}{journal}", frames)


def polled(feeds: list[JobFeed]) -> Callable[[], object]:
    return lambda: [feed.poll() for feed in feeds if not feed.ended]


@pytest.mark.slow
def test_many_panels_are_a_few_requests_and_each_shows_its_own(ours: RealServer, plane: HttpDispatch) -> None:
    ids = jobs(ours, 12)
    feeds = [JobFeed(plane, id, name="x") for id in ids]
    poll = polled(feeds)
    looks = reader_of(plane)
    assert isinstance(looks, BatchReader)
    until(lambda: is_batched(looks, len(ids)), poll)
    began = time.monotonic()
    ours.seen.clear()
    for n in range(10):
        for k, id in enumerate(ids):
            emit(ours, id, {"job": k, "n": n})
            emit(ours, id, {"stream": "stdout", "text": f"line {n} of {k}\n"}, journal=".log")
        emit(ours, ids[0], {"done": n, "total": 10}, journal=".progress")
        poll()
    until(lambda: all(feed.panel.frames == 10 for feed in feeds), poll)
    others = [each.target for each in ours.seen if not each.path.endswith("/journals/read")]
    assert others == []
    assert len(ours.seen) <= 4 + 12 * (time.monotonic() - began)
    until(lambda: feeds[0].panel.progress is not None and feeds[0].panel.progress.done == 9, poll)
    for k, feed in enumerate(feeds):
        until(lambda feed=feed: len(feed.panel.log) == 10, poll)
        assert feed.panel.tail[-1].text == f"job={k}  n=9"
        assert feed.panel.gap == 0
    for id in ids:
        ours.plane.ack(id, "w", result=wire.pack("done"), frame=wire.end_frame(10))
    until(lambda: all(feed.ended for feed in feeds), poll)
    assert {feed.state for feed in feeds} == {"succeeded"}
    assert all(feed.panel.result for feed in feeds)


@pytest.mark.slow
def test_two_panels_of_one_job_and_a_late_one_show_the_same(ours: RealServer, plane: HttpDispatch) -> None:
    (id,) = jobs(ours, 1)
    feeds = [JobFeed(plane, id, name="x") for _ in range(2)]
    reader = reader_of(plane)
    assert isinstance(reader, BatchReader)
    until(lambda: is_batched(reader, 1), polled(feeds))
    for n in range(20):
        emit(ours, id, n)
        if n % 5 == 0:
            until(lambda n=n: feeds[0].panel.frames == n + 1, feeds[0].poll)
        if n % 3 == 0:
            feeds[1].poll()
    feeds.append(JobFeed(plane, id, name="x"))
    until(lambda: all(feed.panel.frames == 20 for feed in feeds), polled(feeds))
    assert len({tuple(shown.text for shown in feed.panel.tail) for feed in feeds}) == 1


@pytest.mark.slow
def test_another_attempt_and_a_requeue_are_seen(ours: RealServer, plane: HttpDispatch) -> None:
    (id,) = jobs(ours, 1)
    feed = JobFeed(plane, id, name="x")
    poll = polled([feed])
    emit(ours, id, 1, 2)
    until(lambda: feed.panel.frames == 2, poll)
    ours.plane.nack(id, "w", error="E: x")
    ours.plane.claim("gpu", "w")
    emit(ours, id, 3)
    until(lambda: feed.panel.attempt == 2 and feed.panel.frames == 1, poll)
    feed.requeue()
    until(lambda: feed.state == "queued", poll)
    ours.plane.claim("gpu", "w2")
    emit(ours, id, 4)
    until(lambda: feed.panel.worker == "w2" and feed.panel.frames == 1, poll)
    feed.cancel()
    until(lambda: feed.ended, poll)
    assert feed.state == "cancelled"


def test_a_fan_out_is_looked_at_together(ours: RealServer, plane: HttpDispatch) -> None:
    ids = jobs(ours, 30)
    group = GroupFeed(plane, ids)
    until(
        lambda: len(group.panel.jobs) == 30 and group.state == "running",
        group.poll,
    )
    for id in ids:
        ours.plane.ack(id, "w")
    until(lambda: group.ended, group.poll)
    assert group.state == "succeeded"


@pytest.mark.slow
def test_an_outage_is_reported_until_it_ends(
    ours: RealServer, plane: HttpDispatch, monkeypatch: pytest.MonkeyPatch
) -> None:
    (id,) = jobs(ours, 1)
    looks = reader_of(plane)
    assert isinstance(looks, BatchReader)
    feed = JobFeed(plane, id, name="x")
    until(lambda: is_batched(looks, 1), feed.poll)

    def unavailable(*args: Any, **options: Any) -> None:
        raise PlaneUnavailable("status 503")

    with monkeypatch.context() as outage:
        outage.setattr(looks._quick, "look", unavailable)
        with pytest.raises(PlaneUnavailable, match="503"):
            until(lambda: False, feed.poll)
        emit(ours, id, 1)

    def retry() -> None:
        with suppress(PlaneUnavailable):
            feed.poll()

    until(lambda: feed.panel.frames == 1, retry)


def test_a_new_panel_does_not_repeat_the_error_of_an_outage_that_is_over(plane: HttpDispatch) -> None:
    reader = reader_of(plane)
    assert isinstance(reader, BatchReader)
    reader.fault = PlaneUnavailable("status 503")
    recover(plane)
    assert reader.fault is None


def test_without_the_batch_route_each_panel_reads_directly(ours: RealServer, plane: HttpDispatch) -> None:
    ours.script["read"] = [
        status(404, b"", **{name.replace("-", "_"): value for name, value in PROTOCOL_HEADERS.items()})
    ] * 9
    (id,) = jobs(ours, 1)
    feed = JobFeed(plane, id, name="x")
    poll = polled([feed])
    looks = reader_of(plane)
    assert isinstance(looks, BatchReader)
    until(lambda: not looks.supported, poll)
    emit(ours, id, 1)
    until(lambda: feed.panel.frames == 1, poll)
    assert len(ours.posts("read")) == 1


def test_a_legacy_server_is_read_without_batching() -> None:
    with ExitStack() as opened:
        field = opened.enter_context(LegacyServer())
        plane = opened.enter_context(closing(HttpDispatch(field.url, timeout=60)))
        looks = reader_of(plane)
        assert isinstance(looks, BatchReader)
        for _ in range(3):
            assert looks.get("a") is None
        wait_until(lambda: not looks.supported)
        assert looks.get("a") is None
        assert field.posts("read") == []


@pytest.mark.slow
def test_a_panel_sees_a_renewed_lease(ours: RealServer, plane: HttpDispatch) -> None:
    (id,) = jobs(ours, 1)
    ours.plane.heartbeat(id, "w", lease=0)
    feed = JobFeed(plane, id, name="x")
    reader = reader_of(plane)
    assert isinstance(reader, BatchReader)
    until(lambda: is_batched(reader, 1), feed.poll)
    assert "lease expired" in str(feed.panel.notes)
    ours.plane.heartbeat(id, "w", lease=600)
    until(lambda: not feed.panel.notes, feed.poll)
