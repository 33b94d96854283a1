"""The syntax and the types that each Python adds work in jobs and in the durable kernel."""

import sys
import textwrap

import pytest
from support.cells import RUN
from support.language_cases import CASES, PRELUDE
from support.pythons import since
from support.resuming import ALWAYS, same_as_plain, times_run

DEFINITIONS = [PRELUDE, *(case.code for case in CASES)]
CHECKS = "\n".join(["found = {}", *(f"found[{case.name!r}] = repr(({case.check}))" for case in CASES)])
QUEUE = "from lakeshore import SyncQueue\nq = SyncQueue('default')"
SUBMIT = "%%lakeshore submit\n"
IS_LOADED = "[name for name in ('colorsys', 'tabnanny') if name in __import__('sys').modules]"


def found_by(k):
    return k.ok("list(found.values())").splitlines()


def test_jobs_and_recoveries_agree_with_a_plain_kernel(kernel, notebook):
    k = kernel()
    k.ok(*DEFINITIONS, RUN + CHECKS)
    in_run = found_by(k)
    k.ok(f"{SUBMIT}def check():\n{textwrap.indent(CHECKS, '    ')}\n    return found\njob = check()", QUEUE)
    k.ok("found = q.result(job, timeout=120)")
    in_submit = found_by(k)
    k.ok(CHECKS)
    expected = found_by(k)
    assert in_run == expected
    assert in_submit == expected

    k.ok("%reset -f", *(RUN + code for code in [PRELUDE, "\n".join(DEFINITIONS[1:])]), CHECKS)
    assert found_by(k) == expected

    nb = notebook()
    nb.ok(*DEFINITIONS)
    nb.kill()
    nb.ok(CHECKS)
    assert found_by(nb) == expected


STEP = """
import time
from dataclasses import dataclass
def step(n):
    reached(n, 3)
    time.sleep(0.02)  # a comprehension is only saved after some work
    return n
"""
IN_FUNCTION = """
def total():
    out: Total = 0
    for n in range(5):
        part: int = step(n)
        out += part
    return out
"""
GENERIC = """
def total[T: int](zero: T) -> T:
    type Part = list[T]
    for n in range(5):
        zero += step(n)
    return zero, Part.__value__, T
"""
CHAIN = """
@dataclass
class Chain:
    rest: Chain | None
out = None
for n in range(5):
    text: str = t"{step(n)}"
    out = Chain(out), text
"""
LAZY = """
lazy from colorsys import rgb_to_hsv
lazy import tabnanny
rows = [*(step(n), m) for n in range(5) for m in "a" if m]
out = rows, rgb_to_hsv(0, 1, 1)
"""
IN_CASE = """
match {"count": 5}:
    case []:
        out = step(9)
    case {"count": count}:
        try:
            out = []
            for n in range(count):
                out.append(step(n) + count)
        except* KeyError:
            pass
"""
LOOPS = [
    (11, "", IN_CASE),
    (11, IN_FUNCTION, "out: int = total()"),
    (12, GENERIC, "out = total(0)"),
    (14, "", CHAIN),
    (15, "", LAZY),
    (15, "", "out = {**{step(n): 1, 0: n} for n in range(5)}"),
]


def test_cells_with_new_syntax_resume(kernel):
    k = kernel(**ALWAYS)
    for minor, start, cell in LOOPS:
        if sys.version_info >= (3, minor):
            same_as_plain(k, STEP + start, cell, "out")
            assert times_run(k, 0) == 1, cell


@since(15)
def test_unpacking_comprehensions_give_the_same_values(notebook):
    nb = notebook()
    nb.ok("def load(n):\n    return [n, -n]\nasync def numbers():\n    yield 1\n    yield 2")
    for comprehension in [
        "[*load(n) for n in range(5000)]",
        "[*load(n * m) for n in range(2000) for m in (1, 2) if n % 3]",
        "{*load(n) for n in range(5000)}",
        "{**dict.fromkeys(load(n), m) for n in range(2000) for m in (1, 2)}",
        "sorted(*load(n) for n in range(5000))",
        "[[*load(m) for m in load(n)] for n in range(50)]",
    ]:
        assert nb.ok(f"out = {comprehension}", f"repr(out) == repr(eval({comprehension!r}))") == "True"
    assert nb.ok("out = [*load(n) async for n in numbers()]", "out") == "[1, -1, 2, -2]"


@since(15)
def test_lazy_imports_stay_lazy(kernel, notebook, folder):
    imports = "lazy from colorsys import rgb_to_hsv\n__lazy_modules__ = ['tabnanny']\nimport tabnanny\n"
    imports += "lazy import prices\ndef hue(color: tabnanny.NannyNag): return rgb_to_hsv(*color)[0]"
    (folder / "prices.py").write_text("lazy import colorsys\ndef tax(): return 1")
    k = kernel()
    assert k.ok(imports, f"{RUN}kept = hue\nloaded = {IS_LOADED}", f"loaded + {IS_LOADED}") == "[]"
    assert k.ok(RUN + "value = hue((0, 1, 1))", f"value, {IS_LOADED}") == "(0.5, [])"
    assert k.ok(RUN + "tax = prices.tax()", "tax") == "1"
    (folder / "prices.py").write_text("lazy import colorsys\ndef tax(): return 20")
    k = kernel()  # it must not reuse that job
    assert k.ok(imports, RUN + "tax = prices.tax()", "tax") == "20"
    cell = f"{SUBMIT}lazy import wave\nprices.tax()\nwave.__name__"
    assert k.ok(QUEUE, cell, "q.result(_lakeshore, timeout=60)") == "'wave'"

    nb = notebook()
    nb.ok(imports)
    nb.kill()
    assert nb.ok("import tabnanny", IS_LOADED) == "[]"
    assert nb.ok("hue((0, 1, 1)), prices.tax()") == "(0.5, 20)"
    nb.kill()
    assert nb.ok("hue((0, 1, 1)), prices.colorsys.__name__") == "(0.5, 'colorsys')"


def write_package(folder, name):
    (folder / name).mkdir()
    (folder / name / "__init__.py").write_text("")
    for value, member in enumerate(["one", "two", "three"], 1):
        (folder / name / f"{member}.py").write_text(f"V = {value}\nL = []")


@pytest.mark.long
@since(15)
def test_undo_reverses_the_first_use_of_a_lazy_import(notebook, folder):
    (folder / "fresh.py").write_text("L = []\nN = 1")
    write_package(folder, "lib")
    nb = notebook()

    def undo_last(*cells):
        for cell in cells:
            nb.ok(cell)
            nb.wait_until_saved()
        nb.ok("%lakeshore undo")

    undo_last("lazy import fresh", "fresh.L.append(1); fresh.N = 2")
    assert nb.ok("fresh.L, fresh.N") == "([], 1)"
    assert nb.ok("%lakeshore kernel restore 2", "fresh.L, fresh.N") == "([1], 2)"
    undo_last("lazy import lib.one\nlazy import lib.two", "lib.one.L.append(1)", "lib.two.L.append(2)")
    assert nb.ok("lib.one.L, lib.two.L") == "([1], [])"
    undo_last("lazy from lib.three import L", "L.append(3)")
    assert nb.ok("L, L is lib.three.L") == "([], True)"


@pytest.mark.long
@since(15)
def test_pending_submodules_reach_jobs(kernel, folder):
    write_package(folder, "lib")
    write_package(folder, "pkg")
    imports = "lazy import lib.one\nlazy import lib.two\nlazy import xml.dom.minidom\nlib.one.V, xml.dom"
    cell = RUN + "found = lib.two.V, xml.dom.minidom.Node.TEXT_NODE"
    assert kernel().ok(imports, cell, "found") == "(2, 3)"
    (folder / "lib" / "two.py").write_text("V = 20")
    k = kernel()  # it must not reuse that job
    assert k.ok(imports, cell, "found") == "(20, 3)"
    k.ok(RUN + "lazy import wsgiref.util\nlazy import wsgiref.headers\nwsgiref.util")
    assert k.ok("wsgiref.headers.__name__") == "'wsgiref.headers'"
    k.ok(QUEUE, "lazy import pkg.one\nlazy import xml.sax.saxutils\nxml.dom")
    k.ok(f"{SUBMIT}def read(): return pkg.one.V, xml.sax.saxutils.escape('<')\njob = read()")
    assert k.ok("q.result(job, timeout=60)") == "(1, '&lt;')"


@pytest.mark.long
@since(15)
def test_pending_submodules_survive_a_recovery(notebook, folder):
    write_package(folder, "lib")
    nb = notebook()
    nb.ok("lazy import lib.one\nlazy import lib.two\nlazy import xml.dom.minidom", "lib.one.V, xml.dom")
    nb.kill()
    assert nb.ok("'lib.two' in __import__('sys').modules") == "False"
    assert nb.ok("lib.two.V, xml.dom.minidom.Node.TEXT_NODE") == "(2, 3)"


@pytest.mark.long
@since(15)
def test_a_job_returns_a_lazily_imported_module_only_if_it_has_changed(kernel, folder):
    for name in ("read", "assigned", "called"):
        (folder / f"{name}.py").write_text("K = 1\ndef put(k):\n    global K\n    K = k")
    k = kernel()
    k.ok("lazy from read import K\nlazy import read, assigned\nlazy from called import put")
    k.ok(QUEUE, RUN + "total = K + read.K")
    assert k.ok("list(SyncQueue('q').variables(_lakeshore))") == "['total']"
    assert k.ok(RUN + "assigned.K = 2; put(3)", "import called\nassigned.K, called.K") == "(2, 3)"
    assert k.ok(RUN + "read.K = 4", "read.K") == "4"


@since(15)
def test_frozen_dicts_and_sentinels_are_arguments_and_results(kernel):
    k = kernel()
    k.ok(QUEUE, "UNSET = sentinel('UNSET')\noptions = frozendict(seed=UNSET, layers=[1])")
    k.ok(f"{SUBMIT}def echo(x):\n    yield x\n    return x, x['seed'] is UNSET\njob = echo(options)")
    assert (
        k.ok("q.result(job, timeout=60) == (options, True), list(q.stream(job)) == [options]")
        == "(True, True)"
    )
    assert k.ok("layers = options['layers']", RUN + "options['layers'].append(2)", "layers") == "[1, 2]"


DEEP = """
import numpy as np
class Link:
    def __init__(self, part, rest): self.part, self.rest = part, rest
class Endless:
    def __reduce__(self): return Endless, (), {"part": np.zeros(9000), "next": Endless()}
def chain(part, link=Link):
    head = None
    for _ in range(40_000):
        head = link(part(), head)
    return head
scores = [1, 2, 3]
endless = Endless()
objects = chain(lambda: {1})
lists = chain(lambda: np.zeros(1), lambda *parts: list(parts))
"""


@pytest.mark.long
def test_deep_values_cost_only_their_own_variables(notebook):
    nb = notebook()
    nb.ok(DEEP)
    nb.kill()
    seen = nb.run("scores")
    assert seen.value == "[1, 2, 3]", seen.text
    assert "SIGSEGV" not in seen.text
