"""The parts of `connect --slurm` that need no cluster."""

import pytest

import lakeshore
from lakeshore import Dispatch, PlaneUnavailable, SyncQueue, thunk, wire
from lakeshore.agent.slurm.commands import own_allocation, seconds_in
from lakeshore.agent.slurm.node import Margins
from lakeshore.magics import commands
from lakeshore.planes.default import set_default_plane
from lakeshore.planes.ssh.protocol import SlurmOptions


@pytest.mark.parametrize(
    ("options", "offending"),
    [
        ({"slurm": "gres=gpu:1"}, "gres=gpu:1"),
        ({"slurm": "--time=5 job.sh"}, "job.sh"),
        ({"slurm": "-p gpu job.sh"}, "job.sh"),
        ({"slurm": "--array=1-4"}, "--array"),
        ({"slurm": "-ologs/x"}, "-o"),
        ({"slurm": "--comment 'open"}, "'open"),
        ({"slurm": ["--time=5"]}, "--time=5"),
        ({"slurm": "", "gpus": "0"}, "--gpus"),
        ({"slurm": "", "allocations": 0}, "allocations"),
        ({"slurm": "", "idle": -1}, "idle"),
        ({"host": "cluster", "idle": 5}, "--idle"),
        ({"host": "gpubox", "setup": ["module load cuda"]}, "setup"),
        ({"host": "gpubox", "setup": "a\0"}, "setup"),
        ({}, "host"),
    ],
)
def test_bad_options_are_refused_before_ssh_runs_and_block_the_local_plane(options, offending, home):
    try:
        with pytest.raises(ValueError) as caught:
            lakeshore.connect(**options)
        assert offending in str(caught.value)
        with pytest.raises(PlaneUnavailable):
            SyncQueue("gpu").count()
    finally:
        set_default_plane(None)


def test_options_are_split_like_a_shell_but_not_expanded():
    assert SlurmOptions("-p gpu\n --comment='$(a) b'").words == ["-p", "gpu", "--comment=$(a) b"]
    assert (
        SlurmOptions("-p  gpu", idle=1).digest
        == SlurmOptions("-p gpu").digest
        != SlurmOptions("-p gpu", "x").digest
    )


@pytest.mark.parametrize("value", ["--gres=gpu:1", "--gres=gpu:1 --time=8:00:00", "-pgpu", ""])
def test_the_magic_takes_a_value_that_looks_like_a_flag(value):
    options = commands.parse("connect", ["--slurm", value, "--idle", "10", "min", "cluster"])
    assert (options.host, options.slurm, options.idle) == ("cluster", value, 600)


@pytest.mark.parametrize(
    ("sbatch", "count"),
    [
        ("--time=8 --gres=gpu:2", 2),
        ("--gres shard:1,gpu:a100_80gb:4", 4),
        ("--gres=gpu:1080:2", 2),
        ("--gres=gpu:2080ti", 0),
        ("-G2", 2),
        ("--gpus-per-node=v100:8", 8),
        ("--ntasks-per-node=2 --gpus-per-task=1", 2),
        ("--ntasks-per-node=2 --mem-per-gpu=4", 0),
    ],
)
def test_the_number_of_gpus_in_the_options(sbatch, count):
    assert SlurmOptions(sbatch).n_gpus == count


def test_the_times_of_squeue():
    texts = ["0:59", "8:00:00", "2-01:00:01", "UNLIMITED", "INVALID"]
    assert list(map(seconds_in, texts)) == [59, 8 * 3600, 49 * 3600 + 1, None, None]


def test_the_margins_are_those_of_the_guide():
    margins = [tuple(map(round, Margins.of(minutes * 60))) for minutes in (1, 10, 60, 100, 10_000)]
    assert margins == [(20, 7), (60, 20), (360, 60), (600, 60), (600, 60)]


def test_a_shell_of_salloc_on_a_login_node_is_not_inside_the_allocation(monkeypatch):
    monkeypatch.setenv("SLURM_CLUSTER_NAME", "far")
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.delenv("SLURMD_NODENAME", raising=False)
    assert own_allocation() is None
    monkeypatch.setenv("SLURMD_NODENAME", "n1")
    assert own_allocation() == "far/7"


def test_only_jobs_that_the_limits_allow_to_start_count_as_ready(monkeypatch):
    with Dispatch(":memory:") as plane:
        monkeypatch.setattr(type(plane), "placement", lambda self: {"environment": "e", "directory": None})
        q = SyncQueue("gpu", dispatch=plane)
        for n in range(5):
            q.submit(thunk(abs, n))

        def n_ready():
            return len(plane.ready_environments("default", "gpu"))

        assert n_ready() == 5
        q.pause()
        assert n_ready() == 0
        q.resume()
        q.limit(running=2)
        first = plane.claim("gpu", "w")
        assert n_ready() == 1
        q.limit()
        q.limit(running=1, name=wire.Envelope.from_bytes(first.envelope).name)
        assert plane.claim("gpu", "w") is None and n_ready() == 0
        q.cancel(first.id)
        assert n_ready() == 1, "a held job needs a worker again"
        q.limit(per_minute=0.001)
        assert plane.claim("gpu", "w") is not None and n_ready() == 0
