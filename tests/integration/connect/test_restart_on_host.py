"""Restart and Run All, with jobs on the host."""

import pytest
from support.kernel import Kernel
from support.lab_machine import SYSTEM_PYTHON

ATTACH = "%%lakeshore run gpu --attach\n"
CELLS = [
    "%load_ext lakeshore",
    f"%lakeshore connect gpubox --python {SYSTEM_PYTHON}",
    "import os, random\nw = [random.random()]",
    "%%lakeshore run gpu\n!ls",
    ATTACH + "X = bytearray(2_000_000)",
    ATTACH + "w.append(len(X))\nopen('model.txt', 'w').close()\nrun = os.urandom(8).hex()",
]


@pytest.mark.long
def test_attached_training_is_reused_and_the_other_cells_show_the_present(lab, home, tmp_path, monkeypatch):
    monkeypatch.setenv("LAKESHORE_LARGE_VARIABLE", "1M")
    folder = tmp_path / "project"
    folder.mkdir()
    results = []
    for _ in range(2):
        with Kernel(folder, home) as kernel:
            replies = {cell: kernel.run(cell) for cell in CELLS}
            assert [reply.static_text for reply in replies.values() if reply.status != "ok"] == []
            results.append(kernel.value("(run, w)"))
    assert results[0] == results[1]
    assert "model.txt" in replies[CELLS[3]].text
