"""A cell whose variables do not fit waits for space, and otherwise returns the small ones."""

import threading

import pytest
from support import small_disk
from support.cells import COUNT, RUN
from support.projects import project
from support.resuming import same_as_plain, times_run
from support.waiting import wait_until

from lakeshore import Dispatch
from lakeshore.operations.metrics import status_of

MB = 2**20


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    return tmp_path_factory.mktemp("full")


@pytest.fixture(scope="module")
def mounted(root):
    with small_disk.mounted(root / "home", 100) as disk:
        yield disk


@pytest.fixture(scope="module")
def k(root, mounted):
    with project(root) as start:
        kernel = start()
        kernel.ok("import numpy as np")
        yield kernel


@pytest.fixture
def disk(k, mounted):
    k.ok("!rm -f runs")
    yield mounted
    (mounted.path / "filler").unlink(missing_ok=True)


def once_waiting(k, code, then):
    """Run a cell, and call `then` with the plane and the job's id when the job waits for space."""

    def watch():
        with Dispatch(k.home / "dispatch.sqlite") as plane:

            def waiting():
                rows = plane.invocations("q", state="running")
                return [row["id"] for row in rows if status_of(plane, row["id"]).waiting]

            wait_until(waiting)
            then(plane, waiting()[0])

    thread = threading.Thread(target=watch)
    seen = k.run(RUN + COUNT + code, then=thread.start)
    thread.join()
    return seen


def test_variables_wait_for_space(k, disk):
    disk.fill(12 * MB)
    seen = once_waiting(k, "acc = 0.5\nW = np.ones(35 * 2**17)", lambda *_: disk.free())
    assert seen.error is None
    assert "needs 35.0 MiB of free disk space" in seen.text
    assert k.ok("acc, W.nbytes // 2**20") == "(0.5, 35)"
    assert (k.folder / "runs").read_text() == "x"


@pytest.mark.long
def test_cancelling_the_wait_returns_the_small_variables(k, disk):
    k.ok("table = 'old'")
    disk.fill(18 * MB)
    code = "acc = 0.75\ntable = np.full(25 * 2**17, 2.0)\nbias = np.full(2**18, 3.0)\nz = [acc]"
    seen = once_waiting(k, code, lambda plane, id: plane.cancel(id))
    assert "`table` could not be returned from the job: 25.0 MiB could not be stored" in seen.text
    assert k.ok("acc, z, int(bias[0]), 'table' in globals()") == "(0.75, [0.75], 3, False)"


@pytest.mark.long
def test_a_held_variable_does_not_come_back_without_a_part_that_was_left_out(k, disk):
    disk.fill(18 * MB)
    code = "part = np.random.random(25 * 2**17)\nwhole = {'part': part}"
    seen = once_waiting(k, code, lambda plane, id: plane.cancel(id))
    assert "`whole`" in seen.text
    assert k.run("whole['part']").error == "NameError"
    disk.free()
    seen = k.run(RUN + "type(whole['part']).__name__")
    assert seen.error == "VariableGone", seen.text


@pytest.mark.long
def test_what_can_never_fit_stays_with_the_worker(k, disk):
    cell = RUN + COUNT + "loss = 0.125\nhuge = np.ones(110 * 2**17)"
    seen = k.run(cell)
    assert seen.error is None
    assert "`huge` could not be returned from the job: 110.0 MiB could not be stored" in seen.text
    assert k.ok("loss") == "0.125"
    assert k.ok(RUN + "len(huge) // 2**17") == "110"
    assert k.run("huge.sum()").error is not None


def test_a_lost_change_to_an_input_is_named(k, disk):
    k.ok("grown = [1]")
    seen = k.run(RUN + "grown.append(np.ones(110 * 2**17))\nloss = 0.0625")
    assert "110.0 MiB could not be stored" in seen.text
    assert "`grown`" in seen.text
    assert k.ok("loss") == "0.0625"
    assert k.run("len(grown)").error is not None
    assert k.ok(RUN + "len(grown)") == "2"


def test_a_snapshot_that_does_not_fit_leaves_the_one_before(k, disk):
    cell = """
for i in range(3):
    large = np.full(20 * 2**17, 1.0 + i) if i else None
    counts.append(i)
    reached(i, 2)
del large
"""
    disk.fill(15 * MB)
    seen = same_as_plain(k, "%env LAKESHORE_SNAPSHOT_EVERY=0\ncounts = []", cell, "counts")
    k.ok("del os.environ['LAKESHORE_SNAPSHOT_EVERY']")
    assert [times_run(k, step) for step in range(3)] == [1, 2, 2]
    assert "resumed at line" in seen.text
    assert "the snapshot could not be stored" in seen.text
