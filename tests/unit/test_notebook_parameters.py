"""Which names are the parameters of a notebook, which types they have, and whether they take effect."""

import datetime as dt
from pathlib import Path

import nbformat
import pytest
from nbformat.v4 import new_code_cell, new_notebook

from lakeshore import notebook_job
from lakeshore.functions.arguments import read_calls
from lakeshore.notebook_jobs.effect import check_effect
from lakeshore.notebook_jobs.job import Notebook
from lakeshore.notebook_jobs.run import inject


@pytest.fixture
def write(tmp_path):
    """Write a notebook; a cell in a list has the tag `parameters`."""

    def write(*cells, language="python"):
        made = [
            new_code_cell(cell[0], metadata={"tags": ["parameters"]})
            if isinstance(cell, list)
            else new_code_cell(cell)
            for cell in cells
        ]
        metadata = {"kernelspec": {"name": "kernel", "display_name": "Kernel", "language": language}}
        nbformat.write(new_notebook(cells=made, metadata=metadata), tmp_path / "work.ipynb")
        return tmp_path / "work.ipynb"

    return write


def injected(file, **parameters):
    notebook = nbformat.read(file, as_version=4)
    inject(notebook, parameters, file.parent)
    return notebook


@pytest.mark.parametrize(
    "cells",
    [
        [["x, y = 4, 3"]],
        [["(y, [x, *rest]) = 1, (2, 3)"]],
        [["y = x = 1"]],
        [["if True:\n    x = 1\nelse:\n    x = 2"]],
        [["try:\n    x = 1\nexcept KeyError:\n    pass"]],
        [["y = 1\nx: int"]],
        [["y = 1\nfor x in (1, 2): pass"]],
        [["y = 1\nfrom math import pi as x"]],
        [["y = 1\nfrom math import *"]],
        [["y = 1"], "z = y", ["x = 2"]],
        [["# the parameters go here"]],
        [["import os"]],
        [],
    ],
    ids=str,
)
def test_every_name_that_the_tagged_cells_bind_is_a_parameter(write, cells):
    file = write(*cells, "seen = x")
    notebook_job(file, x=7)
    names = {}
    for cell in injected(file, x=7).cells:
        exec(cell.source, names)
    assert names["seen"] == 7


def test_names_of_other_scopes_are_no_parameters(write):
    file = write(["if True:\n    %env A=1\nfiles = !ls\nys = [x for x in files]\ndef f():\n    x = 1"])
    notebook_job(file, files=[], ys=[])
    with pytest.raises(TypeError, match="unexpected keyword argument 'x'"):
        notebook_job(file, x=1)


def test_an_executed_notebook_takes_new_values(write):
    file = write(["x = 1"], ["y = 2"])
    nbformat.write(injected(file, x=3, y=4), file)
    sources = [cell.source.removeprefix("# Parameters\n") for cell in injected(file, y=5).cells]
    assert sources == ["x = 1", "y = 5", "y = 2", "y = 5"]


@pytest.mark.parametrize(
    ("source", "text", "value"),
    [
        ("x: str = None", "1.10", "1.10"),
        ("x: 'Optional[int]'", "08", 8),
        ("x: list[str] = []", "1,2", ["1", "2"]),
        ("y, x = 1, False", "no", False),
        ("x = 10**4", "1e3", 1000),
        ("x = Path.home() / 'data'", "2024", Path("2024")),
        ("x = 'data'\nx = pathlib.Path(x).resolve()", "2024", Path("2024")),
        ("x = dt.date.today()", "2026-05-04", dt.date(2026, 5, 4)),
        ("x = f'{y}'", "08", "08"),
        ("x = load()", "5", 5),
    ],
)
def test_the_tagged_cell_gives_the_type(write, source, text, value):
    (call,) = read_calls(Notebook(write([source])), [("x", text)], [], note=pytest.fail)
    assert repr(call["x"]) == repr(value)


@pytest.mark.parametrize(
    "cells",
    [
        ["data = 'data/may.csv'"],
        ["first, data = 2001, 2005"],
        ["data = config['data']"],
        ["%%time\ndata: str = 'a'"],
        ["from config import data"],
        ["if fast:\n    data = 1\nelse:\n    data = 2"],
        ["with open('f') as file:\n    data = file.read()\n    print(data)"],
        ["for data in (1, 2):\n    print(data)"],
        ["def train():\n    return data", "data = 1", "train()"],
        ["def show(data):\n    print(data)\nshow(1)", "data = 1"],
        ["class Model:\n    def fit(self):\n        return data\nget = lambda: data", "data = 1"],
        [["data = 0"], "data = 1"],
    ],
    ids=str,
)
def test_a_parameter_that_is_replaced_before_it_is_read_is_refused(write, cells):
    with pytest.raises(TypeError, match="'data'.*no effect"):
        notebook_job(write(*cells, "print(data)"), data="june.csv")


@pytest.mark.parametrize(
    ("cells", "doubt"),
    [
        (["x = float(x)", "x += 1"], None),
        (["x = globals().get('x', 1)"], None),
        (["try:\n    x\nexcept NameError:\n    x = 1"], None),
        (["x = 1", ["x = 2"], "if x is None:\n    x = 3"], None),
        (["!echo {x}", "%%bash\nx=1"], None),
        (["def f():\n    return x", "def g():\n    return f()", "g()", "x = 1"], None),
        (["print(x)", "x = 1", "print(x)"], "cell 2 may set 'x' again"),
        (["if debug:\n    x = 1", "print(x)"], "cell 1 may set 'x' again"),
        ([["x = 1\ny = 2 * x"], "print(x, y)"], "cell 1 computes 'y' from the default of 'x'"),
        (["print(xs)"], "no cell reads the parameter 'x'"),
    ],
    ids=str,
)
def test_a_doubtful_effect_is_named(write, cells, doubt):
    doubts = check_effect(Notebook(write(*cells)).content, ["x"])
    assert [each.startswith(doubt) for each in doubts] == ([True] if doubt else [])


def test_constants_of_another_language_give_types_and_are_checked(write):
    file = write(['overwrite <- FALSE  # or TRUE\nn = 3L\nrelease <- "1.0"'], "n <- 4", language="R")
    arguments = [("overwrite", "no"), ("release", "1.10"), ("other", "2")]
    calls = read_calls(Notebook(file), arguments, [], note=pytest.fail)
    assert calls == [{"overwrite": False, "release": "1.10", "other": 2}]
    with pytest.raises(TypeError, match="'n'.*cell 2"):
        notebook_job(file, n=5)


@pytest.mark.parametrize(
    ("language", "source"),
    [("R", "n = list(1, 2)"), ("r", "n = list(1, 2)"), ("Julia", "n = [1, 2]")],
)
def test_papermill_writes_the_values_of_other_languages(write, language, source):
    pytest.importorskip("papermill")
    cell = injected(write(["n = 1"], language=language), n=(1, 2)).cells[1]
    assert cell.source == f"# Parameters\n{source}"
