"""The automatic worker and `--detach`: real processes, started as a kernel starts them."""

import os
import shutil
import signal
import subprocess
import sys
import time
from dataclasses import replace

import psutil
import pytest
from integration import served
from support import postgres_server
from support.kernel import Kernel
from support.stored_texts import assert_not_stored
from support.waiting import wait_until

from lakeshore import Dispatch, DispatchError, HttpDispatch, SyncQueue, thunk, wire
from lakeshore.base import posix
from lakeshore.notebook import detached_workers, kernel_workers
from lakeshore.planes.default import open_postgres, set_default_plane
from lakeshore.planes.place import environment_id
from lakeshore.planes.workers import exists
from lakeshore.queues.batch import Batch
from lakeshore.queues.job import submission
from lakeshore.worker import launch, record


@pytest.fixture
def plane(home, tmp_path):
    """A plane with an unusual file name and namespace; no worker of it outlives the test."""
    (tmp_path / "store").mkdir(mode=0o700)
    with Dispatch(tmp_path / "store" / "my jobs.db", ns="lab") as opened:
        yield opened
    for process in psutil.process_iter(["cmdline"]):
        if f"--file={opened.path}" in (process.info["cmdline"] or ()):
            process.kill()
            wait_until(lambda: not exists(process.pid))  # noqa: B023 - called in this round


def submit(plane, source, *, environment=None, is_run=False, **order):
    """Submit the evaluation of an expression as a magic of this environment would."""
    item = submission(thunk(eval, source), batch=Batch(plane), **order)
    envelope = wire.Envelope.from_bytes(item.envelope)
    envelope.cfg["origin"] = {"environment": environment or environment_id()}
    if is_run:
        envelope.cfg["process"], item = "p", replace(item, tags=("cell:1",))
    return plane.submit_many("q", [replace(item, envelope=envelope.to_bytes())])[0]


def result(plane, id):
    return SyncQueue("q", dispatch=plane).result(id, timeout=60)


def pid_of(plane):
    (found,) = record.living(plane, "q").values()
    return found.pid


def log_of(plane):
    return record.path_of(plane, "q", environment_id()).with_suffix(".log")


def kernel(plane, code, **options):
    """Start a process that has the plane open, and runs `code`."""
    head = (
        "import os, sys; from lakeshore import Dispatch; from lakeshore.notebook import detached_workers; "
        f"plane = Dispatch({str(plane.path)!r}, ns='lab')\n"
    )
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    return subprocess.Popen([sys.executable, "-c", head + code], text=True, **pipes, **options)


@pytest.mark.quick
def test_ensure_starts_one_worker_that_runs_the_job(plane):
    job = submit(plane, "6 * 7")
    assert [detached_workers.ensure(plane, "q") for _ in range(2)] == [True, False]
    assert result(plane, job) == 42
    assert not detached_workers.ensure(plane, "q")
    assert [row["pid"] for row in plane.workers("q")] == [pid_of(plane)]
    assert log_of(plane).stat().st_mode & 0o777 == 0o600
    assert job in log_of(plane).read_text()


def test_ensure_does_nothing_in_memory():
    assert not detached_workers.ensure(Dispatch(":memory:"), "q")


def test_an_explicit_worker_is_enough(plane):
    plane.claim("q", "in-a-terminal")
    assert not detached_workers.ensure(plane, "q")


def test_concurrent_kernels_start_one_worker(plane):
    kernels = [
        kernel(plane, "print(flush=True); input(); print(detached_workers.ensure(plane, 'q'))") for _ in "abc"
    ]
    for process in kernels:
        process.stdout.readline()
    for process in kernels:
        print(file=process.stdin, flush=True)
    assert sorted(process.communicate()[0] for process in kernels) == ["False\n", "False\n", "True\n"]


def test_the_worker_outlives_its_kernel_and_has_nothing_of_its_notebook(plane, tmp_path):
    (tmp_path / "of_project.py").touch()
    code = "os.environ['LATER'] = '1'; detached_workers.ensure(plane, 'q'); print(flush=True); input()"
    variables = {**os.environ, "AT_START": "1", "JPY_PARENT_PID": "1"}
    with kernel(plane, code, env=variables, cwd=tmp_path, start_new_session=True) as process:
        process.stdout.readline()
        assert not psutil.Process(process.pid).children(recursive=True)
        os.killpg(process.pid, signal.SIGKILL)
        assert process.stdout.read() == ""  # the worker does not hold the pipe
    names = "[n for n in ('AT_START', 'LATER', 'JPY_PARENT_PID') if n in __import__('os').environ]"
    assert result(plane, submit(plane, names)) == ["AT_START"]
    assert result(plane, submit(plane, "__import__('importlib.util').util.find_spec('of_project')")) is None


def test_an_idle_worker_exits_but_not_while_a_job_waits(plane, monkeypatch):
    monkeypatch.setattr(launch, "IDLE_SECONDS", 0.0)
    job = submit(plane, "1", delay=2.5)
    submit(plane, "2", environment="0" * 16)
    detached_workers.ensure(plane, "q")
    pid = pid_of(plane)
    assert result(plane, job) == 1
    wait_until(lambda: not exists(pid))
    assert detached_workers.ensure(plane, "q")


def test_a_draining_worker_is_replaced_at_once(plane):
    long = submit(plane, "__import__('time').sleep(600)")
    detached_workers.ensure(plane, "q")
    wait_until(lambda: plane.get(long)["state"] == "running")
    os.kill(pid_of(plane), signal.SIGTERM)
    job = submit(plane, "1")
    wait_until(lambda: detached_workers.ensure(plane, "q"))
    assert result(plane, job) == 1
    assert plane.get(long)["state"] == "running"


def test_the_job_of_a_killed_worker_runs_again(plane):
    job = submit(plane, "__import__('lakeshore').run.attempt > 1 or __import__('time').sleep(600)")
    detached_workers.ensure(plane, "q")
    wait_until(lambda: plane.get(job)["state"] == "running")
    os.kill(pid_of(plane), signal.SIGKILL)
    wait_until(lambda: detached_workers.ensure(plane, "q"))
    assert result(plane, job) is True


EXITING = """\
import ctypes, fcntl, os, sys, threading, time
fcntl.flock(os.open(sys.argv[1], os.O_RDWR), fcntl.LOCK_EX)
threading.Thread(target=lambda: (sys.stdin.read(), time.sleep(0.5), os._exit(0))).start()
ctypes.CDLL(None).pthread_exit(None)
"""
"""A stand-in for a killed worker. Its main thread has exited, and another thread is waiting for the disk."""


def write_record(path, pid):
    path.parent.mkdir(exist_ok=True)
    with path.open("w+b") as file:
        record.write(file.fileno(), record.Record(queue="q", started_at=time.time()))
        record.write_pid(file.fileno(), pid)


@pytest.mark.quick
@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere, a zombie has no threads")
@pytest.mark.parametrize("is_automatic", [False, True])
def test_a_start_waits_until_a_killed_worker_has_released_its_lock(plane, is_automatic, monkeypatch):
    def start():
        if is_automatic:
            detached_workers.ensure(plane, "q")
        else:
            detached_workers.start(plane, "q", root=None, allow_pickled=False)

    path = record.path_of(plane, "q", environment_id() if is_automatic else None)
    write_record(path, 0)
    with subprocess.Popen([sys.executable, "-c", EXITING, path], stdin=subprocess.PIPE) as killed:
        write_record(path, killed.pid)
        wait_until(lambda: not exists(killed.pid))
        with monkeypatch.context() as patch, pytest.raises(DispatchError, match="not finished exiting"):
            patch.setattr(detached_workers, "_EXIT_SECONDS", 0.1)
            start()
        killed.stdin.close()
        start()
    assert pid_of(plane) != killed.pid
    assert result(plane, submit(plane, "6 * 7")) == 42


@pytest.mark.long
def test_a_start_leaves_the_lock_to_a_worker_in_another_container(plane):
    path = record.path_of(plane, "q", environment_id())
    write_record(path, 2**30)  # no process of this container has that pid
    with path.open("rb") as file:
        assert posix.lock_if_free(file.fileno())
        assert not detached_workers.ensure(plane, "q")


@pytest.mark.variants("folder")
@pytest.mark.parametrize("what", ["folder", "file", "replaced"])
def test_the_worker_exits_when_its_store_is_gone(plane, what):
    job = submit(plane, "__import__('time').sleep(600)")
    detached_workers.ensure(plane, "q")
    wait_until(lambda: plane.get(job)["state"] == "running")
    pid = pid_of(plane)
    children = wait_until(psutil.Process(pid).children)
    if what == "folder":
        shutil.rmtree(plane.path.parent)
    else:
        plane.path.unlink()
    if what == "replaced":
        plane.path.touch()
    wait_until(lambda: not any(map(exists, [pid, *(child.pid for child in children)])))
    assert plane.path.stat().st_size == 0 if what == "replaced" else not plane.path.exists()


def test_a_worker_that_cannot_start_is_reported(plane, monkeypatch):
    monkeypatch.setattr(psutil.Process, "environ", lambda self: {**os.environ, "LAKESHORE_KEEP": "a while"})
    started = []
    with pytest.raises(DispatchError, match=r"(?s)\b3 times.*LAKESHORE_KEEP") as raised:
        wait_until(lambda: started.append(detached_workers.ensure(plane, "q")))
    assert sum(started) == 3
    assert str(log_of(plane)) in str(raised.value)
    monkeypatch.undo()
    assert detached_workers.ensure(plane, "q")


def test_the_log_is_bounded(plane):
    detached_workers.ensure(plane, "q")
    with log_of(plane).open("a") as log:
        log.write("an old line\n" * 200_000 + "the last line\n")

    def is_cut():  # one read, since the worker may be cutting it
        text = log_of(plane).read_text()
        return len(text) < 600_000 and "the last line\n" in text

    wait_until(is_cut)


@pytest.mark.variants("False")
@pytest.mark.parametrize("is_up", [False, True])
def test_the_command_stops_it(plane, is_up, capsys):
    from lakeshore.cli.app import run

    detached_workers.ensure(plane, "q")
    pid = pid_of(plane)
    if is_up:
        wait_until(lambda: plane.workers("q"))
    run(["worker", "stop", "--now", "--plane", str(plane.path), "--namespace", "lab"])
    assert "stopped" in capsys.readouterr().out
    assert not exists(pid)


@pytest.fixture
def workers(plane):
    """The workers of a kernel whose default plane is `plane`."""
    set_default_plane(plane)
    yield kernel_workers
    kernel_workers.stop()
    set_default_plane(None)


def test_a_kernel_shows_and_stops_the_automatic_worker_but_leaves_it_at_unload(plane, workers):
    detached_workers.ensure(plane, "q")
    result(plane, submit(plane, "1"))
    wait_until(lambda: repr(workers.workers_of("q")) == "[worker for 'q' (automatic): running, 1 executed]")
    assert workers.stop_all() == []
    assert [row["pid"] for row in workers.table_of_all(plane, "q")] == [pid_of(plane)]
    assert [stopped.state for stopped in workers.stop("q")] == ["stopped"]
    assert workers.workers_of("q") == []


@pytest.mark.long
def test_a_kernel_leaves_the_automatic_worker_of_another_environment_alone(plane, workers, tmp_path):
    with kernel(
        plane, "detached_workers.ensure(plane, 'q')", env={**os.environ, "PYTHONPATH": str(tmp_path)}
    ):
        pass
    assert workers.stop() == []
    wait_until(lambda: plane.workers("q"))
    assert detached_workers.ensure(plane, "q")
    assert len(record.living(plane, "q")) == 2


def test_a_detached_worker_takes_all_jobs_and_is_started_once(plane, workers, tmp_path):
    root = str(tmp_path)
    with kernel(plane, f"detached_workers.start(plane, 'q', root={root!r}, allow_pickled=False)"):
        pass
    pid = pid_of(plane)
    started = workers.start(plane, "q", detach=True)
    assert (started.pid, started.kind, started.state, started.root) == (pid, "detached", "running", root)
    assert workers.difference(started, workers.Options(detach=True)) is None
    assert workers.start(plane, "q", detach=True) is started
    assert f"--detach --workers 2 --root {root}" in workers.difference(started, workers.Options(detach=True))
    elsewhere = workers.Options(detach=True, root="/b")
    assert "worker start q --detach --root /b" in workers.difference(started, elsewhere)
    assert SyncQueue("q", dispatch=plane).call(thunk(abs, -2), timeout=60) == 2
    assert not detached_workers.ensure(plane, "q")


@pytest.mark.long
def test_a_detached_worker_that_cannot_start_says_why(plane, workers):
    started = workers.start(plane, "q", detach=True, root=str(plane.path))
    assert started.state == "ended"
    assert "root: " in started.error
    assert str(plane.path) in started.error


def test_a_plane_in_memory_has_no_detached_worker():
    with pytest.raises(DispatchError, match="--detach"):
        kernel_workers.start(Dispatch(":memory:"), "q", detach=True)


def test_a_detached_worker_of_a_control_plane_has_no_token_in_sight(home, tmp_path):
    with served.Process(tmp_path / "server") as server:
        remote = HttpDispatch(server.url, token=server.token)
        try:
            started = kernel_workers.start(remote, "q", detach=True, allow_pickled=True, root=str(tmp_path))
            assert server.token not in " ".join(psutil.Process(started.pid).cmdline())
            assert SyncQueue("q", dispatch=remote).call(thunk(lambda: 3), timeout=60) == 3
            assert_not_stored(home / "workers", server.token, control=server.url)
            assert not detached_workers.ensure(remote, "other")
        finally:
            kernel_workers.stop()
            remote.close()
            set_default_plane(None)
    assert started.state == "stopped"


@pytest.mark.long
def test_the_workers_of_a_real_kernel(plane, tmp_path):
    """Those that end with the kernel pass over a cell's job; the automatic one takes it, and survives."""
    kernel = Kernel(tmp_path)
    try:
        kernel.ok(
            f"import os; os.environ.update(LAKESHORE_HOME={str(plane.path.parent)!r})\n"
            "from lakeshore import Dispatch, SyncQueue\n"
            "from lakeshore.notebook import detached_workers, kernel_workers\n"
            "from lakeshore.planes.default import default_plane\n"
            "kernel_workers.start(default_plane(), 'q', process=True)\n"
            "assert default_plane().workers('q')[0]['worker_id'].endswith('-kernel'); kernel_workers.stop()\n"
            f"plane = Dispatch({str(plane.path)!r}, ns='lab'); kernel_workers.start(plane, 'q')"
        )
        job = submit(plane, "__import__('os').getppid()", is_run=True)
        assert result(plane, submit(plane, "1")) == 1
        assert plane.get(job)["state"] == "queued"
        kernel.ok("assert detached_workers.ensure(plane, 'q')")
    finally:
        kernel.close(now=False)
    assert result(plane, job) == pid_of(plane)
    assert result(plane, submit(plane, "2")) == 2


@pytest.mark.long
def test_a_detached_worker_of_a_postgresql_database(home, tmp_path):
    with open_postgres(postgres_server.shared_dsn(), "detached") as store:
        try:
            started = kernel_workers.start(store, "q", detach=True, allow_pickled=True, root=str(tmp_path))
            assert "postgresql" not in " ".join(psutil.Process(started.pid).cmdline()[1:])
            assert SyncQueue("q", dispatch=store).call(thunk(lambda: 3), timeout=60) == 3
        finally:
            kernel_workers.stop()
            set_default_plane(None)
