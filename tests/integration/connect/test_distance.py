"""Cells on a host that is far away."""

import pytest

from tests.integration.connect.test_files import notebook  # noqa: F401 - a fixture

# ruff: noqa: F811 - as above

# A distant host has finished a small job before the next request arrives. The wait makes that certain here.
RECORD_REQUESTS = """\
def record_requests():
    from lakeshore.notebook import space
    from lakeshore.planes.http import HttpDispatch
    from lakeshore.planes.http.connection import HttpxConnection

    paths, send, look = [], HttpxConnection.open, HttpDispatch.look

    def recording(self, method, path, **options):
        paths.append(path.rpartition("/")[2])
        return send(self, method, path, **options)

    def late(self, journals, rows, **options):
        n_paths = len(paths)
        self.result(*rows, timeout=None)
        del paths[n_paths:]
        return look(self, journals, rows, **options)

    HttpxConnection.open, HttpDispatch.look = recording, late
    space.CHECK_SECONDS = float("inf")
    return paths

requests = record_requests()
"""


@pytest.mark.long
def test_a_cell_finishes_on_a_host_that_is_300_ms_away(lab, notebook):
    notebook.ok(f"import os\nos.environ['LAKESHORE_SSH'] = {lab.distant_ssh(0.3)!r}")
    notebook.connect()
    notebook.ok("import time\nfrom lakeshore.planes.default import default_plane")
    notebook.ok("began = time.monotonic()\ndefault_plane().queues()")
    assert notebook.value("time.monotonic() - began") >= 0.3
    assert "42\n" in notebook.ok("%%lakeshore run gpu\nx = 6 * 7\nprint(x)")
    assert notebook.value("x") == 42


def test_a_small_cell_makes_three_requests(notebook):
    notebook.write({"table.csv": f"{notebook.folder}\n" * 1000})
    count = "n_lines = len(open('table.csv').readlines())"
    notebook.run(count)
    notebook.ok(RECORD_REQUESTS)
    assert "1001" in notebook.run(f"{count} + 1\nprint(n_lines)")
    assert notebook.value("requests") == ["search-many", "submit-graph", "read"]

    # The files were not offered again, so the kernel must notice when the host has lost them.
    notebook.ok("%lakeshore prune --older-than 0 --yes")
    notebook.ok("requests.clear()")
    notebook.run(f"{count} + 2")
    assert notebook.value("(n_lines, requests.count('submit-graph'))") == (1002, 2)
