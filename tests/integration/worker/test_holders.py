"""A notebook's process stays with its worker, gets the notebook's next cell, and ends in time."""

import contextlib
import os
import signal
import subprocess
import sys
import time
import uuid

import pytest
from support import postgres_server
from support.waiting import wait_until

from lakeshore import Dispatch, HttpDispatch, SyncQueue, run, thunk
from lakeshore.errors import JobCancelled, PlaneUnavailable
from lakeshore.inventory import current_inventory
from lakeshore.operations.holders import holders, release
from lakeshore.planes.contract import ClaimSpec, Ending
from lakeshore.planes.holders import Holder
from lakeshore.planes.store import choice
from lakeshore.planes.store import choice as stored_holders
from lakeshore.planes.workers import exists, traceable_id
from lakeshore.server import Options, create_app
from lakeshore.server.run import background
from lakeshore.worker import launch, output, record
from lakeshore.worker.children import keeper


@pytest.fixture(params=["sqlite", "postgres", "http"])
def any_q(request, tmp_path):
    with contextlib.ExitStack() as stack:
        if request.param == "postgres":
            dsn = postgres_server.shared_dsn()
            from lakeshore.planes.postgres import PostgresDispatch

            plane = stack.enter_context(PostgresDispatch(dsn, ns=uuid.uuid4().hex))
        else:
            plane = stack.enter_context(Dispatch(tmp_path / "plane.sqlite"))
        if request.param == "http":
            app = create_app(plane, Options(storage=str(tmp_path / "files")))
            url = stack.enter_context(background(app))
            plane = HttpDispatch(url, token=app.context.tokens.lend(ns="default", role="admin"))
            stack.callback(plane.close)
        yield SyncQueue("gpu", dispatch=plane)


@pytest.fixture
def q(tmp_path):
    with Dispatch(tmp_path / "plane.sqlite") as plane:
        yield SyncQueue("gpu", dispatch=plane)


def submit_cell(q, call=None, *, process="a", holder=None, is_required=False, **cfg):
    if holder is not None:
        cfg["holder"] = {"id": holder, "is_required": is_required}
    return q.submit((call or thunk(int)).with_cfg(process=process, **cfg), tags=["cell:test"])


# Claims


@pytest.fixture
def fleet(any_q, monkeypatch):
    """A queue whose worker "holder" keeps the process "a", and whose worker "other" keeps nothing."""
    monkeypatch.setattr(stored_holders, "NOTICED_SECONDS", 0.0)
    for module, name in ((stored_holders, "SILENT"), (choice, "FREE"), (choice, "START")):
        monkeypatch.setattr(module, f"{name}_SECONDS", 3600.0)
    for worker in ("holder", "other"):
        any_q.plane.describe_worker(worker, current_inventory())
        assert claim(any_q, worker) is None
    any_q.plane.report_holder(Holder("holder", "gpu", "box", "a", 1))
    return any_q


def claim(q, worker):
    claimed = q.plane.claim("gpu", worker, lease=3600)
    return claimed and claimed.id


def occupy(q, worker):
    id = submit_cell(q, process="a" if worker == "holder" else "unknown")
    assert claim(q, worker) == id
    return id


def test_a_cell_is_left_for_its_holder_and_delays_no_other_job(fleet):
    cell = submit_cell(fleet, holder="holder")
    plain = fleet.submit(thunk(int))
    assert claim(fleet, "other") == plain
    assert claim(fleet, "third") is None
    assert claim(fleet, "holder") == cell
    assert fleet.plane.get(cell)["attempt"] == 1


def test_only_a_cell_that_requires_its_holder_waits_while_it_is_busy(fleet):
    running = occupy(fleet, "holder")
    required = submit_cell(fleet, holder="holder", is_required=True)
    movable = submit_cell(fleet, holder="holder")
    assert claim(fleet, "other") == movable
    assert claim(fleet, "third") is None
    assert "worker holder on box" in fleet.why(required).text
    assert running in fleet.why(required).text


@pytest.mark.variants("sqlite-forgets", "sqlite-is silent", "postgres-is released", "http-holds another")
@pytest.mark.parametrize("how", ["forgets", "is released", "holds another", "is silent"])
def test_any_worker_takes_a_cell_whose_holder(fleet, monkeypatch, how):
    plane = fleet.plane
    cell = submit_cell(fleet, holder="holder", is_required=True)
    assert claim(fleet, "other") is None
    if how == "forgets":
        plane.forget_holder("gpu", "holder")
    elif how == "is released":
        assert release(plane, "gpu", "holder", "a")
    elif how == "holds another":
        plane.report_holder(Holder("holder", "gpu", "box", "b", 2))
    else:
        monkeypatch.setattr(stored_holders, "SILENT_SECONDS", -60.0)
    assert claim(fleet, "other") == cell


def test_a_holder_leaves_other_jobs_while_a_worker_is_free(fleet):
    first = submit_cell(fleet, process="b")
    second = fleet.submit(thunk(int))
    assert claim(fleet, "holder") is None
    assert claim(fleet, "other") == first
    assert claim(fleet, "holder") == second


def test_a_holder_takes_a_job_that_the_free_worker_never_takes(fleet, monkeypatch):
    id = fleet.submit(thunk(int))
    assert claim(fleet, "holder") is None
    monkeypatch.setattr(choice, "FREE_SECONDS", 0.0)
    assert claim(fleet, "holder") == id


def test_a_holder_leaves_other_jobs_while_an_agent_can_start_a_worker(fleet):
    occupy(fleet, "other")
    host = fleet.workers()[0]["host"]
    id = fleet.submit(thunk(int))
    fleet.plane.report_holder(Holder("holder", "gpu", host, "a", 1, n_slots=3))
    assert claim(fleet, "holder") is None
    fleet.plane.report_holder(Holder("holder", "gpu", host, "a", 1, n_slots=2))
    assert claim(fleet, "holder") == id


def test_other_jobs_are_still_claimed_in_batches_that_leave_out_the_cell(fleet):
    plane = fleet.plane
    ids = fleet.submit_many([thunk(int) for _ in range(5)])
    cell = submit_cell(fleet, holder="holder")
    claims = [plane.claim("gpu", "other")]
    batches = []
    while claims:
        batches.append([claimed.id for claimed in claims])
        endings = [(claimed, Ending("ack")) for claimed in claims]
        claims = plane.end_many("other", endings, next=ClaimSpec("gpu"), n=3).claims
    assert batches == [ids[:1], ids[1:4], ids[4:]]
    assert claim(fleet, "holder") == cell


def test_a_release_applies_to_one_process_only(fleet):
    plane = fleet.plane
    (holder,) = holders(plane, "a")
    assert holders(plane, "b") == []
    assert not release(plane, "gpu", "holder", "b")
    assert not release(plane, "gpu", "other", "a")
    assert not plane.report_holder(holder)
    assert release(plane, "gpu", "holder", "a")
    assert plane.report_holder(holder._replace(idle_since=time.time()))
    assert not plane.report_holder(holder._replace(pid=2))
    assert plane.invocations() == []


def test_a_worker_that_finishes_a_job_notices_a_new_holder(any_q, monkeypatch):
    monkeypatch.setattr(stored_holders, "NOTICED_SECONDS", 0.0)
    plane = any_q.plane
    any_q.submit(thunk(int))
    claimed = plane.claim("gpu", "other")
    plane.report_holder(Holder("holder", "gpu", "box", "a", 1))
    submit_cell(any_q, holder="holder")
    assert plane.ack(claimed.id, "other", fence=claimed.fence, next=ClaimSpec("gpu")) is None


def test_a_release_does_not_wait_for_a_plane_that_hangs(q, monkeypatch):
    monkeypatch.setattr("lakeshore.operations.holders._PLANE_SECONDS", 0.05)
    q.plane.report_holder(Holder("holder", "gpu", "box", "a", 1))
    with q.plane._write_lock.mutex, pytest.raises(PlaneUnavailable):
        release(q.plane, "gpu", "holder", "a")
    wait_until(lambda: holders(q.plane)[0].is_released)


# Processes


@pytest.fixture
def cell(tmp_path, monkeypatch):
    """Return a call that acts like a cell's job. Its result is the slot, the pid and the number of cells."""
    monkeypatch.setattr(keeper, "LOOK_SECONDS", 0.05)
    dropped = tmp_path / "dropped"

    def job(body=None):
        sink = output.sink()
        held = vars(sys).setdefault("held", [])
        held.append(None)
        sink.on_release(lambda: (held.clear(), dropped.touch()))
        try:
            if body is not None:
                body()
        except JobCancelled:
            sink.finish()
            raise
        return [sink.holder, os.getpid(), len(held), run.stopping]

    return lambda *body: thunk(job, *body).with_options(retries=0, transport="pickle")


def run_cell(q, call, **options):
    *facts, is_draining = q.result(submit_cell(q, call, **options), timeout=60)
    assert not is_draining
    return facts


def open_gpu():
    """Return a body that makes its process look like one with the device of a PyTorch plugin."""

    def body():
        from types import SimpleNamespace as Names

        sys.modules["torch"] = Names(accelerator=Names(current_accelerator=lambda: Names(type="plugin")))

    return body


def test_the_functions_after_a_failure_of_the_gpu_get_a_new_process(q):
    def job(breaks):
        from types import SimpleNamespace as Names

        def synchronize():
            raise RuntimeError("CUDA error: device-side assert triggered")

        assert "torch" not in sys.modules
        if breaks:
            cuda = Names(is_initialized=lambda: True, synchronize=synchronize)
            sys.modules["torch"] = Names(cuda=cuda, _C=Names(_get_privateuse1_backend_name=lambda: "plugin"))
        return os.getpid()

    # With so many short jobs, the worker sends some of them ahead.
    ids = [q.submit(thunk(job, n == 40).with_options(retries=0, transport="pickle")) for n in range(60)]
    with q.worker(isolation="process", allow_pickled=True):
        pids = [q.result(id, timeout=60) for id in ids]
    assert len(set(pids)) == 2


@pytest.mark.variants("sqlite")
def test_the_cells_of_a_kernel_share_a_process_among_many_slots(any_q, cell, tmp_path):
    q = any_q
    with q.worker(concurrency=3, allow_pickled=True):
        slot, pid, _ = run_cell(q, cell())
        for count in range(2, 10):
            assert run_cell(q, cell(), holder=slot) == [slot, pid, count]
        assert run_cell(q, cell(), process="b")[0] != slot
        (holder,) = holders(q.plane, "a")
        assert (holder.worker_id, holder.pid, holder.has_objects) == (slot, pid, True)
        assert holder.idle_since <= time.time()

        assert release(q.plane, "gpu", slot, "a", wait=60)
        assert not exists(pid)
        assert (tmp_path / "dropped").exists()
        assert [holder.process for holder in holders(q.plane)] == ["b"]
    assert holders(q.plane) == []


@pytest.mark.variants("process")
@pytest.mark.parametrize("isolation", ["inline", "process"])
def test_another_job_runs_beside_the_process_unless_that_has_a_gpu(q, cell, isolation):
    with q.worker(isolation=isolation):
        _, pid, _ = run_cell(q, cell())
        assert q.result(q.submit(thunk(os.getpid))) != pid
        assert run_cell(q, cell(open_gpu()))[1:] == [pid, 2]
        assert not q.result(q.submit(thunk(exists, pid)))


def test_another_kernel_or_a_long_job_ends_the_process(q, cell, monkeypatch):
    monkeypatch.setattr(keeper, "BESIDE_SECONDS", 0.0)
    with q.worker():
        _, first, _ = run_cell(q, cell())
        _, second, count = run_cell(q, cell(), process="b")
        assert count == 1
        assert not exists(first)
        q.result(q.submit(thunk(lambda: wait_until(lambda: not exists(second)))))


def test_a_cell_after_a_release_gets_a_new_process(q, cell, monkeypatch):
    monkeypatch.setattr(keeper, "LOOK_SECONDS", 600.0)
    with q.worker():
        slot, _, _ = run_cell(q, cell())
        release(q.plane, "gpu", slot, "a")
        assert run_cell(q, cell(), holder=slot)[2] == 1


def test_a_release_lets_a_running_cell_finish(q, cell, tmp_path):
    def body():
        while not (tmp_path / "go").exists():
            time.sleep(0.01)

    with q.worker():
        id = submit_cell(q, cell(body))
        wait_until(lambda: holders(q.plane))
        (holder,) = holders(q.plane)
        assert holder.idle_since is None
        assert release(q.plane, "gpu", holder.worker_id, "a", wait=0.3)
        (tmp_path / "go").touch()
        assert q.result(id)[1] == holder.pid
        wait_until(lambda: not exists(holder.pid))


def test_after_the_hold_time_only_the_imports_of_a_living_kernel_stay(q, cell, monkeypatch):
    monkeypatch.setenv("LAKESHORE_HOLD", "0s")
    with q.worker():
        _, pid, _ = run_cell(q, cell(), kernel=traceable_id())
        wait_until(lambda: not holders(q.plane)[0].has_objects)
        assert run_cell(q, cell(open_gpu()), kernel=traceable_id())[1:] == [pid, 1]
        wait_until(lambda: not exists(pid))

        _, pid, _ = run_cell(q, cell(), kernel="a kernel on another machine")
        wait_until(lambda: not exists(pid))


def test_a_cell_that_stops_cleanly_keeps_its_process(q, cell, tmp_path):
    def endless():
        (tmp_path / "started").touch()
        while True:
            print("still here")
            time.sleep(0.001)

    def with_own_handler():
        def stop(*_):
            raise JobCancelled

        signal.signal(signal.SIGTERM, stop)
        time.sleep(600)

    with q.worker():
        _, pid, _ = run_cell(q, cell())
        id = submit_cell(q, cell(endless))
        wait_until((tmp_path / "started").exists)
        q.cancel(id)
        submit_cell(q, cell(with_own_handler).with_options(timeout=1))
        assert run_cell(q, cell())[1:] == [pid, 4]

        submit_cell(q, thunk(time.sleep, 600).with_options(timeout=0.1, retries=0))  # it stores nothing
        assert run_cell(q, cell())[2] == 1


def test_another_worker_takes_over_when_the_holder_is_killed(q, cell, monkeypatch):
    monkeypatch.setattr(stored_holders, "SILENT_SECONDS", 3600.0)
    command = launch.Daemon(queue="gpu", file=q.plane.path).command()
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as daemon:
        try:
            slot, pid, _ = run_cell(q, cell())
        finally:
            daemon.kill()
    wait_until(lambda: not exists(pid))
    with q.worker():
        assert run_cell(q, cell(), holder=slot, is_required=True)[2] == 1


@pytest.mark.quick
def test_an_automatic_worker_stays_until_the_kernel_is_killed(q, cell, tmp_path):
    code = "from lakeshore.planes.workers import traceable_id; print(traceable_id(), flush=True); input()"
    environment = "0" * 16
    path = tmp_path / "worker.lock"
    attempt = launch.Launch(
        path=path,
        log=tmp_path / "worker.log",
        wanted=record.Record(queue="gpu", started_at=time.time(), environment=environment, idle=0.0),
        daemon=launch.Daemon(file=q.plane.path),
        variables=os.environ,
        folder=tmp_path,
    )
    with contextlib.ExitStack() as stack:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        kernel = stack.enter_context(subprocess.Popen([sys.executable, "-c", code], **pipes))
        cfg = {"kernel": kernel.stdout.readline().strip(), "origin": {"environment": environment}}
        first = submit_cell(q, cell(open_gpu()), **cfg)
        worker = stack.enter_context(attempt.start_child())
        stack.callback(worker.kill)
        pid = q.result(first, timeout=60)[1]
        wait_until(lambda: record.read_at(path).holds_gpu)
        with pytest.raises(subprocess.TimeoutExpired):  # without the process, it exits after 0.9 s
            worker.wait(2.0)
        assert run_cell(q, cell(), **cfg)[1:] == [pid, 2]

        kernel.kill()
        assert worker.wait(60) == 0
        assert not exists(pid)
        assert (tmp_path / "dropped").exists()
        assert record.read_at(path).held_since is None
