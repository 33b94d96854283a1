"""A job's choice of GPUs stays within those of its worker."""

import os
import pickle
import subprocess

import pytest

from lakeshore.base.gpus import Assignment, with_assignment
from lakeshore.base.gpus.assignment import VARIABLES
from lakeshore.base.patching import Patches
from lakeshore.cells.settings import environment
from lakeshore.worker.os_process import ProcessState
from lakeshore.worker.patches import gpus

CUDA, ORDER = "CUDA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER"
ROCR, HIP = "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"


@pytest.mark.parametrize(
    ("assigned", "variable", "wanted", "value", "missing"),
    [
        ({CUDA: "1"}, CUDA, "0", "1", ""),
        ({CUDA: "1"}, CUDA, "1", "1", ""),
        ({CUDA: "0"}, CUDA, "1", "0", "1"),
        ({CUDA: "1"}, CUDA, "0,2", "1", "2"),
        ({CUDA: "2,3"}, CUDA, "1, 0", "3,2", ""),
        ({CUDA: "2,3"}, CUDA, "3", "3", ""),
        ({CUDA: "2,3"}, CUDA, "1,-1,0", "3", ""),
        ({CUDA: "2,3"}, CUDA, "all", "2,3", ""),
        ({CUDA: "2,3"}, CUDA, None, "2,3", ""),
        ({CUDA: "1"}, CUDA, "", "", ""),
        ({CUDA: "1"}, CUDA, "-1", "-1", ""),
        ({CUDA: ""}, CUDA, "0", "", "0"),
        ({CUDA: "MIG-cc,MIG-dd"}, CUDA, "MIG-d", "MIG-dd", ""),
        ({CUDA: "GPU-bb"}, CUDA, "GPU-aa", "GPU-bb", "GPU-aa"),
        ({CUDA: "1"}, ORDER, "PCI_BUS_ID", None, ""),
        ({CUDA: "1"}, HIP, "0", "1", ""),
        ({ROCR: "2,3"}, ROCR, "0", "2", ""),
        ({ROCR: "2,3"}, HIP, "1", "1", ""),
        ({ROCR: "2"}, CUDA, "1", "0", "1"),
        ({ROCR: "4,5", HIP: "1"}, ROCR, "0", "4,5", ""),
        ({ROCR: "4,5", HIP: "1"}, CUDA, "0", "1", ""),
    ],
)
def test_numbers_count_the_assigned_gpus(assigned, variable, wanted, value, missing):
    choice = Assignment.of(with_assignment(assigned)).choose(variable, wanted)
    assert (choice.value, ",".join(choice.missing)) == (value, missing)


@pytest.fixture
def assign(monkeypatch):
    """Return a function that makes this process the child of a worker with these variables."""
    patches, state = Patches(), ProcessState(environ=True)
    monkeypatch.setattr(gpus, "_guard", None)

    def assign(**variables):
        environment.apply(dict.fromkeys(VARIABLES) | with_assignment(variables))
        gpus.patch(patches)

    yield assign
    patches.restore()
    state.put_back()


def seen(command=f"printenv {CUDA}", **options):
    return subprocess.run(command, shell=True, stdout=subprocess.PIPE, text=True, **options).stdout.strip()


def test_a_worker_without_an_assignment_leaves_the_variable_alone(assign):
    assign()
    os.environ[CUDA] = "5"
    assert seen() == "5" and seen(f"{CUDA}=6 printenv {CUDA}") == "6"


def test_every_way_to_set_the_variable_is_translated_once(assign):
    assign(CUDA_VISIBLE_DEVICES="1,2,3")
    before, state = environment.current(), ProcessState(environ=True)
    os.environ[CUDA] = "0"
    assert seen() == seen(env=os.environ.copy()) == "1"
    assert environment.changes(before, ()) == {CUDA: "0"}, "the notebook gets its own value back"
    assert seen(env=os.environ | {CUDA: "2"}) == "3" and seen(env={}) == "1,2,3"
    os.environb[CUDA.encode()] = b"1"
    assert seen() == "2"
    os.putenv(CUDA, "2")
    assert seen() == "3"
    os.environ.clear()
    assert dict(os.environ) == {CUDA: "1,2,3"}
    os.environ[CUDA] = ""
    state.put_back()
    assert seen() == "1,2,3"
    assert pickle.loads(pickle.dumps(os.system)) is os.system


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        (f"{CUDA}=0 printenv {CUDA}", "2"),
        (f"cd . && A='b c' {CUDA}=\"1,0\" printenv {CUDA}", "3,2"),
        (f"# it's a comment\nexport {CUDA}=1; printenv {CUDA}", "3"),
        (f"{CUDA}= printenv {CUDA}", ""),
        (f"echo {CUDA}=0 'a; {CUDA}=0'", f"{CUDA}=0 a; {CUDA}=0"),
        (f"cat <<END\n{CUDA}=0\nEND", f"{CUDA}=0"),
    ],
)
def test_assignments_in_a_shell_command_are_translated_and_its_data_is_not(assign, command, expected):
    assign(CUDA_VISIBLE_DEVICES="2,3")
    assert seen(command) == expected


def test_a_choice_that_cannot_be_honoured_is_reported_once(assign, capsys, monkeypatch):
    assign(CUDA_VISIBLE_DEVICES="2,3")
    for value in ("0", "7", "0", "7"):
        os.environ[CUDA] = value
    (note,) = capsys.readouterr().err.splitlines()
    assert f"{CUDA}=7" in note and f"{CUDA}=2,3" in note
    seen(f"{CUDA}=$N true")
    assert "the shell computes" in capsys.readouterr().err
    seen("true --nproc-per-node 2; true")
    assert not capsys.readouterr().err
    seen("true --nproc_per_node=4")
    assert "--gpus-per-worker" in capsys.readouterr().err
    monkeypatch.setattr(gpus, "has_opened_gpu", lambda pid: True)
    os.environ[CUDA] = "7"
    assert not capsys.readouterr().err
    os.environ[CUDA] = "1"
    assert "already used the GPU" in capsys.readouterr().err
