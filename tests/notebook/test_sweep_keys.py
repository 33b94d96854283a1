"""The jobs of a notebook's sweep write the same file."""

from pathlib import Path

import pytest
from support.projects import project
from support.team import CLI

from lakeshore import Dispatch, wire
from lakeshore.operations.stored import StoredFacts
from lakeshore.planes.contract import VARIABLES_SUFFIX


@pytest.fixture(scope="module")
def kernel(tmp_path_factory):
    with project(tmp_path_factory.mktemp("keys")) as start:
        kernel = start()
        kernel.ok(
            "import os\nfrom pathlib import Path\nfrom lakeshore import SyncQueue, run\nq = SyncQueue('gpu')"
        )
        kernel.ok("%lakeshore worker start gpu --process")
        yield kernel


def sweep(kernel, body):
    lines = "".join(f"    {line}\n" for line in body.splitlines())
    cell = f"%%lakeshore submit gpu --wait\ndef train(lr):\n{lines}jobs = [train(lr) for lr in (1, 2, 3)]"
    seen = kernel.run(cell)
    assert seen.error is None, seen.text


def test_the_calls_keep_their_keys_and_their_other_files(kernel):
    body = """run.write('model.pt').write_text(str(lr))
Path(f'{lr}.tmp').write_text(str(lr))
os.replace(f'{lr}.tmp', 'plain.pt')
return 'model.pt'"""
    sweep(kernel, body)
    for name in ("model.pt", "plain.pt"):
        assert kernel.value(f"[q.fetch(job, {name!r}).read_text() for job in jobs]") == ["1", "2", "3"]
    printed = kernel.value(f"__import__('subprocess').check_output({CLI} + ['fetch', jobs[0]], text=True)")
    assert Path(printed.strip(), "plain.pt").read_text() == "1"


def test_the_report_of_replaced_files_of_release_0_6_is_ignored():
    with Dispatch(":memory:") as plane:
        id = plane.submit("q", b"payload", id="job")
        for frame in wire.value_frames({"replaced": [[b"/best.pt", 1, 2]], "output": []}):
            plane.journal_append(id + VARIABLES_SUFFIX, None, frame)
        stored = StoredFacts.of(plane, id)
    assert (stored.output, stored.ending) == ([], None)


def test_only_a_udf_must_return_its_keys(kernel):
    sweep(kernel, "(run.write('out', dir=True) / 'model.pt').write_text(str(lr))\nreturn {'loss': lr}")
    assert kernel.value("[(q.fetch(job, 'out') / 'model.pt').read_text() for job in jobs]") == list("123")
    kernel.ok("from lakeshore import udf", "strict = udf(train)")
    assert "was written but not returned" in kernel.run("%%lakeshore submit gpu -q -w\nstrict(4)").text


def test_the_magic_shows_the_size_of_the_files_before_it_deletes_them(kernel):
    sweep(kernel, "run.write('large.pt').write_bytes(bytes(2**20))\nreturn 'large.pt'")
    asked = kernel.run("%lakeshore prune --files --older-than 0s --dry-run")
    assert "3.0 MiB of jobs' files would be deleted" in asked.text + str(asked.value)
    assert kernel.value("os.path.exists('large.pt')")
    kernel.ok("%lakeshore prune --files --older-than 0s --yes")
    assert not kernel.value("os.path.exists('large.pt')")


def test_the_cells_of_a_sweep_keep_their_versions(kernel):
    kernel.ok("%lakeshore worker start cells --process")
    cell = """%%lakeshore run cells --grid lr=1,2,3
lr = 0
run.write('cell.pt').write_text(str(lr))
os.makedirs('out', exist_ok=True)
Path('out/plain.pt').write_text(str(lr))
'cell.pt'"""
    kernel.ok(cell, "jobs = sorted(row['id'] for row in SyncQueue('cells').invocations())")
    kernel.ok("[q.result(job, timeout=90) for job in jobs]")
    assert kernel.value("[q.fetch(job, 'cell.pt').read_text() for job in jobs]") == list("123")
    assert kernel.value("[q.fetch(job, 'out/plain.pt').read_text() for job in jobs]") == list("123")
    assert kernel.value("(q.fetch(jobs[1], 'out', 'copy') / 'plain.pt').read_text()") == "2"
    notes = [kernel.run(f"%lakeshore load {job}").text for job in kernel.value("jobs")]
    latest = kernel.value("Path('cell.pt').read_text()")
    assert ["cell.pt is not this job's version" in note for note in notes] == [lr != latest for lr in "123"]


def test_a_cell_keeps_its_plain_file_after_another_write(kernel):
    kernel.ok("%%lakeshore run cells\nPath('single.pt').write_text('cell')\njob = run.invocation_id")
    fetching = "print(q.fetch(job, 'single.pt').read_text())"
    assert kernel.run(fetching).text.strip() == "cell"
    kernel.ok("Path('single.pt').write_text('a later version')")
    assert kernel.run(fetching).text.strip() == "cell"


@pytest.mark.parametrize("is_held", [False, True])
def test_a_resumed_cell_continues_its_own_file(tmp_path, is_held):
    with project(tmp_path) as start:
        kernel = start(LAKESHORE_SNAPSHOT_EVERY="0")
        kernel.ok("import os, time\nfrom lakeshore import SyncQueue, run", "%lakeshore worker start other")
        holder = """%%lakeshore submit other -q
def hold():
    run.write('rows').write_text('other')
    time.sleep(600)
job = hold()"""
        if is_held:
            kernel.ok(holder)
            kernel.wait_for("rows")
        cell = """%%lakeshore run
path = run.write('rows')
for n in range(5):
    with path.open('a') as file:
        file.write(str(n))
    if n == 3 and run.fence == 1:
        os.kill(os.getppid(), 9)
        os.kill(os.getpid(), 9)
    time.sleep(0.3)
id, fence = run.invocation_id, run.fence"""
        assert kernel.literal(cell, "SyncQueue('-').fetch(id, 'rows').read_text(), fence") == ("01234", 2)
        assert (tmp_path / "project/rows").read_text() == ("other" if is_held else "01234")
