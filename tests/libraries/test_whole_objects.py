"""Objects whose own pickles drop state arrive whole, or their loss is named, on every path."""

import shutil
from importlib.util import find_spec

import pytest
from support import kernel_shell
from support.notebook import notebooks
from support.projects import project
from support.resuming import ALWAYS, CRASH, same_as_plain, times_run

for library in ("rdkit", "Cython", "cvxpy", "gymnasium"):
    if find_spec(library) is None:  # only the kernels need to import them
        pytest.skip(f"needs {library}, which `python3 tasks.py test all` installs", allow_module_level=True)

MOLECULE = """
from rdkit import Chem
def molecule(activity):
    mol = Chem.MolFromSmiles('CCO')
    mol.SetProp('_Name', 'ethanol')
    mol.SetDoubleProp('activity', activity)
    return mol
def facts(mol):
    return mol.GetProp('_Name'), mol.GetDoubleProp('activity')
"""
COMPILED = """%%cython -c=-O0
seen = []
def twice(int n):
    return 2 * n
def n_seen():
    return len(seen)
cdef class Point:
    cdef public double x
    def __init__(self, x):
        self.x = x
"""
COUNTING = """%%cython -c=-O0
cdef int n_calls = 0
def count():
    global n_calls
    n_calls += 1
    return n_calls
"""
PROBLEM = """
import cvxpy as cp
x = cp.Variable()
problem = cp.Problem(cp.Minimize(x), [x >= 1])
problem.solve(solver='CLARABEL')
def extended():
    y = cp.Variable()
    return round(cp.Problem(cp.Minimize(x + y), [*problem.constraints, y >= 5]).solve())
"""
SIMULATOR = """
import gymnasium
class Rig(gymnasium.utils.EzPickle):
    pass
rig = Rig()
rig.angle = 3
"""
RUN = "%%lakeshore run\n"


@pytest.fixture(scope="module")
def ipython_folder(tmp_path_factory):
    """The kernels share Cython's cache."""
    return tmp_path_factory.mktemp("ipython")


@pytest.fixture(scope="module")
def kernel(tmp_path_factory, ipython_folder):
    with project(tmp_path_factory.mktemp("whole")) as start:
        kernel = start(IPYTHONDIR=str(ipython_folder), XDG_CACHE_HOME=str(ipython_folder), **ALWAYS)
        kernel.ok("import lakeshore\nq = lakeshore.SyncQueue('default')", "%load_ext cython", MOLECULE)
        yield kernel


@pytest.fixture
def durable(tmp_path, home, monkeypatch, ipython_folder):
    monkeypatch.setenv("IPYTHONDIR", str(ipython_folder))
    monkeypatch.setenv("XDG_CACHE_HOME", str(ipython_folder))
    monkeypatch.setenv("JUPYTER_DATA_DIR", str(tmp_path / "jupyter"))
    (tmp_path / "project").mkdir()
    with notebooks(tmp_path / "project", home) as open_notebook:
        yield open_notebook()


def submit(kernel, code):
    """Submit the call that `code` assigns to `inv`, assign its `result`, and return the cell's text."""
    shown = kernel.run(f"%%lakeshore submit\n{code}")
    assert shown.status == "ok", shown.error_text
    kernel.ok("result = q.result(inv, timeout=None)")
    return shown.text


def test_molecules_keep_their_properties_under_run(kernel):
    kernel.ok("import pandas as pd\nmol = molecule(6.5)\nmols = [mol]\ndf = pd.DataFrame({'mol': mols})")
    kernel.ok(RUN + "got = facts(df.mol[0])\nnew = molecule(1.5)")
    assert kernel.literal("got, facts(new)") == (("ethanol", 6.5), ("ethanol", 1.5))
    kernel.ok("mol.SetDoubleProp('activity', 7)")
    kernel.ok(RUN + "mol.SetDoubleProp('activity', facts(mol)[1] + 1)")
    assert kernel.literal("[facts(each)[1] for each in (mol, mols[0], df.mol[0])]") == [8, 8, 8]
    kernel.ok(RUN + "df.mol[0].SetDoubleProp('activity', 9)")
    assert kernel.literal("[facts(each)[1] for each in (mol, mols[0], df.mol[0])]") == [9, 9, 9]


def test_molecules_keep_their_properties_in_calls(kernel):
    kernel.ok("import pandas as pd\nknown = molecule(1)\ntable = pd.DataFrame({'mol': [molecule(2)]})")
    submit(kernel, "def f(df):\n    return [known, *df.mol]\ninv = f(table)")
    assert kernel.literal("[facts(each)[1] for each in result]") == [1, 2]
    kernel.ok("def g(mol):\n    yield mol\njob = q.submit(lakeshore.thunk(g, molecule(3)))")
    kernel.ok("lakeshore.run_worker(q, once=True)")
    assert kernel.literal("[facts(each) for each in q.stream(job, timeout=None)]") == [("ethanol", 3)]


@pytest.mark.long
def test_a_snapshot_has_the_properties_of_molecules(kernel):
    kernel.ok(CRASH)
    cell = """for n in range(4):
    reached(n, 2)
    mols[0].SetIntProp(str(n), n)
    mols.append(molecule(n))"""
    same_as_plain(kernel, "mols = [molecule(9)]", cell, "[each.GetPropsAsDict() for each in mols]")
    assert times_run(kernel, 0) == 1


def test_compiled_code_runs_in_jobs(kernel):
    kernel.ok(COMPILED, "point = Point(2)")
    text = submit(kernel, "def f(p):\n    return Point(twice(3) + p.x)\ninv = f(point)")
    assert kernel.literal("type(result) is Point, result.x") == (True, 8)
    assert "cannot be pickled" not in text
    kernel.ok("seen.append(1)", RUN + "point.x = twice(4) + n_seen()\nother = Point(1)")
    assert kernel.literal("type(other) is Point, point.x") == (True, 9)
    submit(kernel, "def f():\n    return n_seen()\ninv = f()")
    assert kernel.literal("result") == 1


def test_a_solved_problem_can_be_extended_in_another_process(kernel):
    kernel.ok(RUN + PROBLEM)
    assert kernel.literal("problem.status, round(float(x.value)), extended()") == ("optimal", 1, 6)
    kernel.ok("problem.solve(solver='CLARABEL')")
    submit(kernel, "inv = extended()")
    assert kernel.literal("result") == 6


def test_the_lost_state_of_a_simulator_is_named(kernel):
    kernel.ok(SIMULATOR)
    assert "the state of the Rig" in kernel.run(RUN + "print(rig)").text
    assert "the state of the Rig" in kernel.run(RUN + "made = Rig()").text
    assert "the state of the Rig" in submit(kernel, "def f(rig):\n    return rig\ninv = f(rig)")
    assert "the stored value lacks it" in kernel.ok("str(list(q.logs(inv)))")


def test_an_episode_of_box2d_stays_with_the_worker(kernel):
    """The pointers of its bindings have a class without a ``__module__``."""
    if find_spec("Box2D") is None:
        pytest.skip("needs box2d")
    kernel.ok("import gymnasium\nenv = gymnasium.make('LunarLander-v3')")
    assert "the current episode" in kernel.run(RUN + "first, _ = env.reset(seed=1)").text
    kernel.ok(RUN + "env.step(0)\nworld = gymnasium.make('LunarLander-v3').unwrapped.world")
    assert kernel.literal(RUN + "n_bodies = world.bodyCount", "n_bodies") == 0


@pytest.mark.long
def test_a_durable_kernel_keeps_them(durable):
    durable.ok(MOLECULE, "mols = [molecule(6.5)]", "%load_ext cython", COMPILED, PROBLEM)
    durable.ok("point = Point(2)\nseen.append(1)")
    check = "facts(mols[0]), twice(4), n_seen(), point.x, type(point) is Point, problem.status, extended()"
    expected = (("ethanol", 6.5), 8, 1, 2, True, "optimal", 6)
    for mistake in ("mols.clear()", "mols[0].ClearProp('activity')"):
        durable.wait_until_saved()
        durable.ok(mistake, "%lakeshore undo")
        assert durable.literal(check) == expected
    stopped = kernel_shell.kernel("stop", str(durable.path))
    assert stopped.code == 0, stopped.stderr
    assert durable.literal(check) == expected
    assert durable.literal(COMPILED, "type(point) is Point")


@pytest.mark.long
def test_compiled_code_outlasts_its_cache_and_names_its_c_variables(durable, ipython_folder):
    durable.ok("%load_ext cython", COMPILED, COUNTING, "count()")
    durable.wait_until_saved()
    (cache,) = {file.parent for file in ipython_folder.rglob("*.pyx")}
    shutil.rmtree(cache)
    for _ in range(2):
        durable.kill()
        shown = durable.run("print(twice(21))")
        assert "42" in shown.text and "`n_calls`" in shown.text
    durable.ok(COMPILED, "point = Point(3)")
    durable.kill()
    assert durable.literal("twice(2), point.x") == (4, 3)
