"""The tensors of submitted calls keep their devices, views, gradients and hooks. The device is a stand-in."""

import contextlib
import importlib.util

import pytest
from support.debugger import debug
from support.standins import STANDINS
from support.submitting import Submitter

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(importlib.util.find_spec("torch") is None, reason="PyTorch is not installed"),
]


@contextlib.contextmanager
def with_standin(root, **env):
    with contextlib.closing(Submitter(root, "thread", one_folder=True, **env)) as notebook:
        files = {"standin.py": (STANDINS / "standin.py").read_text()}
        notebook.enter(files, "import torch, standin\nfrom lakeshore import result_of, run, wire")
        yield notebook


@pytest.fixture(scope="module")
def notebook(tmp_path_factory):
    with with_standin(tmp_path_factory.mktemp("tensors"), STANDIN_EVERYWHERE="1") as started:
        yield started


def fetched(notebook, call, expression, flags="-q"):
    notebook.submit(call, flags=flags)
    notebook.ok("out = %lakeshore result job --timeout 60")
    return notebook.kernel.value(f"({expression})")


def test_an_argument_keeps_its_device(notebook):
    notebook.ok("X = torch.ones(4, 3).to('gpu')\ndef where(x):\n    return x.device.type")
    assert notebook.call("where(X)") == "gpu"


def test_views_on_a_device_stay_views_of_one_storage(notebook):
    notebook.ok("""
flat = torch.zeros(2**18).to('gpu')
batches = flat.chunk(16)
def update():
    flat.add_(1)
    storages = {each.untyped_storage().data_ptr() for each in batches}
    return batches[1][:5].sum().item(), len(storages)
""")
    assert notebook.call("update()") == (5, 1)


def test_the_table_of_a_sweep_has_the_numbers_on_a_device(notebook):
    notebook.ok("def score(x):\n    return torch.tensor(x).to('gpu'), 1")
    assert fetched(notebook, "score(0.5)", "wire.unpack(q.plane.result(job)).numbers") == {
        "result[0]": 0.5,
        "result[1]": 1,
    }


def test_a_result_and_its_dependent_job_have_the_device(notebook):
    notebook.ok("def embed():\n    return torch.ones(4, 3).to('gpu')")
    assert fetched(notebook, "embed()", "out.device.type") == "gpu"
    notebook.ok("def where(x):\n    return x.device.type\nfirst = job")
    assert notebook.call("where(result_of(first))") == "gpu"


def test_a_checkpoint_keeps_its_device_and_its_views(notebook):
    notebook.ok("""
def descend():
    flat = torch.ones(4).to('gpu')
    flat, half = run.resume((flat, flat[:2]))
    run.checkpoint((flat, half))
    assert run.attempt == 2
    half.add_(1)
    return flat.device.type, flat.tolist()
""")
    assert fetched(notebook, "descend()", "out", "-q --retries 1") == ("gpu", [2, 2, 1, 1])


KEPT = {
    "view": ("[x, x[:2]]", "out[1].add_(1).sum().item(), out[0].tolist()", (4, [2, 2, 1])),
    "alias": ("{'a': x, 'b': x}", "out['a'] is out['b']", True),
    "array": ("x, x.numpy()", "out[0].add_(1).sum().item(), out[1].tolist()", (6, [2, 2, 2])),
    "gradient": ("x.requires_grad_().sum().backward() or x", "out.grad.tolist()", [1, 1, 1]),
    "hook": (
        "x.requires_grad_().register_hook(lambda gradient: gradient * 0) and x",
        "out.sum().backward() or out.grad.tolist()",
        [0, 0, 0],
    ),
}


@pytest.mark.parametrize("case", KEPT)
def test_a_result_keeps_what_the_wire_format_would_lose(notebook, case):
    returned, check, expected = KEPT[case]
    notebook.ok(f"def make():\n    x = torch.ones(3)\n    return {returned}")
    assert fetched(notebook, "make()", check) == expected


def test_a_plain_result_and_a_yielded_loss_need_no_pickle_and_no_device(notebook):
    notebook.ok(
        "def train():\n    yield {'loss': torch.tensor(0.5).to('gpu')}\n    return [torch.ones(2)]",
    )
    assert fetched(notebook, "train()", "wire.unpack(q.plane.result(job))[0].tolist()") == [1, 1]
    assert notebook.kernel.value("next(q.stream(job))['loss'].device.type") == "cpu"


def test_the_debugger_shows_a_small_tensor_of_a_device(notebook):
    notebook.ok("""
def train():
    labels, batch = torch.tensor([41, 42]).to('gpu'), torch.ones(10**6).to('gpu')
    layer = torch.nn.Linear(1, 1).to('gpu')
    raise ValueError
""")
    notebook.submit("train()")
    notebook.kernel.run("%lakeshore wait job")
    commands = "p labels", "p labels.sum() + 1", "p layer.weight.device", "p batch"
    shown = "".join(debug(notebook.kernel, *commands, cell="%lakeshore debug job"))
    for text in "tensor([41, 42], device='gpu:0')", "tensor(84)", "device(type='gpu'", "it is too large":
        assert text in shown


def test_a_model_from_a_gpu_loads_on_a_machine_without_one(tmp_path):
    with with_standin(tmp_path) as laptop:
        laptop.ok("def train():\n    return {'model': torch.nn.Linear(4, 2).to('gpu'), 'accuracy': 0.9}")
        assert fetched(laptop, "train()", "out['accuracy'], out['model'].weight.device.type") == (0.9, "cpu")
