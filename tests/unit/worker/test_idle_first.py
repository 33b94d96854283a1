"""When the worker of a GPU that another program uses may claim, although an idle GPU has a worker."""

import contextlib
import sys
import time
from types import SimpleNamespace

import pytest

from lakeshore import Dispatch
from lakeshore.base.gpus.devices import Gpu
from lakeshore.base.gpus.pool import Pool
from lakeshore.ids import new_id
from lakeshore.worker.children.keeper import Keeper
from lakeshore.worker.exclusive import runner
from lakeshore.worker.exclusive.status import Locks, Status

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")


class Slot:
    """The slot of the used GPU, with a clock that advances by one second at each look for a job."""

    def __init__(self, plane, monkeypatch):
        used, self.idle = (Gpu(new_id(), str(n), "A6000", {}) for n in range(2))
        self.plane, self._now = plane, 0.0
        self.status = Status(plane, "gpu", "used", Pool(new_id(), (used, self.idle), (used,)))
        self.status.gauge.used, self.status.gauge.idle = {used.id}, {self.idle.id}
        self.rule = runner.IdleFirst(self.status, Keeper(plane, "gpu", "used", is_automatic=False))
        monkeypatch.setattr(runner, "time", SimpleNamespace(monotonic=lambda: self._now, time=time.time))

    def submit(self):
        return self.plane.submit("gpu", b"", id=new_id())

    def claims(self):
        self._now += 1
        return not self.rule.gives_way()

    def seconds_until_claim(self, before_look=lambda: None):
        for seconds in range(30):
            before_look()
            if self.claims():
                return seconds
        return None


@pytest.fixture
def slot(monkeypatch):
    with Dispatch(":memory:") as plane, contextlib.closing((slot := Slot(plane, monkeypatch)).status):
        yield slot


def test_it_does_not_claim_while_no_job_is_due(slot):
    assert slot.seconds_until_claim() is None
    slot.plane.submit("gpu", b"", id=new_id(), delay=3600)
    assert slot.seconds_until_claim() is None


def test_it_leaves_each_job_of_a_long_series_to_the_idle_gpu(slot):
    def replace_job():
        slot.plane.claim("gpu", "idle")
        slot.submit()

    assert slot.seconds_until_claim(replace_job) is None


def test_it_claims_a_job_that_the_others_have_left_and_then_waits_again(slot):
    slot.submit()
    assert slot.seconds_until_claim() == 5
    slot.rule.note_no_job()
    assert slot.seconds_until_claim() == 5


@pytest.mark.parametrize("n_each", [1, 25])
def test_new_jobs_do_not_hold_up_an_earlier_one(slot, n_each):
    assert slot.seconds_until_claim(lambda: [slot.submit() for _ in range(n_each)]) == 10


def test_it_claims_a_job_that_has_lost_its_worker(slot):
    id = slot.submit()
    slot.plane.claim("gpu", "dead")
    slot.plane.heartbeat(id, "dead", lease=0)
    assert slot.seconds_until_claim() == 5


def test_it_claims_at_once_while_the_idle_gpu_has_a_job(slot):
    lock = Locks("job")
    assert lock.take(slot.idle.id)
    try:
        assert not slot.claims()
        slot.submit()
        assert slot.claims()
    finally:
        lock.release()
