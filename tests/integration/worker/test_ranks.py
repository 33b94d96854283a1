"""A function runs on several ranks. Files and sockets stand in for the collectives of PyTorch."""

import os
import random
import signal
import subprocess
import sys
import time
from collections import OrderedDict
from pathlib import Path

import numpy as np
import psutil
import pytest
from support import simulated_macos
from support.job_curves import curves_of
from support.long_form import LONG
from support.started_programs import is_running
from support.waiting import wait_until

from lakeshore import Executor, InvocationFailed, result_of, run, thunk, udf

pytestmark = pytest.mark.slow
HELPERS = """
import os, socket, time
from pathlib import Path

def rank():
    return int(os.environ["RANK"])

def announce(name):
    Path(f"{name}.new{rank()}").write_text(str(os.getpid()))
    Path(f"{name}.new{rank()}").rename(f"{name}-{rank()}.pid")

def wait_for(name):
    while not Path(name).exists():
        time.sleep(0.01)

def connect():
    address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    if rank() == 0:
        with socket.socket() as server:
            server.bind(address)
            server.listen()
            return server.accept()[0]
    while True:
        try:
            return socket.create_connection(address)
        except ConnectionRefusedError:
            time.sleep(0.01)
"""


@pytest.fixture
def start(daemon):
    """Return a function that starts a worker whose jobs can import `peers`."""
    (daemon.folder / "peers.py").write_text(HELPERS)
    return daemon


def submit(q, fn, *args, ranks=2, retries=0, **options):
    return q.submit(thunk(fn, *args).with_options(ranks=ranks, retries=retries, **options))


def log_of(q, id):
    return "".join(item.get("text", "") for item in q.logs(id))


def failure_of(q, id):
    with pytest.raises(InvocationFailed) as caught:
        q.result(id, timeout=60)
    return caught.value


def processes(folder, name, n=2):
    """Wait until each rank has announced a name, and return their processes."""
    files = [folder / f"{name}-{rank}.pid" for rank in range(n)]
    wait_until(lambda: all(map(Path.exists, files)))
    return [psutil.Process(int(file.read_text())) for file in files]


@pytest.mark.variants("process-linux")
@pytest.mark.parametrize(
    ("isolation", "system"), [("process", "linux"), ("inline", "linux"), ("process", "macos")]
)
def test_rank_0_reports_and_the_others_only_print(q, plane, daemon, start, tmp_path, isolation, system):
    def train(data, earlier):
        import peers

        rank = peers.rank()
        peers.announce("job")
        names = ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "TORCHELASTIC_RUN_ID")
        print(*map(os.environ.get, names), int(data.sum()), earlier)
        for step in range(3):
            print(f"loss={step + 100 * rank}")
            run.progress(step + 1, 3 + rank)
            yield [rank, step] if rank == 0 else (each for each in "cannot be stored")
        time.sleep(0.3 * rank)
        (run.write("shards", dir=True) / str(rank)).write_text("weights")
        print("no newline", end="")
        if rank == 2:
            sys.exit()
        return "shards" if rank == 0 else None

    start("--isolation", isolation, **(simulated_macos.variables(tmp_path) if system == "macos" else {}))
    before = q.submit(thunk(os.getpid))
    id = submit(q, train, np.ones(1 << 18), result_of(before), ranks=3)
    after = q.submit(thunk(lambda: os.environ.get("RANK")))
    assert q.result(id, timeout=60) == "shards"
    assert sorted(os.listdir(daemon.folder / "shards")) == ["0", "1", "2"]
    assert list(q.stream(id)) == [[0, 0], [0, 1], [0, 2]]
    lines = log_of(q, id).splitlines()
    for rank, prefix in enumerate(["", "[rank 1] ", "[rank 2] "]):
        assert f"{prefix}{rank} {rank} 3 3 127.0.0.1 {id} {1 << 18} {q.result(before)}" in lines
        assert f"{prefix}loss={100 * rank + 2}" in lines
        assert f"{prefix}no newline" in lines
    assert curves_of(plane, id)["loss"].points == [0, 1, 2]
    pids = {int(file.read_text()) for file in daemon.folder.glob("job-*.pid")}
    assert len(pids - {q.result(before)}) == 3
    assert not any(map(psutil.pid_exists, pids))
    assert q.result(after) is None


def test_the_job_shows_the_first_real_error_and_all_ranks_end(q, daemon, start):
    def train(fault):
        import peers

        peers.announce(fault)
        subprocess.run(f"sleep 600 & echo $! >{fault}-program-$RANK.pid", shell=True, check=True)
        if peers.rank() == 2:
            signal.signal(signal.SIGTERM, signal.SIG_IGN if fault == "deaf" else signal.SIG_DFL)
            time.sleep(600)
        connection = peers.connect()
        peers.wait_for(f"{fault}.go")
        if peers.rank() == 0 and not connection.recv(1):
            raise RuntimeError("Connection closed by peer")
        try:
            if fault == "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            return {"the": "cause"}["missing"]
        finally:
            connection.close()
            time.sleep(1.5 if fault == "late" else 0)

    start()
    for fault in ("late", "kill", *(["deaf"] if LONG else [])):
        id = submit(q, train, fault, ranks=3)
        started = processes(daemon.folder, fault, 3)
        wait_until(lambda: sum(bool(f.read_text()) for f in daemon.folder.glob(f"{fault}-program-*")) == 3)  # noqa: B023
        started += processes(daemon.folder, f"{fault}-program", 3)
        (daemon.folder / f"{fault}.go").touch()
        error = failure_of(q, id)
        if fault == "kill":
            assert error.type == "ProcessDied"
            assert error.message.startswith("[rank 1] the job's process was killed by SIGKILL")
        else:
            assert (error.type, error.message) == ("KeyError", "[rank 1] 'missing'")
            assert 'return {"the": "cause"}["missing"]' in error.traceback
        assert not any(map(is_running, started))


@pytest.mark.long
def test_a_rank_that_fails_after_rank_0_has_returned_fails_the_job(q, start):
    def train():
        import peers

        if peers.rank() == 0:
            yield "kept"
            peers.announce("returning")
            return "result"
        peers.wait_for("returning-0.pid")
        time.sleep(0.2)
        raise OSError("the shard was not saved")

    start()
    id = submit(q, train)
    assert failure_of(q, id).message == "[rank 1] the shard was not saved"
    values = q.stream(id)
    assert next(values) == "kept"
    with pytest.raises(InvocationFailed, match="shard"):
        next(values)


@pytest.mark.variants("killed worker")
@pytest.mark.parametrize("how", ["error", "killed worker"])
def test_a_retry_gives_every_rank_the_checkpoint_of_rank_0(q, daemon, start, how):
    def train():
        import peers

        rank = peers.rank()
        if run.attempt == 2 and rank == 1:  # rank 0 replaces the checkpoint before this rank reads it
            peers.wait_for("saved2-0.pid")
        state = run.resume({"step": 0, "weights": np.zeros(1)})
        print("resumed", state["step"], state["weights"][-1], type(state).__name__)
        for step in range(state["step"], state["step"] + 2):
            yield step
            run.checkpoint(OrderedDict(step=step + 1 + 100 * rank, weights=np.full(1 << 19, step + 1.0)))
        peers.announce(f"saved{run.attempt}")
        peers.wait_for(f"saved{run.attempt}-0.pid")
        print("latest", run.resume()["step"])
        peers.announce(f"read{run.attempt}")
        if run.attempt == 1:
            peers.wait_for("fail")
            assert rank == 0
            time.sleep(600)
        return run.attempt

    worker = start("--isolation", "process")
    id = submit(q, train, retries=1)
    first = processes(daemon.folder, "read1")
    if how == "error":
        (daemon.folder / "fail").touch()
    else:
        worker.kill()
        worker.wait()
        wait_until(lambda: not any(map(is_running, first)))
        start()
    assert q.result(id, timeout=90) == 2
    assert list(q.stream(id)) == [0, 1, 2, 3]
    lines = set(log_of(q, id).splitlines())
    assert {"resumed 2 2.0 OrderedDict", "[rank 1] resumed 2 2.0 OrderedDict", "[rank 1] latest 4"} <= lines
    assert how != "error" or "[rank 1] latest 2" in lines


@pytest.mark.variants("process")
@pytest.mark.parametrize("isolation", ["process", "inline"])
def test_cancel_and_a_timeout_reach_all_ranks(q, daemon, start, isolation):
    def train(name):
        import peers

        try:
            peers.announce(name)
            time.sleep(600)
        finally:
            Path(f"{name}-{peers.rank()}.cleaned").touch()

    start("--isolation", isolation)
    id = submit(q, train, "cancel")
    started = processes(daemon.folder, "cancel")
    q.cancel(id)
    wait_until(lambda: not any(map(is_running, started)))
    assert len(list(daemon.folder.glob("cancel-*.cleaned"))) == 2
    for seconds in (0.5, 4, 32):  # the limit may expire before a rank has announced itself
        assert failure_of(q, submit(q, train, "timeout", timeout=seconds)).type == "TimeoutError"
        pids = [int(file.read_text()) for file in daemon.folder.glob("timeout-*.pid")]
        assert not any(map(psutil.pid_exists, pids))
        if len(pids) == 2:
            break
    assert len(pids) == 2


def test_a_signal_to_all_processes_lets_rank_0_save_and_costs_no_attempt(q, daemon, start):
    def train():
        import peers

        if saved := run.resume():
            return saved, run.attempt
        with peers.connect() as connection:
            peers.announce("job")
            while not run.stopping:
                time.sleep(0.01)
            if peers.rank() == 0:
                run.checkpoint(connection.recv(100))
            run.checkpoint("ignored")  # it must not stop this rank, which rank 0 still needs
            connection.sendall(b"state of rank 1")
            return connection.recv(1)[0]

    worker = start("--isolation", "process")
    id = submit(q, train)
    for process in processes(daemon.folder, "job"):
        process.terminate()
    worker.terminate()
    worker.wait(60)
    start()
    assert list(q.result(id, timeout=60)) == [b"state of rank 1", 1]


@pytest.mark.long
@pytest.mark.parametrize("name", ["SIGTERM", "SIGKILL"])
def test_a_rank_that_is_killed_while_it_starts_fails_the_job_unless_all_are_stopping(q, daemon, start, name):
    (daemon.folder / "sitecustomize.py").write_text(
        "import os, signal\nif os.environ.get('RANK') == os.environ.get('TORCHELASTIC_RESTART_COUNT') == '0':"
        f"\n    os.kill(os.getpid(), signal.{name})"
    )
    start(PYTHONPATH=str(daemon.folder))
    id = submit(q, lambda: run.attempt)
    if name == "SIGTERM":
        assert q.result(id, timeout=60) == 1
    else:
        assert "could not start the job's 2 ranks" in failure_of(q, id).message
        assert q.result(q.submit(thunk(int)), timeout=60) == 0


@pytest.mark.long
def test_the_job_waits_for_the_threads_and_pools_of_all_ranks(q, daemon, start):
    def train():
        import threading
        from concurrent.futures import ThreadPoolExecutor

        import peers

        def save(name):
            time.sleep(1.3)
            Path(f"{name}-{peers.rank()}.saved").touch()

        threading.Thread(target=save, args=["thread"]).start()
        peers.pool = ThreadPoolExecutor(1)
        peers.pool.submit(save, "pool")
        return [np.full(1 << 19, n) for n in range(12)]  # a pool stores these

    start()
    assert [array[0] for array in q.result(submit(q, train), timeout=60)] == list(range(12))
    assert len(list(daemon.folder.glob("*.saved"))) == 4


def test_a_retry_skips_no_work_of_a_slower_rank(q, daemon, start):
    def infer():
        import peers

        for step in range(run.resume(0), 6):
            if peers.rank() == 1:
                time.sleep(0.05)
                if step == 3 and run.attempt == 1:
                    raise OSError("the file server is down")
            Path(f"{peers.rank()}-{step}-{run.attempt}.shard").touch()
            run.checkpoint(step + 1)

    start()
    q.result(q.submit(thunk(infer).with_options(ranks=2, retries=1)), timeout=60)
    done = sorted(each.stem for each in daemon.folder.glob("1-*.shard"))
    assert done == ["1-0-1", "1-1-1", "1-2-1", "1-3-2", "1-4-2", "1-5-2"]


@pytest.mark.long
def test_rank_0_can_save_alone_while_the_others_wait_for_it(q, start):
    def train():
        import peers

        with peers.connect() as connection:
            for step in range(5):
                if peers.rank() == 0:
                    run.checkpoint(step)
                connection.sendall(b".")
                connection.recv(1)
        return step

    start()
    id = submit(q, train)
    assert q.result(id, timeout=60) == 4
    assert "no longer wait" not in log_of(q, id)


@pytest.mark.long
def test_two_jobs_at_once_get_different_ports(q, start):
    def train(name, other):
        import peers

        with peers.connect():
            peers.announce(name)
            peers.wait_for(f"{other}-0.pid")
        return os.environ["MASTER_PORT"], os.environ["GLOO_SOCKET_IFNAME"]

    start("--isolation", "process", "--concurrency", "2", GLOO_SOCKET_IFNAME="ib0")
    ids = submit(q, train, "a", "b"), submit(q, train, "b", "a")
    (first, interface), (second, _) = (q.result(id, timeout=60) for id in ids)
    assert (first != second, interface) == (True, "ib0")


def test_udfs_and_executors_have_ranks_too(q, plane, start):
    @udf(queue=q, ranks=2)
    async def size(n):
        return n * int(os.environ.get("WORLD_SIZE", 1))

    @udf(ranks=2)
    def plain(n):
        return n * int(os.environ["WORLD_SIZE"])

    start()
    assert q.result(size.submit(1), timeout=60) == 2
    assert q.result(size.submit(1, _ranks=1), timeout=60) == 1
    with Executor(q) as pool:
        assert list(pool.map(plain, [1, 2])) == [2, 4]


@pytest.mark.long
def test_no_rank_starts_unless_all_can_load_the_function(q, daemon, start):
    class Argument:
        def __reduce__(self):
            return eval, ("1 / (__import__('os').environ.get('RANK') != '1')",)

    start()
    error = failure_of(q, submit(q, lambda _: Path("ran").touch(), Argument()))
    assert error.message.startswith("[rank 1] cannot load the pickle")
    assert not (daemon.folder / "ran").exists()


@pytest.fixture
def gpus(tmp_path):
    """The variables of a machine whose nvidia-smi lists three GPUs."""
    program = tmp_path / "bin" / "nvidia-smi"
    program.parent.mkdir()
    listing = "".join(f"GPU {n}: Test card (UUID: GPU-{n:08})\n" for n in range(3))
    program.write_text(f"#!/bin/sh\n[ \"$1\" = -L ] && printf '{listing}'\n")
    program.chmod(0o755)
    return {"PATH": f"{program.parent}:{os.environ['PATH']}"}


def test_only_a_worker_with_enough_gpus_runs_the_job(q, plane, daemon, start, gpus, home):
    def train():
        Path(f"ran-{os.getpid()}").touch()
        return os.environ["CUDA_VISIBLE_DEVICES"]

    start(CUDA_VISIBLE_DEVICES="0", **gpus)
    id = submit(q, train, retries=3)
    error = failure_of(q, id)
    assert "2 ranks, but its worker has only 1 GPU. Pass --gpus-per-worker 2" in error.message
    assert "--gpus-per-worker 2" in q.why(id).text
    assert not list(daemon.folder.glob("ran-*"))
    command = ["worker", "start", "--queue", "gpu", "--gpus", "1,2", "--gpus-per-worker", "2"]
    variables = {**os.environ, **gpus, "LAKESHORE_HOME": str(home)}
    with subprocess.Popen(
        [sys.executable, "-m", "lakeshore.cli", *command], env=variables, cwd=home
    ) as large:
        try:
            wait_until(
                lambda: {len(each.inventory.gpus) for each in plane.described_workers("gpu")} == {1, 2}
            )
            q.requeue(id)
            ids = [id, submit(q, train), submit(q, train)]
            assert [q.result(each, timeout=60) for each in ids] == ["1,2"] * 3
            assert [q.status(each)["attempt"] for each in ids[1:]] == [1, 1]
        finally:
            large.terminate()


@pytest.mark.long
@pytest.mark.parametrize("seed", range(12 if LONG else 1))
def test_no_value_is_lost_or_repeated_whatever_is_killed(q, daemon, start, seed):
    def train(n_steps):
        import peers

        step, total = run.resume((0, 0))
        with peers.connect() as connection:
            peers.announce(f"fence{run.fence}")
            while step < n_steps:
                connection.sendall(bytes([step]))
                if (other := connection.recv(1)) != bytes([step]):
                    raise (NameError if other else ConnectionResetError)(f"the ranks differ in step {step}")
                step, total = step + 1, total + step
                print("step", step)
                yield step
                run.checkpoint((step, total))
                time.sleep(0 if Path("hurry").exists() else 0.05)
        return total

    chance = random.Random(seed)
    worker = start("--isolation", "process", "--backoff", "0")
    id = submit(q, train, 200, retries=10)
    for fence in range(1, 5):
        ranks = processes(daemon.folder, f"fence{fence}")
        time.sleep(chance.uniform(0.1, 0.3))
        victim = chance.choice([*ranks, worker])
        victim.send_signal(chance.choice([signal.SIGKILL, signal.SIGTERM]) if victim is worker else 9)
        if victim is worker:
            worker.communicate(timeout=60)
            worker = start("--isolation", "process", "--backoff", "0")
    (daemon.folder / "hurry").touch()
    assert q.result(id, timeout=120) == sum(range(200))
    assert list(q.stream(id)) == list(range(1, 201))
