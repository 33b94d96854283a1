"""Workers divide the cores that this process may use, and leave the user's own limits alone."""

import os

import pytest

from lakeshore.metrics import memory
from lakeshore.worker import cores


@pytest.fixture(autouse=True)
def sixteen_cores(tmp_path, monkeypatch):
    for name in [name for name in os.environ if name.endswith("_THREADS")]:
        monkeypatch.delenv(name)
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: set(range(16)), raising=False)
    monkeypatch.setattr(memory, "GROUPS", tmp_path)
    monkeypatch.setattr(memory, "OWN_GROUPS", tmp_path / "cgroup")


@pytest.mark.parametrize(("processes", "share"), [(1, set()), (2, {"8"}), (5, {"3"}), (40, {"1"})])
def test_each_process_gets_its_share(processes, share):
    assert set(cores.thread_limits(processes).values()) == share


def test_no_variable_overrides_one_of_the_user(monkeypatch):
    monkeypatch.setenv("MKL_NUM_THREADS", "7")
    assert {"MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"} & cores.thread_limits(2).keys() == {
        "OPENBLAS_NUM_THREADS"
    }
    monkeypatch.setenv("OMP_NUM_THREADS", "7")
    assert cores.thread_limits(2).keys() == {"VECLIB_MAXIMUM_THREADS", "NUMBA_NUM_THREADS"}


@pytest.mark.parametrize(
    ("membership", "files", "expected"),
    [
        ("0::/", {"cpu.max": "max 100000"}, 16),
        ("0::/", {"cpu.max": "350000 100000"}, 4),
        ("0::/jobs/one", {"jobs/cpu.max": "200000 100000", "jobs/one/cpu.max": "max 100000"}, 2),
        ("3:cpu,cpuacct:/docker/1", {"cpu/cpu.cfs_quota_us": "600000", "cpu/cpu.cfs_period_us": "100000"}, 6),
        ("3:cpu:/", {"cpu/cpu.cfs_quota_us": "-1", "cpu/cpu.cfs_period_us": "100000"}, 16),
    ],
)
def test_the_quota_of_a_cgroup_counts(tmp_path, membership, files, expected):
    for name, text in {"cgroup": membership, **files}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert cores.usable_cores() == expected
