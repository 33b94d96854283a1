"""Freeing space under a running kernel loses nothing that it needs, and never gives a wrong value."""

from __future__ import annotations

import contextlib

from support.far_plane import FarPlane
from support.projects import project

# A front end passes the id of a cell in the same way.
SET_UP = """import numpy as np
def cell(id, code):
    get_ipython().run_cell('%%lakeshore run q --allow-pickled\\n' + code, cell_id=id).raise_error()
    return _lakeshore"""
SCALE = "cell('a', 'W = np.arange(500_000.0) * {}; print(\"trained\")')"


def test_superseded_variables_are_deleted(tmp_path_factory):
    with (
        contextlib.closing(FarPlane(tmp_path_factory.mktemp("far"))) as far,
        project(tmp_path_factory.mktemp("freeing")) as start,
    ):
        env = {"LAKESHORE_URL": far.url, "LAKESHORE_LARGE_VARIABLE": "1M"}
        k = start(**env)
        k.ok(SET_UP)

        def job(code):
            return k.ok(code, "_lakeshore").strip("'")

        first = job(SCALE.format(1))
        unfetched = job("cell('a', 'early = np.arange(500_000.0) * 2')")
        built_on = job(SCALE.format(3))
        later = job("cell('b', 'V = W + 1')")
        job(SCALE.format(4))
        assert "1 superseded job" in k.ok("%lakeshore prune --superseded")
        assert "trained" in k.ok(f"%lakeshore logs {first}")
        assert "superseded" in k.run(f"%lakeshore load {first}").text
        assert "superseded" in k.run(f"%%lakeshore run q --attach {first}\nW = 1").text
        assert k.ok(f"%lakeshore load {later} W", "float(W[1])") == "3.0"

        assert "3 jobs deleted" in k.ok(f"%lakeshore delete {unfetched} {built_on} {later}")
        far.kill_job_processes()
        job("cell('c', 'last = float(early[1] + V[1])')")
        assert k.ok("last, float(early[1]), float(V[1])") == "(6.0, 2.0, 4.0)"

        k = start(**env)
        k.ok(SET_UP)
        assert job(SCALE.format(1)) != first
        assert k.ok("float(W[1])") == "1.0"
