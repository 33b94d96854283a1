"""The panel state of a job, polled directly from a real plane."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock, create_autospec

import pytest

from lakeshore import Dispatch, SyncQueue, run_worker, thunk, wire
from lakeshore.errors import UnknownInvocation
from lakeshore.notebook.panels import job_displays
from lakeshore.notebook.panels import reader as notebook_reader
from lakeshore.notebook.panels.job_feeds import GroupFeed, JobFeed, queue_state
from lakeshore.notebook.render import state
from lakeshore.notebook.render.terminal import line_text
from lakeshore.notebook.render.text import RECORD_ROWS
from lakeshore.operations.status import PRESENT_SECONDS
from lakeshore.planes.workers import traceable_id
from lakeshore.worker.reporting.checkpoints import frames_of

CHECKPOINT = next(frames_of(wire.pack_apart("after 1"), 1, 1))


class Job:
    """A job for which the test acts as the worker."""

    def __init__(self, plane: Dispatch, queue: str = "gpu") -> None:
        self.plane, self.queue = plane, queue
        self.id = SyncQueue(queue, dispatch=plane).submit({"x": 1})
        self.fence = 0

    def claim(self) -> None:
        claimed = self.plane.claim(self.queue, "host-1")
        assert claimed is not None and claimed.id == self.id
        self.fence = claimed.fence

    def emit(self, *values: Any, journal: str = "") -> None:
        frames = [frame for value in values for frame in wire.value_frames(value)]
        self.plane.journal_extend(f"{self.id}{journal}", frames)

    def say(self, text: str) -> None:
        self.emit({"stream": "stdout", "text": text}, journal=".log")

    def progress(self, done: float, total: float | None = None, note: str | None = None) -> None:
        self.emit({"done": done, "total": total, "note": note}, journal=".progress")

    def succeed(self) -> None:
        self.plane.ack(self.id, "host-1", fence=self.fence, frame=wire.end_frame(0))

    def fail(self, *, retry: bool = False) -> None:
        error = {"type": "ValueError", "message": "loss is nan", "traceback": "line 7, in train"}
        self.plane.nack(self.id, "host-1", fence=self.fence, error=error, retry=retry)


@pytest.fixture
def plane() -> Iterator[Dispatch]:
    plane = Dispatch(":memory:")
    yield plane
    plane.close()


@pytest.fixture
def job(plane: Dispatch) -> Job:
    return Job(plane)


def texts(feed: JobFeed) -> list[str]:
    return [shown.text for shown in feed.panel.tail]


def test_a_job_from_queue_to_end(plane: Dispatch, job: Job) -> None:
    feed = JobFeed(plane, job.id, name="train")
    assert feed.poll()
    assert feed.state == "queued" and not feed.ended
    (note,) = feed.panel.notes
    assert "no worker" in note and "`%lakeshore worker start gpu`" in note
    job.claim()
    job.emit({"loss": 0.5, "epoch": 1}, {"loss": 0.25, "epoch": 2})
    job.say("hello\n 50%\r100%")
    assert feed.poll()
    panel = feed.panel
    assert (panel.state, panel.attempt, panel.worker, panel.frames) == ("running", 1, "host-1", 2)
    assert panel.notes == []
    assert panel.metrics["loss"].value == 0.25 and panel.metrics["loss"].points == [0.5, 0.25]
    assert [line_text(line) for line in panel.log] == ["hello", "100%"]
    assert not feed.poll(), "nothing new, nothing to draw"
    job.succeed()
    assert feed.poll() and feed.ended and feed.state == "succeeded"
    assert texts(feed) == ["loss=0.5  epoch=1", "loss=0.25  epoch=2"]


def test_a_quoted_queue_name_can_be_pasted(plane: Dispatch) -> None:
    feed = JobFeed(plane, Job(plane, "my gpu").id)
    feed.poll()
    assert "%lakeshore worker start 'my gpu'" in feed.panel.notes[0]


def test_a_job_that_waits_names_the_others_and_their_states(
    plane: Dispatch, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notebook_reader, "WORKERS_SECONDS", 0)
    queue = SyncQueue("gpu", dispatch=plane)
    first, second = (queue.submit(thunk(body, 2, 3)) for body in (pow, max))
    last = queue.submit(thunk(min, 2, 3), after=[first], after_any=second)
    feed, group = JobFeed(plane, last), GroupFeed(plane, [last])
    claimed = queue.claim()
    assert claimed is not None and claimed.id == first
    for each in (feed, group):
        each.poll()
        assert each.panel.notes == ["waiting for pow (running), max (queued)"]
    claimed.ack()
    feed.poll()
    assert feed.panel.notes == ["waiting for max (queued)"]
    plane.cancel(second)
    feed.poll()
    assert feed.panel.notes == []


def test_a_job_of_a_paused_or_limited_queue_says_so(plane: Dispatch, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(notebook_reader, "WORKERS_SECONDS", 0)
    queue = SyncQueue("my gpu", dispatch=plane)
    jobs = [queue.submit(thunk(pow, 2, n)) for n in range(2)]
    feed, group = JobFeed(plane, jobs[1]), GroupFeed(plane, jobs)
    claimed = queue.claim()
    assert claimed is not None
    queue.limit(running=1)
    for each in (feed, group):
        each.poll()
        (note,) = each.panel.notes
        assert "1 job" in note and "`%lakeshore limit --running 2 'my gpu'`" in note
    queue.pause()
    for each in (feed, group):
        each.poll()
        (note,) = each.panel.notes
        assert "paused" in note and "`%lakeshore resume 'my gpu'`" in note
    (note,) = queue_state(plane, "my gpu", time.time()).notes
    assert note.startswith("limits: paused") and "1 job" in note


def test_a_recently_active_worker_is_seen(plane: Dispatch, job: Job) -> None:
    plane.claim("gpu", "host-9")
    plane.release(job.id, "host-9")
    feed = JobFeed(plane, job.id)
    feed.poll()
    assert feed.panel.notes == []
    late = JobFeed(plane, job.id, clock=lambda: time.time() + PRESENT_SECONDS + 1)
    late.poll()
    assert late.panel.notes


def test_the_second_attempt_drops_the_values_of_the_first(plane: Dispatch, job: Job) -> None:
    feed = JobFeed(plane, job.id)
    job.claim()
    job.emit({"loss": 1.0}, {"old": 2.0})
    job.say("first\n")
    job.progress(9, 10)
    feed.poll()
    assert feed.panel.frames == 2 and feed.panel.progress is not None
    job.fail(retry=True)
    feed.poll()
    assert feed.state == "queued"
    job.claim()
    job.emit({"loss": 3.0})
    job.say("second\n")
    feed.poll()
    panel = feed.panel
    assert (panel.attempt, panel.frames, panel.progress) == (2, 1, None)
    assert list(panel.metrics) == ["loss"] and texts(feed) == ["loss=3"]
    assert [line_text(line) for line in panel.log] == ["first", "── attempt 2 ──", "second"]
    fresh = JobFeed(plane, job.id)
    fresh.poll()
    assert texts(fresh) == ["loss=3"] and fresh.panel.attempt == 2
    assert "attempt 2" in feed.html()


def test_progress_from_the_job_beats_progress_from_frames(plane: Dispatch, job: Job) -> None:
    feed = JobFeed(plane, job.id)
    job.claim()
    job.emit({"step": 3, "total": 10})
    feed.poll()
    assert feed.panel.progress is not None and feed.panel.progress.fraction == pytest.approx(0.3)
    assert list(feed.panel.metrics) == ["step"], "the total belongs to the progress bar, not to the metrics"
    job.emit({"progress": 0.75})
    feed.poll()
    assert feed.panel.progress.fraction == 0.75
    job.progress(1, 4, "loading")
    job.emit({"progress": 0.9})
    feed.poll()
    feed.poll()
    assert feed.panel.progress.fraction == 0.25 and feed.panel.progress.note == "loading"


@pytest.mark.parametrize("value", [{"progress": 7}, {"progress": "x"}, {"step": 1, "total": 0}, {"step": 1}])
def test_other_numbers_are_not_progress(plane: Dispatch, job: Job, value: Any) -> None:
    job.claim()
    job.emit(value)
    feed = JobFeed(plane, job.id)
    feed.poll()
    assert feed.panel.progress is None


def test_a_failure_brings_its_error(plane: Dispatch, job: Job) -> None:
    feed = JobFeed(plane, job.id)
    job.claim()
    job.fail()
    feed.poll()
    assert feed.ended and feed.panel.error == "ValueError: loss is nan"
    assert feed.panel.traceback == "line 7, in train"


def test_a_requeued_job_starts_anew(plane: Dispatch, job: Job) -> None:
    feed = JobFeed(plane, job.id)
    job.claim()
    job.emit("old")
    feed.poll()
    feed.requeue()
    feed.poll()
    assert feed.state == "queued" and not feed.ended
    job.claim()
    job.emit("new")
    feed.poll()
    assert texts(feed) == ["new"] and feed.panel.frames == 1


@pytest.mark.parametrize("how", ["retry", "release", "requeue"])
def test_a_job_that_continues_at_its_checkpoint_shows_one_curve(plane: Dispatch, job: Job, how: str) -> None:
    feed, late = JobFeed(plane, job.id), JobFeed(plane, job.id)
    job.claim()
    job.emit({"epoch": 0}, {"epoch": 1})
    plane.checkpoint(job.id, "host-1", frame=CHECKPOINT)
    job.emit({"epoch": 2})
    feed.poll()
    if how == "release":
        plane.release(job.id, "host-1")
    else:
        job.fail(retry=how == "retry")
    feed.poll()
    if how == "requeue":
        plane.requeue(job.id, resume=True)
        feed.poll()
    job.claim()
    feed.poll()
    job.emit({"epoch": 2}, {"epoch": 3})
    job.succeed()
    for each in (feed, late, JobFeed(plane, job.id)):
        each.poll()
        assert each.ended and each.panel.frames == 4
        assert each.panel.metrics["epoch"].points == [0, 1, 2, 3]
        assert texts(each) == [f"epoch={n}" for n in range(4)]
        assert each.panel.rate == 0, "some frames are from an earlier attempt, whose duration is unknown"


@pytest.mark.parametrize("how", ["first", "retry", "release", "requeue"])
def test_the_rate_of_an_ended_job_is_that_of_its_last_attempt(plane: Dispatch, job: Job, how: str) -> None:
    feed = JobFeed(plane, job.id)
    if how != "first":
        job.claim()
        job.emit(*range(50))
        feed.poll()
        _ = plane.release(job.id, "host-1") if how == "release" else job.fail(retry=how == "retry")
        if how == "requeue":
            plane.requeue(job.id)
    job.claim()
    job.emit(1, 2, 3)
    job.succeed()
    row = plane.get(job.id) or {}
    for each in (feed, JobFeed(plane, job.id)):
        each.poll()
        assert each.panel.rate == pytest.approx(3 / (row["finished_at"] - row["started_at"]))
    late = JobFeed(plane, job.id, since=0)
    late.poll()
    assert late.panel.rate == 0, "it has not read all frames"


@pytest.mark.parametrize("end", ["failed", "cancelled"])
def test_the_record_says_that_a_job_can_continue_at_its_checkpoint(
    plane: Dispatch, job: Job, end: str
) -> None:
    without, feed = JobFeed(plane, Job(plane).id), JobFeed(plane, job.id)
    job.claim()
    plane.checkpoint(job.id, "host-1", frame=CHECKPOINT)
    plane.cancel(without.id)
    _ = job.fail() if end == "failed" else plane.cancel(job.id)
    for each, says in ((feed, True), (without, False)):
        each.poll()
        assert each.panel.ended and ("`--resume`" in each.text()) is says


def test_a_backlog_is_worked_off_and_counted(
    plane: Dispatch, job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    late = time.monotonic() + 600  # every deadline has passed, and fetching takes no time
    monkeypatch.setattr(notebook_reader, "time", SimpleNamespace(monotonic=lambda: late))
    job.claim()
    job.emit(*({"n": n} for n in range(1000)))
    job.succeed()
    feed = JobFeed(plane, job.id)
    polls = 0
    while not feed.ended:
        feed.poll()
        polls += 1
    assert polls > 5
    assert feed.panel.frames == 1000 and feed.panel.metrics["n"].value == 999
    assert texts(feed)[-1] == "n=999"


def test_a_slow_fetch_is_not_repeated_for_every_few_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    (frame,) = wire.value_frames(1)
    total, clock, fetched = 10_000, 0, 0

    def journal_read(id: str, *, since: int, timeout: float) -> Iterator[tuple[int, bytes]]:
        """Take one tick to fetch each remaining frame, and two ticks to decode each frame."""
        nonlocal clock, fetched
        remaining = range(since + 1, total)
        clock, fetched = clock + len(remaining), fetched + len(remaining)
        for seq in remaining:
            yield seq, frame
            clock += 2

    monkeypatch.setattr(notebook_reader, "time", SimpleNamespace(monotonic=lambda: clock))
    cursor, n_events = notebook_reader.Cursor(SimpleNamespace(journal_read=journal_read), "job"), 0
    while not cursor.finished:
        n_events += len(list(cursor.read(deadline=clock + 10)))
    assert n_events == total
    assert fetched <= 3 * total


def test_each_frame_is_decoded_once_and_only_the_newest_are_rendered(
    plane: Dispatch, job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    job.claim()
    job.emit(*(f"line {n} " + "x" * 60 for n in range(2_000)))
    job.succeed()
    decode = create_autospec(wire.Assembler.feed, side_effect=wire.Assembler.feed)
    render = Mock(wraps=state.show)
    monkeypatch.setattr(wire.Assembler, "feed", decode)
    monkeypatch.setattr(state, "show", render)
    feed = JobFeed(plane, job.id)
    polls = 0
    while not feed.ended:
        feed.poll()
        polls += 1
    assert decode.call_count == 2_000 + 1  # the values and the end frame
    assert render.call_count <= polls * RECORD_ROWS
    assert feed.panel.frames == 2_000 and texts(feed)[-1].startswith("line 1999 ")
    assert len(feed.record()) < 20_000 and len(feed.html()) < 8_000


def test_a_chunked_value_is_one_value_and_a_huge_one_shows_only_its_size(
    plane: Dispatch, job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    job.claim()
    job.emit("before", "y" * 3_000_000, "after")
    feed = JobFeed(plane, job.id)
    feed.poll()
    assert feed.panel.frames == 3
    assert texts(feed)[1].endswith("characters") and texts(feed)[2] == "after"
    monkeypatch.setattr(notebook_reader, "LARGE_BYTES", 2_000_000)
    other = JobFeed(plane, job.id)
    other.poll()
    assert texts(other) == ["before", "a value of 2.9 MiB, too large to show here", "after"]
    assert other.panel.frames == 3


def test_a_broken_frame_is_reported(plane: Dispatch, job: Job) -> None:
    job.claim()
    for data in (b"", b"\xc1garbage", b"\x94\x00", wire.Frame(wire.FrameKind.CHUNK, 0, b"x").to_bytes()):
        plane.journal_append(job.id, None, data)
    job.emit("fine")
    feed = JobFeed(plane, job.id)
    feed.poll()
    assert texts(feed)[-1] == "fine"
    assert all("cannot be read" in text for text in texts(feed)[:-1])


def test_trimmed_frames_are_reported(plane: Dispatch, job: Job) -> None:
    job.claim()
    job.emit("a")
    feed = JobFeed(plane, job.id)
    feed.poll()
    job.emit("b", "c", "d")
    plane.journal_trim(job.id, keep_last=1)
    feed.poll()
    assert feed.panel.gap == 2 and texts(feed) == ["a", "d"]
    assert "2 trimmed frames not shown" in feed.text()


def display(job: Job, *texts: str) -> None:
    job.emit(*({"display": {"text/html": f"<b>{t}</b>", "text/plain": t}} for t in texts), journal=".log")


def shown(feed: JobFeed) -> list[str]:
    return [figure.text for figure in feed.panel.displays]


def test_all_displays_are_shown_up_to_a_number(plane: Dispatch, job: Job) -> None:
    job.claim()
    display(job, "first", "second")
    feed = JobFeed(plane, job.id)
    feed.poll()
    assert shown(feed) == ["first", "second"] and feed.panel.displays_before == 0
    assert "<b>first</b>" in feed.record() and "<b>second</b>" in feed.figure()
    display(job, *"abcdefghi")
    job.succeed()
    feed.poll()
    assert shown(feed) == list("bcdefghi") and feed.panel.displays_before == 3
    says = f"3 earlier displays: <code>%lakeshore logs {job.id[-8:]}</code>"
    assert says in feed.record() and says in feed.figure()
    assert "3 earlier displays: `%lakeshore logs" in feed.text() and "figure: i" in feed.text()


def test_an_updated_display_stays_one(plane: Dispatch, job: Job) -> None:
    job.claim()
    feed = JobFeed(plane, job.id)
    for step in range(20):
        bundle = {"text/plain": f"step {step}"} if step % 2 else {"text/html": f"<b>step {step}</b>"}
        job.emit({"display": bundle, "id": "bar"}, journal=".log")
        if step in (3, 11):
            display(job, str(step))
            feed.poll()
    job.succeed()
    feed.poll()
    assert shown(feed) == ["step 19", "3", "11"] and feed.panel.displays_before == 0


def test_cleared_output_is_gone(plane: Dispatch, job: Job) -> None:
    job.claim()
    job.say("step 0")
    display(job, "old")
    feed = JobFeed(plane, job.id)
    feed.poll()
    job.emit({"stream": "stdout", "text": "step 1", "clear": True}, journal=".log")
    job.succeed()
    feed.poll()
    assert [line_text(line) for line in feed.panel.log] == ["step 1"] and shown(feed) == []


def test_a_worker_that_is_silent_is_noted(plane: Dispatch, job: Job) -> None:
    assert plane.claim("gpu", "w-1", lease=0.0)
    feed = JobFeed(plane, job.id)
    feed.poll()
    assert feed.panel.state == "running" and "worker w-1 is silent" in feed.panel.notes[0]


def test_numbers_beside_a_model_are_shown(plane: Dispatch) -> None:
    class Model:
        def __repr__(self) -> str:
            return "a model"

    def epochs() -> Iterator[dict[str, Any]]:
        yield {"loss": 0.5, "model": Model()}

    q = SyncQueue("gpu", dispatch=plane)
    id = q.submit(thunk(epochs))
    run_worker(q, once=True)
    feed = JobFeed(plane, id)
    feed.poll()
    assert [(key, metric.value) for key, metric in feed.panel.metrics.items()] == [("loss", 0.5)]
    assert "a model" in feed.panel.tail[0].text
    assert repr(next(q.stream(id))["model"]) == "a model"


def test_objects_of_one_yield_stay_connected(plane: Dispatch) -> None:
    class Model:
        weights = None

    def train() -> Iterator[dict[str, Any]]:
        model = Model()
        yield {"loss": 0.5, "model": model, "optimizer": [model]}

    q = SyncQueue("gpu", dispatch=plane)
    id = q.submit(thunk(train))
    run_worker(q, once=True)
    value = next(q.stream(id))
    assert value["optimizer"][0] is value["model"]


def test_a_panel_of_many_jobs_notes_a_silent_worker(plane: Dispatch) -> None:
    ids = [Job(plane).id for _ in range(3)]
    plane.claim("gpu", "w-1", lease=0.0)
    feed = GroupFeed(plane, ids)
    feed.poll()
    assert feed.panel.notes[0].startswith("worker w-1 is silent, and")


def test_a_worker_whose_process_died_is_noted_before_its_lease_expires(plane: Dispatch, job: Job) -> None:
    dead = traceable_id().replace(f"-{os.getpid()}-", f"-{2**22 + 1}-")  # above any process id
    assert plane.claim("gpu", dead, lease=600.0)
    feed = JobFeed(plane, job.id)
    feed.poll()
    assert f"worker {dead} is gone, and" in feed.panel.notes[0]


def test_displays_that_are_large_are_kept_while_they_fit(
    plane: Dispatch, job: Job, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(job_displays, "DISPLAY_BYTES", 100)
    job.claim()
    display(job, "a" * 40, "b" * 40, "c" * 400)
    job.succeed()
    feed = JobFeed(plane, job.id)
    feed.poll()
    assert shown(feed) == ["c" * 400] and feed.panel.displays_before == 2


def test_displays_are_those_of_this_attempt(plane: Dispatch, job: Job) -> None:
    job.claim()
    display(job, "old")
    feed = JobFeed(plane, job.id)
    feed.poll()
    job.fail(retry=True)
    job.claim()
    display(job, "new")
    job.succeed()
    feed.poll()
    assert shown(feed) == ["new"] and feed.panel.displays_before == 0


def test_a_display_of_the_job_is_made_safe(plane: Dispatch, job: Job) -> None:
    job.claim()
    job.emit({"display": {"text/html": "<b onclick=x>bold</b>", "text/plain": "bold"}}, journal=".log")
    job.emit({"display": {"text/plain": "only text"}}, journal=".log")
    feed = JobFeed(plane, job.id)
    feed.poll()
    (figure,) = feed.panel.displays
    assert figure.html == '<div class="lk-html"><b>bold</b></div><div class="lk-mute">removed: scripts</div>'
    assert [line_text(line) for line in feed.panel.log] == ["only text"]


def test_the_newest_picture_replaces(plane: Dispatch, job: Job) -> None:
    from PIL import Image

    job.claim()
    job.emit(Image.new("L", (10, 20)), Image.new("L", (30, 40)))
    feed = JobFeed(plane, job.id)
    feed.poll()
    assert ["30 × 40" in figure.text for figure in feed.panel.figures] == [True]
    assert len(texts(feed)) == 2 and "10 × 20" in texts(feed)[0]


def test_the_name_is_what_was_submitted(plane: Dispatch) -> None:
    envelope = wire.Envelope("X1", {"kind": "ref", "module": "m", "qualname": "f"}, b"\x90", b"\x80")
    plane.submit("gpu", envelope.to_bytes(), id="X1")
    feed = JobFeed(plane, "X1")
    feed.poll()
    assert feed.panel.name == "f"
    envelope = wire.Envelope("X2", {"kind": "ref"}, b"\x90", b"\x80", cfg={"name": "digits"})
    plane.submit("gpu", envelope.to_bytes(), id="X2")
    feed = JobFeed(plane, "X2")
    feed.poll()
    assert feed.panel.name == "digits"


def test_a_topic_has_a_panel_too(plane: Dispatch) -> None:
    topic = SyncQueue("gpu", dispatch=plane).topic("room 1")
    feed = JobFeed(plane, topic.name)
    feed.poll()
    with pytest.raises(UnknownInvocation, match="%lakeshore ls"):
        feed.require()
    topic.post("hello")
    feed.poll()
    feed.require()
    assert texts(feed) == ["hello"] and feed.state == "topic"
    topic.post(None, final=True)
    feed.poll()
    assert feed.ended


def test_a_pruned_row_ends_the_following(plane: Dispatch, job: Job) -> None:
    feed = JobFeed(plane, job.id)
    feed.poll()
    plane.cancel(job.id)
    plane.prune(older_than=0.0)
    feed.poll()
    assert feed.ended and "pruned" in feed.text()


def test_a_group_counts_its_jobs(plane: Dispatch) -> None:
    q = SyncQueue("gpu", dispatch=plane)
    ids = q.submit_many([1, 2, 3])
    feed = GroupFeed(plane, ids, name="grid")
    feed.poll()
    feed.require()
    assert feed.state == "queued" and "3 queued" in feed.text() and "%lakeshore worker start" in feed.text()
    claimed = plane.claim("gpu", "w")
    assert claimed is not None
    feed.poll()
    assert feed.state == "running" and not feed.panel.notes
    plane.ack(claimed.id, "w")
    feed.cancel()
    feed.poll()
    assert feed.ended and feed.state == "cancelled" and "1 succeeded" in feed.line()
    with pytest.raises(UnknownInvocation, match="NOPE"):
        missing = GroupFeed(plane, [ids[0], "NOPE"])
        missing.poll()
        missing.require()


def test_a_queue_snapshot(plane: Dispatch, job: Job) -> None:
    state = queue_state(plane, "gpu", time.time())
    assert state.counts["queued"] == 1 and state.rows[0]["id"] == job.id
    assert "%lakeshore worker start gpu" in state.notes[0]
    plane.claim("gpu", "host-1")
    state = queue_state(plane, "gpu", time.time())
    assert state.counts["running"] == 1 and not state.notes and state.workers[0]["worker_id"] == "host-1"
