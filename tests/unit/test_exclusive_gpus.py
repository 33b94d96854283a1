"""How exclusive workers identify, measure, lock and report GPUs."""

import os
import subprocess
import sys
from dataclasses import replace

import pytest
from support.waiting import wait_until

from lakeshore import Dispatch, SyncQueue, thunk
from lakeshore.base.gpu_reports import Condition, GpuReport
from lakeshore.base.gpus import devices, gpu_environments
from lakeshore.base.gpus.devices import CUDA, ORDER, ROCR, identified_gpus
from lakeshore.base.gpus.load import Load, Loads
from lakeshore.base.gpus.pool import exclusive_environments, selecting
from lakeshore.inventory import Inventory, current_inventory
from lakeshore.worker.exclusive import status
from lakeshore.worker.exclusive.status import Locks

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
A, B = (f"GPU-{letter}{os.urandom(8).hex()}" for letter in "ab")
TWO = f"echo 'GPU 0: A100 (UUID: {A})'; echo 'GPU 1: A100 (UUID: {B})'"


@pytest.fixture(autouse=True)
def smi(tmp_path, monkeypatch):
    """Return a function that sets the script of nvidia-smi."""
    for name in list(os.environ):
        if name.startswith(("CUDA_", "ROCR_", "HIP_", "GPU_", "SLURM_")):
            monkeypatch.delenv(name)
    monkeypatch.setenv("PATH", f"{tmp_path}:/bin:/usr/bin")

    def write(script):
        (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / "nvidia-smi").chmod(0o755)

    write(TWO)
    return write


@pytest.mark.parametrize("name", ["1", "GPU-b", "1,GPU-b"])
def test_a_gpu_has_one_id_under_all_of_its_names(name):
    (gpu,) = identified_gpus({**os.environ, CUDA: name})
    assert (gpu.id, gpu.number, gpu.variables[ORDER]) == (B, "1", "PCI_BUS_ID")


def test_the_order_of_different_gpus_is_not_guessed(smi, monkeypatch):
    smi(TWO.replace("A100", "T4", 1))
    assert len(exclusive_environments(gpu_environments("all"))) == 2
    monkeypatch.setenv(CUDA, "1")
    with pytest.raises(ValueError, match=ORDER):
        exclusive_environments(gpu_environments("all"))


def test_amd_gpus_are_identified_through_both_variables(smi, tmp_path, monkeypatch):
    smi("")
    monkeypatch.setattr(devices, "_AMD_NODES", tmp_path)
    monkeypatch.setattr(devices, "_RENDERERS", tmp_path)
    for node in (9, 10, 11):
        (tmp_path / str(node)).mkdir()
        (tmp_path / str(node) / "properties").write_text(f"drm_render_minor {node}\n")
        (tmp_path / f"renderD{node}").touch()
    gpus = identified_gpus({**os.environ, ROCR: "0,2", CUDA: "1,0"})
    assert [gpu.id for gpu in gpus] == ["renderD11", "renderD9"]
    assert selecting(gpus).items() >= {ROCR: "2,0", CUDA: "0,1"}.items()


def test_the_gauge_tells_other_programs_from_jobs_and_desktops(smi):
    meter = status.Gauge(identified_gpus())
    smi(f"echo 0, {A}, 900, 1000, 0; echo 1, {B}, 100, 1000, 0")
    memory = Locks("memory")
    assert memory.take(A)
    meter.measure()
    memory.release()
    assert meter.faults == {}
    meter.measure()
    assert meter.faults == {A: Condition.FULL}
    smi(f"echo 0, {A}, [N/A], [N/A], 0")
    meter.measure()
    assert meter.faults == {B: Condition.LOST}


def answering(gpus, processes=""):
    return f'case "$1" in *compute-apps*) echo "{processes}";; *) {gpus};; esac'


@pytest.mark.parametrize(
    ("memory", "processes"),
    [("4, 1000", f"{A}, 7, 4"), ("[N/A], [N/A]", f"{A}, 7, [N/A]"), ("400, 1000", "")],
    ids=["small", "unified", "hidden"],
)
def test_a_gpu_is_used_until_it_is_seen_without_the_other_program(smi, memory, processes):
    meter = status.Gauge(identified_gpus()[:1])
    smi(answering(f"echo '0, {A}, {memory}, 0'; echo 1, {B}, 50, 1000, 0", processes))
    meter.measure()
    assert (meter.faults, meter.used, meter.idle) == ({}, {A}, {B})
    smi(answering(f"echo 0, {A}, 0, 1000, 0; echo 1, {B}, 900, 1000, 0", f"{B}, 8, 900"))
    jobs = Locks("memory")
    assert jobs.take_all([A, B])
    meter.measure()
    assert (meter.used, meter.idle) == ({A}, {B})
    meter.measure(cleared=[A])
    jobs.release()
    assert (meter.used, meter.idle) == (set(), {A, B})


HANDLE = "echo 'Unable to determine the device handle for GPU0000:17:00.0: Unknown Error'; exit 255"
ONLY_B = f'case "$*" in *--id=1) echo 1, {B}, 0, 1000, 0;; *) FAILURE;; esac'


@pytest.mark.parametrize(
    ("script", "lost"),
    [
        (ONLY_B.replace("FAILURE", HANDLE), [A]),
        (ONLY_B.replace("FAILURE", "exit 15"), [A]),
        (f"echo '0, {A}, [GPU is lost], [GPU is lost], [GPU is lost]'; echo 1, {B}, 0, 1000, 0", [A]),
        (HANDLE, [A, B]),
    ],
    ids=["message", "status", "fields", "all"],
)
def test_a_lost_gpu_does_not_hide_the_others(smi, script, lost):
    meter = status.Gauge(identified_gpus())
    smi(script)
    meter.measure()
    assert (meter.is_silent, meter.faults) == (False, dict.fromkeys(lost, Condition.LOST))
    assert meter.idle == {A, B}.difference(lost)


def test_an_agent_sees_no_room_on_a_lost_gpu_and_a_load_where_memory_is_unknown(smi):
    gpus = (
        f"""case "$*" in -L) echo 'GPU 1: A';; *--id=1) echo '1, {B}, [N/A], [N/A], 0';; *) {HANDLE};; esac"""
    )
    smi(answering(gpus, f"{B}, 7, 900"))
    loads = Loads(os.environ)
    found = [loads.of([name], {ORDER: "PCI_BUS_ID"}) for name in ("0", "1", "MIG-1")]
    assert found == [Load(1, 1), Load(0, 1), Load()]


@pytest.mark.parametrize(
    "script", ["exit 9", 'while [ -e "$0" ]; do sleep 0.05; done'], ids=["fails", "hangs"]
)
def test_the_last_answer_applies_while_nvidia_smi_gives_none(smi, script, tmp_path, monkeypatch, caplog):
    meter = status.Gauge(identified_gpus())
    smi(f"echo 0, {A}, 900, 1000, 0; echo 1, {B}, 0, 1000, 0")
    meter.measure()
    smi(script)
    monkeypatch.setattr(status, "ANSWER_SECONDS", 0.05)
    meter.measure()
    (tmp_path / "nvidia-smi").unlink()
    wait_until(lambda: "nvidia-smi has failed" in caplog.text)
    assert (meter.is_silent, meter.faults) == (True, {A: Condition.FULL})


@pytest.mark.slow
def test_a_lock_holds_for_another_process_and_user():
    code = (
        "import os, sys; from lakeshore.worker.exclusive.status import Locks\n"
        "if os.geteuid() == 0: os.setuid(65534)\n"
        "print([(Locks('job').is_taken(id), Locks('job').take(id)) for id in sys.argv[1:]])"
    )
    locks = Locks("job")
    assert locks.take(A)
    answer = subprocess.check_output([sys.executable, "-c", code, A, B], text=True)
    locks.release()
    assert answer.strip() == "[(True, False), (False, True)]"


def test_an_inventory_keeps_only_valid_reports():
    inventory = Inventory("3.12.0", "linux", gpu_reports=(GpuReport(A, "0", "A100"),), n_unavailable_gpus=1)
    data = inventory.to_data()
    data["gpu_reports"] += [7, {}, GpuReport(B, "1", "\x1b[2J")._asdict()]
    assert Inventory.from_data(data) == inventory


def test_a_job_goes_to_the_right_python_although_no_worker_has_its_imports():
    def train():
        import nobody_has_this  # noqa: F401 - only the import matters

    with Dispatch(":memory:") as plane:
        job = SyncQueue("gpu", dispatch=plane).submit(thunk(train))
        plane.describe_worker("right", current_inventory())
        plane.announce_worker("gpu", "right")
        plane.describe_worker("wrong", replace(current_inventory(), python="3.2.0"))
        assert plane.claim("gpu", "wrong") is None
        assert plane.claim("gpu", "right").id == job


@pytest.mark.slow
@pytest.mark.parametrize(
    ("has_gpus", "options", "text"),
    [
        (True, "", "add --gpus all"),
        (True, "--gpus all --isolation inline", "omit --isolation inline"),
        (False, "--gpus all", "no GPU is visible"),
        (False, "--gpus 0", "does not list GPU 0"),
    ],
)
def test_an_impossible_command_gets_one_line(smi, has_gpus, options, text):
    smi(TWO if has_gpus else "exit 9")
    command = [
        sys.executable,
        "-m",
        "lakeshore.cli",
        "worker",
        "start",
        "gpu",
        "--exclusive",
        *options.split(),
    ]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    (line,) = done.stderr.splitlines()
    assert done.returncode == 2
    assert text in line
