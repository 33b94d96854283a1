"""Which calls are plain, and how stores and servers treat the jobs and clients of other releases."""

import contextlib
import datetime
import math
import operator
import pickle
import pkgutil
from dataclasses import replace

import httpx
import numpy as np
import pytest
from released.releases import RELEASES
from support import postgres_server

import lakeshore
from lakeshore import (
    Dispatch,
    Executor,
    HttpDispatch,
    Submission,
    SyncQueue,
    UnpackError,
    run_worker,
    thunk,
    wire,
)
from lakeshore.inventory import current_inventory
from lakeshore.planes.contract import ClaimSpec, Ending
from lakeshore.planes.schedules import Schedule
from lakeshore.server import Options, create_app
from lakeshore.server.run import background
from lakeshore.wire import WIRE_VERSION, Envelope
from lakeshore.wire.codecs import LoadsAs
from lakeshore.wire.envelope import content_in, version_in
from lakeshore.wire.versions import release_name

NEXT = release_name(WIRE_VERSION + 1)


@pytest.fixture
def q(home):
    with Dispatch(":memory:") as plane:
        yield SyncQueue("q", dispatch=plane)


@pytest.fixture(params=["sqlite", "postgres", "http"])
def plane(request, tmp_path):
    with contextlib.ExitStack() as stack:
        if request.param == "postgres":
            address = postgres_server.shared().fresh()  # this skips the test if psycopg is missing
            from lakeshore.planes.postgres import PostgresDispatch

            yield stack.enter_context(PostgresDispatch(address))
            return
        store = stack.enter_context(Dispatch(tmp_path / "store.sqlite"))
        if request.param == "http":
            url = stack.enter_context(background(create_app(store, Options(auth=False))))
            store = stack.enter_context(contextlib.closing(HttpDispatch(url)))
        yield store


def of_version(version, id, **fn):
    return Envelope(id, {"kind": "new", **fn}, wire.pack([]), wire.pack({}), v=version).to_bytes()


def stored_version(q, id):
    data = q.plane.envelope(id)
    assert version_in(data[:32]) == Envelope.from_bytes(data).v
    return version_in(data)


@pytest.mark.parametrize(
    ("call", "version"),
    [
        (thunk(operator.add, 1, 2).with_options(retries=3, name="n"), 1),
        (thunk(len, (np.ones(2), {"a": (b"\xc7", 1.5)})), 1),
        (thunk(lambda x: math.sqrt(x), 4), 1),
        (thunk(len, (datetime.date(2020, 1, 2),)), WIRE_VERSION),
        (thunk(len, np.ones(625_000)), WIRE_VERSION),
        (thunk(lambda: lakeshore.run.once), WIRE_VERSION),
        (thunk(lakeshore.wire.pack, 1).with_options(transport="ref"), WIRE_VERSION),
        (thunk(operator.add, 1, 2).with_options(ranks=2), WIRE_VERSION),
        (thunk(operator.add, 1, 2).with_cfg(added_later=True), WIRE_VERSION),
    ],
)
def test_only_a_plain_call_has_the_legacy_version(q, call, version):
    assert stored_version(q, q.submit(call)) == version


def test_content_is_found_in_each_version(q):
    data = q.plane.envelope(q.submit(thunk(len, np.ones(625_000))))
    envelope = Envelope.from_bytes(data)
    for version in (2, WIRE_VERSION, 200, 1002):
        other = replace(envelope, v=version).to_bytes()
        assert (version_in(other), content_in(other)) == (version, envelope.content) != (version, ())


def test_a_payload_that_resembles_an_envelope_has_no_version():
    assert version_in(wire.pack({"v": 99, "content": ["text"]})) == 1


def test_schedules_requeues_notices_and_executors_keep_the_version(q):
    call = thunk(len, [datetime.date(2020, 1, 2)])
    q.schedule(call, "@yearly", name="n", notify="echo")
    job = q.run_schedule("n")
    assert q.cancel(job) and q.requeue(job)
    executor = Executor("q", dispatch=q.plane)
    executor.submit(pow, 2, 3).cancel()
    executor.shutdown()
    assert [stored_version(q, row["id"]) for row in q.plane.invocations()] == [WIRE_VERSION] * 3


def test_the_schedule_of_a_newer_release_is_left_to_that_release(q):
    q.plane.set_schedule(
        Schedule(name="n", queue="q", cron="@yearly", envelope=of_version(WIRE_VERSION + 1, "a"))
    )
    with pytest.raises(ValueError, match=f"needs lakeshore {NEXT}"):
        q.run_schedule("n")


@pytest.mark.parametrize("kind", ["fifo", "filo", "boltzmann", "fair"])
def test_a_claim_passes_over_any_number_of_newer_jobs(plane, kind):
    newer = [Submission(envelope=of_version(WIRE_VERSION + 1, f"n{n}"), id=f"n{n}") for n in range(1100)]
    plane.submit_many("q", newer)
    plane.submit("q", of_version(WIRE_VERSION, "own"), id="own", priority=-1)
    assert plane.claim("q", "w", kind=kind).id == "own"
    assert plane.claim("q", "w", kind=kind) is None
    rows = plane.invocations("q", state="queued", limit=2000)
    assert [(row["attempt"], row["error"], row["not_before"]) for row in rows] == [(0, None, None)] * 1100


def test_a_completion_claims_no_newer_job(plane):
    plane.submit("q", b"e", id="first")
    first = plane.claim("q", "w")
    for id, version in (("newer", WIRE_VERSION + 1), ("own", WIRE_VERSION)):
        plane.submit("q", of_version(version, id), id=id)
    ended = plane.end_many("w", [(first, Ending("ack", b"r"))], next=ClaimSpec("q"), n=2)
    assert [claimed.id for claimed in ended.claims] == ["own"]
    assert (plane.get("newer")["state"], plane.get("newer")["attempt"]) == ("queued", 0)


def test_why_names_the_worker_that_leaves_a_newer_job(q):
    q.submit(envelope=of_version(WIRE_VERSION + 1, "newer"), id="newer")
    assert run_worker(q, once=True) == 0
    why = q.why("newer")
    assert why.cause == "old_workers"
    assert f"lakeshore {NEXT}" in why.text and q.workers()[0]["worker_id"] in why.text


def test_why_advises_stopping_a_worker_that_keeps_a_job_from_a_newer_one(q, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("lakeshore.planes.store.inventories.__version__", "0.6.0")
        q.plane.announce_worker("q", "old")
    q.plane.announce_worker("q", "new")
    q.submit(envelope=of_version(WIRE_VERSION, "own"), id="own")
    claimed = q.plane.claim("q", "old")  # which 0.6.0 does if it opens the store itself
    q.plane.nack(claimed.id, "old", error="UnpackError: a newer version", retry=True, delay=30)
    why = q.why("own")
    assert (why.cause, "stop the older worker" in why.text) == ("old_workers", True)


def test_a_job_is_not_left_for_an_older_worker_that_has_its_packages(q, monkeypatch):
    inventory = current_inventory()
    q.plane.describe_worker("old", replace(inventory, packages={"rare": "1.0"}))
    q.plane.describe_worker("new", inventory)
    with monkeypatch.context() as patch:
        patch.setattr("lakeshore.planes.store.inventories.__version__", "0.6.0")
        q.plane.announce_worker("q", "old")
    for id, version in (("plain", 1), ("own", WIRE_VERSION)):
        q.submit(envelope=of_version(version, id, uses=[["rare", "rare", "1.0", True]]), id=id)
    assert q.plane.claim("q", "new").id == "own"


def test_a_server_accepts_two_releases_and_other_programs(q):
    app = create_app(q.plane, Options(auth=False))
    with background(app) as url, httpx.Client(base_url=url, trust_env=False) as client:

        def get(agent, path="/v1/namespaces/default/queues"):
            return client.get(path, headers={"User-Agent": agent})

        for version in (lakeshore.__version__, RELEASES[-1].version):
            assert get(f"lakeshore/{version}").status_code == 200
        for agent in ("curl/8.5.0", "python-httpx/0.28.1", "Mozilla/5.0", "dreamlake-lakeshore/0.5.0", ""):
            assert get(agent).status_code == 200
        for version, outdated in (("0.5.0", "it"), (f"{NEXT}.1", "the server")):
            message = get(f"lakeshore/{version}").json()["error"]["message"]
            assert lakeshore.__version__ in message
            assert f"{version}, so upgrade {outdated} with `pip install -U" in message
            assert get(f"lakeshore/{version}", "/healthz").status_code == 200
        app.middleware.accepts_newer = True
        assert [get(f"lakeshore/{version}").status_code for version in (NEXT, "0.5.0")] == [200, 400]


@pytest.mark.parametrize("name", ["lakeshore.added_later:f", "lakeshore.wire:added_later"])
def test_the_result_of_a_newer_worker_asks_for_an_upgrade(name):
    with pytest.raises(UnpackError, match=r"newer lakeshore.*upgrade"):
        wire.Pickled("Model", "", pickle.dumps(LoadsAs(pkgutil.resolve_name, (name,)))).load()
