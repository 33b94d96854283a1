"""A resumed cell has the state that its skipped statements left outside of its variables."""

import shutil

import pytest
from support.cells import RUN
from support.projects import project
from support.resuming import ALWAYS, CRASH, RETRIED, same_as_plain, times_run
from support.standins import STANDINS


@pytest.fixture
def notebook(tmp_path):
    with project(tmp_path) as start:
        yield start(**ALWAYS)


OWN_MODULE = """
import random
rng = random.Random(1)
mode = "slow"
class Counter:
    n = 0
    @staticmethod
    def log(rows=[]):
        rows.append(1)
        return len(rows)
SPLITS = ([], "test")
def make_total():
    total = 0
    def add():
        nonlocal total
        total += 1
        return total
    return add
add = make_total()
def tick(seen=[]):
    global mode
    mode += "!"
    Counter.n += 1
    seen.append(rng.random())
    tick.calls = getattr(tick, "calls", 0) + 1
    SPLITS[0].append(add())
    return mode, Counter.n, sum(seen), tick.calls, Counter.log(), sum(SPLITS[0])
"""
PATCHES = """
reached("before")
import builtins, calendar, colorsys, fractions, functools, own, textwrap
import matplotlib.pyplot as plt
from mimetypes import suffix_map
original = textwrap.dedent
@functools.wraps(original)
def dedent(text):
    return original(text) + "."
textwrap.dedent = dedent
def extend(kind):
    kind.twice = property(lambda self: 2 * self)
    setattr(kind, "unit", "m")
extend(fractions.Fraction)
colorsys.ONE_THIRD = 0.25
colorsys.__all__.append('extra')
suffix_map[".a"] = ".b"
plain_ascii = ascii
builtins.ascii = lambda value: plain_ascii(value) + "?"
os.environ["SERVICE_TOKEN"] = "abc"
signal.signal(signal.SIGUSR1, lambda *_: seen.append("signal"))
calendar.setfirstweekday(3)
plt.figure(7)
plt.figure(3)
words = set("the order of these words depends on the seed of the hashes".split())
order = list(words)
first_hash = hash('word')
seen = []
for step in range(4):
    plt.plot([step])
    suffix_map[".a"] += "c"
    signal.raise_signal(signal.SIGUSR1)
    half = fractions.Fraction(1, 2)
    seen += [own.tick(), textwrap.dedent(" x"), dedent(" y"), half.twice, half.unit, ascii(1)]
    seen += [colorsys.ONE_THIRD, colorsys.__all__[-1], calendar.firstweekday()]
    seen += [sys.modules["mimetypes"].suffix_map[".a"], os.environ["SERVICE_TOKEN"]]
    seen += [plt.get_fignums(), len(plt.gca().lines), hash('word') == first_hash]
    reached(step, 2)
builtins.ascii = plain_ascii
textwrap.dedent = original
del os.environ["SERVICE_TOKEN"], original, dedent
"""


def test_the_package_of_an_earlier_cell_does_not_prevent_resuming(notebook):
    (notebook.folder / "first/earlier").mkdir(parents=True)
    (notebook.folder / "first/earlier/__init__.py").write_text("N = 3")
    (notebook.folder / "first/earlier/own.py").write_text(OWN_MODULE)
    notebook.ok("%cd first", "from earlier import own", RUN + "own.tick()", "%cd ..")
    cell = "for step in range(4):\n    seen.append(step)\n    reached(step, 2)"
    seen = same_as_plain(notebook, "seen = []", cell, "seen")
    assert times_run(notebook, 0) == 1, seen.text


@pytest.mark.long
def test_a_kept_module_keeps_its_data_if_the_cell_finds_it_again(notebook):
    (notebook.folder / "lib").mkdir()
    (notebook.folder / "lib/counting.py").write_text("steps = []")
    find = "import sys\nsys.path.append('lib')\n"
    steps = "__import__('COUNTING'.lower()).steps"
    notebook.ok(f"{RUN}{find}{steps}\nsys.path.pop()")
    loop = f"for step in range(4):\n    {steps}.append(step)\n    reached(step, 2)"
    assert notebook.literal(CRASH, f"{RETRIED}{find}{loop}\nlist({steps})") == [0, 1, 2, 3]
    assert times_run(notebook, 2) == 2


def test_a_set_that_is_hashed_by_address_is_named(notebook):
    sets = "class Node: pass\nnodes, words = {Node() for _ in range(9)}, set('abcdef')\n"
    seen = same_as_plain(notebook, "pass", f"{sets}for step in range(4):\n    reached(step, 2)", "len(nodes)")
    assert "the sets in `nodes` may have another order" in seen.text


def test_patches_own_modules_and_figures_and_set_up_calls_are_restored(notebook):
    (notebook.folder / "own.py").write_text(OWN_MODULE)
    seen = same_as_plain(notebook, "sys.modules.pop('own', None)", PATCHES, "seen")
    assert [times_run(notebook, step) for step in ("before", 1, 2)] == [1, 1, 2], seen.text
    assert "calendar.setfirstweekday" not in seen.text
    assert "another order" not in seen.text


MODEL = """
import torch, standin
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(2, 4), torch.nn.Dropout(), torch.nn.Linear(4, 1)).to("gpu")
optimizer = torch.optim.Adam(model.parameters())
weights = list(model.state_dict().values())
total = torch.zeros((), device="gpu")
"""
TRAINING = """
reached("before")
torch.set_num_threads(1)
torch.backends.cuda.matmul.allow_tf32 = True
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2)
scaler = torch.amp.GradScaler("cpu", growth_interval=2)
generator = torch.Generator().manual_seed(1)
model[0].weight.register_hook(lambda gradient: gradient * 2)
handle = torch.nn.modules.module.register_module_forward_hook(lambda module, given, output: output + 1)
for step in range(6):
    loss = model(torch.rand(3, 2, generator=generator).to("gpu")).pow(2).mean()
    loss.backward()
    scaler.scale(torch.ones(()))
    total += loss
    reached(step, 3)
    if step % 2:
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
    if step == 4:
        handle.remove()
settings = torch.get_num_threads(), torch.backends.cuda.matmul.allow_tf32, scaler.get_scale()
"""


@pytest.mark.long
def test_training_on_a_device_continues_with_its_gradients_hooks_and_stale_graphs(tmp_path):
    pytest.importorskip("torch")
    with project(tmp_path) as start:
        notebook = start(**ALWAYS, STANDIN_EVERYWHERE="1")
        shutil.copy(STANDINS / "standin.py", notebook.folder)
        result = "[each.tolist() for each in weights], total.item(), settings"
        seen = same_as_plain(notebook, MODEL, TRAINING, result)
        assert [times_run(notebook, step) for step in ("before", 2, 3)] == [1, 1, 2], seen.text
        assert "did not call" not in seen.text
