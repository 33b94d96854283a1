"""State outside of a cell's variables that prevents a snapshot, or that is named when the cell resumes."""

import contextlib
import os
import sys
import threading
import time
import types

import pytest
from support.stored_texts import assert_not_stored

from lakeshore import wire
from lakeshore.cells.parcel import Packer, unpack
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.resume.process.activity import Activity
from lakeshore.cells.resume.process.attributes import Attributes
from lakeshore.cells.resume.process.caveats import Caveats
from lakeshore.cells.resume.process.omissions import Omissions
from lakeshore.cells.resume.process.surroundings import Surroundings
from lakeshore.cells.updates import set_tensor
from lakeshore.integrations.torch.snapshots.graphs import Graphs


class StartedAgain(Exception):
    pass


class Session:
    """What an aspect needs of an attempt at a cell."""

    def __init__(self, code, depth=1):
        self.cell = {"code": code, "environment": {}}
        self.namespace = {"__name__": "__main__"}
        self.reads = types.SimpleNamespace(set_by_imports=set())
        self.depth = depth
        self.notes = []
        self.note = self.notes.append
        self.remark = [].append

    def start_again(self, reason):
        raise StartedAgain(reason)

    def run(self):
        exec(compile(self.cell["code"], "<cell>", "exec"), self.namespace)

    def pack(self):
        table = Table(self.namespace)
        packer = Packer(table)
        for name, value in self.namespace.items():
            if not name.startswith("__"):
                packer.add(name, value)
        return packer.pack(), table


def obstacle(kind, code, depth=1):
    """Run a cell, and return the obstacle that an aspect finds, or ""."""
    session = Session(code, depth)
    aspect = kind(session)
    with aspect.watching(), contextlib.ExitStack() as cleanup:
        session.namespace["later"] = cleanup.callback
        session.run()
        del session.namespace["later"]
        try:
            aspect.objects()
            aspect.check(session.pack()[1].objects)
            aspect.facts()
        except Obstacle as error:
            return str(error)
    return ""


CACHE = "import functools, random\n@functools.lru_cache({})\ndef f(n):\n    return {}\nf(1), f(2)"
DROPS = "class A:\n    def __getstate__(self):\n        return {}\na = A()\na.count = 3\na.other = {}"


@pytest.mark.parametrize(
    ("code", "named"),
    [
        (CACHE.format(8, "random.random()"), "`f`"),
        (CACHE.format(8, "[n] if n == 1 else n"), "`f`"),
        (CACHE.format(8, "[n] if n == 2 else n"), "`f`"),
        (CACHE.format(None, "[n]"), "`f`"),
        (CACHE.format(8, "n, 'a'"), None),
        (CACHE.format(None, "n + 1"), None),
        (DROPS.format("{'other': self.other}", 1), "`count`"),
        (DROPS.format("{'count': self.count}", "__import__('threading').Lock()"), None),
        ("class EzPickle: pass\nclass Lander(EzPickle): pass\nenvs = [Lander()]", "Lander"),
        ("layers = [[], []]\nshadow = {id(layer): 0 for layer in layers}", "`id()`"),
        ("layers = [[], []]\nn = len({id(layer) for layer in layers})", None),
    ],
)
def test_values_that_would_load_incompletely_are_obstacles(code, named):
    found = obstacle(Omissions, code)
    assert named in found if named else not found


THREAD = "import threading\ngo = threading.Event()\nlater(go.set)\n"


@pytest.mark.parametrize(
    ("code", "named"),
    [
        (THREAD + "threading.Thread(target=go.wait, name='reader').start()", "`reader`"),
        (THREAD + "thread = threading.Thread(target=int)\nthread.start()\nthread.join()", None),
        (
            THREAD + "from concurrent.futures import ThreadPoolExecutor\npool = ThreadPoolExecutor()\n"
            "started = threading.Event()\npool.submit(lambda: (started.set(), go.wait()))\nstarted.wait()\n"
            "pool.shutdown(wait=False)",
            "thread",
        ),
        (
            (
                "import subprocess, sys\n"
                "child = subprocess.Popen([sys.executable, '-c', 'input()'], stdin=-1)\n"
                "later(child.communicate, b'\\n')"
            ),
            "another program",
        ),
    ],
)
def test_what_the_cell_has_left_running_is_an_obstacle(code, named, monkeypatch):
    monkeypatch.setattr("signal.getitimer", lambda _: (0, 0))  # pytest's timeout is an alarm
    monkeypatch.setattr("signal.valid_signals", set)
    found = obstacle(Activity, code)
    assert named in found if named else not found
    assert threading.Thread.__init__.__code__.co_filename == threading.__file__


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "named"),
    [
        ("colorsys.extra = (n for n in 'ab')", "colorsys.extra"),
        ("colorsys.api_key = 'abc'", "credential"),
    ],
)
def test_attributes_that_cannot_be_stored_are_obstacles(statement, named, monkeypatch):
    monkeypatch.setattr("colorsys.extra", None, raising=False)
    monkeypatch.setattr("colorsys.api_key", None, raising=False)
    monkeypatch.setattr("lakeshore.cells.resume.process.own_modules.loaded_own_modules", list)  # the tests
    monkeypatch.setitem(sys.modules, "__main__", types.ModuleType("__main__"))
    assert named in obstacle(Attributes, f"import colorsys\n{statement}")


def test_credentials_that_the_cell_sets_are_found_again_instead_of_being_stored(monkeypatch):
    names = {"A_TOKEN": "literal", "B_TOKEN": "inherited", "C_TOKEN": "computed"}
    monkeypatch.setattr(os, "environ", {"SOURCE": "inherited"})
    session = Session(
        "import os\nos.environ['A_TOKEN'] = 'literal'\nos.environ['B_TOKEN'] = os.environ['SOURCE']\n"
        "key = 'COMPUTED'.lower()\nos.environ['C_TOKEN'] = key"
    )
    first = Surroundings(session)
    second = Surroundings(session)
    session.run()
    facts = first.facts()
    assert_not_stored(wire.pack(facts), *names.values(), control="C_TOKEN")
    for name in names:
        del os.environ[name]
    second.prepare(facts)
    second.restore({})
    assert names.items() <= os.environ.items()
    del session.namespace["key"]
    with pytest.raises(Obstacle, match="C_TOKEN"):
        first.facts()


def test_another_clock_is_named(monkeypatch):
    session = Session("import time\nt = time.perf_counter()")
    session.run()
    facts = Caveats(session).facts()

    def resume():
        aspect = Caveats(session)
        aspect.prepare(facts)
        aspect.restore(None)

    resume()
    assert session.notes == []
    monkeypatch.setattr("lakeshore.cells.resume.process.caveats._clock_origin", lambda: time.time() + 100)
    resume()
    assert "perf_counter" in session.notes[0]


GRAPH = "import torch\nw = torch.ones(2, requires_grad=True)\nloss = (w * w).exp().sum()\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "depth", "is_obstacle"),
    [
        (GRAPH, 2, True),
        (GRAPH, 0, True),
        (GRAPH, 1, False),
        (GRAPH + "loss.backward()\ntotal = loss * 3 + 1", 2, False),
        (GRAPH + "for _ in range(9):\n    (w * w).sum().backward()", 2, False),
    ],
)
def test_only_a_graph_in_progress_is_an_obstacle(code, depth, is_obstacle):
    pytest.importorskip("torch")
    assert bool(obstacle(Graphs, code, depth)) == is_obstacle


@pytest.mark.slow
def test_gradients_through_a_restored_tensor_start_the_cell_again():
    torch = pytest.importorskip("torch")
    session = Session(GRAPH)
    session.run()
    parcel, _ = session.pack()
    aspect = Graphs(session)
    updated = torch.zeros(())
    with aspect.watching():
        aspect.prepare(None)
        loaded = {name: value for name, value, _ in unpack(parcel, Table({}))}
        set_tensor(updated, loaded["loss"])
        aspect.restore(None)
        w = loaded["w"]
        assert repr(loaded["loss"]) == repr(updated) == repr(session.namespace["loss"])
        for restored in (loaded["loss"], updated):
            with pytest.raises(StartedAgain):
                (restored + w.sum()).backward()
            with pytest.raises(StartedAgain):
                torch.autograd.grad(restored + w.sum(), [w])
        assert torch.autograd.grad(w.sum(), [w])[0].tolist() == [1, 1]
    with pytest.raises(RuntimeError, match="another process"):
        loaded["loss"].backward()
