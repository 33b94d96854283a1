"""Small cells beside large tables."""

import sys
from pathlib import Path

import pytest


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux can reset the peak of a process's memory")
def test_a_tiny_cell_does_not_copy_an_unrelated_table(notebook):
    pytest.importorskip("polars")
    nb = notebook()
    nb.ok("import polars as pl\ntable = pl.select(x=pl.int_range(25_000_000))")
    process = nb.process()
    nb.wait_until_saved()
    Path(f"/proc/{process.pid}/clear_refs").write_text("5")  # resets the peak
    before = process.memory_info().rss
    nb.ok("limit = 3")
    nb.wait_until_saved()
    peak = 1024 * int(Path(f"/proc/{process.pid}/status").read_text().split("VmHWM:")[1].split()[0])
    assert peak - before < 100e6


@pytest.mark.long
@pytest.mark.parametrize(("kernel", "start"), [("lakeshore", "pass"), ("python3", "%load_ext lakeshore")])
def test_a_library_is_imported_with_the_threshold_of_the_user_s_collector(notebook, folder, kernel, start):
    (folder / "cupy.py").write_text("import gc\nseen = gc.get_threshold()[0]")
    nb = notebook(kernel=kernel)
    nb.ok(start, "import gc\ngc.set_threshold(900)")
    assert nb.ok("from cupy import seen", "seen") == "900"
