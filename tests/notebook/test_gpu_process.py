"""The memory of a worker's GPU, and what remains when it fails. The GPU is a stand-in."""

import importlib.util
import shutil

import pytest
from support.far_plane import FAR, FarPlane
from support.projects import project
from support.standins import STANDINS
from support.waiting import wait_until

pytestmark = pytest.mark.skipif(importlib.util.find_spec("torch") is None, reason="PyTorch is not installed")

MODEL = "model = nets.Net(10_000, 250)"
ON_GPU = f"{MODEL}.to('gpu')"
BREAK = "model(torch.tensor([10_000]).to('gpu'))"
NETS = """
import pathlib, torch
class Net(torch.nn.Embedding):
    pass
def count():
    return sum(storage.nbytes() == 10_000_000 for storage in torch.gpu.storages)
def report_to(path):
    torch.gpu.empty_cache = lambda: pathlib.Path(path, f'{count()} models').touch()
"""
WAYS = {
    "held": [FAR + ON_GPU],
    "fetched": [FAR + ON_GPU, "model.weight.shape"],
    "mirrored": [FAR + ON_GPU, "model.weight.shape", FAR + "model.weight.shape"],
    "moved": [MODEL, FAR + "model.to('gpu')\nmodel.weight.data += 1"],
}


@pytest.fixture(scope="module")
def start(tmp_path_factory):
    with project(tmp_path_factory.mktemp("gpu")) as start:

        def with_gpu(**env):
            kernel = start(STANDIN_EVERYWHERE="1", LAKESHORE_LARGE_VARIABLE="1M", **env)
            shutil.copy(STANDINS / "standin.py", kernel.folder)
            (kernel.folder / "nets.py").write_text(NETS)
            return kernel

        yield with_gpu


@pytest.fixture(scope="module")
def shared(start):
    return start()


@pytest.fixture
def k(shared):
    shared.ok("%reset -f", "import gc, os, torch, standin, nets", "gc.collect();")
    return shared


def test_only_a_plain_cell_that_uses_a_model_loads_it(k):
    assert k.ok(FAR + ON_GPU, "print('done')", "nets.count()") == "0"
    assert k.ok("model.weight.device.type, nets.count()") == "('gpu', 1)"
    assert k.ok("del model\ngc.collect()\nnets.count()") == "0"


def check_deletion(k, way, folder):
    k.ok("numbers = [1, 2]", FAR + f"live = (n for n in numbers)\nnets.report_to({str(folder)!r})")
    k.ok(FAR + "other = nets.Net(2000, 250).to('gpu')", *WAYS[way], "other.weight.shape")
    (folder / "0 models").unlink(missing_ok=True)
    k.ok("del model")
    wait_until((folder / "0 models").exists)
    assert k.ok(FAR + "next(live), other.weight.device.type") == "(1, 'gpu')"


@pytest.mark.variants("held")
@pytest.mark.parametrize("way", WAYS)
def test_a_plain_cell_frees_the_workers_model_and_nothing_else(k, way, tmp_path):
    check_deletion(k, way, tmp_path)


@pytest.mark.variants("fetched")
@pytest.mark.parametrize("way", WAYS)
def test_a_job_frees_the_model_that_it_replaces(k, way):
    assert k.ok(*WAYS[way], FAR + f"{ON_GPU}\nnets.count()") == "1"


@pytest.mark.variants("mirrored")
@pytest.mark.parametrize("way", WAYS)
def test_a_model_survives_a_job_that_fails_to_replace_it(k, way):
    total = FAR + "model.weight.sum().item(), model.weight.device.type"
    before = k.ok(*WAYS[way], total)
    assert k.run(FAR + "model = 1 / 0").error == "ZeroDivisionError"
    assert k.ok(total) == before


@pytest.mark.variants("raised")
@pytest.mark.parametrize(
    ("ending", "error"),
    [
        (f"step = 2\n{BREAK}", "AcceleratorError"),
        (f"try:\n    {BREAK}\nexcept RuntimeError:\n    pass", None),
        ("step = 2\ntorch.gpu.is_broken = True", "RuntimeError"),
    ],
    ids=["raised", "caught", "not reported yet"],
)
def test_the_job_after_a_device_side_assert_gets_the_last_good_variables(k, ending, error):
    k.ok(FAR + f"{ON_GPU}\nmodel.weight.data.fill_(2.0)\nsmall = torch.ones(1).to('gpu')\nstep = 1")
    seen = k.run(FAR + f"model.weight.data += small.add_(1)\n{ending}")
    assert seen.error == error
    assert "device-side assert" in seen.text
    assert k.ok(FAR + "model.weight.mean().item(), small.item(), step") == "(2.0, 1.0, 1)"


@pytest.mark.long
def test_the_last_good_snapshot_survives_a_device_side_assert(k):
    cell = """
for step in range(4):
    if step < 2:
        model.weight.data += 1
    torch.gpu.is_broken = step >= 2
"""
    k.ok(FAR + f"{ON_GPU}\nmodel.weight.data.fill_(0.0);", "%env LAKESHORE_SNAPSHOT_EVERY=0")
    seen = k.run(FAR + cell)
    k.ok("del os.environ['LAKESHORE_SNAPSHOT_EVERY']")
    assert seen.error
    assert k.ok("model.weight.mean().item(), step <= 2") == "(2.0, True)"


@pytest.mark.long
def test_a_deletion_reaches_the_worker_of_a_control_plane(start, tmp_path):
    far = FarPlane(tmp_path)
    try:
        k = start(LAKESHORE_URL=far.url)
        k.ok("import torch, standin, nets")
        check_deletion(k, "held", tmp_path)
    finally:
        far.close()
