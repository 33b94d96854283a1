"""Cells report workers that differ, and `%lakeshore plane` explains a token that does not work."""

from dataclasses import replace

import pytest

from lakeshore import Dispatch, wire
from lakeshore.cell_jobs.client.command import Run
from lakeshore.errors import DispatchError, PlaneUnavailable
from lakeshore.inventory import current_inventory
from lakeshore.planes.default import default_plane
from lakeshore.planes.http.access import keep_token, token_file
from lakeshore.server import Options, create_app
from lakeshore.server.run import background

PIN = f"scikit-learn=={pytest.importorskip('sklearn').__version__}"


@pytest.fixture
def old_worker(nb, monkeypatch):
    monkeypatch.setattr("lakeshore.planes.store.inventories.PRESENT_SECONDS", 3600.0)
    here = current_inventory()
    packages = {**here.packages, "scikit-learn": "0.9.1", "pandas": "0.1"}
    nb.plane.describe_worker("old", replace(here, packages=packages, paths=()))
    nb.plane.claim("gpu", "old")


@pytest.mark.usefixtures("old_worker")
def test_a_sweep_prints_one_line(nb):
    cell = nb.run("%%lakeshore submit gpu -q --grid n=[1,2,3]\ndef job(n):\n    import sklearn")
    assert (cell.error, cell.out.count(PIN), cell.err) == (None, 1, "")


@pytest.mark.slow
@pytest.mark.usefixtures("old_worker")
def test_a_run_cell_uses_only_what_it_reads(nb, monkeypatch):
    def stop(*arguments):
        raise DispatchError("submitted")

    monkeypatch.setattr(Run, "_follow", stop)
    nb("import pandas\nfrom sklearn.dummy import DummyClassifier\nmodel = DummyClassifier()")
    nb("def later():\n    import PIL.Image")
    assert "lakeshore: " not in nb.run("%%lakeshore run gpu\nx = 1").out
    assert PIN in nb.run("%%lakeshore run gpu\nlater()\nimport yaml\nprint(model)").out
    fn = wire.Envelope.from_bytes(nb.plane.envelope(nb.names["_lakeshore"])).fn
    assert [package[1] for package in fn["uses"]] == ["pillow", "pyyaml", "scikit-learn"]


def test_a_missing_or_doubled_token(nb, home, monkeypatch):
    monkeypatch.delenv("LAKESHORE_CLIENT_TOKEN", raising=False)
    with Dispatch() as store:
        app = create_app(store, Options(storage=str(home / "files")))
        with background(app) as url:
            token = app.context.tokens.lend(ns="default", role="producer")
            assert str(token_file(home, url)) in str(nb.run(f"%lakeshore plane {url}").error)
            default_plane().close()
            keep_token(home, url, f"{token}\n{token}")
            assert "got 2" in str(nb.run(f"%lakeshore plane {url}").error)
            error = nb.run("%%lakeshore submit gpu -q\ndef job(): return 1").error
            assert isinstance(error, PlaneUnavailable)
            assert token not in str(error)
            keep_token(home, url, token)
            assert nb(f"%lakeshore plane {url}")["answers"] == "yes"
            default_plane().close()
