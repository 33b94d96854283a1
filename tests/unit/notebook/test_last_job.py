"""`_lakeshore` is the notebook's latest job or sweep, even after a restart."""

from __future__ import annotations

import pytest

from lakeshore import Dispatch
from lakeshore.planes.default import block_default_plane, chosen_plane, set_default_plane


def submitted(nb, notebook, cell, flags=""):
    """Submit a cell from a notebook, forget the variable as a restart does, and return its value."""
    nb.names["__session__"] = notebook
    nb("def train(x):\n    return 10 * x")
    nb(f"%%lakeshore submit gpu -q {flags}\n{cell}")
    return nb.names.pop("_lakeshore", None)


@pytest.mark.parametrize(
    "use",
    [
        "_lakeshore",
        "(lambda: _lakeshore)()",
        "%lakeshore cancel _lakeshore",
        "%lakeshore show {_lakeshore[0]}",
    ],
)
def test_the_first_use_finds_the_sweep_behind_those_of_other_notebooks(nb, use):
    submitted(nb, "/a.ipynb", "train(0)")
    ids = submitted(nb, "/a.ipynb", "[train(1), train(2)]", "--notify")
    submitted(nb, "/b.ipynb", "[train(x) for x in range(30)]")
    nb.names["__session__"] = "/a.ipynb"
    nb(use)
    assert nb.names["_lakeshore"] == ids


def test_load_takes_the_latest_job_but_not_that_of_a_schedule(nb):
    id = submitted(nb, "/a.ipynb", "weight = 3", "--cell")
    submitted(nb, "/a.ipynb", "train(1)", "--cron @yearly --name yearly")
    nb("%lakeshore schedules run yearly")
    del nb.names["_lakeshore"]
    nb.drain()
    nb("%lakeshore load")
    assert nb("weight, _lakeshore") == (3, id)


@pytest.mark.parametrize("notebook", ["b.ipynb", "a.ipynb", None])
def test_a_notebook_in_another_directory_gets_nothing(nb, notebook, tmp_path, monkeypatch):
    submitted(nb, "a.ipynb", "weight = 3", "--cell")
    (tmp_path / "other").mkdir()
    monkeypatch.chdir(tmp_path / "other")
    nb.names["__session__"] = notebook
    assert isinstance(nb.run("_lakeshore").error, NameError)
    assert "has not started a job" in nb.refused("%lakeshore load")


def test_a_restored_value_follows_the_store_but_an_assigned_one_stays(nb):
    id = submitted(nb, "/a.ipynb", "train(1)")
    assert nb("_lakeshore") == id
    with Dispatch(":memory:") as other:
        set_default_plane(other)
        assert isinstance(nb.run("_lakeshore").error, NameError)
    set_default_plane(nb.plane)
    assert nb("_lakeshore = 5\n_lakeshore") == 5


def test_only_a_use_opens_the_store(nb):
    set_default_plane(None)
    nb("%reload_ext lakeshore\nname = '_lakeshore'")
    assert chosen_plane() is None
    block_default_plane("the host is down")
    assert "the host is down" in nb.refused("_lakeshore")
