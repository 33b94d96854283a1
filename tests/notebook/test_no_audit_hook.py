"""A plain kernel has no audit hook, which would slow down all of its cells for the rest of its life."""

import pytest
from support.cells import HAS_HOOK, RUN
from support.projects import project

pytestmark = pytest.mark.slow


@pytest.fixture
def start(tmp_path):
    with project(tmp_path, reuses=True) as start:
        yield start


@pytest.mark.quick
def test_a_notebook_that_submits_needs_no_audit_hook(start):
    k = start()
    (k.folder / "helper.py").write_text("from os import chdir\ndef stay():\n    return chdir('.') is None")
    k.ok("import csv, helper, os\nfrom os import putenv, replace\nfrom pathlib import Path")
    k.ok("csv.field_size_limit(999)", "%reload_ext lakeshore", "%lakeshore worker start q")
    k.ok("def train(n):\n    print(n, file=open('same.txt', 'w'), flush=True)\n    return helper.stay()")
    k.ok("def move(n):\n    Path(str(n)).write_text(str(n))\n    replace(str(n), 'moved.txt')")
    for function, file in (("train", "same.txt"), ("move", "moved.txt")):
        k.ok(f"%%lakeshore submit q --wait\njobs = [{function}(n) for n in (1, 2)]")
        k.ok("first = jobs[0]", f"%lakeshore fetch first {file}")
        assert (k.folder / file).read_text().strip() == "1"

    k.ok("def check():\n    return helper.stay(), putenv('A', 'a'), csv.field_size_limit()")
    assert k.literal("%%lakeshore submit -q -w 60 -r value\njob = check()", "value") == (True, None, 999)
    failed = k.run("os.chdir('missing')")
    assert (failed.error, "lakeshore" in failed.error_text) == ("FileNotFoundError", False)
    assert k.value(HAS_HOOK) is False

    assert k.ok("%unload_ext lakeshore", "type(os.chdir) is type(len), helper.stay()") == "(True, True)"
    k.ok("from lakeshore.tracking import accesses\naccesses.install_hook()")
    assert k.value(HAS_HOOK) is True


def test_cells_that_run_as_jobs_need_no_audit_hook(start):
    cells = (
        "import csv, random\ncsv.field_size_limit(999)\nrandom.seed(1)\nrows = [random.random()]",
        RUN + "rows.append(random.random())\nlarge = bytearray(3_000_000)",
        "size = len(large)",
        "%%lakeshore run q --background\nrows.append(size)",
        "%lakeshore load",
        "%%lakeshore run q --grid n=[1,2]\nn = 0\nprint(f'loss={n}')",
        "%lakeshore load",
    )
    for _ in range(2):  # the second kernel uses the jobs of the first
        k = start(LAKESHORE_LARGE_VARIABLE="1M")
        k.ok(*cells)
        assert k.value(f"(len(rows), n, {HAS_HOOK})") == (3, 1, False)
        k.close()
