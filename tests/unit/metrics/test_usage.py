"""Resource use, memory limits, and the explanation of a kill."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from types import SimpleNamespace

import pytest
from support.pythons import needs_malloc

from lakeshore.metrics import memory, nvidia
from lakeshore.metrics.memory import MemoryKills, memory_limit
from lakeshore.metrics.meter import Meter
from lakeshore.metrics.usage import Usage
from lakeshore.worker.outcome import how_ended

MIB = 1024**2
VERSIONS = {
    1: ("4:cpu,memory:/job/step\n0::/\n", "memory/job", "memory.limit_in_bytes", "memory.oom_control"),
    2: ("0::/job/step\n", "job", "memory.max", "memory.events"),
}


@pytest.fixture(params=VERSIONS)
def counter(request, tmp_path, monkeypatch):
    """Imitate a control group whose parent has a limit of 200 MiB, and return the file that counts kills."""
    own, parent, limit, events = VERSIONS[request.param]
    (tmp_path / "own").write_text(own)
    (tmp_path / parent / "step").mkdir(parents=True)
    (tmp_path / parent / limit).write_text(f"{200 * MIB}\n")
    (tmp_path / parent / "step" / limit).write_text("max\n" if request.param == 2 else f"{2**63}\n")
    (tmp_path / parent / "step" / events).write_text("oom_kill_disable 0\noom_kill 3\n")
    monkeypatch.setattr(memory, "OWN_GROUPS", tmp_path / "own")
    monkeypatch.setattr(memory, "GROUPS", tmp_path)
    return tmp_path / parent / "step" / events


def test_the_lowest_limit_applies(counter):
    assert memory_limit() == 200 * MIB


def test_only_evidence_makes_the_cause_of_a_kill_certain(counter):
    kills = MemoryKills()
    low, high = (Usage(0.0, n * MIB, n * MIB, 200 * MIB) for n in (50, 190))
    assert "lack of memory" not in how_ended(-signal.SIGKILL, kills, low)
    assert "likely" in how_ended(-signal.SIGKILL, kills, high)
    counter.write_text("oom_kill 4\n")
    certain = how_ended(-signal.SIGKILL, kills, high)
    assert "lack of memory" in certain and "likely" not in certain and "190.0 MiB of 200.0 MiB" in certain
    assert "200.0 MiB" in how_ended(-signal.SIGKILL, kills)
    assert "memory" not in how_ended(-signal.SIGSEGV, kills, high)


def test_an_old_kill_is_no_evidence(counter, monkeypatch):
    kills = MemoryKills()
    counter.write_text("oom_kill 4\n")
    monkeypatch.setattr(memory, "_READ_EVERY", 0.0)
    monkeypatch.setattr(memory, "_RECENT_SECONDS", 0.0)
    kills.watch()
    assert not kills.has_risen()


FORKS = """
import os, sys
data = b"x" * (100 << 20)
if os.fork() and os.fork():
    print(flush=True)
sys.stdin.read()
"""
SPIKES = "import sys; print(flush=True); input(); b'x' * (100 << 20); print(flush=True); sys.stdin.read()"


def started(code):
    process = subprocess.Popen([sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    process.stdout.readline()
    return process


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_memory_that_forked_processes_share_counts_once():
    with started(FORKS) as process:
        meter = Meter(process.pid, is_shared=False, is_new=True)
        assert meter.measure() is None
        assert 100 * MIB <= meter.measure().memory_bytes < 190 * MIB
    assert meter.measure() is None


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
@needs_malloc
def test_the_peak_includes_a_spike_between_measurements_but_not_an_earlier_job_s():
    with started(SPIKES) as process:
        first = Meter(process.pid, is_shared=False, is_new=False)
        first.measure()
        os.write(process.stdin.fileno(), b"\n")
        process.stdout.readline()
        second = Meter(process.pid, is_shared=False, is_new=False)
        second.measure()
        assert second.measure().peak_memory_bytes < 100 * MIB <= first.measure().peak_memory_bytes


@pytest.fixture
def gpus(monkeypatch):
    """Imitate NVIDIA's library with three devices, and return the processes on each."""
    processes = [[], [], []]
    library = SimpleNamespace(
        NVMLError=OSError,
        nvmlDeviceGetCount=lambda: len(processes),
        nvmlDeviceGetHandleByIndex=lambda n: n,
        nvmlDeviceGetUUID=lambda n: f"GPU-{n}abc",
        nvmlDeviceGetComputeRunningProcesses=lambda n: [
            SimpleNamespace(pid=pid, usedGpuMemory=used) for pid, used in processes[n]
        ],
        nvmlDeviceGetMemoryInfo=lambda n: SimpleNamespace(used=700, total=1000),
        nvmlDeviceGetUtilizationRates=lambda n: SimpleNamespace(gpu=10 * (n + 1)),
    )
    monkeypatch.setattr(nvidia, "_library", lambda: library)
    return processes


def test_only_the_job_s_gpus_and_memory_count(gpus):
    gpus[:] = [(1, 100), (9, 600)], [(9, 700)], [(2, 50)]
    assert nvidia.gpu_use([1, 2]) == (20, 150, 2000)
    assert nvidia.gpu_use([os.getpid() + 10**8]) is None


@pytest.mark.parametrize("visible", ["1", "GPU-1a"])
def test_in_a_container_the_visible_gpus_count(gpus, monkeypatch, visible):
    gpus[:] = [(8, 1)], [(9, 1)], []
    monkeypatch.setattr(nvidia, "has_opened_gpu", lambda pid: True)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    assert nvidia.gpu_use([1]) == (20, 700, 1000)
