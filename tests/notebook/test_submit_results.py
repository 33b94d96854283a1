"""The result of a submitted call is whole, and means what it meant in its job."""

import contextlib
import importlib.util

import pytest
from support.submitting import Submitter

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def notebook(tmp_path_factory):
    with contextlib.closing(Submitter(tmp_path_factory.mktemp("results"), "thread")) as started:
        yield started


def fetch(notebook, name):
    notebook.ok(f"{name} = %lakeshore result {name}_job --timeout 60")


NET = """
import dataclasses, enum, functools, threading, typing
registry = {}
AnyNet = typing.TypeVar("AnyNet", bound="Net")
class Mode(enum.Enum):
    EXACT = 1
@dataclasses.dataclass
class Layer:
    weight: int
    notes: list = dataclasses.field(default_factory=list)
@functools.cache
def scale(x):
    return x * 1
class Base:
    def __init_subclass__(cls):
        registry[cls.__name__] = cls
    @property
    def bias(self):
        return 0
class Net(Base):
    sizes = [1]
    def __init__(self):
        self.layer, self.mode = Layer(3), Mode.EXACT
    def predict(self: AnyNet, x, shift=0):
        assert self.mode is Mode.EXACT and isinstance(self.layer, Layer)
        return self.layer.weight * scale(x) * self.sizes[0] + self.bias + shift
def train():
    return Net()
"""
EDITS = {
    "method": ("weight * scale", "weight + scale"),
    "base": ("return 0", "return 1"),
    "helper": ("x * 1", "x * 2"),
    "attribute": ("[1]", "[2]"),
    "default": ("shift=0", "shift=1"),
    "nothing": ("class Mode", "# a comment\nclass Mode"),
}


@pytest.mark.parametrize("home", ["notebook", "module", "lab.module"])
def test_a_result_has_the_present_class_only_if_its_code_is_the_same(notebook, home):
    def define(source):
        if home == "notebook":
            return notebook.ok(source)
        source = source.replace("return x *", "with lock:\n        return x *") + "lock = threading.Lock()"
        notebook.write({home.replace(".", "/") + ".py": source})
        return notebook.ok(
            f"importlib.invalidate_caches()\nimport {home}\nimportlib.reload({home})",
            f"from {home} import Layer, Net, registry, train",
        )

    notebook.enter({}, "sys.dont_write_bytecode = True")
    define(NET)
    notebook.submit("train()", "old_job")
    for edit, (before, after) in EDITS.items():
        define(NET.replace(before, after))
        fetch(notebook, "old")
        found = notebook.kernel.value(
            "(old.predict(10), type(old) is Net, old.layer == Layer(3), registry['Net'] is Net)"
        )
        assert found == (30, edit == "nothing", True, True), edit


def test_a_baseline_keeps_its_code_in_a_later_job(notebook):
    notebook.enter({}, NET)
    notebook.submit("train()", "old_job")
    notebook.ok(NET.replace(*EDITS["method"]), "from lakeshore import result_of")
    notebook.ok("def compare(net):\n    return net.predict(10), Net().predict(10)")
    fetch(notebook, "old")
    assert notebook.call("compare(old)") == notebook.call("compare(result_of(old_job))") == (30, 13)


def test_a_model_with_an_open_log_is_returned(notebook):
    notebook.enter(
        {},
        "class Agent:\n    def __init__(self):\n        self.log, self.weight = open('episodes.csv', 'w'), 3",
    )
    notebook.submit("Agent()")
    seen = notebook.kernel.run("agent = %lakeshore result job --timeout 60")
    assert "`value.log`" in seen.text and "`value.log`" in notebook.log()
    assert notebook.kernel.value("(agent.weight, type(agent) is Agent)") == (3, True)


KERNEL = """
import torch, triton, triton.language as tl
FACTOR = tl.constexpr(2)
@triton.jit
def times(x):
    return x * FACTOR
@triton.autotune([triton.Config({"BLOCK": 4})], key=["n"])
@triton.jit(do_not_specialize=["n"])
def double(pointer, n, BLOCK: tl.constexpr):
    at = tl.arange(0, BLOCK)
    tl.store(pointer + at, times(tl.load(pointer + at, mask=at < n)), mask=at < n)
def doubled():
    x = torch.arange(3.0)
    double[(1,)](x, 3)
    return x.tolist()
def described():
    return double.fn.src, double.fn.do_not_specialize, bool(double.fn.cache_key)
"""


@pytest.mark.skipif(importlib.util.find_spec("triton") is None, reason="Triton is not installed")
@pytest.mark.parametrize(("interprets", "call"), [("1", "doubled()"), ("0", "described()")])
def test_a_triton_kernel_of_a_cell_works_in_jobs(tmp_path, interprets, call):
    with contextlib.closing(Submitter(tmp_path, "automatic", TRITON_INTERPRET=interprets)) as notebook:
        notebook.enter({}, KERNEL, f"%%lakeshore run\nof_cell = {call}")
        of_cell = notebook.kernel.value("of_cell")
        assert of_cell == notebook.kernel.value(call)
        assert notebook.call(call) == of_cell
