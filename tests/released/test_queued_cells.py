"""Cells that a release has left in a queue, and that need code which no new job uses."""

import contextlib
import sqlite3

import pytest
from released.releases import unpacked
from support.processes import stop_workers
from support.projects import project
from support.waiting import wait_until

pytestmark = pytest.mark.slow

EARLIER = [
    "import os, random\nfrom pathlib import Path\nwidth, cfg = 2, {'rate': 1}\nrandom.seed(0)",
    "layer = [random.randrange(100) for _ in range(width)]\nPath(f'built-{width}').touch()",
]


def release_in(tmp_path, commit):
    (tmp_path / "release").mkdir()
    return str(unpacked(commit, tmp_path / "release", "lakeshore"))


def test_a_cell_of_format_2_changes_large_containers(tmp_path):
    """That release hashed and numbered their items one by one."""
    data = "rows = [{'id': n, 'tags': [n]} for n in range(30_000)]"
    data += "\nfirst, gap = rows[0], [float('nan')] * 30_000"
    with project(tmp_path) as start:
        old = start(PYTHONPATH=release_in(tmp_path, "49769ae"))
        old.ok("import lakeshore\nq = lakeshore.SyncQueue('q')\nq.pause()", data)
        old.send("%%lakeshore run q -n old\nfirst['tags'].append(9)\nrows[-1]['id'] = len(gap)")
        with contextlib.closing(sqlite3.connect(old.home / "dispatch.sqlite")) as db:  # it must not migrate
            wait_until(lambda: db.execute("SELECT * FROM invocation").fetchall())
        old.close()
        stop_workers(old.home)

        new = start()
        new.ok("import lakeshore\nlakeshore.SyncQueue('q').resume()", "%lakeshore worker start q --detach")
        new.ok("%lakeshore load old")
        assert (
            new.ok("rows[0], rows[-1]['id'], first is rows[0]") == "({'id': 0, 'tags': [0, 9]}, 30000, True)"
        )


def test_a_sweep_repeats_earlier_statements_or_replaces_a_value_of_the_notebook(tmp_path):
    with project(tmp_path) as start:
        old = start(PYTHONPATH=release_in(tmp_path, "1aec0384"))
        assert old.ok("import lakeshore\nlakeshore.__version__") == "'0.6.0'"
        old.ok("lakeshore.SyncQueue('q').pause()", *EARLIER)
        old.ok("%%lakeshore run q -n repeating --grid width=[3]\nresult = sum(layer), os.listdir()")
        old.ok("%%lakeshore run q -n replacing --grid cfg.rate=[5]\nresult = 2 * cfg['rate']")
        old.ok("%lakeshore worker stop")
        old.close()

        new = start()
        new.ok(
            "import lakeshore\nlakeshore.SyncQueue('q').resume()",
            "%lakeshore worker start q --detach",
            EARLIER[0],
        )
        assert (
            new.ok("%lakeshore load repeating", "width, layer, result")
            == "(3, [49, 97, 53], (199, ['built-3']))"
        )
        assert new.ok("%lakeshore load replacing", "cfg, result") == "({'rate': 5}, 10)"
