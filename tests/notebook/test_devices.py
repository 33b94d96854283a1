"""Tensors keep their devices under `%%lakeshore run`. The devices are stand-ins."""

import importlib.util
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from support.projects import project
from support.standins import STANDINS

pytestmark = pytest.mark.skipif(importlib.util.find_spec("torch") is None, reason="PyTorch is not installed")

RUN = "%%lakeshore run gpu\n"
HERE = Path(__file__).parent


def test_round_trips():
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "--noconftest",
        "-p",
        "no:nbval",
        "-p",
        "no:cacheprovider",
    ]
    done = subprocess.run([*command, HERE / "device_round_trips.py"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with project(tmp_path_factory.mktemp("devices")) as start:
        kernel = start()
        for name in ("standin.py", "standin_cuda.py"):
            shutil.copy(STANDINS / name, kernel.folder)
        yield kernel


@pytest.fixture
def k(shared):
    """A kernel without a GPU and without variables, whose worker has a GPU."""
    shared.ok("%reset -f", "import torch, standin")
    return shared


def test_a_model_is_still_on_its_device_in_the_next_job(k):
    k.ok(RUN + "device = 'gpu'\nmodel = torch.nn.Linear(4, 2).to(device)")
    assert k.ok("model.weight.device.type") == "'cpu'"
    assert k.ok(RUN + "model(torch.ones(4).to(device)).device.type") == "'gpu'"


def test_a_cell_that_moves_and_trains_a_model_can_run_twice(k):
    k.ok("model = torch.nn.Linear(4, 2)\nopt = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)")
    cell = (
        RUN + "model.to('gpu')\nopt.zero_grad()\nmodel(torch.ones(4).to('gpu')).sum().backward()\nopt.step()"
    )
    k.ok(cell, cell)
    assert k.ok("round(opt.state[model.bias]['momentum_buffer'][0].item(), 2)") == "1.9"


def test_a_plain_cell_changes_the_tensors_of_the_next_job(k):
    k.ok(RUN + "model = torch.nn.Linear(1, 1).to('gpu')\nviews = list(model.state_dict().values())")
    k.ok("views[0].fill_(2.0);")
    assert k.ok(RUN + "views[1].fill_(3.0)\nmodel(torch.ones(1).to('gpu')).item()") == "5.0"
    assert k.ok("model.bias.item()") == "3.0"


def test_the_gpus_random_numbers_follow_the_notebooks_seed(k):
    draw = RUN + "torch.rand(1, device='gpu').item()"
    first = k.ok("torch.manual_seed(0);", draw)
    assert k.ok(draw) != first
    assert k.ok("torch.manual_seed(0);", draw) == first


@pytest.mark.parametrize(
    "cell",
    [
        "where = torch.device('gpu' if torch.accelerator.is_available() else 'cpu')",
        "def pick():\n    return 'gpu' if torch.gpu.is_available() else 'cpu'\nwhere = pick()",
        "found = torch.gpu.is_available()\nwhere = 'gpu' if found else 'cpu'",
    ],
)
def test_a_device_chosen_in_the_notebook_is_named_before_the_cell_starts(k, cell):
    k.ok(cell)
    text = k.run(RUN + "print('started', torch.ones(4).to(where), file=__import__('sys').stderr)").text
    warning = text[text.index("`where`") : text.index("started tensor")]
    assert "cpu" in warning and "To choose the device" in warning


def test_other_variables_cause_no_warning(k):
    k.ok("kind = 'cpu'", RUN + "device = torch.device('cpu')")
    seen = k.run(RUN + "kind, device.type")
    assert seen.value == "('cpu', 'cpu')"
    assert "To choose the device" not in seen.text


def test_tensors_still_share_their_memory_if_the_notebook_has_the_gpu_too(k):
    k.ok("import os\nos.environ['STANDIN_EVERYWHERE'] = '1'")
    try:
        k.ok(
            "ema = torch.nn.Linear(1, 1, bias=False).to('gpu')\naveraged = list(ema.state_dict().values())",
            RUN + "for tensor in averaged:\n    tensor.fill_(3.0)\nseen = ema.weight.item()",
        )
        assert k.ok("seen, ema.weight.item(), ema.weight.device.type") == "(3.0, 3.0, 'gpu')"
    finally:
        k.ok("%reset -f", "del __import__('os').environ['STANDIN_EVERYWHERE']")


def test_cuda_is_remembered_and_not_left_idle(k):
    k.ok("device = 'cuda' if torch.cuda.is_available() else 'cpu'")
    k.ok(RUN + "__import__('standin_cuda')\ntorch.cuda.is_available = lambda: True")
    k.ok(RUN + "model = torch.nn.Linear(2, 1).to('cuda')")
    seen = k.run(RUN + "device, model.weight.device.type")
    assert seen.value == "('cpu', 'cuda')"
    assert "`device`" in seen.text and "(cuda)" in seen.text


def test_a_job_can_resize_a_tensor_that_an_earlier_job_made(k):
    k.ok(RUN + "x = torch.ones(1_000_000)", RUN + "x.resize_(2_000_000).fill_(2);")
    assert k.ok("x.sum().item()") == k.ok(RUN + "x.sum().item()") == "4000000.0"


def test_a_subclass_of_parameter_keeps_its_class_in_a_job(k):
    k.ok("class NoDecay(torch.nn.Parameter): pass", "model = torch.nn.Linear(2, 2)")
    k.ok("model.bias = NoDecay(torch.ones(2))")
    assert k.ok(RUN + "[isinstance(p, NoDecay) for p in model.parameters()]") == "[False, True]"
