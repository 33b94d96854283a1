"""A call and its globals are one parcel, and random numbers follow one rule."""

import contextlib
import random

import pytest
from support.submitting import Submitter

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=["thread", "api"])
def nb(request, tmp_path_factory):
    root = tmp_path_factory.mktemp("parcels")
    with contextlib.closing(Submitter(root, request.param, one_folder=True)) as submitter:
        yield submitter


GENERATORS = {
    "python": ("import random\nrandom.seed(1)", "random.random()"),
    "imported by name": ("from random import random, seed\nseed(1)", "random()"),
    "python object": ("import random\nrng = random.Random(1)", "rng.random()"),
    "numpy": ("import numpy\nnumpy.random.seed(1)", "float(numpy.random.normal())"),
    "numpy object": ("import numpy\nrng = numpy.random.default_rng(1)", "float(rng.random())"),
    "numpy spawn": ("import numpy\nrng = numpy.random.default_rng(1)", "float(rng.spawn(1)[0].random())"),
    "legacy object": ("import numpy\nrng = numpy.random.RandomState(1)", "float(rng.normal())"),
    "torch": ("import torch\ntorch.manual_seed(1)", "torch.rand(1).item()"),
    "torch object": (
        "import torch\nrng = torch.Generator().manual_seed(1)",
        "torch.rand(1, generator=rng).item()",
    ),
}


@pytest.mark.parametrize("name", GENERATORS)
def test_the_first_job_is_the_plain_call_and_the_others_differ_reproducibly(nb, name):
    seed, draw = GENERATORS[name]
    nb.enter({}, seed, f"def draw():\n    return {draw}")
    plain = nb.kernel.value("draw()")
    rounds = []
    for _ in range(2):
        nb.ok(seed)
        rounds.append([*nb.call("[draw() for _ in range(3)]"), nb.call("draw()"), nb.kernel.value("draw()")])
    assert rounds[0] == rounds[1]
    assert rounds[0][0] == plain
    assert len(set(rounds[0])) == 5


def test_a_generator_of_one_call_keeps_its_state(nb):
    nb.enter({}, "import random\ndef draw(rng):\n    return rng.random()")
    found = nb.call("[draw(rng) for rng in map(random.Random, range(3))]")
    assert found == [random.Random(seed).random() for seed in range(3)]


def test_the_jobs_of_a_schedule_differ(nb):
    nb.enter({}, "import random\nrng = random.Random(1)\ndef draw():\n    return rng.random()")
    nb.ok("q.schedule(thunk(draw), '0 3 1 1 *', name='draws')")
    found = nb.kernel.literal("[q.result(q.run_schedule('draws'), timeout=60) for _ in range(3)]")
    assert len(set(found)) == 3


@pytest.mark.parametrize("nb", ["thread"], indirect=True)
class TestTheMagic:
    def test_a_dry_run_leaves_the_generators_alone(self, nb):
        nb.enter({}, "import random\nrandom.seed(1)\ndef draw():\n    return random.random()")
        nb.ok("%%lakeshore submit q --dry-run\ndraw()")
        assert nb.kernel.value("draw()") == random.Random(1).random()

    def test_the_order_of_a_set_is_refused(self, nb):
        nb.enter({}, "labels = {f'class {n}' for n in range(30)}")
        nb.ok("to_id = {label: i for i, label in enumerate(labels)}")
        nb.ok("def decode(ids):\n    return [list(labels)[i] for i in ids]")
        seen = nb.kernel.run("%%lakeshore submit q\ndecode([0])")
        assert seen.status == "error"
        assert "sorted" in seen.text

    def test_load_gives_what_a_call_has_changed(self, nb):
        cell = """
class Trainer:
    def __init__(self, model):
        self.model = model
    def fit(self, data):
        global best
        self.model['weight'] = best = sum(data)
model, data, best = {'weight': 0}, [1, 2], None
trainer = Trainer(model)
def train(trainer):
    trainer.fit(data)
"""
        nb.enter({}, cell, "kept = data")
        nb.call("train(trainer)")
        assert nb.kernel.literal("model, best") == ({"weight": 0}, None)
        nb.ok("%lakeshore load job")
        found = nb.kernel.literal(
            "model, best, trainer.model is model, type(trainer) is Trainer, data is kept"
        )
        assert found == ({"weight": 3}, 3, True, True, True)

    def test_a_job_loads_only_its_own_arguments(self, nb):
        cell = """
class Noted:
    def __init__(self, n):
        self.n = n
    def __setstate__(self, state):
        vars(self).update(state)
        vars(sys).setdefault('loaded', []).append(self.n)
def loaded(noted):
    return sys.loaded
"""
        nb.enter({}, cell)
        assert nb.call("[loaded(Noted(n)) for n in range(3)]") == [[0], [1], [2]]


# These come last, because each later job would repeat their slow imports.
LIKE_PLAIN = {  # the last line is the call
    "an argument is a global": """
import numpy
w = numpy.zeros(3)
params = {'w': w}
def fit(p):
    p['w'] += 1
    return float(w.sum())
fit(params)""",
    "a list is a global": "rows = []\ndef add(to):\n    to.append(1)\n    return len(rows)\nadd(rows)",
    "views share memory": """
import numpy
state = numpy.array([[0.0, 1.0], [0.0, 2.0]])
position, speed = state[:, 0], state[:, 1]
def advance():
    position[:] += speed
    return state[:, 0].tolist()
advance()""",
    "arguments are views": """
import numpy
flat = numpy.zeros(4)
half = flat[:2]
def add(part, whole):
    part += 1
    return float(whole.sum())
add(half, flat)""",
    "a hook masks a gradient": """
import torch
weight = torch.nn.Parameter(torch.zeros(2))
weight.register_hook(lambda gradient: gradient * torch.tensor([1.0, 0.0]))
def train():
    weight.sum().backward()
    return weight.grad.tolist()
train()""",
    "an optimizer has an attribute": """
import torch
class Clipped(torch.optim.SGD):
    limit = 0
opt = Clipped(torch.nn.Linear(1, 1).parameters())
opt.limit = 1
def limit():
    return opt.limit
limit()""",
    "a module has subclasses": "from scores import names\nnames()",
    "a module has drawn a split": """
from lab import split
trained_on = set(range(1000)) - set(split.TEST)
def leaked():
    return len(trained_on & set(split.TEST))
leaked()""",
    "a query names a global": """
import pandas
limit = 1
def count():
    return len(pandas.DataFrame({'x': [1, 2, 3]}).query('x > @limit'))
count()""",
}
FILES = {
    "scores.py": "class Score: pass\nclass Recall(Score): pass\n"
    "def names(): return [each.__name__ for each in Score.__subclasses__()]",
    "lab/split.py": "import random\nTEST = random.sample(range(1000), 200)\n",
}


@pytest.mark.parametrize("name", LIKE_PLAIN)
def test_a_job_gives_the_result_of_the_plain_call(nb, name):
    cell, _, call = LIKE_PLAIN[name].rpartition("\n")
    nb.enter(FILES, cell)
    assert nb.call(call) == nb.kernel.value(call)


def test_a_job_cannot_decode_labels_by_another_order_of_their_set(nb):
    labels = "labels = {f'class {n}' for n in range(30)}\nids = {each: i for i, each in enumerate(labels)}"
    nb.enter({}, labels, "def decode(id):\n    return list(labels)[id]")
    assert "the order of `labels`" in nb.kernel.run("%%lakeshore submit q\ndecode(ids['class 0'])").text


def test_a_queued_job_ignores_a_later_edit_of_a_submodule(nb):
    cell = "import lab.texts\ndef embed(texts):\n    return [lab.texts.clean(text) for text in texts]"
    nb.enter({"lab/texts.py": "def clean(text):\n    return text\n"}, cell)
    with nb.busy():
        nb.submit("embed(['A'])")
        nb.write({"lab/texts.py": "def clean(text):\n    return text.lower()\n"})
        nb.ok("importlib.reload(lab.texts)")
    assert nb.result() == ["A"]
