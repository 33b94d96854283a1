"""Random notebooks give what a plain kernel gives, wherever their cells run and whenever a worker dies."""

import random
import shutil

import pytest
from support.far_plane import FAR, FarPlane
from support.long_form import LONG
from support.projects import project
from support.standins import STANDINS

NAMES = "abcdef"

TOOLS = '''
import collections, numpy as np
LARGE = 1500  # items; an array of this length exceeds LAKESHORE_LARGE_VARIABLE
class Box:
    def __init__(self, item): self.item = item
class Copying:
    """Its pickle has a list that the loaded object does not keep."""
    def __init__(self, item): self.items = [item]
    def __setstate__(self, state): self.items = list(state["items"])
def is_memory(x): return isinstance(x, np.ndarray)
def make(n, k): return np.arange(n, dtype=float) + k
def inside(x):
    if isinstance(x, (list, tuple, collections.deque)): return list(x)
    if isinstance(x, dict): return list(x.values())
    if isinstance(x, Box): return [x.item]
    if isinstance(x, Copying): return list(x.items)
    return []
def part(x, k):
    if is_memory(x): return x[k % 3:] if k % 2 and len(x) > 4 else x[:4]
    items = inside(x)
    return items[k % len(items)] if items else x
def put(x, y, k):
    if isinstance(x, (list, collections.deque)): x.append(y)
    elif isinstance(x, dict): x[k % 3] = y
    elif isinstance(x, Box): x.item = y
    elif isinstance(x, Copying): x.items.append(y)
def touch(x, k, depth=3):
    if is_memory(x): x[k % len(x):] += 1
    elif depth and inside(x) and k % 4: touch(part(x, k), k // 2, depth - 1)
    else: put(x, k, k)
def steps(x):
    for k in range(1000):
        touch(x, k)
        yield show(x)
def show(*values):
    """Describe values, with the objects that they share."""
    seen = {}
    def of(x):
        if isinstance(x, int): return x
        if isinstance(x, tuple): return [of(item) for item in x]
        if id(x) in seen: return f"#{seen[id(x)]}"
        seen[id(x)] = len(seen)
        if is_memory(x): return type(x).__name__, str(x.device), len(x), float(x[0]), float(x.sum())
        return type(x).__name__, [of(item) for item in inside(x)]
    return repr(of(values))
def first(): return a
a, b, c, d, e, f = make(LARGE, 0), [], {}, Box(0), make(8, 1), [1]
'''
WITH_TENSORS = """
import torch, standin
def is_memory(x): return isinstance(x, torch.Tensor)
def make(n, k): return (torch.arange(n, dtype=torch.float64) + k).to("gpu" if k % 2 else "cpu")
a, e = make(LARGE, 1), make(8, 1)
"""
STATEMENTS = [
    *["touch({x}, {k})"] * 5,
    *["{x} = make(LARGE, {k})"] * 2,
    *["put({x}, {y}, {k})"] * 2,
    *["{x} = part({y}, {k})"] * 2,
    *["print(show({x}))"] * 3,
    "{x} = make(8, {k})",
    "{x} = make(LARGE // 3, {k})",
    "{x} = {y}",
    "{x} = [{y}, {k}]",
    "{x} = {{0: {y}}}",
    "{x} = ({y}, [{k}])",
    "{x} = Box({y})",
    "{x} = Copying({y})",
    "{x} = collections.deque([{y}])",
    "put({x}, make(LARGE, {k}), {k})",
    "del {x}; {x} = [{k}]",
    "print(show({x}, {y}))",
    "print(show(first()))",
    "touch(first(), {k})",
    "touch(globals()['{x}'], {k})",
    "Box.count = {k}",
    "print(getattr(Box, 'count', 0))",
]


def _cell(rng):
    def statement():
        return rng.choice(STATEMENTS).format(x=rng.choice(NAMES), y=rng.choice(NAMES), k=rng.randrange(50))

    return "\n".join(statement() for _ in range(rng.randint(1, 3)))


def _printed(seen):
    return "".join(content["text"] for kind, content in seen.outputs if content.get("name") == "stdout")


@pytest.fixture(scope="module")
def far(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("STANDIN_EVERYWHERE", "1")
        plane = FarPlane(tmp_path_factory.mktemp("far"))
        yield plane
        plane.close()


@pytest.fixture(scope="module")
def kernels(far, tmp_path_factory):
    root = tmp_path_factory.mktemp("held")
    with project(root) as start:
        shutil.copy(STANDINS / "standin.py", root / "project")
        yield start(), start(LAKESHORE_URL=far.url, LAKESHORE_LARGE_VARIABLE="8K")


def _compare(kernels, far, seed, setup, n_cells):
    plain, ours = kernels
    rng = random.Random(seed)
    log = []
    for kernel in kernels:
        kernel.ok("%reset -f", setup)

    def run(code, magic, *, may_be_gone=False):
        log.append(magic + code)
        seen = ours.run(magic + code)
        if may_be_gone and seen.error == "VariableGone":
            return False
        expected = plain.run(code)
        story = (
            f"seed {seed}:\n" + "\n---\n".join(log) + f"\n=== got\n{seen.text}\n=== expected\n{expected.text}"
        )
        assert (seen.error, _printed(seen)) == (expected.error, _printed(expected)), story
        return True

    has_generator = was_killed = False
    share_of_jobs = rng.choice([0.5, 0.7, 0.9])
    for _ in range(n_cells):
        dice = rng.random()
        if dice < 0.03:
            log.append("KILL")
            far.kill_workers()
            was_killed = True
        elif dice < 0.08:
            run("{x} = Box({x}); g = steps({x}); next(g);".format(x=rng.choice(NAMES)), FAR)
            has_generator, was_killed = True, False
        elif dice < 0.2 and has_generator:
            has_generator = run("print(next(g))", FAR, may_be_gone=was_killed)
        else:
            run(_cell(rng), FAR if rng.random() < share_of_jobs else "")
    everything = f"print(show({', '.join(NAMES)}))"
    run(everything, FAR)
    run(everything, "")


def _seeds(count):
    if LONG:
        return [random.randrange(10**9) for _ in range(25 * count)]
    return range(count)


@pytest.mark.long
def test_arrays_and_containers(kernels, far):
    for seed in _seeds(2):
        _compare(kernels, far, seed, TOOLS, 40)


@pytest.mark.variants(first=1)
@pytest.mark.parametrize(
    "views",
    [
        "X = np.zeros(4000); part = X[:2000]",
        "X = np.zeros(4000); part = X[::2]",
        "X = np.zeros(4000); part = X[:2000]; X = X[1000:]",
        "X = np.zeros((2, 2000)); part = X.ravel()",
        "part = np.zeros(4000); X = part[:2000]",
        pytest.param("import torch; X = torch.zeros(8000); part = X[:4000]", marks=pytest.mark.long),
        pytest.param(
            "import torch; X = np.zeros(4000); part = torch.as_tensor(X[9:])", marks=pytest.mark.long
        ),
    ],
)
def test_a_job_sees_what_an_earlier_one_has_written_through_a_view(kernels, views):
    if "torch" in views:
        pytest.importorskip("torch")
    plain, ours = kernels
    for kernel in kernels:
        kernel.ok("%reset -f", "import numpy as np", views)
    sums = "print(float(X.sum()), float(part.sum()))"
    for cell in ("part += 1", "print(float(X.sum()))", "part += 2", "X += 4", "part += 8", sums):
        assert _printed(ours.run(FAR + cell)) == _printed(plain.run(cell)), cell
    assert _printed(ours.run(sums)) == _printed(plain.run(sums)) != ""


@pytest.mark.long
def test_tensors_on_a_device(kernels, far):
    pytest.importorskip("torch")
    for seed in _seeds(1):
        _compare(kernels, far, seed, TOOLS + WITH_TENSORS, 40)
