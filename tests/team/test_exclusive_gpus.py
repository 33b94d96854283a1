"""With ``worker start --exclusive``, a job has its GPUs to itself."""

import contextlib
import random
import signal
import subprocess
import sys
import time

import psutil
import pytest
from support.gpu_jobs import PATIENCE, Jobs, check_idle_gpu_goes_first
from support.waiting import wait_until

from lakeshore import Dispatch, SyncQueue, thunk
from lakeshore.errors import LakeshoreError
from lakeshore.operations.gpus import gpu_states

pytestmark = [pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"), pytest.mark.timeout(600)]


@pytest.fixture
def jobs(lab):
    yield Jobs(lab)
    assert not list(lab.root.glob("overlap-*"))
    log = lab.root / "service.log"
    assert "Traceback" not in log.read_text()


def test_one_command_runs_small_and_large_jobs_and_avoids_a_full_gpu(lab, jobs):
    (lab.root / "full0").touch()
    large = jobs.submit("large", ranks=2)
    lab.workers("--gpus", "0,1")
    small = jobs.hold("small")
    jobs.wait_for_reason(large, "is filled by another program")
    expected = [("0", (), "filled by another program"), ("1", (small,), "")]
    assert [(gpu.index, gpu.jobs, gpu.note) for gpu in gpu_states(jobs.plane)] == expected

    (lab.root / "full0").unlink()
    jobs.wait_for_reason(large, "until enough GPUs", "running")
    later = jobs.submit("later", priority=9)
    jobs.wait_for_reason(later, "is reserved")
    jobs.end("small")
    assert (jobs.gpus_of(small), jobs.gpus_of(large), len(jobs.gpus_of(later))) == ("1", "01", 1)
    assert jobs.started() == ["small", "large", "later"]
    assert jobs.plane.get(large)["attempt"] == 1

    with pytest.raises(LakeshoreError, match="3 ranks, but its workers have only 2 GPUs"):
        jobs.gpus_of(jobs.submit("huge", ranks=3))


def wait_for_workers(jobs, n):
    wait_until(lambda: len(jobs.plane.workers()) == n, PATIENCE)


def test_an_idle_gpu_goes_first_and_a_lost_one_gets_no_job(lab, jobs):
    for name in ("unified", "used0", "lost3"):
        (lab.root / name).touch()
    lab.workers("--gpus", "all")
    wait_for_workers(jobs, 3)
    jobs.submit("never due", delay=3600)
    assert jobs.gpus_of(jobs.submit("large", ranks=2)) == "12"
    (lab.root / "lost2").touch()
    check_idle_gpu_goes_first(jobs.q, 3)
    held = jobs.hold("held")
    beside = jobs.gpus_of(jobs.submit("beside"))
    jobs.end("held")
    assert {jobs.gpus_of(held), beside} == {"0", "1"}


@pytest.mark.long
def test_a_job_is_left_for_the_idle_gpu_of_another_command_only_while_it_may_run_there(lab, jobs):
    lab.workers("--gpus", "0")
    lab.workers("--gpus", "2", queue="other")
    wait_for_workers(jobs, 2)
    (lab.root / "used0").touch()
    assert jobs.gpus_of(jobs.submit("alone")) == "0"
    supervisor = lab.workers("--gpus", "1")
    wait_for_workers(jobs, 3)
    check_idle_gpu_goes_first(jobs.q, 6)
    (worker,) = psutil.Process(supervisor.pid).children()
    worker.suspend()
    try:
        assert jobs.gpus_of(jobs.submit("left")) == "0"
    finally:
        worker.resume()


@pytest.mark.long
def test_a_gpu_that_another_program_has_just_begun_to_use_passes_its_job_on(lab, jobs):
    lab.workers("--gpus", "0,1")
    wait_for_workers(jobs, 2)
    jobs.gpus_of(jobs.submit("first"))
    (lab.root / "used0").touch()
    check_idle_gpu_goes_first(jobs.q, 6, retries=0)


@pytest.mark.long
def test_a_notebook_stays_with_its_process_on_a_used_gpu(lab, jobs):
    (lab.root / "used0").touch()
    lab.workers("--gpus", "0,1")
    wait_for_workers(jobs, 2)
    held = jobs.hold("held")
    kernel = lab.notebook("a")
    cell = "%%lakeshore run gpu --allow-pickled --fresh\npid = os.getpid()"
    pid = kernel.ok(cell, "pid")
    jobs.end("held")
    assert jobs.gpus_of(held) == "1"
    assert kernel.ok(cell, "pid") == pid
    check_idle_gpu_goes_first(jobs.q, 4)


def test_a_killed_worker_frees_its_gpu_for_another_store_once_its_programs_have_exited(lab, jobs):
    supervisor = lab.workers("--gpus", "1")
    jobs.hold("first", is_stubborn=True)
    uuid = subprocess.check_output(["nvidia-smi", "-L"], text=True).splitlines()[1].split()[-1][:12]
    with Dispatch(lab.home("b") / "dispatch.sqlite") as store:
        own = SyncQueue("own", dispatch=store)
        words = ["own", "--plane", str(lab.home("b")), "--gpus", "all", "--exclusive"]
        lab.start("b", "worker", "start", *words, env={"CUDA_VISIBLE_DEVICES": uuid})
        second = jobs.submit("second", q=own)
        jobs.wait_for_reason(second, "in use by a job of another queue", q=own)
        (worker,) = psutil.Process(supervisor.pid).children()
        supervisor.send_signal(signal.SIGSTOP)
        worker.kill()
        supervisor.kill()
        assert jobs.gpus_of(second, own) == "1"


@pytest.mark.parametrize(
    ("seed", "n_jobs", "gpus"),
    [(0, 6, "0,1"), *(pytest.param(seed, 30, "all", marks=pytest.mark.long) for seed in (1, 2))],
)
def test_no_jobs_overlap_and_all_finish_although_workers_are_killed(lab, jobs, seed, n_jobs, gpus):
    chance = random.Random(seed)
    supervisors = [
        lab.workers("--gpus", gpus),
        lab.workers("--gpus", gpus, "--gpus-per-worker", "2", queue="big"),
    ]
    queues = [lab.queue("a"), lab.queue("b"), lab.queue("b", "big")]
    sizes = [None, None, 2, 4 if gpus == "all" else None]
    chosen = chance.choices(queues, k=n_jobs)
    submitted = [
        jobs.submit(f"job{n}", q=q, ranks=chance.choice(sizes), seconds=chance.random())
        for n, q in enumerate(chosen)
    ]
    for n in sorted(chance.sample(range(1, n_jobs), 2)):  # a job that loses three workers is not retried
        for n_started in range(1, n + 1):  # the patience is for one job
            wait_until(lambda least=n_started: len(jobs.started()) >= least, PATIENCE)
        busy = {worker["pid"] for worker in jobs.plane.workers() if worker["running"]}
        for supervisor in supervisors:
            for worker in psutil.Process(supervisor.pid).children():
                if worker.pid in busy:
                    with contextlib.suppress(psutil.NoSuchProcess):
                        worker.kill()
    assert all(map(jobs.gpus_of, submitted, chosen))


@pytest.mark.long
def test_a_waiting_job_can_be_cancelled_or_drained_and_keeps_its_time_limit(lab, jobs):
    lab.workers("--gpus", "0", queue="other")
    jobs.hold("small", q=lab.queue("b", "other"))
    supervisor = lab.workers("--gpus", "0,1")
    cancelled = jobs.submit("cancelled", ranks=2)
    jobs.wait_for_reason(cancelled, "until enough GPUs", "running")
    jobs.q.cancel(cancelled)
    assert jobs.gpus_of(jobs.submit("next")) == "1"

    large = jobs.submit("large", ranks=2, timeout=15, retries=0)
    jobs.wait_for_reason(large, "until enough GPUs", "running")
    supervisor.terminate()
    supervisor.wait()
    row = jobs.plane.get(large)
    assert (row["state"], row["attempt"]) == ("queued", 0)

    lab.workers("--gpus", "0,1")
    jobs.wait_for_reason(large, "until enough GPUs", "running")
    time.sleep(16)
    jobs.end("small")
    assert jobs.gpus_of(large) == "01"


@pytest.mark.long
def test_two_large_jobs_run_side_by_side_and_are_shown_on_their_gpus(lab, jobs):
    lab.workers("--gpus", "all")
    first, second = jobs.hold("first", ranks=2), jobs.hold("second", ranks=2)
    shown = sorted(gpu.jobs for gpu in gpu_states(jobs.plane))
    assert shown == sorted([(first,), (second,)] * 2)


@pytest.mark.long
def test_a_sweep_does_not_starve_the_larger_worker_of_another_queue(lab, jobs):
    lab.workers("--gpus", "0,1")
    lab.workers("--gpus", "0,1", "--gpus-per-worker", "2", queue="big")
    for n in range(200):
        jobs.submit(f"small{n}", seconds=1)
    wait_until(lambda: len(jobs.started()) >= 2, PATIENCE)
    big = lab.queue("b", "big")
    assert jobs.gpus_of(jobs.submit("large", q=big), big) == "01"
    assert jobs.started().index("large") < 100


@pytest.mark.long
def test_a_large_job_gives_way_to_the_child_of_a_running_job(lab, jobs):
    lab.workers("--gpus", "0,1")
    parent = jobs.hold("parent")
    large = jobs.submit("large", ranks=2)
    jobs.wait_for_reason(large, "until enough GPUs", "running")
    assert jobs.gpus_of(jobs.submit("child", parent=parent))
    jobs.end("parent")
    assert jobs.gpus_of(large) == "01"


@pytest.mark.long
def test_a_gpu_that_is_filled_just_before_a_job_does_not_get_it(lab, jobs):
    lab.workers("--gpus", "0")
    jobs.gpus_of(jobs.submit("first"))
    (lab.root / "full0").touch()
    second = jobs.submit("second", retries=0)
    jobs.wait_for_reason(second, "is filled by another program")
    assert jobs.started() == ["first"]
    (lab.root / "full0").unlink()
    assert jobs.gpus_of(second) == "0"


@pytest.mark.long
def test_a_suspended_idle_worker_does_not_block_the_gpu(lab, jobs):
    lab.workers("--gpus", "0")
    other = lab.workers("--gpus", "0", queue="other")
    jobs.hold("first")
    jobs.wait_for_reason(jobs.submit("late", q=lab.queue("b", "other"), delay=3600), "in use")
    (worker,) = psutil.Process(other.pid).children()
    worker.suspend()
    try:
        jobs.end("first")
        assert jobs.gpus_of(jobs.submit("second")) == "0"
    finally:
        worker.resume()


def test_a_notebook_keeps_its_gpu_until_another_job_needs_it(lab, jobs):
    lab.workers("--gpus", "0")
    lab.workers("--gpus", "0", queue="other")
    kernel = lab.notebook("a")
    run = "%%lakeshore run gpu --allow-pickled\n"
    use_gpu = "__import__('sys').modules['lakeshore.worker.children.gpu_use']._DEVICE_FILES = ('/dev/null',)"
    pid = int(kernel.ok(f"{run}{use_gpu}\nx = [7]\npid = os.getpid()", "pid"))
    (lab.root / "full0").touch()  # by the notebook's own variables
    assert kernel.ok(f"{run}is_same = os.getpid() == pid", "is_same") == "True"
    (lab.root / "full0").unlink()
    other = lab.queue("b", "other")
    assert other.result(other.submit(thunk(lambda: psutil.pid_exists(pid))), timeout=PATIENCE) is False
    assert kernel.ok(f"{run}y = x[0] + 1", "y") == "8"


@pytest.mark.long
def test_the_job_of_a_worker_without_the_option_is_shown_on_its_gpu(lab, jobs):
    lab.start("service", "worker", "start", "gpu", "--allow-pickled", "--grace", "0", "--gpus", "2")
    wait_until(lambda: gpu_states(jobs.plane), PATIENCE)
    job = jobs.hold("plain")
    assert [(gpu.index, gpu.name, gpu.jobs) for gpu in gpu_states(jobs.plane)] == [
        ("2", "NVIDIA RTX A6000", (job,))
    ]
