"""A job sees the user's modules as the kernel has them, and depends only on those that it uses."""

import os
import time

import pytest
from support.cells import RUN
from support.projects import project

CONFIG = """
import argparse, collections, dataclasses, enum, logging, pathlib, random, re, sqlite3, threading, types
from sys import path
import numpy as np

log = logging.getLogger(__name__)
lock = threading.Lock()
WORD = re.compile("[a-z]+")
db = sqlite3.connect(":memory:")
parser = argparse.ArgumentParser()
MISSING = object()
DATA = pathlib.Path("sample")
OLD = GONE = 1
args = argparse.Namespace(lr=0.1)
cfg = types.SimpleNamespace(width=4)
counts = collections.defaultdict(int)
rng = np.random.default_rng(0)
tools = {"db": db, "limit": 1}

class CFG:
    lr = 0.1
    class Data:
        size = 1

@dataclasses.dataclass
class Options:
    depth: int = 2
    tags: list = dataclasses.field(default_factory=list)

class Mode(enum.Flag):
    A = 1
    B = 2
"""
STEPS = """
import functools
from config import cfg, MISSING

def counted(function):
    n = 0
    @functools.wraps(function)
    def wrapper(*args):
        nonlocal n
        n += 1
        return function(*args), n
    return wrapper

def loss(): return "mse"
def huber(): return "huber"
def scale(x=2, *, unit=MISSING, seen=[]):
    seen.append(x)
    return x, unit is MISSING, len(seen)
@counted
def tick(): return "tick"

class Net:
    def forward(self): return 1
    def __call__(self): return self.forward()
    @staticmethod
    def name(): return "net"

def train():
    import lazy
    return loss(), cfg.width, lazy.LEVEL
"""
LOOK = """(
    c.DATA.name, c.args.lr, c.CFG.lr, c.CFG.Data.size, c.Options(), hasattr(c, "OLD"), hasattr(c, "GONE"),
    dict(c.counts), int(c.rng.integers(1000)), cfg is c.cfg is s.cfg, c.path is __import__("sys").path,
    s.train(), s.Net()(), s.Net.name(), s.scale(), s.tick(), vars(s.huber), hasattr(s.Net, "extra"),
    c.Mode.A | c.Mode.B, c.parser.parse_args([]), c.db.execute("select 1").fetchone(),
)"""
CHANGES = [
    "pass",
    "c.DATA = c.pathlib.Path('full'); c.args.lr = 0.5; cfg.width = 8; c.counts['a'] += 1; del c.OLD",
    "c.CFG.lr = 0.001; c.CFG.Data.size = 2; c.Options.__init__.__defaults__ = (3, ['x'])",
    "original = s.loss; s.loss = lambda: 'mine'; s.Net.forward = lambda self: 2; s.Net.extra = print",
    "s.loss = original; s.huber.calls = 1; s.scale.__defaults__ = (5,); del s.Net.extra",
    "s.loss = s.counted(s.loss); s.Net.name = staticmethod(s.huber)",
    "__import__('sys').modules['lazy'].LEVEL = 2",
    "s.loss, s.huber = s.huber, s.loss; s.Net.__call__ = lambda self: 3; c.OLD = 2; del c.GONE",
]


@pytest.fixture(scope="module")
def start(tmp_path_factory):
    with project(tmp_path_factory.mktemp("modules"), reuses=True) as start:
        yield start


@pytest.fixture(scope="module")
def k(start):
    return start()


def write(kernel, **sources):
    """Write modules with a later time than before, which Python and `%autoreload` need to see an edit."""
    for name, source in sources.items():
        file = kernel.folder / f"{name}.py"
        later = file.stat().st_mtime + 2 if file.exists() else time.time() - 1000
        file.write_text(source)
        os.utime(file, (later, later))


def quietly(kernel, cell):
    seen = kernel.run(cell)
    assert seen.error is None, seen.text
    assert not any(word in seen.text for word in ("lacks", "could not", "edited")), seen.text
    return seen.value


def test_changes_reach_the_job_and_come_back(k):
    def play(changing, looking):
        k.ok("%reset -f", "import sys; [sys.modules.pop(name, 0) for name in ('config', 'steps', 'lazy')]")
        k.ok("%lakeshore release", "import config as c, steps as s, lazy\nfrom config import cfg\ndel lazy")
        return [(quietly(k, changing + change), quietly(k, looking + LOOK))[1] for change in CHANGES]

    write(k, config=CONFIG, steps=STEPS, lazy="LEVEL = 1")
    plain = play("", "")
    assert len(set(plain)) == len(CHANGES)
    assert play("", RUN) == plain
    assert play(RUN, "") == plain


@pytest.mark.long
def test_a_patch_in_the_statement_of_the_import_is_sent(k):
    source = "def f(): return 1\ndef g(): return 2\nclass Net:\n    def f(self=0): return 3"
    write(k, early=source, donor="def h(self=0): return 4")
    k.ok("if True:\n    import early, donor\n    early.f = early.g\n    early.Net.f = donor.h")
    assert quietly(k, RUN + "early.f(), early.g(), early.Net().f()") == "(2, 2, 4)"
    assert k.ok("early.f is early.g, early.Net.f is donor.h") == "(True, True)"


def test_changes_that_cannot_be_pickled_are_named(k):
    write(k, links="import sqlite3\ndb = None\ntools = {'db': sqlite3.connect(''), 'limit': 1}\nn = 0")
    k.ok("import links, sqlite3")
    assert "`links.db`" in k.run(RUN + "links.db = sqlite3.connect('')").text
    k.ok("links.n = 1")
    assert quietly(k, RUN + "links.db.execute('select 1').fetchone(), links.n") == "((1,), 1)"
    k.ok("links.tools['limit'] = 2; links.db = mine = sqlite3.connect('')")
    assert "The job uses `links.db`" in k.run(RUN + "links.db.close()").text
    quietly(k, RUN + "links.n = links.tools['limit']")
    assert k.ok("links.db is mine, links.tools['limit'], links.n") == "(True, 2, 2)"


@pytest.mark.long
def test_a_module_that_the_job_imports_first_comes_back(k):
    write(k, first="options = {'lr': 1}\ndef lr(): return options['lr']", second="from first import options")
    quietly(k, RUN + "import second as _\nfrom first import options, lr\noptions['lr'] = 2\ndel _")
    assert k.ok("import first, second\noptions is first.options is second.options, lr()") == "(True, 2)"
    assert k.ok("options['lr'] = 3", RUN + "lr()") == "3"


def test_an_edit_reaches_the_job_when_it_reaches_the_kernel(k):
    def version(n):
        write(
            k, edited=f"import math\nclass Net:\n    def f(self): return math.floor({n})\ndef f(): return {n}"
        )

    cell = RUN + "edited.f(), edited.Net().f()"
    version(1)
    k.ok("import edited, importlib")
    version(2)
    seen = k.run(cell)
    assert (seen.value, "the module edited was edited" in seen.text) == ("(1, 1)", True)
    k.ok("importlib.reload(edited)")
    assert quietly(k, cell) == "(2, 2)"
    version(3)
    assert quietly(k, RUN + "importlib.reload(edited)\nedited.f()") == k.ok("edited.f()") == "3"
    k.ok("%load_ext autoreload\n%autoreload 2", "from edited import f, Net\nnet = Net()")
    for n in (4, 5):
        version(n)
        assert quietly(k, cell + ", f(), net.f()") == str((n,) * 4)
    k.ok("%autoreload 0")


@pytest.mark.long
def test_only_the_modules_that_a_cell_uses_are_its_inputs(start, k):
    """Each cell depends on the module of its name, which is edited in the second run. So is `plots`."""
    cells = {
        "indirect": "entry.run()",
        "pickled": "pickle.loads(b'cpickled\\nVALUE\\n.')",
        "computed": "importlib.import_module('compu' + 'ted').VALUE",
        "patched": "patched.CFG.lr",
        "reading": "reading.WORDS",
        "unreloaded": "unreloaded.f()",
    }

    def run_all(n):
        kernel = start()
        write(
            kernel,
            entry="def run():\n    from indirect import f\n    return f()",
            indirect=f"def f(): return {n}",
            pickled=f"VALUE = {n}",
            computed="VALUE = 0",
            patched="class CFG: lr = 0",
            reading="WORDS = int(open('words.txt').read())",
            unreloaded=f"def f(): return {n}",
            plots=f"print('ready')\nCOLOR = {n}\ndef show(): return {n}",
            commented=f"# version {n}\n{'#' * n}\ndef f(): return 0",
        )
        (kernel.folder / "words.txt").write_text(str(n))
        kernel.ok(
            "import importlib, os, pickle, commented, entry, indirect, pickled, plots, reading, unreloaded"
        )
        kernel.ok(f"import computed, patched\npatched.CFG.lr = computed.VALUE = plots.SIZE = {n}")
        write(kernel, unreloaded="def f(): return 2")
        assert {name: kernel.ok(RUN + cell) for name, cell in cells.items()} == dict.fromkeys(cells, str(n))
        return kernel

    unaffected = RUN + "token = commented.f(), os.urandom(8).hex()"
    token = run_all(1).literal(unaffected, "token")
    kernel = run_all(2)
    seen = kernel.run(unaffected, answer="y")
    assert "Use that job instead" in seen.text
    # The job has read commented.py to add its save points, so the question may name that file.
    assert "the module" not in seen.text and "plots" not in seen.text, seen.text
    assert kernel.value("token") == token
