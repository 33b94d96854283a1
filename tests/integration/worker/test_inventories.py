"""Differences between jobs and workers are reported, and jobs are left for workers that fit."""

import contextlib
import threading
import uuid
from dataclasses import replace
from types import FunctionType

import pytest
from support import postgres_server
from support.waiting import wait_until

from lakeshore import Dispatch, HttpDispatch, SyncQueue, run_worker, thunk
from lakeshore.inventory import current_inventory
from lakeshore.operations.doctor import examine
from lakeshore.planes.contract import ClaimSpec, Ending, Submission
from lakeshore.planes.hosted import Destination
from lakeshore.planes.store import inventories
from lakeshore.planes.store.engine import RESERVED
from lakeshore.planes.workers import Share, traceable_id
from lakeshore.queues import differences
from lakeshore.queues.differences import EnvironmentWarning
from lakeshore.server import Options, create_app
from lakeshore.server.run import background


@pytest.fixture(autouse=True)
def _nothing_expires(monkeypatch):
    monkeypatch.setattr(inventories, "FLEET_SECONDS", 3600.0)
    for module in ("planes.store.inventories", "operations.why", "operations.doctor"):
        monkeypatch.setattr(f"lakeshore.{module}.PRESENT_SECONDS", 3600.0)
    monkeypatch.setattr("lakeshore.operations.mismatch._ASK_SECONDS", 3600.0)
    monkeypatch.setattr(differences, "LOOK_SECONDS", 0.0)
    monkeypatch.setattr(differences, "_QUIET_SECONDS", 3600.0)


@pytest.fixture(params=["sqlite", "postgres", "http"])
def q(request, tmp_path):
    with contextlib.ExitStack() as stack:
        if request.param == "postgres":
            dsn = postgres_server.shared_dsn()
            from lakeshore.planes.postgres import PostgresDispatch

            plane = stack.enter_context(PostgresDispatch(dsn, ns=uuid.uuid4().hex))
        else:
            plane = stack.enter_context(Dispatch(tmp_path / "plane.sqlite"))
        if request.param == "http":
            app = create_app(plane, Options(storage=str(tmp_path / "files")))
            url = stack.enter_context(background(app))
            plane = HttpDispatch(url, token=app.context.tokens.lend(ns="default", role="admin"))
            stack.callback(plane.close)
        yield SyncQueue("gpu", dispatch=plane)


def late_import():
    import sklearn

    return sklearn.__version__


def by_value(fn):
    return thunk(FunctionType(fn.__code__, {"__name__": "__main__"}))


def older(**changes):
    here = current_inventory()
    return replace(here, packages={**here.packages, "scikit-learn": "0.9.1"}, paths=(), **changes)


def join(q, worker, inventory):
    q.plane.describe_worker(worker, inventory)
    assert q.plane.claim(q.name, worker) is None


def findings(q):
    return {finding.check: finding for finding in examine(lambda: q.plane, another_plane="")}


@pytest.mark.quick
def test_a_difference_is_reported_once_and_the_job_still_runs(q):
    join(q, "old", older())
    pin = f"scikit-learn=={late_import()}"
    with pytest.warns(EnvironmentWarning) as caught:
        ids = [q.submit(by_value(late_import)) for _ in range(3)]
    [warning] = caught
    assert pin in str(warning.message)
    assert warning.filename == __file__
    q.submit(thunk(lambda: 1))
    assert pin in q.why(ids[0]).text
    found = findings(q)
    assert (found["queue gpu"].state, found["workers gpu"].state) == ("fault", "note")
    assert pin in found["queue gpu"].fix
    assert q.plane.claim(q.name, "old").id == ids[0]


def test_a_job_is_left_for_a_worker_that_fits_without_blocking_others(q):
    join(q, "old", older())
    join(q, "new", current_inventory())
    first = q.submit(thunk(pow, 1, 1))
    left = q.submit_many(by_value(late_import) for _ in range(20))
    behind = q.submit(thunk(pow, 2, 2))
    claimed = q.plane.claim(q.name, "old", lease=3600)
    assert claimed.id == first
    ended = q.plane.end_many("old", [(claimed, Ending("ack"))], next=ClaimSpec(q.name, lease=3600), n=8)
    assert [each.id for each in ended.claims] == [behind]
    assert q.plane.claim(q.name, "old", wait=0.05) is None
    assert "0.9.1" in q.why(left[0]).text
    claimed = q.plane.claim(q.name, "new", lease=0)
    assert (claimed.id, claimed.attempt) == (left[0], 1)
    assert q.plane.claim(q.name, "old") is None
    assert q.plane.claim(q.name, "released-worker").id == left[0]


def test_a_job_is_not_left_for_a_worker_that_has_stopped(q, monkeypatch):
    monkeypatch.setattr(inventories, "FLEET_SECONDS", 0.0)
    join(q, "old", older())
    join(q, "new", current_inventory())
    id = q.submit(by_value(late_import))
    assert q.plane.claim(q.name, "old") is None
    monkeypatch.setattr(inventories, "is_gone", lambda worker: worker["worker_id"] == "new")
    assert q.plane.claim(q.name, "old").id == id


def test_a_child_is_not_left_for_the_worker_that_runs_its_parent(q, monkeypatch):
    monkeypatch.setattr(inventories, "FLEET_SECONDS", 0.0)
    join(q, "old", older())
    join(q, "new", current_inventory())
    parent = q.submit(by_value(late_import))
    assert q.plane.claim(q.name, "new", lease=3600).id == parent
    q.submit(by_value(late_import))
    child = q.submit(by_value(late_import), parent=parent)
    assert q.plane.claim(q.name, "old").id == child


def test_a_real_worker_reports_its_inventory_and_follows_an_installation(q, tmp_path, monkeypatch):
    def versions():
        return [each.inventory.packages.get("new-thing") for each in q.plane.described_workers(q.name)]

    stop = threading.Event()
    thread = threading.Thread(target=run_worker, args=(q,), kwargs={"stop": stop.is_set})
    thread.start()
    try:
        wait_until(lambda: versions() == [None])
        (tmp_path / "site" / "new_thing-1.2.dist-info").mkdir(parents=True)
        monkeypatch.syspath_prepend(tmp_path / "site")
        wait_until(lambda: versions() == ["1.2"])
    finally:
        stop.set()
        thread.join()


def test_another_python_is_reported_by_the_submit_and_by_doctor():
    q = SyncQueue("gpu", dispatch=Dispatch())
    join(q, "old", replace(current_inventory(), python="3.8.2"))
    q.cancel(q.submit(thunk(pow, 2, 2)))
    assert findings(q)["queue gpu"].state == "note"
    with pytest.warns(EnvironmentWarning, match=r"Python 3\.8"):
        q.submit(thunk(lambda: 1))
    assert findings(q)["queue gpu"].state == "fault"


def test_workers_only_leave_jobs_that_the_other_worker_accepts():
    q = SyncQueue("gpu", dispatch=Dispatch())
    own, other = traceable_id(Share("a" * 16)), traceable_id(Share("b" * 16))
    join(q, own, older())
    join(q, other, current_inventory())
    join(q, "old", older())
    ids = q.submit_many([by_value(late_import).with_cfg(origin={"environment": "a" * 16}) for _ in range(2)])
    assert [q.plane.claim(q.name, worker).id for worker in (own, "old")] == ids


def test_a_plane_can_supply_the_environment_and_the_advice():
    class Hosted(Dispatch):
        def destination(self):
            return Destination("gpubox", older(), lambda found: f"Change {found[0].name}")

    with Hosted() as plane, pytest.warns(EnvironmentWarning, match="gpubox.*Change scikit-learn"):
        SyncQueue("gpu", dispatch=plane).submit(by_value(late_import))


def test_an_inventory_is_stored_once_and_forgotten_with_its_workers(monkeypatch):
    q = SyncQueue("gpu", dispatch=Dispatch())

    def counts():
        query = "SELECT count(*), (SELECT count(*) FROM frame) FROM journal WHERE ns = ?"
        return q.plane._read(lambda tx: tx.raw.execute(query, (RESERVED,)).fetchone())

    for worker in "abc":
        join(q, worker, older())
    assert counts() == (4, 1)
    later = q.plane._now() + 2 * 86400
    monkeypatch.setattr(q.plane, "_now", lambda: later)
    join(q, "d", current_inventory())
    assert counts() == (2, 1)


@pytest.mark.parametrize("q", ["sqlite", "postgres"], indirect=True)
def test_owners_take_turns_while_the_first_ones_job_is_left_for_another_worker(q):
    join(q, "new", current_inventory())
    join(q, "old", older())
    elsewhere = SyncQueue("elsewhere", dispatch=q.plane)
    demanding = q.plane.envelope(elsewhere.submit(by_value(late_import)))
    for id in ("a1", "b1", "b2", "c1", "c2"):
        envelope = demanding if id == "a1" else b"anything"
        q.plane.submit_many(q.name, [Submission(envelope=envelope, id=id, owner=id[0])])
    assert [q.plane.claim(q.name, "old", kind="fair").id for _ in range(4)] == ["b1", "c1", "b2", "c2"]
