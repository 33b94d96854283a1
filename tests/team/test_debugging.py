"""Only a job's owner or an admin can interrupt it, or read the variables of its frames."""

import pytest
from support.debugger import debug
from support.waiting import wait_until

from lakeshore import DispatchError

TRAIN = """import numpy, time
def train(mark):
    note, weights = 'only' + '-for-alice', numpy.arange(3)
    open(mark, 'w').close()
    while True:
        time.sleep(0.01)
"""


def test_a_member_interrupts_and_debugs_only_their_own_jobs(lab):
    lab.workers()
    alice, bob = lab.notebook("alice"), lab.queue("bob")
    mark = lab.root / "started"
    alice.ok(f"%%lakeshore submit gpu -q\n{TRAIN}job = train({str(mark)!r})")
    job = alice.value("job")
    wait_until(mark.exists)
    with pytest.raises(DispatchError, match="belongs to alice"):
        bob.interrupt(job)
    assert lab.shell("alice", "interrupt", job).returncode == 0
    wait_until(lambda: bob.status(job)["state"] == "cancelled")
    assert bob.status(job)["cancelled_by"] == "alice"
    assert "already finished" in lab.shell("alice", "interrupt", job).stdout

    _, note, weights, _ = debug(alice, "p note", "p weights", cell="%lakeshore debug job")
    assert note == "'only-for-alice'"
    assert "--allow-pickled" in weights
    assert debug(alice, "p weights", cell="%lakeshore debug job --allow-pickled")[1] == "array([0, 1, 2])"

    cell = "%%lakeshore run gpu\ndef fail():\n    note = 'only' + '-for-alice'.lower()\n    1 / 0\nfail()"
    assert alice.run(cell).error == "ZeroDivisionError"
    assert debug(alice, "p note")[1] == "'only-for-alice'"
    cell_job = alice.value("_lakeshore")
    for each in (job, cell_job):
        assert b"only-for-alice" in lab.plane("admin").post_mortem(each)[0]
        for name in ("bob", "service"):
            with pytest.raises(DispatchError):
                lab.plane(name).post_mortem(each)
