"""A job that resumes from a snapshot has the log and the curves of an uninterrupted run."""

import contextlib
import random
from functools import partial

import pytest
from support.waiting import wait_until
from unit.planes_http.real_server import RealServer

from lakeshore import HttpDispatch, SyncQueue, WaitTimeout, run, thunk, wire
from lakeshore.errors import DispatchError, NotSupported
from lakeshore.notebook.panels.job_feeds import JobFeed
from lakeshore.operations.metrics import JobMetrics
from lakeshore.worker import output
from lakeshore.worker.children import crashes
from lakeshore.worker.heartbeat import RunningJob
from lakeshore.worker.reporting import checkpoints, log_buffer
from lakeshore.worker.reporting.journals import Flusher, Journals


def save(sink, value):
    frames = list(checkpoints.frames_of(wire.pack_apart(value), 1, 0))
    return sink.checkpoint(frames, wait=True, is_snapshot=True)


def attempt(plane):
    """Claim the job, and return its journals. They commit nothing on their own."""
    return Journals(plane, RunningJob(plane.claim("gpu", "w"), "w", 60), Flusher(), exact=True)


def printing(text, stream="stdout"):
    return partial(Journals.write, stream=stream, text=text)


def showing(id, bundle, *, update):
    return partial(Journals.output, item={"display": bundle, "id": id, "update": update})


def training():
    """Return steps whose metrics depend on every part of the parsers' state."""
    steps = [showing("plot", {"text/plain": "empty"}, update=False)]
    rows = ""
    for epoch in range(1, 4):
        steps.append(printing(f"Epoch {epoch}/3\n"))
        for n in range(1, 4):
            bar = f"\r{33 * n}%|###| {n}/3 [00:01<00:01, 2.00it/s, kl=0.{epoch}{n}]"
            steps.append(printing(bar, "stderr"))
            steps.append(printing(f"{n}/3 ━━━━ 1s 2ms/step - mae: 0.{n}{epoch}\n"))
        steps += [printing(f"val_loss: 0.{epoch}"), printing("5\n"), printing(f"wobble: {epoch}.5\n")]
        steps += [printing(f"[{name}] auc: 0.{epoch}{len(name)}\n") for name in ("forest", "svm")]
        steps.append(
            partial(Journals.record, values={"lr": 1 / epoch}, axis="step", step=epoch, is_captured=True)
        )
        rows += f"<tr><td>{epoch}</td><td>0.{epoch}</td></tr>"
        table = (
            f"<progress value='{epoch}' max='3'></progress><table><tr><th>Epoch</th><th>F1</th></tr>{rows}"
        )
        steps.append(showing("table", {"text/html": table}, update=epoch > 1))
        steps.append(showing("plot", {"text/plain": f"plot {epoch}"}, update=True))
    return steps


def play(plane, id, steps, losses=(), look=bool):
    """Run the steps. For each loss (saved, reached), lose the steps from `saved` up to `reached`."""
    plane.submit("gpu", b"e", id=id)
    for saved, reached in [*losses, (None, len(steps))]:
        sink = attempt(plane)
        found = sink.snapshot(checkpoints.read)
        if found is not None:
            sink.write("stderr", "a warning about an import\n")
            sink.flush_output()
            sink.rewind()
        for n in range(0 if found is None else found.value, reached):
            if n == saved:
                assert save(sink, n)
            steps[n](sink)
            if n % 3 == 0:
                sink.flush_output()
                look()
        if reached < len(steps):
            sink.flush_output()
            look()
            plane.release(id, "w")
    sink.close()
    plane.ack(id, "w")
    look()


def available(stream):
    with contextlib.suppress(WaitTimeout):
        yield from stream


def rendered(items):
    """Return the text of each stream and the latest form of each display, as a notebook shows them."""
    shown = {}
    for item in items:
        if item.get("clear"):
            shown = {}
        if "text" in item:
            shown[item["stream"]] = shown.get(item["stream"], "") + item["text"]
        else:
            shown[item["id"]] = item["display"]
    return shown


def curves(plane, id):
    metrics = JobMetrics(plane, id)
    metrics.poll()
    return {key: (curve.axis, curve.places, curve.points) for key, curve in metrics.curves.items()}


@pytest.mark.slow
def test_the_log_and_the_curves_are_the_same_wherever_the_job_was_saved(q, plane):
    steps = training()
    play(plane, "plain", steps)
    expected = curves(plane, "plain")
    assert expected.keys() >= {"kl", "mae", "val_loss", "wobble", "lr", "f1"}
    for saved in range(len(steps) - 1):
        id = f"job{saved}"
        reached = random.Random(saved).randrange(saved + 1, len(steps))
        play(plane, id, steps, [(saved, reached), (None, saved + 1), (reached - 1, reached)])
        assert rendered(q.logs(id)) == rendered(q.logs("plain")), saved
        assert curves(plane, id) == expected, saved


@pytest.fixture(params=["store", "control plane", "old control plane"])
def any_plane(request, plane, monkeypatch):
    if request.param == "control plane":
        with RealServer() as server, contextlib.closing(HttpDispatch(server.url, token="")) as client:
            yield client
        return
    if request.param == "old control plane":

        def refuse(*args, **options):
            raise NotSupported("the control plane is older than this client")

        monkeypatch.setattr(plane, "cut_log", refuse)
    yield plane


class Followers:
    """A panel and a stream that read a job's log while it is written."""

    def __init__(self, plane):
        self.plane = plane
        self.feed = None
        self.items = []

    def look(self):
        if self.feed is None:
            self.feed = JobFeed(self.plane, "job")
            self.stream = SyncQueue("gpu", dispatch=self.plane).logs("job", timeout=0)
        self.feed.poll()
        self.items += available(self.stream)

    def final_panel(self):
        """Return the lines of the panel once it has read everything."""

        def has_ended():
            self.feed.poll()
            return self.feed.ended

        wait_until(has_ended)
        return ["".join(text for text, _ in line) for line in self.feed.panel.log]


@pytest.mark.slow
def test_readers_that_follow_the_job_show_each_line_once(any_plane):
    steps = [printing(f"{n}{' ' if n % 4 else chr(10)}") for n in range(1, 13)]
    steps.insert(7, showing("plot", {"text/plain": "a plot"}, update=False))
    followers = Followers(any_plane)
    play(any_plane, "job", steps, [(2, 10), (None, 5), (6, 9)], followers.look)
    late = Followers(any_plane)
    late.look()
    for each in (followers, late):
        assert rendered(each.items)["stdout"] == "1 2 3 4\n5 6 7 8\n9 10 11 12\n"
        assert sum("display" in item for item in each.items) == 1
        assert each.stream.gap == 0
        assert each.final_panel() == ["1 2 3 4", "5 6 7 8", "9 10 11 12"]
        assert len(each.feed.panel.displays) == 1


def test_a_stream_repeats_a_line_that_differs_after_the_job_has_resumed(q, plane):
    seconds = iter((31, 32))

    def timed(sink):
        sink.write("stdout", f"{next(seconds)} s")

    steps = [printing("start\n"), printing("one\ntwo in "), timed, printing("\n")]
    followers = Followers(plane)
    play(plane, "job", steps, [(1, 3)], followers.look)
    assert rendered(followers.items) == {"stdout": "start\none\ntwo in 31 s\ntwo in 32 s\n"}
    assert rendered(q.logs("job")) == {"stdout": "start\none\ntwo in 32 s\n"}


@pytest.mark.parametrize("wait", [False, True])
def test_output_that_was_cleared_after_the_snapshot_returns(q, plane, wait):
    clears = iter((True, False))

    def clear_once(sink):
        if next(clears):
            sink.clear(wait=False)

    steps = [
        printing("a\n"),
        partial(Journals.clear, wait=wait),
        printing("b\n"),
        clear_once,
        printing("c\n"),
    ]
    play(plane, "first", steps, [(3, 4)])
    assert rendered(q.logs("first")) == {"stdout": "b\nc\n"}
    del steps[3]
    play(plane, "second", steps, [(2, 3)])
    assert rendered(q.logs("second")) == {"stdout": "b\nc\n"}


def test_the_limit_of_the_log_applies_to_all_attempts_together(q, plane, monkeypatch):
    monkeypatch.setattr(log_buffer, "LOG_BYTES", 20_000)
    monkeypatch.setattr(log_buffer, "BLOCK_BYTES", 100)
    play(plane, "job", [printing(f"{n:0299}\n") for n in range(90)], [(30, 40), (60, 65)])
    shown = rendered(q.logs("job"))
    numbers = list(map(int, shown["stdout"].split()))
    assert numbers[:40] == list(range(40))
    assert numbers[-10:] == list(range(80, 90))
    assert len(shown["stdout"]) < 20_000
    assert shown["stderr"].count("bytes of output dropped") == 1


def test_the_log_returns_to_the_last_snapshot_that_was_committed(q, plane, monkeypatch):
    def refuse(*args, **options):
        raise DispatchError("the worker was killed here")

    def fail_to_save(sink):
        with monkeypatch.context() as patch:
            patch.setattr(plane, "checkpoint", refuse)
            assert not save(sink, 3)

    failures = iter((fail_to_save, bool))
    steps = [printing("a\n"), printing("b\n"), lambda sink: next(failures)(sink), printing("c\n")]
    play(plane, "job", steps, [(1, 3)])
    assert rendered(q.logs("job")) == {"stdout": "a\nb\nc\n"}


def test_starting_over_discards_the_log_and_the_curves_of_earlier_attempts(q, plane):
    plane.submit("gpu", b"e", id="job")
    followers = Followers(plane)
    first = attempt(plane)
    first.write("stdout", "step 1 loss 0.5\n")
    save(first, None)
    followers.look()
    plane.release("job", "w")
    second = attempt(plane)
    second.snapshot(checkpoints.read)
    second.write("stdout", "again\n")
    second.start_over()
    second.close()
    plane.ack("job", "w")
    followers.look()
    assert rendered(q.logs("job")) == {"stdout": "again\n"}
    assert followers.final_panel() == ["again"]
    assert curves(plane, "job") == {}


def test_a_snapshot_and_a_checkpoint_of_the_job_itself_are_kept_apart(plane):
    plane.submit("gpu", b"e", id="job")
    save(attempt(plane), "snapshot")
    plane.release("job", "w")
    second = attempt(plane)
    assert second.resume(checkpoints.read) is None
    second.checkpoint(list(checkpoints.frames_of(wire.pack_apart("own"), 1, 0)), wait=True)
    plane.release("job", "w")
    third = attempt(plane)
    assert third.snapshot(checkpoints.read) is None
    assert third.has_own_checkpoints
    assert third.resume(checkpoints.read).value == "own"


def logs_and_fails():
    sink = output.sink()
    saved = sink.snapshot(checkpoints.read)
    if saved is None:
        run.log(minimize="size")
    else:
        print("restoring")
        sink.rewind()
    for step in range(0 if saved is None else saved.value, 4):
        if step == 2:
            save(sink, step)
        print(step, end=" ")
        run.log(step=step, size=10 - step)
    if saved is None:
        raise OSError("once")


@pytest.mark.slow
def test_a_job_that_raised_resumes_its_logged_curve_and_its_run_time(q, plane, isolation):
    job = q.submit(thunk(logs_and_fails))
    with q.worker(isolation=isolation):
        q.result(job)
    assert rendered(q.logs(job)) == {"stdout": "0 1 2 3 "}
    assert curves(plane, job) == {"size": ("step", [0, 1, 2, 3], [10, 9, 8, 7])}
    metrics = JobMetrics(plane, job)
    metrics.poll()
    assert list(metrics.reported.goals) == ["size"]
    assert metrics.reported.earlier_seconds > 0


def test_a_job_resumes_from_a_limited_number_of_crashes(plane):
    plane.submit("gpu", b"e", id="job")
    for _ in range(crashes.MOST_CRASHES):
        assert crashes.allow_retry(attempt(plane), "was killed")
        plane.release("job", "w")
    assert not crashes.allow_retry(attempt(plane), "was killed")
