"""What each version of Python adds to the language survives both picklers."""

import __future__

import pickle
import sys
import types

import pytest
from support.language_cases import CASES, PRELUDE
from support.pythons import since

from lakeshore.cells.ending import variables_in
from lakeshore.cells.parcel import Packer, unpack
from lakeshore.cells.pickling.changes import Watch
from lakeshore.cells.pickling.picklers import digest_of
from lakeshore.cells.pickling.table import Table
from lakeshore.functions import pickler

each_case = pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)


@pytest.fixture
def notebook(monkeypatch):
    """Return a function that runs code in a new ``__main__``, and returns its globals."""

    def start(code="", flags=0):
        main = types.ModuleType("__main__")
        monkeypatch.setitem(sys.modules, "__main__", main)
        exec(compile(code, "<cell>", "exec", flags, dont_inherit=True), vars(main))
        return vars(main)

    return start


def moved(old, notebook):
    packer = Packer(Table(old))
    for name, value in variables_in(old).items():
        packer.add(name, value)
    parcel = packer.pack()
    assert packer.refused == {}
    new = notebook()
    for name, value, error in unpack(parcel, Table(new)):
        assert error is None, name
        new[name] = value
    return new


@each_case
@pytest.mark.parametrize("is_used", [False, True])
def test_variables_behave_as_before_after_two_moves(case, is_used, notebook):
    expected = repr(eval(case.check, notebook(PRELUDE + case.code)))
    names = notebook(PRELUDE + case.code)
    if is_used:
        eval(case.check, names)
    names = moved(moved(names, notebook), notebook)
    assert repr(eval(case.check, names)) == expected


@each_case
def test_a_function_by_value_behaves_as_before(case, notebook):
    code = f"{PRELUDE}{case.code}\ndef check(): return {case.check}"
    expected = repr(notebook(code)["check"]())
    data = pickler.dumps(notebook(code)["check"])
    notebook()
    assert repr(pickler.loads(pickler.dumps(pickler.loads(data)))()) == expected


@each_case
def test_annotations_as_strings_change_nothing(case, notebook):
    flags = __future__.annotations.compiler_flag
    code = PRELUDE + case.code
    check = f"outcome(lambda: ({case.check}))"
    expected = repr(eval(check, notebook(code, flags)))
    assert repr(eval(check, moved(notebook(code, flags), notebook))) == expected


@each_case
def test_reading_variables_does_not_change_them(case, notebook):
    names = notebook(PRELUDE + case.code)
    table = Table(names)
    packer = Packer(table)
    for name, value in variables_in(names).items():
        packer.add(name, value)
    packer.pack()
    assert Watch(table).changes() == ([], [], [])


@since(12)
def test_digests_are_equal_in_each_kernel_and_after_an_evaluation(notebook):
    code = "type A[T: int] = list[A[T]]\nclass B[T]:\n    x: A[T]\n    def f(self, y: int): pass"
    first, second = notebook(code), notebook(code)
    eval("A.__value__, A.__type_params__[0].__bound__, B.__annotations__, B.f.__annotations__", second)
    assert digest_of(first["B"], first) == digest_of(second["B"], second) is not None


@since(14)
def test_an_annotation_can_use_a_name_that_is_defined_after_the_move(notebook):
    names = moved(notebook("def f(x: Later): pass\nclass C:\n    x: Later\ntype A = Later"), notebook)
    names["Later"] = int
    assert eval("f.__annotations__, C.__annotations__, A.__value__", names) == ({"x": int}, {"x": int}, int)


@since(15)
def test_pickling_resolves_no_lazy_import(notebook, monkeypatch):
    monkeypatch.delitem(sys.modules, "colorsys", raising=False)
    code = "lazy import colorsys as c\ndef f[T: c.A](x: c.B): return c\ntype A = c.C\nclass K:\n    x: c.D"
    names = moved(notebook(code), notebook)
    pickler.loads(pickler.dumps([names["f"], names["A"], names["K"]]))
    assert "colorsys" not in sys.modules


@since(15)
def test_resolving_a_lazy_import_changes_no_object(notebook, tmp_path, monkeypatch):
    (tmp_path / "lazy_rates.py").write_text("RATE = 1")
    monkeypatch.syspath_prepend(tmp_path)
    names = notebook("lazy from lazy_rates import RATE\nlazy import lazy_rates")
    table = Table(names)
    table.add(names["lazy_rates"])
    watch = Watch(table)
    exec("RATE, lazy_rates.RATE", names)
    del sys.modules["lazy_rates"]
    assert watch.changes() == ([], [], [])


@since(12)
def test_without_internals_only_a_recursive_alias_is_refused(notebook, monkeypatch):
    monkeypatch.setenv("LAKESHORE_NO_INTERNALS", "1")
    names = notebook("type Pair[T: int] = tuple[T, T]")
    assert repr(moved(names, notebook)["Pair"].__value__) == "tuple[T, T]"
    with pytest.raises(pickle.PicklingError):
        pickler.dumps(notebook("type Json = list[Json]")["Json"])


@since(15)
def test_the_constants_of_an_own_module_keep_their_identity(notebook, monkeypatch, tmp_path):
    code = "UNSET = sentinel('UNSET')\ntype Json = list[Json]\nclass Node:\n    next: Node"
    (tmp_path / "own_kinds.py").write_text(code)
    monkeypatch.syspath_prepend(tmp_path)
    try:
        old = notebook("import own_kinds\nfrom own_kinds import UNSET, Json")
        new = moved(old, notebook)
    finally:
        del sys.modules["own_kinds"]
    assert new["UNSET"] is old["UNSET"] is old["own_kinds"].UNSET
    assert new["Json"] is old["Json"]
