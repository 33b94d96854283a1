"""A server rejects requests after `lakeshore migrate` has closed its store."""

from __future__ import annotations

import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.waiting import wait_until

from lakeshore import HttpDispatch, StoreMoved
from lakeshore.planes.sqlite.transfer import SqliteEndpoint
from lakeshore.planes.store import transfer
from lakeshore.planes.store.transfer import ClosedNote
from lakeshore.server import app, context

NS = "/v1/namespaces/default"


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(context, "_MOVED_SECONDS", 0.05)


def noted(served, *, moved: bool) -> None:
    wait_until(lambda: (served.app.context.moved is not None) is moved)


def test_authorized_requests_get_the_new_location(guarded, tmp_path):
    producer = guarded.token("producer")
    guarded.submit("a", token=producer)
    wait = {"invocation_id": "a", "timeout_s": 600}
    with ThreadPoolExecutor(1) as threads, contextlib.ExitStack() as sides:
        held = threads.submit(guarded.post, f"{NS}/producer/await", wait, token=producer)
        wait_until(lambda: guarded.app.context.waiters.count)
        assert guarded.get("/readyz").status_code == 200
        here, there = (
            SqliteEndpoint(guarded.plane.path),
            SqliteEndpoint(tmp_path / "b.sqlite", is_target=True),
        )
        sides.callback(here.close)
        sides.callback(there.close)
        transfer.transfer(here, there)
        noted(guarded, moved=True)
        assert held.result(timeout=60).status_code == 200  # the move ends the wait
    for answer in (
        guarded.get(f"{NS}/queues", token=producer),
        guarded.submit("b", token=producer),
        guarded.post(f"{NS}/producer/await", wait, token=producer),
    ):
        assert (answer.status_code, answer.reply["error"]["code"]) == (503, "plane_moved")
        assert str(tmp_path / "b.sqlite") in answer.reply["error"]["message"]
        assert "retry-after" not in answer.headers
    with contextlib.closing(HttpDispatch(guarded.url, token=producer, timeout=600)) as plane:  # not retried
        for verb in (
            plane.queues,
            lambda: plane.submit("gpu", b"e", id="c"),
            lambda: plane.result("a", timeout=600),
        ):
            with pytest.raises(StoreMoved, match="b.sqlite"):
                verb()
    ready = guarded.get("/readyz")
    assert ready.status_code == 503
    assert str(tmp_path) not in ready.text  # the new location is not revealed without a token
    assert guarded.get(f"{NS}/queues").status_code == 401
    assert guarded.get("/healthz").status_code == 200


def test_a_store_that_is_opened_again_is_served_again(served, monkeypatch):
    plane = type(served.app.context.plane("default"))
    message = ClosedNote("from", "elsewhere", None, time.time()).message
    with monkeypatch.context() as closed:
        closed.setattr(plane, "moved", lambda self: message)
        noted(served, moved=True)
        assert served.get(f"{NS}/queues").reply["error"] == {"code": "plane_moved", "message": message}
    noted(served, moved=False)
    assert served.get("/readyz").status_code == 200
    assert served.submit().status_code == 200
    wait = served.post(f"{NS}/producer/await", {"invocation_id": "a", "timeout_s": 0.2})
    assert wait.status_code == 200
    assert served.plane.claim("gpu", "w") is not None


def test_probes_time_out_and_share_one_query(served, monkeypatch):
    monkeypatch.setattr(app, "PATIENCE", 0.1)
    queries, release = [], threading.Event()

    def hang(*arguments):
        queries.append(arguments)
        release.wait(600)

    monkeypatch.setattr(type(served.app.context.plane("default")), "holder", hang)
    try:
        for _ in range(4):
            answer = served.get("/readyz")
            assert (answer.status_code, answer.reply["error"]["code"]) == (503, "plane_unavailable")
        assert len(wait_until(lambda: queries)) == 1
    finally:
        release.set()
