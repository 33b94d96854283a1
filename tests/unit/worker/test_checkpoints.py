"""`run.checkpoint` and `run.resume`: a job continues where it was, and so do its values."""

import contextlib
import os
import signal
import subprocess
import sys
import threading
import time
from dataclasses import dataclass

import pytest
from support.small_disk import mounted
from support.waiting import wait_until

from lakeshore import Dispatch, InvocationFailed, SyncQueue, WaitTimeout, run, run_worker, thunk
from lakeshore.errors import PlaneUnavailable
from lakeshore.planes.base import BasePlane
from lakeshore.planes.contract import CHECKPOINT_SUFFIX
from lakeshore.planes.store.jobs import Store
from lakeshore.worker.output import COMMIT_BYTES
from lakeshore.worker.reporting.checkpoints import Pace, read, stored


@dataclass
class Model:
    epochs: int = 0


def epochs(n, fail_at=()):
    """Yield epoch after epoch with a checkpoint after each; fail once at each of `fail_at`."""
    model, first = run.resume((Model(), 0))
    assert isinstance(model, Model)
    for epoch in range(first, n):
        if epoch in fail_at and run.attempt <= fail_at.index(epoch) + 1:
            yield "lost"
            raise OSError(f"at {epoch}")
        model.epochs += 1
        yield epoch
        run.checkpoint((model, epoch + 1))
    return model.epochs


def saved(q, job):
    checkpoint = read(frame for _, frame in stored(q.plane, job))
    return None if checkpoint is None else checkpoint.value


def result(q, job, **options):
    """Return a job's result from a worker of its own."""
    with q.worker(**options):
        return q.result(job)


def logged(q, job):
    """Return what a job has logged, also while it is queued."""
    lines = []
    with contextlib.suppress(WaitTimeout):
        lines.extend(str(line) for line in q.logs(job, timeout=0.1))
    return "".join(lines)


@pytest.mark.slow
def test_a_retry_continues_at_the_checkpoint_and_its_values_too(q, isolation):
    job = q.submit(thunk(epochs, 6, fail_at=(3, 5)).with_options(retries=2))
    assert result(q, job, isolation=isolation) == 6
    assert list(q.stream(job)) == list(range(6))


@pytest.mark.slow
def test_a_checkpoint_has_the_class_that_came_with_the_function(q, isolation):
    call = thunk(epochs, 4, fail_at=(2,)).with_options(retries=1, transport="pickle")
    assert result(q, q.submit(call), isolation=isolation) == 4


def test_a_live_reader_sees_each_value_once(q):
    ready, go = threading.Event(), threading.Event()

    def body():
        for n in range(run.resume(0), 4):
            yield n
            if n == 2 and run.attempt == 1:
                ready.set()
                go.wait(60)
                raise OSError("preempted")
            run.checkpoint(n + 1)

    job = q.submit(thunk(print))
    worker = threading.Thread(
        target=lambda: [run_worker(q, once=True, registry={"print": body}) for _ in range(2)]
    )
    worker.start()
    stream = q.stream(job)
    assert ready.wait(60)
    live = [next(stream) for _ in range(3)]
    go.set()
    assert live + list(stream) == [0, 1, 2, 3]
    worker.join()


def test_outside_a_job_there_is_the_default():
    assert (run.resume(3), run.resume(), run.checkpoint(1), run.stopping) == (3, None, None, False)


def test_a_changed_value_does_not_change_its_checkpoint(q, isolation):
    def body():
        kept = run.resume([])
        if not kept:
            kept.append(1)
            run.checkpoint(kept)
            kept.append(2)
            raise OSError
        return kept

    job = q.submit(thunk(body))
    assert result(q, job, isolation=isolation) == [1]


@pytest.mark.slow
def test_a_large_checkpoint_comes_back(q, isolation):
    def body():
        import numpy

        weights = run.resume()
        if weights is None:
            run.checkpoint({"w": numpy.arange(2_000_000), "n": 1})
            raise OSError
        return int(weights["w"].sum())

    job = q.submit(thunk(body))
    assert result(q, job, isolation=isolation) == sum(range(2_000_000))


def test_a_job_that_does_not_resume_begins_anew(q, isolation):
    def body():
        for n in range(3):
            yield run.attempt, n
            run.checkpoint(n)
            if run.attempt == 1 and n == 1:
                raise OSError

    job = q.submit(thunk(body))
    result(q, job, isolation=isolation)
    assert list(q.stream(job)) == [(2, 0), (2, 1), (2, 2)]


def test_a_job_that_only_returns_leaves_no_values_of_its_first_attempt(q, drain):
    def body():
        if run.attempt == 1:
            yield 1
            run.checkpoint(1)
            raise OSError

    job = q.submit(thunk(body))
    drain()
    assert list(q.stream(job)) == []


def test_a_failure_before_resume_keeps_the_checkpoint(q, isolation):
    def body():
        if run.attempt == 2:
            raise OSError("no data")
        first = run.resume(0)
        yield first
        run.checkpoint(first + 1)
        if run.attempt == 1:
            raise OSError

    job = q.submit(thunk(body).with_options(retries=2))
    result(q, job, isolation=isolation)
    assert list(q.stream(job)) == [0, 1]


@pytest.mark.parametrize("early", [lambda: [1], lambda: run.checkpoint(1) or []], ids=["yield", "checkpoint"])
def test_resume_comes_first(q, drain, early):
    def body():
        yield from early()
        run.resume()

    job = q.submit(thunk(body))
    assert drain() == 1
    with pytest.raises(InvocationFailed, match=r"DispatchError: run\.resume: .*`yield`"):
        q.result(job)


def test_the_key_of_a_checkpoint_counts_as_returned(q, tmp_path, isolation):
    def body():
        run.resume()
        for n in range(3):
            run.write(f"model-{n}").write_text(str(n))
            run.checkpoint({"model": f"model-{n}"})
            if n:
                run.read(f"model-{n - 1}").unlink()
        return run.resume()

    job = q.submit(thunk(body))
    assert result(q, job, isolation=isolation, root=tmp_path) == {"model": "model-2"}
    assert [path.name for path in tmp_path.iterdir()] == ["model-2"]


@pytest.mark.parametrize("last", [4, 3], ids=["more keys", "no more keys"])
@pytest.mark.parametrize(
    "form", [str, lambda key: [key], lambda key: {key: key}], ids=["str", "list", "dict"]
)
def test_the_keys_that_a_resumed_generator_yields_are_its_result(q, drain, tmp_path, last, form):
    def body(fails):
        for n in range(run.resume(0), last):
            run.write(str(n)).write_text("")
            yield form(str(n))
            run.checkpoint(n + 1)
            if fails and n == 2 and run.attempt == 1:
                raise OSError

    jobs = [q.submit(thunk(body, fails)) for fails in (False, True)]
    assert drain(root=tmp_path) == 3
    assert q.result(jobs[1]) == q.result(jobs[0])
    assert len(q.result(jobs[0])) == last


def test_a_result_of_arrays_is_returned_as_it_is(q, drain):
    def body():
        import numpy

        yield "key" if run.resume() else "first"
        run.checkpoint(1)
        if run.attempt == 1:
            raise OSError
        return [numpy.ones(2)]

    job = q.submit(thunk(body))
    drain()
    assert q.result(job)[0].tolist() == [1, 1]


def test_a_thread_that_outlives_its_job_saves_nothing(q, tmp_path, isolation):
    def body():
        def save():
            while not (tmp_path / "stop").exists():
                run.checkpoint("file")  # waits until it is stored
                run.resume()
                time.sleep(0.001)
            (tmp_path / "stopped").touch()

        run.write("file").touch()
        run.resume()
        threading.Thread(target=save).start()
        return "file"

    jobs = [q.submit(thunk(body)), *(q.submit(thunk(pow, 2, n)) for n in range(30))]
    with q.worker(isolation=isolation, root=tmp_path):
        try:
            assert q.result(jobs[0]) == "file"
            assert [q.result(job) for job in jobs[1:]] == [2**n for n in range(30)]
        finally:
            (tmp_path / "stop").touch()
        wait_until((tmp_path / "stopped").exists)
    assert saved(q, jobs[0]) is None


def test_a_value_that_cannot_travel_is_no_checkpoint(q, drain):
    job = q.submit(thunk(lambda: run.checkpoint(threading.Lock())))
    assert drain() == 1
    with pytest.raises(InvocationFailed, match="lock"):
        q.result(job)


def test_a_plane_without_checkpoints_runs_the_job_and_says_so_once(drain, monkeypatch, q):
    monkeypatch.setattr(Store, "_store_checkpoint", BasePlane._store_checkpoint)
    job = q.submit(thunk(epochs, 5))
    drain()
    assert list(q.stream(job)) == list(range(5))
    assert logged(q, job).count("store a checkpoint") == 1


def frames_of_checkpoint(q, job):
    """Delete and count the frames that are stored for a job's checkpoint, also those that none can read."""
    return q.plane.journal_trim(job + CHECKPOINT_SUFFIX)


@pytest.mark.parametrize("fails", [False, True])
def test_a_checkpoint_is_deleted_once_its_job_has_succeeded(q, isolation, fails):
    def body():
        run.checkpoint(bytes(9_000_000))
        if fails:
            raise OSError

    job = q.submit(thunk(body).with_options(retries=0))
    with q.worker(isolation=isolation), contextlib.suppress(InvocationFailed):
        q.result(job)
    assert bool(frames_of_checkpoint(q, job)) is fails


@pytest.mark.usefixtures("released_client")
def test_a_checkpoint_that_failed_midway_leaves_no_pieces(q, monkeypatch, isolation):
    def body():
        run.checkpoint("small")
        run.checkpoint(bytes(20_000_000))
        raise OSError

    extend, calls = Store._journal_extend, []

    def fill_up(self, journal, *args):
        if journal.endswith(CHECKPOINT_SUFFIX):
            calls.append(journal)
            if len(calls) > 2:
                raise PlaneUnavailable("the disk is full")
        return extend(self, journal, *args)

    monkeypatch.setattr(Store, "_journal_extend", fill_up)
    job = q.submit(thunk(body).with_options(retries=0))
    with q.worker(isolation=isolation), pytest.raises(InvocationFailed):
        q.result(job)
    assert len(calls) > 2
    assert saved(q, job) == "small"
    assert frames_of_checkpoint(q, job) == 2


@pytest.mark.parametrize("has_earlier", [False, True])
def test_the_next_claim_deletes_the_pieces_of_a_worker_that_died(q, has_earlier):
    job = q.submit(thunk(print))
    claimed = q.plane.claim("gpu", "w", lease=0.01)
    held = {"worker_id": "w", "fence": claimed.fence}
    if has_earlier:
        q.plane.checkpoint(job, frame=b"whole", **held)
    q.plane.journal_extend(job + CHECKPOINT_SUFFIX, [b"piece", b"piece"], **held)
    assert q.plane.claim("gpu", "w2", wait=60).id == job
    assert frames_of_checkpoint(q, job) == 2 * has_earlier


@pytest.mark.slow
@pytest.mark.usefixtures("released_client")
def test_a_live_reader_gets_no_value_of_two_attempts(q, monkeypatch, isolation):
    """Kill the worker between the commits of a large value; its next attempt gives another value there."""
    size = 3 * COMMIT_BYTES

    def body():
        run.resume()
        if run.attempt == 1:
            run.checkpoint(1)
        yield bytes([run.attempt]) * size

    extend, commits = Store._journal_extend, []

    def lose_the_claim(self, journal, frames, *args):
        if journal == job and not commits:
            commits.append(extend(self, journal, frames, *args))
            began.set()
            assert read.wait(60)
            raise OSError("the worker is killed")
        return extend(self, journal, frames, *args)

    began, read = threading.Event(), threading.Event()
    monkeypatch.setattr(Store, "_journal_extend", lose_the_claim)
    job = q.submit(thunk(body).with_options(retries=1))
    values = q.stream(job)
    with q.worker(isolation=isolation):
        assert began.wait(60)
        frames = values.frames()
        for _ in range(commits[0] + 1):
            next(frames)
        read.set()
        rest = list(values)
    assert [set(value) for value in rest] in ([], [{2}])


@pytest.fixture
def released_client(monkeypatch):
    """Submit as a client does that reads no content, so that large values are frames."""
    monkeypatch.setattr(sys.modules["lakeshore.functions.envelopes"], "ACCEPTS", 1)


@pytest.fixture
def small_disk(tmp_path):
    with mounted(tmp_path / "disk", 24) as disk:
        yield disk.path


@pytest.mark.slow
def test_a_full_disk_leaves_the_checkpoint_before(small_disk):
    def body():
        first = run.resume()
        if first is not None:
            return first
        run.checkpoint("small")
        for _ in range(2):
            run.checkpoint(bytes(40_000_000))
        subprocess.run(["mount", "-o", "remount,size=34m", str(small_disk)], check=True)
        yield "goes on"
        raise OSError

    with Dispatch(small_disk / "dispatch.sqlite") as plane:
        q = SyncQueue("gpu", dispatch=plane)
        job = q.submit(thunk(body))
        assert run_worker(q, once=True) == 1
        assert saved(q, job) == "small"
        assert logged(q, job).count("store a checkpoint") == 1
        assert run_worker(q, once=True) == 1
        assert q.result(job) == "small"
        large = q.submit(thunk(bytes, 8_000_000))  # it fits where the pieces were
        assert run_worker(q, once=True) == 1
        assert len(q.result(large)) == 8_000_000


def fails_once():
    for n in range(run.resume(0), 4):
        if n == 2 and run.fence == 1:
            raise OSError
        yield n
        run.checkpoint(n + 1)


def test_the_cursor_of_a_failed_job_misses_no_value_once_it_is_resumed(q, drain):
    job = q.submit(thunk(fails_once).with_options(retries=0))
    drain()
    stream = q.stream(job)
    with pytest.raises(InvocationFailed):
        list(stream)
    q.requeue(job, resume=True)
    drain()
    assert list(q.stream(job, since=stream.cursor)) == [2, 3]


@pytest.mark.parametrize("is_frame", [True, False])
def test_a_topic_with_the_name_of_a_checkpoint_stops_no_claim(q, is_frame):
    q.submit(1, id="train")
    first = q.claim()
    if is_frame:
        q.post("train.checkpoint", 1, final=True)
    else:
        q.plane.journal_append("train.checkpoint", None, b"text", final=True)
    q.nack(first, "again")
    assert q.claim().id == "train"


def test_a_reader_of_a_resumed_job_that_is_still_queued_misses_no_value(q, drain):
    job = q.submit(thunk(fails_once).with_options(retries=0))
    drain()
    q.requeue(job, resume=True)
    stream = q.stream(job, timeout=0)
    with pytest.raises(WaitTimeout):
        list(stream)
    drain()
    assert list(stream) == [2, 3]


def never_resumes():
    for n in range(4):
        if n == 2 and run.fence == 1:
            raise OSError
        yield n
        run.checkpoint(n + 1)


def test_a_requeued_job_that_does_not_resume_shows_its_values_once(q, drain):
    job = q.submit(thunk(never_resumes).with_options(retries=0))
    drain()
    q.requeue(job, resume=True)
    drain()
    assert list(q.stream(job)) == [0, 1, 2, 3]


@pytest.mark.parametrize("returned", [["model-2"], {"best": "model-2"}, "model-2"])
def test_a_resumed_job_has_the_result_that_it_returned(q, drain, returned):
    def train():
        for epoch in range(run.resume(0), 3):
            if epoch == 2 and run.attempt == 1:
                raise OSError
            yield {"best": f"model-{epoch}"} if isinstance(returned, dict) else f"model-{epoch}"
            run.checkpoint(epoch + 1)
        return returned

    job = q.submit(thunk(train).with_options(retries=1))
    drain()
    assert q.result(job) == returned


@pytest.mark.slow
@pytest.mark.parametrize("first", ["0", 0])
def test_the_keys_of_all_attempts_are_the_result_however_many(q, drain, isolation, first):
    def texts():
        for n in range(run.resume(0), 200):
            if n == 150 and run.attempt == 1:
                yield "lost"
                raise OSError
            yield str(n) if n else first
            run.checkpoint(n + 1)

    job = q.submit(thunk(texts).with_options(retries=1))
    drain(isolation=isolation)
    assert q.result(job) == ([str(n) for n in range(200)] if first == "0" else None)


@pytest.mark.slow
def test_a_checkpoint_does_not_grow_with_the_texts_before_it(q, drain):
    def texts(n):
        for done in range(n):
            yield {"step": str(done)}
            run.checkpoint(0)
        raise OSError

    jobs = [q.submit(thunk(texts, n).with_options(retries=0)) for n in (300, 3000)]
    drain()
    few, many = (sum(len(frame) for _, frame in stored(q.plane, job)) for job in jobs)
    assert few == many


@pytest.mark.parametrize("by", ["retry", "requeue"])
def test_a_live_reader_gets_a_new_start_from_its_first_value(q, drain, tmp_path, by):
    def count():
        if not (tmp_path / "ran").exists():
            (tmp_path / "ran").touch()
            yield 0
            run.checkpoint(1)
            yield from (1, 2, 3)
            raise OSError
        yield from "abcde"

    job = q.submit(thunk(count).with_options(retries=1))
    drain(limit=1)
    stream = q.stream(job)
    assert [next(stream) for _ in range(4)] == [0, 1, 2, 3]
    if by == "requeue":
        q.claim()
        q.cancel(job)
        q.requeue(job)
    drain()
    assert list(stream) == list("abcde")


def test_a_job_that_does_not_resume_keeps_no_values_of_the_run_before(q, drain, tmp_path):
    def once():
        if not (tmp_path / "ran").exists():
            (tmp_path / "ran").touch()
            yield 0
            run.checkpoint(1)
            raise OSError

    job = q.submit(thunk(once).with_options(retries=0))
    drain()
    q.requeue(job, resume=True)
    drain()
    assert list(q.stream(job)) == []


@pytest.mark.slow
def test_a_checkpoint_that_has_returned_survives_its_worker(home, isolation):
    def work(has_parent):
        done = run.resume(0)
        if run.attempt == 1:
            for done in range(1, 51):
                run.checkpoint(done)
            os.kill(os.getppid() if has_parent else os.getpid(), signal.SIGKILL)
            os._exit(1)
        return done

    q = SyncQueue("q", dispatch=Dispatch(home / "dispatch.sqlite"))
    job = q.submit(thunk(work, isolation == "process"))
    words = [sys.executable, "-m", "lakeshore.daemon", "--queue", "q", "--once", "--isolation", isolation]
    assert subprocess.run(words, capture_output=True, check=False).returncode == -signal.SIGKILL
    wait_until(lambda: run_worker(q, once=True))
    assert q.result(job, timeout=0) == 50


def test_a_job_waits_for_a_checkpoint_after_a_pause_however_many_came_before(monkeypatch):
    now = [0.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    pace = Pace()
    assert [pace.waits() for _ in range(102)] == [True] * 100 + [False] * 2
    now[0] += 0.11
    assert [pace.waits(), pace.waits()] == [True, False]


def test_retries_after_lost_workers_are_no_losses(q, drain):
    def train():
        run.resume(0)
        if run.attempt == 3:
            run.checkpoint(1)
        if run.attempt < 7:
            raise OSError
        return "done"

    job = q.submit(thunk(train).with_options(retries=10, backoff=0))
    q.claim(lease=0)
    q.claim(lease=0)
    drain(limit=1)  # saves a checkpoint, and raises
    q.claim(lease=0)  # the only loss since
    drain()
    assert q.result(job, timeout=0) == "done"


def test_losses_before_a_requeue_excuse_none_after_it(q, drain):
    def train():
        run.checkpoint(run.resume(0) + 1)
        raise OSError

    job = q.submit(thunk(train).with_options(retries=0))
    q.claim(lease=0)
    q.claim(lease=0)
    drain()
    q.requeue(job, resume=True)
    for _ in range(3):
        q.claim(lease=0)
    drain()
    assert q.status(job)["error"].startswith("PoisonPill")


def test_an_outage_in_the_middle_of_a_checkpoint_loses_no_part_of_it(q, monkeypatch):
    monkeypatch.setattr("lakeshore.worker.reporting.checkpoints.PIECE_BYTES", 1000)
    state = os.urandom(5000)
    journal_read, outages = Dispatch.journal_read, []

    def failing_after_each_frame(self, journal, **options):
        for entry in journal_read(self, journal, **options):
            yield entry
            if journal.endswith(CHECKPOINT_SUFFIX) and is_resuming.is_set() and len(outages) < 2:
                outages.append(entry[0])
                raise PlaneUnavailable("the store is away")

    def body():
        if run.attempt == 1:
            run.checkpoint(state)
            raise OSError("preempted")
        is_resuming.set()
        return run.resume()

    is_resuming = threading.Event()
    monkeypatch.setattr(Dispatch, "journal_read", failing_after_each_frame)
    job = q.submit(thunk(print).with_options(retries=1))
    assert result(q, job, registry={"print": body}, backoff=0.0) == state
    assert len(set(outages)) == 2
