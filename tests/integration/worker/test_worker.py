"""Workers as processes: killed, stopped, locked out of the store; crashes, output, flags.

The long form (``LONG_TESTS=1``) holds the GIL for 60 s under a lease of 10 s: it takes about 70 s.
"""

import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import apsw
import psutil
import pytest
from support.long_form import LONG
from support.waiting import wait_until

from lakeshore import InvocationFailed, run, thunk

IMPATIENT = """
from lakeshore.worker import heartbeat
from lakeshore.worker.children import conversation
heartbeat.RELEASE_AFTER = heartbeat.STOP_AGAIN_AFTER = conversation.KILL_AFTER = 0.2
"""
"""Setup code that shortens a worker's waits for a job that does not stop."""


def stops_wait_for(path):
    """Return setup code with which no job is stopped before `path` exists, however slowly the job starts."""
    return f"""
import os
from lakeshore.worker.heartbeat import Heartbeat
stop = Heartbeat._stop_job
Heartbeat._stop_job = lambda *args, **options: os.path.exists({str(path)!r}) and stop(*args, **options)
"""


def gone(pid):
    """Whether a process has ended (a zombie that nobody reaps counts)."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except FileNotFoundError:
        return True


linux = pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")


@pytest.mark.quick
@pytest.mark.parametrize("isolation", ["process", "inline"])
def test_another_worker_finishes_the_job_of_a_killed_one(daemon, plane, q, tmp_path, isolation):
    first = str(tmp_path / "first")

    def train():
        import os
        import time

        again = os.path.exists(first)
        if not again:
            Path(first).write_text(str(os.getpid()))
        for step in range(8):
            yield {"step": step, "again": again}
            if not again and step == 3:
                time.sleep(600)
        return "trained"

    inv = q.submit(thunk(train))
    flags = ("--lease", "1", "--isolation", isolation)
    victim = daemon(*flags)
    seen = q.stream(inv, timeout=60)
    assert [next(seen)["step"] for _ in range(4)] == [0, 1, 2, 3]
    victim.kill()
    victim.wait(60)
    daemon(*flags)
    assert q.result(inv, timeout=60) == "trained"
    row = plane.get(inv)
    assert (row["state"], row["attempt"], row["losses"]) == ("succeeded", 2, 1)
    assert list(q.stream(inv)) == [{"step": step, "again": True} for step in range(8)]
    assert list(seen) == [{"step": step, "again": True} for step in range(8)]  # a live reader goes on
    assert seen.attempt == 2
    if isolation == "process" and sys.platform == "linux":
        assert wait_until(lambda: gone(int(Path(first).read_text())))


def test_sigterm_lets_the_body_finish(daemon, plane, q, tmp_path):
    flag = tmp_path / "started"

    def job():
        import time

        flag.touch()
        while not run.stopping:
            time.sleep(0.01)
        return "done"

    inv = q.submit(thunk(job))
    after = q.submit(thunk(lambda: "not me"))
    worker = daemon()
    wait_until(flag.exists)
    worker.send_signal(signal.SIGTERM)
    out, _ = worker.communicate(timeout=60)
    assert worker.returncode == 0, out
    assert q.result(inv) == "done"
    assert plane.get(after)["state"] == "queued"
    assert re.search(r"drained.* 1 job\b", out)


@pytest.mark.variants("grace-process", "second signal-inline")
@pytest.mark.parametrize("isolation", ["process", "inline"])
@pytest.mark.parametrize("how", ["grace", "second signal"])
def test_after_the_grace_the_job_is_released(daemon, plane, q, tmp_path, isolation, how):
    flag, draining = tmp_path / "started", tmp_path / "draining"

    def job():
        import time

        flag.touch()
        while how != "grace" and not run.stopping:
            time.sleep(0.01)
        draining.touch()
        time.sleep(600)

    inv = q.submit(thunk(job))
    worker = daemon("--grace", "0.3" if how == "grace" else "600", "--isolation", isolation, setup=IMPATIENT)
    wait_until(flag.exists)
    worker.send_signal(signal.SIGTERM)
    if how != "grace":
        wait_until(draining.exists)
        worker.send_signal(signal.SIGTERM)
    out, _ = worker.communicate(timeout=60)
    assert worker.returncode == 0, out
    row = plane.get(inv)
    assert (row["state"], row["attempt"], row["losses"]) == ("queued", 0, 0)


def test_a_worker_suspended_past_its_lease_loses_its_claim(daemon, plane, q, tmp_path):
    go = tmp_path / "go"

    def job():
        import time

        mine = run.attempt == 1
        for n in range(20):
            yield [n, mine]
            while not go.exists():
                time.sleep(0.01)
        return "first" if mine else "second"

    def suspend(transaction):
        """Run inside a write, so that the worker is not suspended with the store's lock."""
        stopped.send_signal(signal.SIGSTOP)
        wait_until(lambda: psutil.Process(stopped.pid).status() == psutil.STATUS_STOPPED)

    inv = q.submit(thunk(job))
    stopped = daemon("--lease", "0.5", "--isolation", "inline")
    next(q.stream(inv, timeout=60))
    plane._write(suspend)
    other = daemon("--lease", "600")
    wait_until(lambda: plane.get(inv)["attempt"] == 2)
    go.touch()
    stopped.send_signal(signal.SIGCONT)
    assert any(f"lost {inv}" in line for line in stopped.stdout)
    assert q.result(inv, timeout=60) == "second"
    assert list(q.stream(inv)) == [[n, False] for n in range(20)]
    again = q.submit(thunk(lambda: "next"))
    assert q.result(again, timeout=60) == "next"
    assert stopped.poll() is None
    assert other.poll() is None


@linux
def test_a_killed_worker_s_child_process_ends(daemon, q, tmp_path):
    pids = tmp_path / "pids"

    def job():
        import ctypes
        import os

        pids.write_text(str(os.getpid()))
        ctypes.PyDLL(None).sleep(600)  # holds the GIL, so no thread of the child can look after it

    q.submit(thunk(job))
    worker = daemon()
    pid = int(wait_until(lambda: pids.exists() and pids.read_text()))
    worker.kill()
    worker.wait(60)
    wait_until(lambda: gone(pid))


@pytest.mark.variants(first=2)
@pytest.mark.parametrize(
    ("code", "message"),
    [
        ("import os; print('so far', flush=True); os._exit(7)", "code 7"),
        ("import ctypes; print('so far', flush=True); ctypes.string_at(0)", "SIGSEGV"),
        ("import os; print('so far'); os.kill(os.getpid(), 9)", "SIGKILL.*memory"),
        ("import os; print('so far'); os.abort()", "SIGABRT"),
    ],
)
def test_a_crash_ends_the_attempt_and_not_the_worker(daemon, plane, q, code, message):
    inv = q.submit(thunk(exec, code))
    good = q.submit(thunk(os.getpid))
    worker = daemon("--retries", "1")
    with pytest.raises(InvocationFailed) as caught:
        q.result(inv, timeout=60)
    row = plane.get(inv)
    assert (row["attempt"], row["losses"]) == (2, 0)
    assert re.match(f"ProcessDied: .*{message}", row["error"])
    assert "so far" in caught.value.message
    assert "lakeshore" not in caught.value.message
    assert q.result(good, timeout=60) != worker.pid
    assert worker.poll() is None
    assert "so far" in "".join(item["text"] for item in q.logs(inv))


def test_a_child_process_runs_many_jobs_until_it_crashes(daemon, q):
    pids = [q.submit(thunk(os.getpid)) for _ in range(3)]
    crash = q.submit(thunk(os._exit, 1).with_options(retries=0))
    after = q.submit(thunk(os.getpid))
    daemon()
    warm = {q.result(inv, timeout=60) for inv in pids}
    assert len(warm) == 1
    with pytest.raises(InvocationFailed):
        q.result(crash, timeout=60)
    assert q.result(after, timeout=60) not in warm


def test_a_body_cannot_break_the_next_one(daemon, q, tmp_path):
    def spoil():
        import os
        import signal
        import sys

        os.chdir("/")
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        sys.stdout.close()
        os.close(1)
        os.close(2)
        sys.stderr = None

    def clean():
        print("heard")
        run.write("x").write_text("x")
        return ["x", os.getcwd(), os.getpid()]

    q.submit(thunk(spoil))
    inv = q.submit(thunk(clean))
    daemon()
    assert q.result(inv, timeout=60)[1] == str(daemon.folder)
    assert (daemon.folder / "x").exists()
    assert "".join(item["text"] for item in q.logs(inv)) == "heard\n"


@pytest.mark.parametrize("leave", ["sys.exit(3)", "os.kill(os.getpid(), 2)", "raise KeyboardInterrupt"])
def test_a_body_that_exits_or_interrupts_fails_alone(daemon, plane, q, leave):
    inv = q.submit(thunk(exec, f"import os, sys, time; {leave}; time.sleep(0.5)"))
    good = q.submit(thunk(lambda: "good"))
    daemon("--retries", "0")
    assert q.result(good, timeout=60) == "good"
    assert plane.get(inv)["state"] in ("failed", "succeeded")


def test_a_process_that_a_body_forked_ends_on_sigterm(daemon, q):
    def job():
        import os
        import signal
        import time

        pid = os.fork()
        if pid == 0:
            time.sleep(600)
            os._exit(0)
        os.kill(pid, signal.SIGTERM)
        return os.WTERMSIG(os.waitpid(pid, 0)[1])

    invs = [q.submit(thunk(job)) for _ in range(2)]
    for inv, isolation in zip(invs, ("process", "inline"), strict=True):
        daemon.once("--isolation", isolation)
        assert q.result(inv) == signal.SIGTERM


@linux
def test_a_sigterm_to_all_processes_lets_the_body_finish(daemon, plane, q, tmp_path):
    pids = tmp_path / "pids"

    def job():
        import os
        import time

        pids.write_text(str(os.getpid()))
        while not run.stopping:
            time.sleep(0.01)
        return "finished"

    inv = q.submit(thunk(job))
    worker = daemon()
    child = int(wait_until(lambda: pids.exists() and pids.read_text()))
    for pid in (child, worker.pid):
        os.kill(pid, signal.SIGTERM)
    worker.communicate(timeout=60)
    assert plane.get(inv)["state"] == "succeeded"


@pytest.mark.parametrize("way", ["cancel", "timeout"])
def test_a_sleeping_body_is_stopped_by_cancel_and_timeout(daemon, plane, q, tmp_path, way):
    mark, flag = tmp_path / "tidied", tmp_path / "started"

    def job():
        import time

        try:
            flag.touch()
            time.sleep(600)
        finally:
            mark.touch()

    inv = q.submit(thunk(job).with_options(timeout=0.4 if way == "timeout" else None, retries=0))
    daemon(setup=stops_wait_for(flag))
    wait_until(flag.exists)
    if way == "cancel":
        q.cancel(inv)
    wait_until(mark.exists)
    assert q.call(thunk(lambda: "next"), timeout=60) == "next"
    assert plane.get(inv)["state"] == ("failed" if way == "timeout" else "cancelled")


def test_a_body_that_will_not_stop_is_killed(daemon, q, tmp_path):
    flag = tmp_path / "started"

    def job():
        import time

        while True:
            try:
                flag.touch()
                time.sleep(600)
            except BaseException:
                continue

    inv = q.submit(thunk(job).with_options(timeout=0.1, retries=0))
    daemon(setup=IMPATIENT + stops_wait_for(flag))
    with pytest.raises(InvocationFailed, match="TimeoutError"):
        q.result(inv, timeout=60)


def test_the_log_holds_what_a_body_s_processes_print(daemon, q):
    def job():
        import subprocess
        import sys

        print("body", flush=True)
        subprocess.run(
            [sys.executable, "-c", "import sys; print('grandchild'); sys.stderr.write('é\\n')"], check=True
        )

    inv = q.submit(thunk(job))
    code, out = daemon.once()
    text = {
        stream: "".join(i["text"] for i in q.logs(inv) if i["stream"] == stream)
        for stream in ("stdout", "stderr")
    }
    assert text == {"stdout": "body\ngrandchild\n", "stderr": "é\n"}
    assert code == 0
    assert "grandchild" in out


def test_a_flood_of_prints_is_stored_whole(daemon, plane, q):
    def job():
        for _ in range(8_000):
            print("x" * 1000)

    inv = q.submit(thunk(job))
    daemon.once()
    assert plane.get(inv)["state"] == "succeeded"
    assert sum(len(item["text"]) for item in q.logs(inv)) == 8_000 * 1001


def test_display_and_progress_work_in_a_child_process(daemon, q, plane):
    def job():
        run.progress(1, 2)
        run.display({"a": 1})
        run.progress(2, 2)

    inv = q.submit(thunk(job))
    daemon.once()
    assert [item for item in q.logs(inv) if "display" in item] == [{"display": {"text/plain": "{'a': 1}"}}]
    assert len(list(plane.journal_read(f"{inv}.progress", timeout=0))) >= 1


def test_large_values_pass_from_the_child_process(daemon, q):
    def job():
        yield b"v" * 9_000_000
        return b"r" * 9_000_000

    inv = q.submit(thunk(job))
    daemon.once()
    assert [len(value) for value in q.stream(inv)] == [9_000_000]
    assert len(q.result(inv)) == 9_000_000


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (("--lease", "soon"), "--lease"),
        (("--lease", "0"), "lease"),
        (("--concurrency", "0"), "concurrency"),
        (("--isolation", "docker"), "--isolation"),
        (("--frobnicate",), "--frobnicate"),
        (("--url", "ftp://localhost:1"), "ftp://localhost:1"),
        (("--root", __file__), __file__),
    ],
)
def test_a_bad_flag_is_one_line_and_exit_2(daemon, flags, message):
    process = daemon(*flags)
    out, _ = process.communicate(timeout=60)
    assert process.returncode == 2
    assert out.count("\n") == 1
    assert message in out


@pytest.mark.parametrize(
    ("options", "named"),
    [
        ({"LAKESHORE_RUNTIME_POLICY": "exact"}, "LAKESHORE_RUNTIME_POLICY"),
        ({"LAKESHORE_MAX_PAYLOAD": "much"}, "LAKESHORE_MAX_PAYLOAD"),
        ({"queue": ""}, "LAKESHORE_QUEUE"),
    ],
)
def test_a_bad_environment_is_one_line_and_exit_2(daemon, options, named):
    process = daemon(**options)
    out, _ = process.communicate(timeout=60)
    assert process.returncode == 2
    assert out.count("\n") == 1
    assert named in out


def test_a_worker_waits_for_a_store_that_cannot_be_opened(daemon, home, q, plane):
    inv = q.submit(thunk(lambda: 1))
    away = home.with_name("away")
    home.rename(away)
    home.write_text("in the way")
    code, out = daemon.once()
    assert code == 3
    assert str(home) in out
    worker = daemon()
    line = worker.stdout.readline()
    assert str(home) in line
    home.unlink()
    away.rename(home)
    assert q.result(inv, timeout=60) == 1


def test_sigterm_ends_a_worker_that_waits_for_its_store(daemon, home):
    home.rmdir()
    home.write_text("in the way")
    worker = daemon()
    worker.stdout.readline()
    worker.send_signal(signal.SIGTERM)
    worker.communicate(timeout=60)
    assert worker.returncode == 0


def test_a_file_that_is_no_store_is_left_unchanged(daemon, home):
    file = home / "dispatch.sqlite"
    file.write_bytes(b"not a database, " * 1000)
    code, out = daemon.once()
    assert code == 3
    assert str(file) in out
    assert file.read_bytes() == b"not a database, " * 1000


def test_the_worker_prints_a_line_for_each_start_and_end(daemon, q):
    inv = q.submit(thunk(lambda: 1 / 0).with_options(name="ratio", retries=0))
    _, out = daemon.once()
    lines = [line for line in out.splitlines() if inv in line]
    assert re.search(rf"start {inv} ratio attempt 1$", lines[0])
    assert re.search(rf"failed {inv} ratio after \d+\.\d\d s: ZeroDivisionError: division by zero$", lines[1])
    assert len(lines) == 2


def test_two_jobs_run_concurrently(daemon, q, tmp_path):
    def meet(n):
        import time

        (tmp_path / str(n)).touch()
        until = time.monotonic() + 60
        while not (tmp_path / str(1 - n)).exists():
            if time.monotonic() > until:
                return False
            time.sleep(0.01)
        return True

    invs = [q.submit(thunk(meet, n)) for n in range(2)]
    daemon("--concurrency", "2")
    assert all(q.result(inv, timeout=60) for inv in invs)


def test_drain_on_eof_ends_the_worker(daemon, q, home):
    process = subprocess.Popen(
        [sys.executable, "-m", "lakeshore.daemon", "--queue", "gpu", "--drain-on-eof"],
        stdin=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    )
    try:
        assert q.call(thunk(lambda: 1), timeout=60) == 1
        process.stdin.close()
        assert process.wait(60) == 0
    finally:
        process.kill()
        process.stdin.close()
        process.wait()


def test_a_child_that_cannot_start_fails_the_worker_and_not_the_job(daemon, plane, q, tmp_path):
    inv = q.submit(thunk(lambda: 1))
    broken = tmp_path / "broken"
    broken.mkdir()
    (broken / "sitecustomize.py").write_text(
        "import os, sys\nif '-c' in sys.orig_argv:\n    os.write(2, b'broken install')\n    os._exit(9)\n"
    )
    code, out = daemon.once(PYTHONPATH=str(broken))
    assert code == 1
    assert "code 9" in out
    assert "broken install" in out
    row = plane.get(inv)
    assert (row["state"], row["attempt"]) == ("queued", 0)


@pytest.mark.variants("process")
@pytest.mark.parametrize("isolation", ["process", "inline"])
def test_a_worker_that_replaces_a_dead_one_continues_its_jobs_at_once(daemon, plane, q, isolation):
    def job():
        import time

        from lakeshore import run

        if run.attempt == 1:
            time.sleep(600)
        return run.attempt

    inv = q.submit(thunk(job))
    flags = ("--lease", "600", "--isolation", isolation)
    victim = daemon(*flags)
    wait_until(lambda: plane.get(inv)["state"] == "running")
    victim.kill()
    victim.wait(60)
    daemon(*flags, "--after", str(victim.pid))
    assert q.result(inv, timeout=60) == 2
    assert plane.get(inv)["losses"] == 1


@pytest.mark.variants("process")
@pytest.mark.parametrize("isolation", ["process", "inline"])
def test_a_store_locked_past_the_lease_loses_no_job(daemon, home, plane, q, tmp_path, isolation):
    """Nobody can claim then either: the running job is delivered once the lock is gone."""
    locked = tmp_path / "locked"

    def job():
        import time

        while not locked.exists():
            time.sleep(0.01)
        yield "a value"

    inv = q.submit(thunk(job))
    daemon("--lease", "0.3", "--isolation", isolation)
    wait_until(lambda: plane.get(inv)["state"] == "running")
    other = apsw.Connection(str(home / "dispatch.sqlite"))
    other.set_busy_timeout(60_000)
    other.execute("BEGIN IMMEDIATE")
    locked.touch()
    time.sleep(0.8)  # longer than the lease
    other.execute("ROLLBACK")
    other.close()
    assert list(q.stream(inv, timeout=60)) == ["a value"]
    row = plane.get(inv)
    assert (row["state"], row["attempt"], row["losses"]) == ("succeeded", 1, 0)


@pytest.mark.timing
def test_a_body_that_holds_the_gil_keeps_its_lease(daemon, plane, q):
    """Its child holds the GIL; the worker's keeper is in another process, and another worker waits for it."""
    lease, held = (10, 60) if LONG else (2, 3)

    def job(seconds):
        import ctypes

        ctypes.PyDLL(None).sleep(seconds)
        return "held"

    inv = q.submit(thunk(job, held))
    for _ in range(2):
        daemon("--lease", str(lease))
    assert q.result(inv, timeout=held + 60) == "held"
    row = plane.get(inv)
    assert (row["attempt"], row["losses"]) == (1, 0)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_ends_an_idle_worker_without_its_grace(daemon, plane, q, number):
    worker = daemon("--grace", "600")
    wait_until(lambda: plane.workers("gpu"))
    worker.send_signal(number)
    assert worker.wait(60) == 0
