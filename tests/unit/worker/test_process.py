"""Jobs in a child process: which reports count, and what happens when the child dies."""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys
import time

import psutil
import pytest
from support.pythons import needs_malloc
from support.waiting import wait_until, within

from lakeshore import Dispatch, SyncQueue, run_worker, thunk, wire
from lakeshore.operations.metrics import status_of
from lakeshore.planes.contract import Claimed
from lakeshore.worker import inline
from lakeshore.worker.children import process
from lakeshore.worker.children.conversation import ChildCancelHandle, Conversation
from lakeshore.worker.heartbeat import RunningJob
from lakeshore.worker.outcome import KILL_AFTER, Done, Failed, Stopped
from lakeshore.worker.reporting.journals import Flusher, Journals

pytestmark = pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")


class Script:
    """A line on which batches of messages wait."""

    def __init__(self, *batches):
        self.batches = list(batches)
        self.stopped = []

    def listen(self, printed):
        return self.batches.pop(0)

    def drain(self, printed):
        pass

    def terminate(self):
        self.stopped.append("terminate")

    def kill(self):
        self.stopped.append("kill")


@pytest.fixture
def talk(plane):
    """Returns ``follow(*batches, reason=None) -> (outcome, frames in the journal)`` for job "j", fence 1."""

    def follow(*batches, reason=None):
        plane.submit("gpu", b"x", id="j")
        claimed = plane.claim("gpu", "w")
        child = Script(*batches)
        job = RunningJob(claimed, "w", 30.0)
        cancel = job.cancel = ChildCancelHandle(child)
        journals = Journals(plane, job, Flusher())
        if reason is not None:
            cancel.stop(reason)
        assert claimed == Claimed("j", b"x", 1, "gpu", 1, claimed.lease_expires_at)
        outcome = Conversation(child, cancel, journals, claimed).follow()
        journals.close()
        return outcome, plane.journal_extend("j", [b"end"])

    return follow


def values(*given, name=("j", 1)):
    return [["values", *name, wire.value_frames(value, seq)] for seq, value in enumerate(given)]


def test_reports_after_the_end_are_ignored(talk):
    late = [["display", "j", 1, wire.pack({"text/plain": "x"})], ["progress", "j", 1, 1.0, None, None]]
    outcome, frames = talk(
        [*values("a"), ["done", "j", 1, b"r", 1], *late, ["failed", "j", 1, "E", "", None]]
    )
    assert (outcome, frames) == (Done(b"r", 1), 1)


@pytest.mark.parametrize("name", [("other", 1), ("j", 0), ("", 0)])
def test_reports_of_another_job_are_ignored(talk, name):
    foreign = [
        *values("ghost", name=name),
        ["done", *name, b"ghost", 1],
        ["failed", *name, "E", "ghost", None],
    ]
    outcome, frames = talk(foreign, [*foreign, ["done", "j", 1, b"mine", 0]])
    assert (outcome, frames) == (Done(b"mine", 0), 0)


@pytest.mark.parametrize("reason", ["timeout", "release", "cancelled", "lost"])
def test_a_stop_overrides_a_success_and_keeps_all_values(talk, reason):
    outcome, frames = talk(values("a", "b"), [["done", "j", 1, b"r", 2]], reason=reason)
    assert (outcome, frames) == (Stopped(reason, None, 2), 2)


def test_a_refusal_is_kept_after_a_stop(talk):
    refusal = Failed("PickleRefused", "no", None, True, 0)
    outcome, _ = talk([["failed", "j", 1, "PickleRefused", "no", None, True, 0]], reason="timeout")
    assert outcome == refusal


def test_a_late_stop_does_not_reach_the_next_body():
    child = Script()
    cancel = ChildCancelHandle(child)
    cancel.close()
    cancel.stop("timeout")
    assert (cancel.reason, child.stopped) == (None, [])


def test_a_child_is_killed_only_after_its_time_to_clean_up(monkeypatch):
    child, now = Script(), [0.0]
    monkeypatch.setattr(time, "monotonic", lambda: now[0])
    cancel = ChildCancelHandle(child)
    for now[0] in (0.0, KILL_AFTER - 0.1):
        cancel.stop("timeout")
    assert child.stopped == ["terminate"]
    now[0] = KILL_AFTER
    cancel.stop("timeout")
    assert child.stopped == ["terminate", "kill"]


def drain(q: SyncQueue, **options) -> None:
    run_worker(q, isolation="process", stop=lambda: q.count("queued") + q.count("running") == 0, **options)


@pytest.mark.slow
def test_output_of_a_leftover_thread_is_not_in_the_next_log(q):
    def leaves():
        import sys
        import threading

        from lakeshore import run

        until = time.monotonic() + 20

        def go_on():
            while time.monotonic() < until:
                run.display("leftover")
                run.progress(1)
                print("leftover")
                sys.stderr.write("leftover\n")

        threading.Thread(target=go_on, daemon=True).start()
        print("mine")
        yield from range(3)

    def quiet():

        time.sleep(0.1)
        print("quiet")

    first, second = q.submit(thunk(leaves)), [q.submit(thunk(quiet)) for _ in range(3)]
    drain(q)
    assert list(q.stream(first)) == [0, 1, 2]
    assert "mine" in "".join(item.get("text", "") for item in q.logs(first))
    for inv in second:
        assert q.result(inv) is None
        assert "".join(item["text"] for item in q.logs(inv)) == "quiet\n"
        assert status_of(q.plane, inv).progress is None


@pytest.mark.slow
def test_output_of_a_leftover_process_delays_no_job(q):
    def floods():
        import subprocess

        for _ in range(3):
            subprocess.Popen(["timeout", "120", "yes"])
        return "flooding"

    ids = [q.submit(thunk(floods)), q.submit(thunk(max, 1, 2))]
    with within(60):
        drain(q)
        assert [q.result(inv) for inv in ids] == ["flooding", 2]


@pytest.mark.slow
@pytest.mark.parametrize("how", ["os", "C"])
def test_a_dead_child_is_noticed_while_its_fork_lives(q, how):
    def dies(how):
        import ctypes
        import os

        # C code forks without Python's hooks, so that process keeps the line to the worker open
        fork = os.fork if how == "os" else ctypes.CDLL(None).fork
        if fork() == 0:
            until = time.monotonic() + 120
            while time.monotonic() < until:
                os.write(1, b"still here\n")
                time.sleep(0.02)
            os._exit(0)
        time.sleep(0.1)
        os.kill(os.getpid(), 9)

    inv = q.submit(thunk(dies, how).with_options(retries=0))
    with within(60):
        drain(q)
    assert q.status(inv)["error"].startswith("ProcessDied: ")
    assert "SIGKILL" in q.status(inv)["error"]


def closes_all():
    import os

    os.closerange(0, 300)
    time.sleep(600)


@pytest.mark.slow
def test_a_body_that_closes_the_pipe_is_reported_as_such(q):
    one = q.submit(thunk(closes_all))
    run_worker(q, isolation="process", allow_pickled=True, once=True, retries=0)
    error = q.status(one)["error"]
    assert error.startswith("ProcessDied: ")
    assert "file descriptors" in error and "memory" not in error


def changes():
    import os
    import sys

    os.environ.update(LEFT="1", HOME="/nowhere")
    del os.environ["PATH"]
    os.umask(0o777)
    sys.setrecursionlimit(200)


def looks():
    import os
    import sys

    umask = os.umask(0o22)
    return [os.environ.get("LEFT"), os.environ["HOME"], "PATH" in os.environ, umask, sys.getrecursionlimit()]


@pytest.mark.slow
@pytest.mark.parametrize("isolation", ["process", "inline"])
def test_environment_umask_and_recursion_limit_are_restored(q, monkeypatch, isolation):
    monkeypatch.setenv("HOME", "/home/of/mine")
    if isolation == "inline":  # there the environment is the program's own, and stays as it is
        monkeypatch.setenv("LEFT", "0")
        monkeypatch.setattr(inline, "owns_the_process", lambda: True)
    umask = os.umask(0o027)
    try:
        ids = [
            q.submit(thunk(changes if isolation == "process" else lambda: os.umask(0o777))),
            q.submit(thunk(looks)),
        ]
        run_worker(q, isolation=isolation, allow_pickled=True, stop=lambda: q.count() == 0)
    finally:
        os.umask(umask)
    variable = None if isolation == "process" else "0"
    assert q.result(ids[1]) == [variable, "/home/of/mine", True, 0o027, sys.getrecursionlimit()]


@pytest.mark.slow
def test_a_child_ends_after_as_many_jobs_as_it_may_run(q):
    jobs = [q.submit(thunk(os.getpid)) for _ in range(5)]
    with q.worker(isolation="process", jobs_per_process=2):
        first, second, third, fourth, fifth = [q.result(job) for job in jobs]
    assert first == second != third == fourth != fifth
    with pytest.raises(ValueError, match="^jobs_per_process: .*isolation"):
        run_worker(q, jobs_per_process=2)


@pytest.mark.slow
def test_a_child_that_is_idle_for_long_is_replaced(q, monkeypatch):
    monkeypatch.setattr(process, "IDLE_SECONDS", 0.1)
    job = q.submit(thunk(os.getpid))
    with q.worker(isolation="process"):
        first = q.result(job)
        wait_until(lambda: not psutil.pid_exists(first))
        assert q.result(q.submit(thunk(os.getpid))) != first


@pytest.mark.slow
def test_a_job_that_was_sent_to_be_followed_is_not_taken_back(monkeypatch):
    """The flusher's thread takes back jobs ahead while the worker's own sends the next one."""
    send = process.ChildProcess.send_jobs

    def send_and_take_back(child, claims, **options):
        send(child, claims, **options)
        child.take_back()

    monkeypatch.setattr(process.ChildProcess, "send_jobs", send_and_take_back)
    with Dispatch(":memory:") as plane:
        q = SyncQueue("gpu", dispatch=plane)
        job = q.submit(thunk(pow, 2, 3).with_options(timeout=60, retries=0))
        run_worker(q, once=True, isolation="process")
        assert q.result(job) == 8


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(ctypes.CDLL(None), "mallopt"), reason="only glibc returns it so soon")
@needs_malloc
def test_a_worker_reuses_the_memory_of_large_values():
    """Each page that the system gives anew is a fault: 256 of them for 1 MiB."""
    code = """
import resource
from lakeshore.worker import os_process

def faults():
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    for _ in range(50):
        values = [bytearray(1 << 20) for _ in range(4)]
        del values
        bytearray(24 << 20)
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

os_process.reuse_memory()
faults()
print(faults())
"""
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert int(ran.stdout) < 5000


@pytest.mark.slow
def test_a_burst_of_small_writes_reaches_the_log_although_the_process_dies(plane):
    def body():
        for n in range(1000):
            print(n, end=" ")
            time.sleep(0.0002)
        os._exit(3)

    q = SyncQueue("gpu", dispatch=plane)
    id = q.submit(thunk(body))
    run_worker(q, once=True, isolation="process", retries=0)
    items = [wire.Frame.from_bytes(frame).body for _, frame in plane.journal_read(f"{id}.log", timeout=0)]
    assert "".join(item["text"] for item in items if item).split() == [str(n) for n in range(1000)]
