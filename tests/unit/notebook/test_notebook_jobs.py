"""`%lakeshore submit FILE.ipynb` and `%lakeshore notebook`, in a shell in this process."""

from __future__ import annotations

import json
from pathlib import Path

import nbformat
import pytest
from nbformat.v4 import new_code_cell, new_notebook

from tests.unit.notebook.conftest import Notebook


@pytest.fixture
def train(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.chdir(tmp_path)
    cells = [new_code_cell("lr = 0.1\nsteps = 2", metadata={"tags": ["parameters"]}), new_code_cell("lr")]
    nbformat.write(new_notebook(cells=cells), tmp_path / "train.ipynb")
    return "train.ipynb"


@pytest.mark.slow
def test_a_notebook_is_submitted_and_saved(nb: Notebook, train: str) -> None:
    nb("rate = 0.5")
    assert "train.ipynb(lr=0.5)" in nb.run(f"%lakeshore submit {train} gpu -a lr=rate -o job --text").out
    error = nb.run("%lakeshore notebook job out.ipynb").error
    assert type(error).__name__ == "NoNotebook" and nb.names["job"] in str(error)
    nb.drain()
    assert str(nb("%lakeshore notebook job out.ipynb")).endswith("/out.ipynb")
    assert json.loads(Path("out.ipynb").read_text())["cells"][1]["source"] == ["# Parameters\n", "lr = 0.5"]
    source = Path(train).read_text()
    assert train in str(nb.run(f"%lakeshore notebook job {train}").error)
    assert Path(train).read_text() == source


def test_a_grid_gives_a_job_for_each_point(nb: Notebook, train: str) -> None:
    nb(f"%lakeshore submit {train} --queue gpu --grid lr=[0.1, 0.2] --grid steps=range(2) -q --out sweep")
    names = [str(row["job"]) for row in nb("%lakeshore ls")]
    assert len(nb.names["sweep"]) == 4 and "train.ipynb(lr=0.2, steps=1)" in names
    nb("%%lakeshore submit cpu --quiet --grid x=[1, 2] --out both\ndef double(x):\n    return 2 * x")
    assert [nb.result(id, "cpu") for id in nb.names["both"]] == [2, 4]


@pytest.mark.parametrize(
    ("line", "terms"),
    [
        ("%lakeshore submit train.ipynb gpu -a rl=1", ["train.ipynb()", "'rl'", "'lr', 'steps'"]),
        ("%lakeshore submit train.ipynb gpu --grid lr=len('a')", ["list", "lr=[0.1, 0.2]"]),
        ("%lakeshore submit train.ipynb gpu --cell", ["--cell", "train.ipynb"]),
        ("%lakeshore submit tain.ipynb gpu", ["No such file", "tain.ipynb"]),
        ("%lakeshore submit gpu", ["%lakeshore submit train.ipynb QUEUE"]),
        ("%lakeshore submit my train.ipynb gpu", ["quote", "spaces"]),
        ("%%lakeshore submit gpu --grid x=[1]\n1 + 1", ["--grid", "def"]),
    ],
)
def test_rejected_lines(nb: Notebook, train: str, line: str, terms: list[str]) -> None:
    said = nb.refused(line)
    assert all(term in said for term in terms), said


def test_a_parameter_without_effect(nb: Notebook, tmp_path: Path) -> None:
    nbformat.write(new_notebook(cells=[new_code_cell("lr = 0.1")]), tmp_path / "plain.ipynb")
    said = nb.refused(f"%lakeshore submit {tmp_path}/plain.ipynb gpu -a lr=0.5")
    assert "tag" in said and "'parameters'" in said
