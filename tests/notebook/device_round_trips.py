"""Round trips of tensors between machines. `test_devices.py` runs these in a process of their own.

Each job starts from the pickles alone, like a new process on a worker.
"""

import contextlib
import copy
import os
import weakref
from unittest import mock

import pytest
import torch
from support.standins import standin, standin_cuda  # noqa: F401
from torch.testing._internal.two_tensor import TwoTensor

from lakeshore.cells import generators
from lakeshore.cells.ending import apply, pack_changes, variables_in
from lakeshore.cells.parcel import Packer, Parcel, unpack
from lakeshore.cells.pickling.changes import Watch
from lakeshore.cells.pickling.picklers import digest_of
from lakeshore.cells.pickling.table import Table, without_collections
from lakeshore.cells.settings import process_settings
from lakeshore.integrations.torch.devices import cpu_copies, idle_gpu, records, reducers
from lakeshore.integrations.torch.tensors import make_tensor, reduce_tensor

CPU = {"STANDIN_KERNEL_ONLY": "1"}
GPU = {}
CUDA = {**CPU, "STANDIN_CUDA": "1"}
MODEL = "model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Linear(4, 4))\n"
OPTIMIZER = "opt = torch.optim.Adam(model.parameters())\n"
TRAIN = "model(torch.ones(2, 4).to(model[0].weight.device)).sum().backward()\nopt.step()\n"
TYPES = "{t.device.type for t in model.state_dict().values()}"
STATE = "{(key, t.device.type) for state in opt.state.values() for key, t in state.items()}"


def machine(kind):
    return mock.patch.dict(os.environ, kind)


def carried(parcel):
    return Parcel(parcel.records, list(map(bytearray, parcel.parts)))


def evaluate(code, namespace):
    *statements, last = code.strip().split("\n")
    exec("\n".join(statements), namespace)
    try:
        expression = compile(last, "cell", "eval")
    except SyntaxError:
        return exec(last, namespace)
    return eval(expression, namespace)


class RoundTrips:
    """Jobs get all variables but those whose names end in an underscore. A cell returns its last value."""

    def __init__(self, laptop, host):
        self.laptop = laptop
        self.host = host
        self.names = {"__name__": "__main__", "torch": torch, "nn": torch.nn, "copy": copy}

    def plain(self, code):
        with machine(self.laptop):
            return evaluate(code, self.names)

    def run(self, code):
        here = Table(self.names)
        there = Table({"__name__": "__main__"})
        with machine(self.laptop), without_collections():
            packer = Packer(here)
            for name, value in variables_in(self.names).items():
                if not name.endswith("_"):
                    packer.add(name, value)
            self.sent = packer.pack()
        assert not packer.refused
        with machine(self.host):
            with without_collections():
                for name, value, error in unpack(carried(self.sent), there):
                    if error is not None:
                        raise error
                    there.namespace[name] = value
                before = variables_in(there.namespace)
                watch = Watch(there)
            value = evaluate(code, there.namespace)
            with without_collections():
                self.ending, self.returned = pack_changes(there, before, watch.changes(), {})
        with machine(self.laptop), without_collections():
            applied = apply(self.ending, carried(self.returned), here, self.names)
        assert (applied.missing, applied.stale) == ({}, [])
        return value


def state_on(device):
    return {("step", "cpu"), ("exp_avg", device), ("exp_avg_sq", device)}


@pytest.fixture
def far():
    """A laptop without a GPU, and a host with one."""
    return RoundTrips(CPU, GPU)


@pytest.fixture
def one():
    """One machine with a GPU."""
    return RoundTrips(GPU, GPU)


def test_a_subclass_of_parameter_returns_to_the_gpu(far):
    far.plain(MODEL + "class P(nn.Parameter): pass\nmodel[0].bias = bias_ = P(torch.ones(4))\n" + OPTIMIZER)
    far.run("model.to('gpu')\nmodel[0].bias.scale = torch.ones(1).to('gpu')\n" + TRAIN)
    assert far.plain("type(bias_) is P, bias_ is model[0].bias, bias_.is_cpu") == (True, True, True)
    far.plain("bias_.data = torch.zeros(4)")
    seen = far.run(
        "b = model[0].bias\ntype(b) is P, {t.device.type for t in (b, b.grad, b.scale)}, b.tolist()"
    )
    assert seen == (True, {"gpu"}, [0] * 4)


def test_a_model_its_gradients_and_its_optimizer_return_to_the_gpu(far):
    far.plain(MODEL + OPTIMIZER + "first_ = model[0].weight")
    far.run("model.to('gpu')\n" + TRAIN)
    assert far.plain(f"{TYPES}, {STATE}, first_ is model[0].weight") == ({"cpu"}, state_on("cpu"), True)
    assert far.run(f"{TYPES}, {STATE}, model[0].weight.grad.device.type") == ({"gpu"}, state_on("gpu"), "gpu")
    assert far.ending["changed"] == []


@pytest.mark.parametrize(("laptop", "host"), [(CPU, GPU), (GPU, GPU), (GPU, CPU)])
def test_training_on_both_sides_gives_what_one_process_does(laptop, host):
    start = "torch.manual_seed(0)\n" + MODEL + "model.to('gpu')\n" + OPTIMIZER
    weights = "[t.tolist() for t in model.state_dict().values()]"
    notebook = RoundTrips(laptop, host)
    (notebook.plain if laptop is GPU else notebook.run)(start)
    for cell in (
        notebook.plain if laptop is CPU else notebook.run,
        notebook.run,
        notebook.plain,
        notebook.run,
    ):
        cell(TRAIN)
    assert notebook.plain(weights) == RoundTrips(GPU, GPU).plain(start + TRAIN * 4 + weights)
    assert (notebook.plain if laptop is GPU else notebook.run)(STATE) == state_on("gpu")


def test_each_side_keeps_its_own_kind_of_gpu():
    notebook = RoundTrips(GPU, CUDA)
    notebook.plain(MODEL + "model.to('gpu')")
    assert notebook.run(TYPES) == {"cpu"}
    notebook.run("model.to('cuda')")
    assert notebook.plain(TYPES) == {"gpu"}
    assert notebook.run(f"model[0].weight.data.fill_(2)\n{TYPES}") == {"cuda"}
    assert notebook.plain(f"{TYPES}, model[0].weight.sum().item()") == ({"gpu"}, 32)


def test_a_gpu_that_a_machine_lacks_is_replaced_by_its_first():
    tensor = make_tensor(
        torch.ones(2).numpy().view("u1"), torch.float32, (2,), (1,), "gpu:3", False, False, None
    )
    assert (str(tensor.device), reduce_tensor(tensor, bool)[1][4]) == ("gpu:0", "gpu:3")


def test_parts_of_a_model_keep_different_devices(far):
    far.plain(MODEL)
    far.run("model[2].to('gpu')")
    assert far.run("[layer.weight.device.type for layer in model]") == ["cpu", "cpu", "gpu"]


@pytest.mark.parametrize(
    "cell",
    [
        "model = copy.deepcopy(model)",
        "model.load_state_dict({key: t.clone() for key, t in model.state_dict().items()})",
        "model.double()",
        "model[0].weight.data = model[0].weight.data * 2",
        "model[2] = nn.Linear(4, 2)",
    ],
)
def test_the_device_survives_a_plain_cell(far, cell):
    far.run(MODEL + "model.to('gpu')")
    far.plain(cell)
    assert far.run(TYPES) == {"gpu"}


def test_a_move_to_the_cpu_lasts(one, far):
    one.plain(MODEL + "model.to('gpu')")
    one.run("model.cpu()")
    assert one.plain(TYPES) == one.run(TYPES) == {"cpu"}
    one.plain("model.to('gpu')")
    assert one.run(TYPES) == {"gpu"}
    far.run(MODEL)
    for cell in (far.run, far.plain):
        far.run("model.to('gpu')")
        cell("model.cpu()")
        assert far.run(TYPES) == {"cpu"}


def test_a_snapshot_on_the_cpu_does_not_follow_its_tensor(far):
    far.run("x = torch.zeros(2).to('gpu')")
    far.plain("snapshot = x.cpu()\narray_ = x.cpu().numpy()")
    assert far.run("x += 1\nsnapshot.device.type") == "cpu"
    assert far.plain("x.tolist(), snapshot.tolist(), array_.tolist()") == ([1, 1], [0, 0], [0, 0])
    assert far.plain("torch.func.grad(lambda y: y.cpu().sum())(x).tolist()") == [1, 1]


def test_an_array_never_shares_the_memory_of_a_tensor_that_belongs_on_a_gpu(far):
    far.run("x = torch.zeros(2).to('gpu')")
    far.plain("direct = x.numpy()\nforced = x.numpy(force=True)")
    with pytest.raises(ValueError, match="read-only"):
        far.plain("direct[0] = 1")
    far.run("x += 1\nforced += 2")
    assert far.plain("x.tolist(), direct.tolist(), forced.tolist()") == ([1, 1], [0, 0], [2, 2])


def test_memory_that_a_job_has_made_a_view_of_cannot_be_freed(one):
    one.plain("x = torch.zeros(4)")
    one.run("view = x[:2]")
    assert one.plain("x.untyped_storage().resizable()") is False


def test_sparse_and_wrapped_tensors_keep_the_records_of_their_parts(far):
    far.names["TwoTensor"] = TwoTensor
    far.run("x = torch.ones(2).to('gpu')\nboth = TwoTensor(x, x + 1)")
    assert far.plain("both.device.type, both.b.tolist()") == ("cpu", [2, 2])
    assert far.run("both.device.type, both.b.device.type") == ("gpu", "gpu")
    # The stand-in has no sparse tensors, so this one only passes through a machine without the device.
    far.run("indexes = torch.tensor([[0, 2]]).to('gpu')")
    far.plain("del both\nsparse = torch.sparse_coo_tensor(indexes, x, check_invariants=True)")
    far.host = CPU
    far.run("other = sparse.detach()")
    assert records.known(far.plain("other._values()")) == ("gpu:0",)


@pytest.mark.parametrize("laptop", [CPU, GPU])
def test_views_stay_views_and_their_storage_is_sent_once(laptop):
    notebook = RoundTrips(laptop, GPU)
    notebook.run(
        "replay = torch.zeros(100_000, 3).to('gpu')\nrewards = replay[:, 2]\nrows = list(replay[:50])"
    )
    assert notebook.returned.size < 1_300_000
    notebook.plain("last_ = replay[-1]\nreplay[0, 0] = 5")
    assert notebook.run("rewards += 1\ntail = replay[-1]\nrows[0].tolist()") == [5, 0, 1]
    assert notebook.sent.size < 1_300_000
    assert notebook.plain("tail[0] = 7\nlast_.tolist(), rows[1].tolist()") == ([7, 0, 1], [0, 0, 1])


@pytest.mark.parametrize("laptop", [CPU, GPU])
def test_a_move_returns_no_weights_and_ends_the_sharing_of_memory(laptop):
    notebook = RoundTrips(laptop, GPU)
    notebook.plain("model = nn.Linear(500, 500)\nold = model.weight.detach()\ncopied = old.clone()")
    notebook.run("model.to('gpu')")
    assert notebook.returned.size < 5000
    assert notebook.plain("model.weight.cpu().equal(copied)")
    notebook.run("model.weight.data.zero_()")
    assert notebook.plain("old.equal(copied), model.weight.sum().item()") == (True, 0)


def test_a_change_before_a_move_is_returned(far):
    far.plain("model = nn.Linear(4, 4)")
    far.run("model.weight.data.fill_(1)\nmodel.to('gpu')")
    assert far.plain("model.weight.sum().item()") == 16


def test_a_lazy_module_gets_its_weights_and_its_device(far):
    far.plain("model = nn.LazyLinear(2)\nweight_ = model.weight")
    weights = far.run("model(torch.ones(3))\nmodel.to('gpu').weight.tolist()")
    assert far.plain("model.weight is weight_, weight_.tolist()") == (True, weights)
    assert far.run(TYPES) == {"gpu"}


def test_an_unchanged_tensor_keeps_its_graph(one):
    one.plain("x = torch.ones(2).to('gpu').requires_grad_()\ny = (x * 3).sum()")
    assert one.run("y.item()") == 6
    assert one.plain("y.backward()\nx.grad.tolist()") == [3, 3]


@pytest.mark.parametrize(
    "change",
    ["x.neg_()", "x[:2].neg_()", "x[:2] = x[:2].flip(0)", "x.copy_(x.roll(1 << 21))", "x[-1] = 0"],
)
def test_the_checksum_notices(change):
    x = torch.rand(2**22 + 1).add(1).half().to("gpu")
    x[0] = 3
    before = cpu_copies.checksum(cpu_copies.bytes_of(x.untyped_storage()))
    assert before is not None
    assert before == cpu_copies.checksum(cpu_copies.bytes_of(x.clone().untyped_storage()))
    exec(change, {"x": x})
    assert before != cpu_copies.checksum(cpu_copies.bytes_of(x.untyped_storage()))


def test_an_unchanged_storage_is_checked_once_per_pass_and_not_copied_again():
    views = list(torch.ones(4, 100_000).to("gpu"))
    digest = digest_of(views, {})
    cpu_copies.of(views[0]).array[0] += 1  # a copy would undo this
    with (
        mock.patch.object(cpu_copies, "checksum", wraps=cpu_copies.checksum) as counted,
        without_collections(),
    ):
        assert digest_of(views, {}) != digest
    assert counted.call_count == 1


def test_anchors_keep_no_memory_of_a_device_alive():
    x = torch.ones(4).to("gpu")
    table = Table({})
    packer = Packer(table)
    packer.add("x", x)
    packer.pack()
    anchors = list(table.anchors())
    storage = weakref.ref(x.untyped_storage())
    x.data = x.cpu()
    assert (storage(), len(anchors)) == (None, 1)


class Image(torch.Tensor):
    pass


@pytest.mark.parametrize(
    ("value", "device"),
    [
        ("torch.empty(0, 3).to('gpu')", "x.device"),
        ("torch.ones(2, dtype=torch.bfloat16).to('gpu').expand(3, 2)", "x.device"),
        ("torch.ones(2, dtype=torch.cfloat).to('gpu').conj()", "x.device"),
        ("torch.ones(2).to('gpu').as_subclass(Image)", "x.device"),
        ("torch.ones(2).to('gpu').untyped_storage()", "x.device"),
        ("torch.ones(2).to('gpu')._typed_storage()", "x._untyped_storage.device"),
    ],
)
def test_other_kinds_of_tensor_return_to_their_device(far, value, device):
    far.names["Image"] = Image
    kind = far.run(f"x = {value}\ntype(x)")
    assert far.plain(f"type(x), {device}.type") == (kind, "cpu")
    assert far.run(f"type(x), {device}.type") == (kind, "gpu")


def test_a_generator_keeps_its_state_on_a_machine_without_its_device():
    state = (5, 8, torch.arange(16, dtype=torch.uint8))
    generator = reducers.make_generator("xpu:0", None)
    generator.__setstate__(state)
    notebook = RoundTrips(CPU, CPU)
    notebook.names["g"] = generator
    _, arguments, sent = reducers.reduce_generator(notebook.run("g"), None)
    assert (arguments, sent[:2], sent[2].tolist()) == (("xpu:0", None), (5, 8), list(range(16)))
    draw = "torch.rand(2, generator=g).tolist()"
    assert notebook.run(draw) != notebook.run(draw)
    assert reducers.reduce_generator(notebook.plain("g.manual_seed(5)"), None)[1] == ("xpu:0", 5)


def test_the_random_state_of_a_gpu_outlasts_a_machine_without_it():
    get, put, *_ = generators.GENERATORS["torch"]

    def draw_in_job():
        with machine(CPU):
            state = get(torch)
        torch.gpu.manual_seed_all(99)  # another process
        put(torch, state)
        number = torch.rand(1, device="gpu").item()
        state = get(torch)
        with machine(CPU):
            put(torch, state)
        return number

    torch.manual_seed(0)
    expected = [torch.rand(1, device="gpu").item() for _ in range(2)]
    for _ in range(2):
        torch.manual_seed(0)
        assert [draw_in_job(), draw_in_job()] == expected


def test_the_default_device_outlasts_a_machine_without_it():
    label = "PyTorch settings"
    original = process_settings.read()[label]
    with contextlib.ExitStack() as stack:
        stack.callback(process_settings.write, {label: original})
        with machine(CPU):
            assert process_settings.write({label: {**original, "device": "gpu:0"}}) == []
            assert torch.ones(1).device.type == "cpu"
            sent = process_settings.read()[label]
        process_settings.write({label: sent})
        assert torch.ones(1).device.type == "gpu"
        assert RoundTrips(GPU, GPU).run("x = torch.ones(1, requires_grad=True) * 2\nx.device.type") == "gpu"


@pytest.mark.parametrize(
    ("cell", "has_asked", "named"),
    [
        ("x = torch.device('cpu')", False, "x"),
        ("x = 'cpu'", True, "x"),
        ("x = 'cpu'", False, None),
        ("x = 'mps'", True, "x"),
        ("x = 'gpu:1'", True, "x"),
        ("x = 'gpu'", True, None),
        ("x = {'train': {'device': 'cpu'}}", False, "x['train']['device']"),
        ("x = {'kind': 'cpu'}", False, None),
        ("x = {'device': 'gpu', 'offload_device': 'cpu'}", True, None),
        ("class x: DEVICE = 'cpu'", False, "x.DEVICE"),
        ("x = type('Config', (), {'device': 'cpu', '__module__': '__main__'})()", False, "x.device"),
        ("def x(device='cpu'): pass", True, "x.__defaults__[0]"),
        ("x = nn.Linear(1, 1); x._device = torch.device('cpu')", True, None),
        ("use_cuda = False", True, "use_cuda"),
        ("use_cuda = False", False, None),
    ],
)
def test_a_wrong_device_is_named_on_a_worker_with_a_gpu(one, cell, has_asked, named):
    one.plain(cell)
    assigned = dict.fromkeys(one.names, has_asked)
    warnings = idle_gpu.warnings_for(one.names, assigned)
    assert [text.split("`")[1] for text in warnings] == [named] * bool(named)
    with machine(CPU):
        assert idle_gpu.warnings_for(one.names, assigned) == []
