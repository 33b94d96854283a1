"""The copy of a scientific library's object behaves like the original, with each kind of pickle."""

import io
import pickle
from typing import NamedTuple

import pytest
from support.round_trips import Trip, carried, same_as_plain

from lakeshore.cells.parcel import Packer, unpack
from lakeshore.cells.pickling.table import Table, without_collections
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.cells.resume.process.omissions import check_pickles
from lakeshore.functions.pickler import Pickler, dumps, loads
from lakeshore.integrations.cython.functions import hidden_variables
from lakeshore.kernel.saving.packing import WholeTable

pytestmark = pytest.mark.filterwarnings("ignore")  # SWIG crashes if a warning of its import is an error


class Case(NamedTuple):
    """`setup` assigns ``x``. `lost` is a word in the label of what its copy lacks."""

    library: str
    setup: str
    check: str
    lost: str = ""


MOLECULE = """
from rdkit import Chem
from rdkit.Chem import AllChem, PropertyMol
x = Chem.AddHs(Chem.MolFromSmiles('C[C@H](N)O'))
AllChem.EmbedMolecule(x, randomSeed=1)
AllChem.ComputeGasteigerCharges(x)
x.SetProp('_Name', 'first')
x.GetBondWithIdx(0).SetIntProp('rank', 2)
x.GetConformer().SetDoubleProp('energy', 0.1)
class Tagged(Chem.Mol):
    def __init__(self, mol, tag):
        super().__init__(mol)
        self.tag = tag
"""
OF_MOLECULE = """(
    type(x).__name__, vars(x), x.GetProp('_Name'), x.GetAtomWithIdx(1).GetDoubleProp('_GasteigerCharge'),
    x.GetBondWithIdx(0).GetPropsAsDict(), x.GetConformer().GetPropsAsDict(),
    x.GetConformer().GetPositions().tolist(), Chem.MolToSmiles(x),
)"""
REACTION = """
from rdkit.Chem import AllChem
x = AllChem.ReactionFromSmarts('[C:1]O>>[C:1]N')
x.SetProp('name', 'amination')
x.GetReactantTemplate(0).SetProp('role', 'alcohol')
"""
PROBLEM = """
import cvxpy as cp
v = cp.Variable(2)
x = cp.Problem(cp.Minimize(cp.sum(v)), [v >= {}])
x.solve(solver={!r})
"""
OF_PROBLEM = "x.value, x.variables()[0].value, x.constraints[0].dual_value, round(x.solve(), 3)"
ENVIRONMENT = """
import gymnasium
x = gymnasium.make({!r})
x.reset(seed=1)
x.action_space.seed(1)
x.step(x.action_space.sample())
"""
OF_ENVIRONMENT = "x.step(x.action_space.sample())[0].tolist(), x.reset()[0].tolist()"
ARRAY = """
import numpy
class Signal(numpy.ndarray):
    pass
x = numpy.arange(3).view(Signal)
x.unit = 'm'
"""
TABLE = """
import pandas
class Runs(pandas.DataFrame):
    _constructor = property(lambda self: Runs)
x = Runs({'a': [1]})
x.unit = 'm'
"""
INDEXED = "from astropy.table import Table\nx = Table({'a': [3, 4]})\nx.add_index('a')\n"
CASES = {
    "Mol": Case("rdkit", MOLECULE, OF_MOLECULE),
    "RWMol": Case("rdkit", MOLECULE + "x = Chem.RWMol(x)\nx.tag = 1", OF_MOLECULE),
    "PropertyMol": Case("rdkit", MOLECULE + "x = PropertyMol.PropertyMol(x)", OF_MOLECULE),
    "subclass of Mol": Case("rdkit", MOLECULE + "x = Tagged(x, [1])", OF_MOLECULE),
    "bundle": Case("rdkit", MOLECULE + "m, x = x, Chem.MolBundle()\nx.AddMol(m)", "len(x)", "MolBundle"),
    "reaction": Case("rdkit", REACTION, "x.GetProp('name'), x.GetReactantTemplate(0).GetProp('role')"),
    "Clarabel": Case("cvxpy", PROBLEM.format(1, "CLARABEL"), OF_PROBLEM),
    "OSQP": Case(
        "cvxpy",
        PROBLEM.format("cp.Parameter(value=1)", "OSQP"),
        f"x.solver_stats.extra_stats.info.iter, {OF_PROBLEM}",
    ),
    "MuJoCo": Case("mujoco", ENVIRONMENT.format("Hopper-v5"), OF_ENVIRONMENT),
    "Box2D": Case("Box2D", ENVIRONMENT.format("LunarLander-v3"), "x.reset()[0].tolist()", "episode"),
    "unused Box2D": Case(
        "Box2D", "import gymnasium\nx = gymnasium.make('LunarLander-v3')", "x.reset(seed=1)"
    ),
    "array": Case("numpy", ARRAY + "x.own = [x]", "x, x.unit, x.own[0] is x"),
    "table": Case("pandas", TABLE, "type(x).__name__, x.unit"),
    "index": Case("astropy", INDEXED, "x.loc[4].index"),
    "grid": Case(
        "shapely",
        "import shapely\nx = shapely.set_precision(shapely.set_srid(shapely.box(0, 0, 3, 3), 4326), 1)",
        "x, shapely.get_srid(x), x.intersection(shapely.box(0.3, 0.3, 2, 2)).area",
    ),
}


def in_call(value, names):
    file = io.BytesIO()
    pickler = Pickler(file, "")
    pickler.dump(value)
    return loads(file.getvalue()), pickler.left_behind


def as_variable(value, names, table=None):
    with without_collections():
        packer = Packer(table or Table(names))
        packer.add("x", value)
        parcel = carried(packer.pack())
        assert not packer.refused
        (loaded,) = unpack(parcel, Table(names))
    assert loaded.error is None
    return loaded.value, packer.left_behind


def in_save(value, names):
    return as_variable(value, names, WholeTable(names, []))


def names_after(library, setup):
    pytest.importorskip(library)
    names = {"__name__": "__main__"}
    exec(setup, names)
    return names


@pytest.mark.parametrize("send", [in_call, as_variable, in_save])
@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_a_copy_is_whole_or_its_loss_is_named(case, send):
    names = names_after(case.library, case.setup)
    copy, labels = send(names["x"], names)
    assert repr(eval(case.check, names | {"x": copy})) == repr(eval(case.check, names))
    assert [case.lost in label for label in labels] == ([True] if case.lost else [])


@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("Mol", "x.SetProp('_Name', 'second')\nx.GetConformer().SetAtomPosition(0, (0.1, 0, 0))"),
        ("RWMol", "x.AddAtom(Chem.Atom(6))\ndel x.tag"),
        ("subclass of Mol", "x.SetProp('_Name', 'second')\nx.tag.append(2)"),
        ("reaction", "x.SetProp('name', 'second')"),
        ("OSQP", "x.parameters()[0].value = 2\nx.solve(solver='OSQP', warm_start=False)"),
        ("MuJoCo", "x.step(x.action_space.sample())"),
        ("Box2D", "x.reset(seed=2)"),
        ("array", "x[0] = 5\nx.unit = 's'"),
        ("table", "x.unit = 's'"),
        ("index", "x.remove_row(0)"),
    ],
)
def test_a_change_reaches_the_original_and_nothing_else_counts_as_one(name, change):
    case = CASES[name]
    pytest.importorskip(case.library)
    same_as_plain(f"{case.setup}\nunsent_ = [x]", change, f"unsent_[0] is x, {case.check}")
    ending = Trip(case.setup, "pass").ending
    assert not ending["changed"] and not ending["replaced"]


def test_the_users_own_pickles_of_molecules_are_as_before():
    mol = names_after("rdkit", MOLECULE)["x"]
    assert b"first" in dumps(mol) and b"lakeshore" not in dumps(mol)
    assert b"first" not in pickle.dumps(mol)


def test_loading_a_variable_of_cvxpy_reserves_its_id():
    cp = pytest.importorskip("cvxpy")
    foreign = cp.Variable(var_id=cp.Variable().id + 1)
    assert loads(dumps(foreign)).id == foreign.id < cp.Variable().id


@pytest.mark.parametrize("send", [in_call, as_variable])
@pytest.mark.parametrize("setup", [ARRAY, TABLE], ids=["array", "table"])
def test_an_attribute_that_cannot_be_pickled_is_only_named(setup, send):
    names = names_after("pandas", setup + "x.rows = (n for n in [1])")
    copy, (label,) = send(names["x"], names)
    assert copy.unit == "m" and ".rows`" in label


@pytest.mark.parametrize("send", [as_variable, in_save])
def test_an_open_fits_file_keeps_its_changes_and_can_read_on(tmp_path, send):
    fits = pytest.importorskip("astropy.io.fits")
    fits.HDUList([fits.PrimaryHDU([1, 2]), fits.ImageHDU([3])]).writeto(tmp_path / "sky.fits")
    with fits.open(tmp_path / "sky.fits") as units:
        units[0].data[0] = 9
        copy, _ = send(units, {})
    with copy:
        assert [each.data.tolist() for each in copy] == [[9, 2], [3]]


def test_only_an_incomplete_environment_prevents_a_snapshot():
    check_pickles([names_after("mujoco", CASES["MuJoCo"].setup)["x"].unwrapped])
    with pytest.raises(Obstacle, match="LunarLander"):
        check_pickles([names_after("Box2D", CASES["Box2D"].setup)["x"].unwrapped])


@pytest.mark.parametrize(
    ("source", "names"),
    [
        ("cdef int n = 0\ndef f():\n    global n\n    n += 1", {"n"}),
        ("cdef list seen = []\ndef f(x):\n    seen.append(x)", {"seen"}),
        ("cdef:\n    int sums[4]\ncpdef f(int i):\n    sums[i] += 1", {"sums"}),
        (
            "cdef int table[4]\nfor i in range(4):\n    table[i] = i\ndef f(i):\n    return table[i] == 1",
            set(),
        ),
        ("cdef double PI = 3.14\ndef f(out):\n    cdef double[4] own\n    out[0] = PI", set()),
    ],
)
def test_the_changing_c_variables_of_a_cython_cell_are_found(source, names):
    assert hidden_variables(source) == names
