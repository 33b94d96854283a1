"""`run_worker`: its options, claims, draining, slots and events."""

import contextlib
import os
import select
import signal
import subprocess
import sys
import textwrap
import threading
import time

import pytest
from support.long_form import LONG
from support.waiting import wait_until

from lakeshore import WorkerThread, run, run_worker, thunk
from lakeshore.worker.loop import Worker
from lakeshore.worker.options import Event, WorkerOptions


@pytest.fixture
def waits(plane):
    """The `wait` of each claim that has started so far."""
    noted, claim = [], plane.claim
    plane.claim = lambda *args, **options: noted.append(options["wait"]) or claim(*args, **options)
    return noted


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ({"lease": 0}, "lease"),
        ({"lease": float("nan")}, "lease"),
        ({"retries": -1}, "retries"),
        ({"retries": 1.5}, "retries"),
        ({"concurrency": 0}, "concurrency"),
        ({"isolation": "docker"}, "^isolation: .*'docker'"),
        ({"runtime_policy": "exact"}, "^runtime_policy: .*'exact'"),
        ({"allow_modules": "json"}, r"^allow_modules: .*\['json'\]"),
        ({"poll": -1}, "poll"),
        ({"grace": "soon"}, "grace"),
        ({"root": __file__}, r"^root: .*test_loop\.py"),
    ],
)
def test_an_impossible_option_is_refused_before_a_claim(q, plane, option, message):
    q.submit(thunk(lambda: 1))
    with pytest.raises(ValueError, match=message):
        run_worker(q, once=True, **option)
    assert plane.count("gpu") == 1


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ({"stop": 5}, "^stop: .*int"),
        ({"on_event": "print"}, "^on_event: .*str"),
        ({"registry": []}, "^registry: .*list"),
        ({"registry": "train"}, "^registry: .*str"),
    ],
)
def test_an_argument_of_the_wrong_type_is_refused_before_a_claim(q, plane, option, message):
    q.submit(thunk(lambda: 1))
    with pytest.raises(TypeError, match=message):
        run_worker(q, once=True, **option)
    for odd in (None, "gpu", plane):
        with pytest.raises(TypeError, match=rf"^q: .*{type(odd).__name__}.*run_worker\(SyncQueue"):
            run_worker(odd, once=True)
    assert plane.count("gpu") == 1


def test_once_runs_at_most_one_and_never_waits(q, waits):
    assert run_worker(q, once=True) == 0
    q.submit(thunk(lambda: 1), delay=600)
    assert run_worker(q, once=True) == 0
    assert waits == [0, 0]
    for _ in range(3):
        q.submit(thunk(lambda: 1))
    assert run_worker(q, once=True) == 1
    assert q.count() == 3


def test_jobs_run_in_order_and_an_ack_claims_the_next(q, plane, tmp_path, waits):
    log = tmp_path / "log"

    def note(n):
        with log.open("a") as file:
            file.write(f"{n} ")

    for n in range(10):
        q.submit(thunk(note, n))
    executed = run_worker(q, stop=lambda: plane.count("gpu", "succeeded") == 10)
    assert executed == 10
    assert log.read_text() == "0 1 2 3 4 5 6 7 8 9 "
    assert len(waits) <= 3


def test_stop_is_called_before_each_claim(q, plane):
    for _ in range(5):
        q.submit(thunk(lambda: 1))
    started = []
    executed = run_worker(
        q,
        stop=lambda: len(started) == 2,
        on_event=lambda event: event.kind == "started" and started.append(event),
    )
    assert executed == 2
    assert (plane.count("gpu"), plane.count("gpu", "running")) == (3, 0)


def test_an_error_in_stop_ends_the_worker_after_its_job(q, plane):
    begun = []

    def stop():
        if begun:
            raise LookupError("mine")

    inv = q.submit(thunk(lambda: "done"))
    with pytest.raises(LookupError, match="mine"):
        run_worker(q, stop=stop, on_event=begun.append)
    assert q.result(inv) == "done"


@pytest.mark.parametrize("verb", ["claim", "ack"])
def test_a_claim_made_during_a_stop_is_released(q, plane, verb):
    """Told between the last look and the commit that claims: the job is not run, and not held."""
    jobs = [q.submit(thunk(lambda: 1)) for _ in range(2)]
    worker = WorkerThread(q)
    make, claims = getattr(plane, verb), []

    def then_told(*args, **options):
        claims.append(make(*args, **options))
        worker.stop(timeout=0)
        return claims[-1]

    setattr(plane, verb, then_told)
    worker.start()
    wait_until(lambda: not worker.running)
    assert claims[0].id == jobs[0 if verb == "claim" else 1]
    row = plane.get(claims[0].id)
    assert (row["state"], row["attempt"], worker.executed) == ("queued", 0, 0 if verb == "claim" else 1)


def test_an_idle_worker_checks_stop_more_than_once_a_second(q, waits, monkeypatch):
    monkeypatch.undo()  # restore the default wait
    assert run_worker(q, stop=lambda: bool(waits)) == 0
    assert 0 < max(waits) < 1


def test_an_idle_worker_claims_a_new_job_at_once(q, waits):
    events = []
    options = WorkerOptions.checked(stop=lambda: bool(events), on_event=events.append)
    thread = threading.Thread(target=Worker(q, options, claim_wait=600).run, daemon=True)
    thread.start()
    wait_until(lambda: waits)
    assert q.call(thunk(lambda: 7), timeout=60) == 7
    thread.join(60)
    assert waits == [600]


@pytest.mark.timing
def test_an_idle_worker_uses_almost_no_cpu(tmp_path):
    """In a process of its own: here the threads of other tests would count, too."""
    program = """
        import sys, time
        from lakeshore import Dispatch, SyncQueue, WorkerThread, thunk

        q = SyncQueue("gpu", dispatch=Dispatch(sys.argv[1]))
        with WorkerThread(q):
            q.call(thunk(abs, 1))
            time.sleep(0.3)
            before = time.process_time()
            time.sleep(1.0)
            print(time.process_time() - before)
    """
    command = [sys.executable, "-c", textwrap.dedent(program), str(tmp_path / "d.sqlite")]
    assert float(subprocess.check_output(command, timeout=60)) < 0.03


@pytest.mark.slow
def test_the_job_of_a_body_that_catches_its_stop_is_released(q, plane, tmp_path, isolation):
    def swallows(started):
        import time
        from pathlib import Path

        Path(started).touch()
        with contextlib.suppress(BaseException):
            while True:
                time.sleep(0.01)
        return "half of it"

    started = tmp_path / "started"
    inv = q.submit(thunk(swallows, str(started)))
    with q.worker(grace=0.0, isolation=isolation) as worker:
        wait_until(started.exists)
    wait_until(lambda: not worker.running)
    assert (plane.get(inv)["state"], plane.get(inv)["attempt"]) == ("queued", 0)


def test_a_drain_waits_for_the_running_job_and_starts_no_other(q):
    def job():
        while not run.stopping:
            time.sleep(0.01)
        return "done"

    inv = q.submit(thunk(job))
    worker = WorkerThread(q, grace=600).start()
    wait_until(lambda: worker.current == inv)
    following = q.submit(thunk(int))
    assert worker.stop(timeout=60)
    assert q.result(inv) == "done"
    assert (q.status(following)["state"], q.status(following)["attempt"]) == ("queued", 0)


def test_after_the_grace_the_job_is_released_and_not_counted(q, plane, spin):
    inv = q.submit(thunk(spin))
    worker = WorkerThread(q, grace=0.2).start()
    wait_until(lambda: worker.current == inv)
    assert worker.stop(timeout=60)
    row = plane.get(inv)
    assert (row["state"], row["attempt"]) == ("queued", 0)


def test_stop_without_drain_releases_the_job_at_once(q, plane, spin):
    inv = q.submit(thunk(spin))
    worker = WorkerThread(q, grace=600).start()
    wait_until(lambda: worker.current == inv)
    worker.stop(drain=False)
    wait_until(lambda: not worker.running)
    assert plane.get(inv)["state"] == "queued"


@pytest.mark.slow
def test_a_stop_that_a_finalizer_has_swallowed_is_repeated(q, plane, registered):
    in_finalizer, has_stopped = threading.Event(), threading.Event()

    class Slow:
        def __del__(self):
            in_finalizer.set()
            while True:
                time.sleep(0.01)

    def job():
        try:
            Slow()
            while True:
                time.sleep(0.01)
        finally:
            has_stopped.set()

    call, registry = registered(job)
    inv = q.submit(call)
    worker = WorkerThread(q, grace=600, registry=registry).start()
    assert in_finalizer.wait(60)
    worker.stop(drain=False)
    assert has_stopped.wait(60)
    wait_until(lambda: not worker.running)
    assert plane.get(inv)["state"] == "queued"


def test_a_chdir_in_a_body_changes_neither_the_root_nor_the_next_job(q, plane, tmp_path, monkeypatch):
    here, there = tmp_path / "here", tmp_path / "there"
    here.mkdir()
    there.mkdir()
    monkeypatch.chdir(here)

    def second():
        run.write("out/x.txt").write_text("hi")
        return ["out/x.txt", os.getcwd()]

    q.submit(thunk(os.chdir, str(there)))
    inv = q.submit(thunk(second))
    run_worker(q, stop=lambda: plane.count("gpu", "succeeded") == 2)
    assert q.result(inv) == ["out/x.txt", str(here)]
    assert (here / "out/x.txt").exists()
    assert not (there / "out").exists()


def test_the_patch_of_thread_start_is_removed_when_idle(q):
    start = threading.Thread.start
    with q.worker():
        assert [q.call(thunk(pow, 2, n)) for n in range(3)] == [1, 2, 4]
        wait_until(lambda: threading.Thread.start is start)
        q.call(thunk(pow, 2, 3))
    assert threading.Thread.start is start


def test_jobs_run_concurrently_in_their_slots(q, registered):
    barrier = threading.Barrier(3)

    call, registry = registered(lambda: barrier.wait(60))
    invs = [q.submit(call) for _ in range(3)]
    with WorkerThread(q, concurrency=3, registry=registry) as worker:
        assert sorted(q.result(inv, timeout=60) for inv in invs) == [0, 1, 2]
    assert worker.executed == 3


def test_a_function_of_the_registry_replaces_the_pickled_one(q, drain, registered):
    call, registry = registered(lambda: "registered")
    inv = q.submit(call)
    drain(registry=registry, allow_pickled=False)
    assert q.result(inv) == "registered"


def test_on_event_gets_start_and_end_and_may_raise(q):
    events = []

    def listen(event):
        events.append(event)
        raise RuntimeError("a listener's own fault")

    inv = q.submit(thunk(lambda: 1 / 0).with_options(name="ratio"))
    run_worker(q, once=True, retries=0, on_event=listen)
    started, ended = events
    assert started == Event("started", inv, "gpu", 1, "ratio")
    assert (ended.ending, ended.detail) == ("failed", "ZeroDivisionError: division by zero")


def test_ctrl_c_drains_and_a_second_one_releases_the_job(q, plane, spin, registered, caplog):
    begun = threading.Event()
    call, registry = registered(lambda: begun.set() or spin())
    inv = q.submit(call)

    def press():
        assert begun.wait(60)
        os.kill(os.getpid(), signal.SIGINT)
        wait_until(lambda: inv in caplog.text)  # the warning that the worker waits for this job
        os.kill(os.getpid(), signal.SIGINT)

    threading.Thread(target=press).start()
    with pytest.raises(KeyboardInterrupt):
        run_worker(q, registry=registry, grace=600)
    assert plane.get(inv)["state"] == "queued"
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


def test_an_idle_worker_prunes_old_jobs(q, plane, monkeypatch):
    monkeypatch.setenv("LAKESHORE_KEEP", "0.01s")
    monkeypatch.setattr("lakeshore.worker.loop.PRUNE_AFTER", 0.0)
    inv = q.submit(thunk(lambda: 1))
    with WorkerThread(q):
        wait_until(lambda: plane.get(inv) is None)


def test_an_internal_error_fails_the_job_and_not_the_worker(q, plane, drain, monkeypatch):
    monkeypatch.setattr("lakeshore.worker.inline.perform", lambda *args, **options: 1 / 0)
    inv = q.submit(thunk(lambda: 1))
    assert drain(retries=0) == 1
    assert plane.get(inv)["error"] == "ZeroDivisionError: division by zero"


def test_an_error_in_a_slot_ends_the_worker(q):
    calls = []

    def claim(*args, **options):
        calls.append(1)
        time.sleep(0.01)
        if len(calls) > 3 and threading.current_thread() is not main:
            raise LookupError("in a slot")
        return

    main = threading.current_thread()
    q.plane.claim = claim
    with pytest.raises(LookupError, match="in a slot"):
        run_worker(q, concurrency=2)


def test_a_missing_working_directory_is_reported(q, tmp_path, monkeypatch):
    gone = tmp_path / "gone"
    gone.mkdir()
    monkeypatch.chdir(gone)
    gone.rmdir()
    with pytest.raises(ValueError, match="working directory"):
        run_worker(q, once=True)


def test_a_body_may_remove_the_working_directory(q, plane, tmp_path, monkeypatch):
    here = tmp_path / "here"
    here.mkdir()
    monkeypatch.chdir(here)
    q.submit(thunk(os.rmdir, str(here)))
    inv = q.submit(thunk(lambda: 1))
    run_worker(q, stop=lambda: plane.count("gpu", "queued") == 0, root=tmp_path)  # the last job runs too
    assert q.result(inv) == 1


@pytest.mark.slow
def test_two_signals_at_once_block_no_worker():
    """As `lakeshore worker stop --now` sends them; one may come within the other's handler."""
    code = """
        import os, signal, time
        from lakeshore import Dispatch, SyncQueue
        from lakeshore.worker.loop import Worker
        from lakeshore.worker.options import WorkerOptions

        worker, calls = Worker(SyncQueue("gpu", dispatch=Dispatch()), WorkerOptions.checked()), []

        def handle(number, frame):
            calls.append(number)
            worker.drain(at_once=True)

        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, handle)
        worker.heartbeat.start()
        os.write(1, b"!")
        while True:
            time.sleep(0.0005)
            if len(calls) == 2:
                calls.clear()
                os.write(1, b"!")
    """
    with subprocess.Popen([sys.executable, "-c", textwrap.dedent(code)], stdout=subprocess.PIPE) as process:
        try:
            for n in range(1000 if LONG else 400):
                assert select.select([process.stdout], [], [], 60)[0], f"blocked after {n} times"
                os.read(process.stdout.fileno(), 1)
                process.send_signal(signal.SIGTERM)
                sum(range(n % 400))
                process.send_signal(signal.SIGINT)
        finally:
            process.kill()
