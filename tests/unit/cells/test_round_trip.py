"""A cell that runs on copies of the variables leaves the originals as the cell itself would."""

# ruff: noqa: E501, ISC004 - the cases are cells as people write them

import random
import textwrap

import pytest
from support.round_trips import Trip, same_as_plain

from lakeshore.cells.parcel import PROGRESS_BAR
from lakeshore.cells.pickling.picklers import digest_of

PYTHON = {
    "attribute": ("class M: w = 0\nm = M(); all_ = [m]", "m.w += 5", "all_[0].w, type(m) is M"),
    "deleted attribute": ("class M: pass\nm = M(); m.a = 1; held_ = m", "del m.a", "vars(held_)"),
    "nested": ("a = {'x': [1, {2}]}; held_ = a['x'][1]", "a['x'][1].add(3)", "held_"),
    "within a tuple": ("a = ([], 1); held_ = a[0]", "a[0].append(1)", "held_"),
    "equal values of another type": ("a = [1, 0.0]; held_ = a", "a[:] = [True, -0.0]", "held_"),
    "order of a dict": ("a = {1: 1, 2: 2}; held_ = a", "a[1] = a.pop(1)", "held_"),
    "new alias": ("a = [1]", "b = a; c = {'k': a}", "b is a, c['k'] is a"),
    "new objects that are shared": ("a = []", "b = [1]; c = [b]; a.append(b)", "c[0] is b, a[0] is b"),
    "swap": ("a, b = [1], [2]; held_ = a", "a, b = b, a", "b is held_, a"),
    "cycle": ("a = []; held_ = a", "a.append(a); b = {}; b[0] = b", "held_[0] is held_, b[0] is b"),
    "deleted": ("a = b = [1]", "del a", "'a' in globals(), b"),
    "global": ("n = 0\ndef up():\n    global n; n += 1", "up(); up()", "n, up(), n"),
    "class attribute": (
        "class C: n = 0; seen = []",
        "C.n += 1; C.seen.append(1); C.f = lambda s: 7",
        "C.n, C.seen, C().f()",
    ),
    "new class": (
        "class A:\n    def f(self): return 1",
        "class B(A):\n    def f(self): return super().f() + 1\nb = B()",
        "b.f(), isinstance(b, A), type(b) is B",
    ),
    "closure": (
        "def make():\n    n = 0\n    def up():\n        nonlocal n; n += 1; return n\n    return up\nup = make(); held_ = up",
        "up(); up()",
        "held_()",
    ),
    "function attribute": (
        "def f(seen=[]): seen.append(1); return len(seen)\nheld_ = f",
        "f(); f.calls = 2",
        "held_(), held_.calls",
    ),
    "slots": (
        "class P: __slots__ = ('x', 'y')\np = P(); p.x = 1; held_ = p",
        "p.y = 2; del p.x",
        "held_.y, hasattr(held_, 'x')",
    ),
    "dataclass": (
        "import dataclasses as d\n@d.dataclass\nclass C:\n    x: int = 1\n    y: list = d.field(default_factory=list)\nc = C(); held_ = c",
        "c.y.append(d.replace(c, x=2).x); c.x = 3; e = C()",
        "held_, e, e == C()",
    ),
    "enum": (
        "import enum\nclass E(enum.Enum): A = 1; B = 2\nheld = [E.A]",
        "held.append(E.B); e = E(1)",
        "held[1] is E.B, e is E.A",
    ),
    "named tuple": (
        "import collections\nP = collections.namedtuple('P', 'x')\np = P([])",
        "p.x.append(1); q = P(2)",
        "p, type(q) is P",
    ),
    "containers": (
        "import collections as c\na, b, d, e, f = held_ = c.Counter('aab'), c.deque([1], 2), c.defaultdict(list), c.OrderedDict(x=1, y=2), bytearray(2)",
        "a.update('bc'); b.extend([2, 3]); d[1].append(2); e.move_to_end('x'); f.append(7)",
        "held_",
    ),
    "subclass of list": (
        "class L(list): pass\na = held_ = L([1])",
        "a.append(2); a.name = 'n'",
        "held_, held_.name",
    ),
    "generator of numbers": ("import random\nr = held_ = random.Random(1)", "r.random()", "held_.random()"),
    "iterator": ("i = held_ = iter([1, 2, 3])", "next(i)", "list(held_)"),
    "text buffer": ("import io\nb = held_ = io.StringIO()", "b.write('hi')", "held_.getvalue()"),
    "own state": (
        """
        import threading
        class S:
            def __init__(self): self.n, self.lock, self.cache = 0, threading.Lock(), {'old': 1}
            def __getstate__(self): return {'n': self.n}
            def __setstate__(self, state): self.n, self.cache = state['n'], {}
        s = held_ = S()
        """,
        "s.n += 1; s.cache.clear()",
        "held_.n, held_.cache, held_.lock.locked()",
    ),
    "attribute that only the constructor restores": (
        """
        class R:
            def __init__(self, size): self.size, self.n = size, 0
            def __reduce__(self): return R, (self.size,), {'n': self.n}
        r = held_ = R(3)
        """,
        "r.n += 1",
        "vars(held_)",
    ),
    "slot that only the constructor restores": (
        """
        class R:
            __slots__ = ('__size', 'n')
            def __init__(self, size): self.__size, self.n = size, 0
            def __reduce__(self): return R, (self.__size,), (None, {'n': self.n})
        r = held_ = R(3)
        """,
        "r.n += 1",
        "held_._R__size, held_.n",
    ),
    "attribute beside items": (
        """
        import collections
        class Vocabulary(collections.defaultdict):
            def __init__(self, factory=int): super().__init__(factory); self.unknown = '<unk>'
        v = held_ = Vocabulary()
        """,
        "v['a'] += 1",
        "dict(held_), held_.unknown",
    ),
    "weak reference": (
        "import weakref\nclass N: pass\na = N(); b = N(); b.r = weakref.ref(a)",
        "b.r().x = 1; c = [weakref.proxy(a)]",
        "a.x, c[0].x",
    ),
    "state that all instances share": (
        "class B:\n    state = {}\n    def __init__(self): self.__dict__ = B.state\nb = B(); b.x = 1",
        "B().x += 1; seen = b.x",
        "seen, b.x, B().x",
    ),
    "vars of an object": (
        "import argparse\nargs = argparse.Namespace(lr=1); cfg = vars(args)",
        "cfg['lr'] = 2; seen = args.lr; again = vars(args)",
        "seen, args.lr, again is cfg is vars(args)",
    ),
    "views of a dict": (
        "d = {1: 1}; keys = d.keys()",
        "d[2] = 2; seen = list(keys); items = d.items()",
        "seen, d.pop(1), items",
    ),
    "registry of subclasses": (
        "REG = []\nclass B:\n    def __init_subclass__(cls): REG.append(cls.__name__)\nclass C(B): pass",
        "class D(B): pass",
        "REG",
    ),
    "closed file": ("import os", "with open(os.devnull) as f: pass", "f.closed, f.name, f.mode"),
}

NUMPY = {
    "view sees the change": ("a = np.arange(6.); v_ = a[::2]", "a *= 2", "v_"),
    "base sees the change": ("a_ = np.arange(6); v = a_[::-2]", "v += 10", "a_"),
    "both travel": (
        "a = np.arange(6).reshape(2, 3); v = a.T[1:]",
        "a[0, 1] = 9; seen = v[0, 0]; v[1] = 0",
        "a, v, seen",
    ),
    "overlapping views": (
        "a_ = np.arange(9); u, v = a_[1:5], a_[3:7]",
        "u[:] = 0; seen = v.sum()",
        "a_, seen",
    ),
    "new view of an input": ("a = np.zeros(4)", "v = a[1:3]", "a.fill(1), v, v.base is a"),
    "new array and its view": (
        "",
        "a = np.zeros((2, 2), order='F'); v = a[0]",
        "a.fill(1), v, a.flags.f_contiguous",
    ),
    "functions of a library": (
        "",
        "from numpy import *",
        "shape is np.shape, mgrid is np.mgrid, add is np.add",
    ),
    "a copy stays one": ("a = np.zeros(2)", "b = a.copy()", "a.fill(1), b"),
    "kinds": (
        "",
        "a = [np.array(3), np.array([]), np.array(['x']), np.array([0], 'M8[D]'), np.zeros(1, 'i1,>f4')]",
        "a",
    ),
    "objects": ("x = [1]; a = held_ = np.array([x, None], object)", "a[0].append(2); a[1] = 'b'", "held_, x"),
    "masked": ("a = held_ = np.ma.array([1, 2])", "a[0] = np.ma.masked; a[1] = 5", "held_"),
    "read-only": ("a = np.ones(2); a.flags.writeable = False", "b = a.flags.writeable", "b"),
    "generator": (
        "r = held_ = np.random.default_rng(1); s = old_ = np.random.RandomState(1)",
        "r.random(); s.randn()",
        "held_.random(), old_.randn()",
    ),
}

PANDAS = {
    "column": ("df = held_ = pd.DataFrame({'a': [1, 2]})", "df['b'] = df.a * 2; df.loc[0, 'a'] = 7", "held_"),
    "lazy copy": (
        "df = pd.DataFrame({'a': [1, 2]}); copy_ = df.reset_index(drop=True)",
        "df.loc[0, 'a'] = 7",
        "df, copy_",
    ),
    "new lazy copy": (
        "df = pd.DataFrame({'a': [1, 2]})",
        "new = df.reset_index(drop=True)",
        "new.iloc.__setitem__((0, 0), 9), df",
    ),
    "in place": (
        "s = held_ = pd.Series([3., None, 1], name='x')",
        "del s[1]; s.index.name = 'i'; s.name = 'y'",
        "held_",
    ),
    "groups": (
        "df = pd.DataFrame({'a': [1, 1], 'b': ['x', 'y']}); g = df.groupby('a')",
        "n = g.size()",
        "n, g.b.count()",
    ),
}

TORCH = {
    "training": (
        "torch.manual_seed(0); m = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))\n"
        "opt = torch.optim.Adam(m.parameters()); x = torch.randn(4, 2); w_ = m[0].weight; state_ = m.state_dict()\n"
        "plan = torch.optim.lr_scheduler.StepLR(opt, 1)",
        "for _ in range(2):\n    opt.zero_grad(); loss = m(x).abs().sum(); loss.backward(); opt.step(); plan.step()\nm.eval()",
        "w_, w_.grad, state_, loss, m.training, opt.state[w_], opt.param_groups[0]['params'][0] is w_, opt.step(), w_",
    ),
    "optimizer stays behind": (
        "m = torch.nn.Linear(1, 1); opt_ = torch.optim.SGD(m.parameters())",
        "m.double(); m.weight.data = torch.ones(1, 1)",
        "opt_.param_groups[0]['params'][0], m.bias.dtype",
    ),
    "views": (
        "t = torch.arange(6.); v = t.view(2, 3)[:, 1]",
        "t += 1; seen = v.sum(); w = t[:2]",
        "t.mul_(2), v, w, seen",
    ),
    "shared with NumPy": ("a = np.zeros(2); t = torch.from_numpy(a)", "t += 1; seen = a.sum()", "a, seen"),
    "kinds": (
        "",
        "a = [torch.ones(2, dtype=d) for d in (torch.bfloat16, torch.bool, torch.cfloat)] + [torch.empty(0, 2), torch.tensor(1), torch.eye(2).to_sparse()]",
        "a",
    ),
    "hooks": (
        "w = torch.ones(1, requires_grad=True); v = torch.ones(1, requires_grad=True); w.register_hook(lambda g: g * 0)",
        "w.backward(); v.register_hook(lambda g: g * 3)",
        "w.grad, v.backward(), v.grad",
    ),
    "class of a parameter": (
        "w = w_ = torch.nn.Parameter(torch.ones(1))",
        "class P(torch.nn.Parameter): pass\nw.__class__ = P",
        "type(w_) is P",
    ),
    "lazy module": (
        "m = torch.nn.LazyBatchNorm1d(); held_ = m.weight, m.running_mean",
        "m(torch.ones(2, 3))",
        "held_",
    ),
    "frozen": ("m = torch.nn.Linear(1, 1); w_ = m.weight", "m.requires_grad_(False)", "w_.requires_grad"),
}


@pytest.mark.parametrize("case", PYTHON)
def test_python(case):
    same_as_plain(*PYTHON[case])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("library", "case"),
    [
        (name, case)
        for name, cases in (("numpy", NUMPY), ("pandas", PANDAS), ("torch", TORCH))
        for case in cases
    ],
)
def test_libraries(library, case):
    pytest.importorskip(library)
    imports = {"numpy": "", "pandas": ", pandas as pd", "torch": ", torch"}[library]
    setup, cell, check = {"numpy": NUMPY, "pandas": PANDAS, "torch": TORCH}[library][case]
    same_as_plain(f"import numpy as np{imports}\n{setup}", cell, check)


PARAMETERS = {
    "empty": "pass",
    "constructor": "def __new__(cls, *, scale): raise AssertionError",
    "slots": "__slots__ = ('tag', 'old')",
    "state": "def __getstate__(self): return {}\n    def __setstate__(self, state): pass",
    "own function": "__torch_function__ = vars(torch.Tensor)['__torch_function__']",
    "own members": "shape = property(lambda self: (9, 9))\n    def detach(self): raise AssertionError",
}
MAKE = "\ndef make(data):\n    p = torch.Tensor._make_subclass(P, data, True); p.tag = [1]; p.old = 0; return p\n"


@pytest.mark.slow
@pytest.mark.parametrize("body", PARAMETERS)
@pytest.mark.parametrize(
    "change",
    [
        "w.grad = torch.ones(2); opt.step(); w.tag = 2; del w.old",
        "w.requires_grad = False; w.data = torch.ones(3, dtype=torch.uint8)",
    ],
)
def test_a_subclass_of_parameter_keeps_its_class_and_its_identity(body, change):
    pytest.importorskip("torch")
    same_as_plain(
        f"import torch\nclass P(torch.nn.Parameter):\n    {PARAMETERS[body]}{MAKE}"
        "m = torch.nn.Linear(2, 2); m.bias = w = w_ = make(torch.ones(2)); w.module = m\n"
        "opt = torch.optim.SGD([w], 0.5)",
        f"seen = type(m.bias) is P, w.tag, w.module is m; new = make(torch.ones(1)); {change}",
        "seen, m.bias is w_, [(type(p) is P, p.tolist(), p.grad, p.is_leaf, p.requires_grad, p.tag, hasattr(p, 'old')) for p in (w_, new)]",
    )


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Sparse")
@pytest.mark.parametrize(
    ("base", "data"),
    [
        ("Parameter", "torch.ones(2, device='meta')"),
        ("Parameter", "torch.eye(2).to_sparse()"),
        ("UninitializedParameter", "torch.empty(0)"),
    ],
)
def test_a_parameter_that_is_not_dense_keeps_its_class(base, data):
    pytest.importorskip("torch")
    same_as_plain(
        f"import torch\nclass P(torch.nn.{base}): pass{MAKE}w = make({data})",
        f"seen = type(w) is P, w.tag; w.tag = 2; new = make({data})",
        "seen, [(type(p) is P, p.tag, p.is_leaf, p.requires_grad, p.device, p.layout) for p in (w, new)]",
    )


@pytest.mark.slow
def test_a_tensor_that_is_larger_than_its_storage_is_not_read():
    torch = pytest.importorskip("torch")
    trip = Trip(
        "import contextlib, torch; t = torch.ones(300_000)",
        "with contextlib.suppress(RuntimeError): t.resize_(20_000_000)\nother = 1",
    )
    assert (trip.names["t"].shape, trip.names["other"]) == ((300_000,), 1)
    freed = torch.ones(2)
    freed.untyped_storage().resize_(0)
    digest = digest_of(freed, {})
    assert digest is None


@pytest.mark.slow
def test_a_job_can_resize_a_small_tensor_as_a_quantizer_does():
    pytest.importorskip("torch")
    trip = Trip("import torch; t = torch.ones(2); alias = t.detach()", "t.resize_(3).fill_(2)")
    assert (trip.names["t"].tolist(), trip.names["alias"].tolist()) == ([2, 2, 2], [2, 2])


def test_a_fitted_pipeline_updates_its_steps():
    pytest.importorskip("sklearn")
    setup = """
        from sklearn import ensemble, pipeline, preprocessing
        forest_ = ensemble.RandomForestClassifier(3, random_state=0)
        steps = pipeline.make_pipeline(preprocessing.StandardScaler(), forest_)
        X, y = [[0], [1], [2], [3]], [0, 0, 1, 1]
    """
    same_as_plain(setup, "steps.fit(X, y)", "forest_.predict([[-1], [1]]), steps[-1] is forest_")


def test_a_memory_map_stays_one_of_its_file(tmp_path):
    numpy = pytest.importorskip("numpy")
    setup = (
        f"import numpy as np; a = np.memmap({str(tmp_path / 'a')!r}, 'i8', 'w+', 8, (2, 3)); v = a[:, ::-2]"
    )
    names = Trip(setup, "v += 1; row = np.memmap(a.filename, 'i8', 'r+')[4:]").names
    names["row"][1] = 7
    assert numpy.fromfile(tmp_path / "a", "i8").tolist() == [0, 1, 0, 1, 1, 7, 1]


@pytest.mark.slow
def test_unchanged_data_is_not_sent_back():
    pytest.importorskip("numpy")
    setup = "import numpy as np\ndata = {'x': np.ones(10**6), 'raw': bytes(10**6), 'rows': [[n] for n in range(9999)]}"
    trip = Trip(setup, "data['sum'] = data['x'].sum(); alias = data['x']; part = alias[5:]")
    assert trip.parcel.size < 2000
    assert trip.names["data"]["sum"] == 10**6


def test_an_object_that_cannot_change_in_place_is_replaced_in_its_holders():
    trip = Trip("import array\na = old_ = array.array('i'); box = held_ = [a]; pair = (a, 1)", "a.append(1)")
    names = trip.names
    assert len(trip.ending["replaced"]) == 1
    assert names["a"].tolist() == [1]
    assert names["held_"][0] is names["a"] is names["pair"][0] is not names["old_"]


def test_a_variable_that_does_not_load_is_deleted_and_the_others_arrive():
    cell = "class Bad:\n    def __reduce__(self): return int, ('x',)\nbad = Bad(); good = [1]; rows = (n for n in good)"
    trip = Trip("bad = rows = 'old'", cell)
    assert sorted(trip.applied.missing) == ["bad", "rows"]
    assert trip.names["good"] == [1]
    assert "bad" not in trip.names


def test_a_change_that_cannot_be_pickled_is_reported_and_the_others_arrive():
    trip = Trip("a, b = [], []", "a.append(n for n in b); b.append(1)")
    assert len(trip.applied.stale) == 1
    assert (trip.names["a"], trip.names["b"]) == ([], [1])


def test_backward_through_a_graph_of_another_process_raises():
    pytest.importorskip("torch")
    trip = Trip("import torch\nx = torch.ones(1, requires_grad=True)", "y = x * 2")
    with pytest.raises(RuntimeError, match="autograd graph"):
        trip.names["y"].backward()


def test_a_digest_ignores_what_differs_between_processes():
    def digest(code):
        names = {"__name__": "__main__"}
        exec(compile(code, f"<{random.random()}>", "exec"), names)
        return digest_of(names["x"], names)

    assert digest("x = {8, 0}") == digest("x = {0, 8}") != digest("x = {0, 9}")
    assert digest("x = ['ab'] * 2") == digest("x = ['ab', ''.join('ab')]")
    assert digest("class x:\n  def f(s): return 1") == digest("\nclass x:\n\n  def f(s): return 1")
    assert digest("def x(): return 1") != digest("def x(): return 2")


@pytest.mark.variants(first=15)
@pytest.mark.parametrize("seed", range(40))
def test_random_changes_to_a_graph_of_objects(seed):
    pytest.importorskip("numpy")
    steps = """
        import random
        import numpy as np
        class Box: pass
        def change(nodes, seed):
            r = random.Random(seed)
            for _ in range(25):
                node, other = r.choice(nodes), r.choice([*nodes, 1, 'a', (nodes[0],)])
                new = r.choice([[], {}, Box(), np.arange(6)])
                if r.random() < 0.3: nodes.append(new)
                elif type(node) is list: node.pop() if node and r.random() < 0.3 else node.append(other)
                elif type(node) is dict: node[r.randrange(3)] = r.choice([other, new])
                elif type(node) is Box: setattr(node, r.choice('xy'), other)
                elif r.random() < 0.5: node += 1
                else: nodes.append(node[r.randrange(2):][::r.choice([1, -1, 2])])
        def shown(value, seen):
            if type(value) in (int, str): return value
            if type(value) is tuple: return shown(value[0], seen),
            if id(value) in seen: return 'node', seen[id(value)]
            seen[id(value)] = len(seen)
            if type(value) is np.ndarray: return value.tolist()
            items = enumerate(value) if type(value) is list else getattr(value, '__dict__', value).items()
            return [(key, shown(item, seen)) for key, item in items]
        nodes = [[], {}, Box(), np.arange(8)]
    """
    setup = f"{textwrap.dedent(steps)}\nchange(nodes, {seed}); held_ = list(nodes)"
    same_as_plain(setup, f"change(nodes, -1 - {seed})", "change(nodes, 99), shown([held_, nodes], {})")


def test_variables_that_changed_in_place_are_described():
    pytest.importorskip("torch")
    trip = Trip(
        "import torch, numpy as np\n"
        "model, x, a, same = torch.nn.Linear(2, 2), torch.ones(3, 2), np.zeros(4), [1]\nparts = {'v': a[1:]}",
        "model.weight.data.add_(1); a += 1; y = x * 2",
    )
    assert trip.ending["descriptions"] == {
        "model": "Linear",
        "a": "ndarray, shape (4,)",
        "parts": "dict, 1 item",
        "y": "Tensor, shape (3, 2)",
    }


def test_a_progress_bar_is_refused_even_if_it_could_be_pickled():
    trip = Trip(
        "import io, tqdm",
        "bar = tqdm.trange(1, file=io.StringIO()); bar.close(); off = tqdm.trange(1, disable=True)",
    )
    assert trip.applied.missing == {"bar": PROGRESS_BAR}
    assert list(trip.names["off"]) == [0]
