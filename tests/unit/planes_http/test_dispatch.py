"""What `HttpDispatch` adds to the rules of test_conformance.py: routes, held waits, its connections."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from support.waiting import wait_until, within
from unit.planes_http.real_server import RealServer

from lakeshore import (
    DispatchError,
    InvocationFailed,
    Plane,
    PlaneUnavailable,
    Submission,
    SyncQueue,
    run_worker,
    thunk,
)
from lakeshore.planes.protocol import HOLD_SECONDS


@pytest.fixture
def plane(server, connect):
    return connect(server)


@pytest.fixture(scope="module")
def shared_server():
    """A control plane for calls that send it nothing."""
    with RealServer() as server:
        yield server


def test_an_http_plane_is_not_trusted(plane):
    assert isinstance(plane, Plane)
    assert plane.trusted is False


@pytest.mark.parametrize(
    ("error", "stored", "kind", "message"),
    [
        ("ValueError: no", "ValueError: no", "ValueError", "no"),
        ("it just broke", "it just broke", "Error", "it just broke"),
        ("KeyError", "KeyError", "KeyError", ""),
        ({"type": "T", "message": "m: n", "traceback": "tb"}, "T: m: n", "T", "m: n"),
    ],
)
def test_a_nack_without_retry_stores_the_error(plane, error, stored, kind, message):
    plane.submit("gpu", b"e", id="a")
    plane.claim("gpu", "w")
    plane.nack("a", "w", error=error, retry=False, fence=1)
    row = plane.get("a")
    assert row["error"] == stored
    with pytest.raises(InvocationFailed) as caught:
        plane.result("a")
    assert (caught.value.type, caught.value.message, caught.value.id) == (kind, message, "a")
    assert caught.value.traceback == (error["traceback"] if isinstance(error, dict) else None)


def test_a_waiting_result_returns_at_once(plane, server):
    plane.submit("gpu", b"e", id="a")
    plane.claim("gpu", "w")
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(plane.result, "a", timeout=60)
        wait_until(lambda: server.posts("await"), 60)
        server.plane.ack("a", "w", result=b"r")
        assert result.result(timeout=HOLD_SECONDS - 5) == b"r"
    assert len(server.posts("await")) == 1


@pytest.mark.parametrize("name", ["news", "a/b", "../x?y#z", "Köln 🌊", "%2e%2e", "a b+c"])
def test_any_name_works_in_a_route(plane, name):
    assert plane.journal_append(name, None, b"0") == 0
    assert plane.journal_append(name, 1, b"1", final=True) == 1
    assert plane.journal_append(name, 1, b"again") == 1
    assert list(plane.journal_read(name, timeout=60)) == [(0, b"0"), (1, b"1")]
    plane.submit(name, b"e", id="a", key=name)
    assert plane.count(name) == 1
    claimed = plane.claim(name, name)
    assert claimed.queue == name


@pytest.mark.parametrize(
    ("argument", "call"),
    [
        ("queue", lambda p: p.submit("", b"e", id="a")),
        ("envelope", lambda p: p.submit("q", "text", id="a")),
        ("id", lambda p: p.submit("q", b"e", id="no/slash")),
        ("priority", lambda p: p.submit("q", b"e", id="a", priority=float("nan"))),
        ("delay", lambda p: p.submit("q", b"e", id="a", delay=-1)),
        ("id", lambda p: p.submit_many("q", [Submission(envelope=b"", id="")])),
        ("kind", lambda p: p.claim("q", "w", kind="lifo")),
        ("wait", lambda p: p.claim("q", "w", wait=-1)),
        ("n", lambda p: p.claim_many("q", "w", 0)),
        ("result", lambda p: p.ack("a", "w", result="text")),
        ("fence", lambda p: p.ack("a", "w", fence=True)),
        ("frame", lambda p: p.ack("a", "w", frame="text")),
        ("error", lambda p: p.nack("a", "w", error=3)),
        ("retry=False", lambda p: p.nack("a", "w", error="x", frame=b"f")),
        ("timeout", lambda p: p.result("a", timeout=float("nan"))),
        ("state", lambda p: p.count("q", "done")),
        ("limit", lambda p: p.invocations(limit=-1)),
        ("older_than", lambda p: p.prune(older_than=-1)),
        ("states", lambda p: p.prune(older_than=0, states=["queued"])),
        ("seq", lambda p: p.journal_append("a", -1, b"x")),
        ("frame", lambda p: p.journal_append("a", None, "x")),
        ("since", lambda p: p.journal_read("a", since=-2)),
        ("keep_last", lambda p: p.journal_trim("a", keep_last=-1)),
    ],
)
def test_a_malformed_argument_is_refused_before_anything_is_sent(shared_server, connect, argument, call):
    with pytest.raises(ValueError, match=rf"\b{argument}\b"):
        call(connect(shared_server))
    assert not [request for request in shared_server.seen if not request.path.endswith("/await")]


def test_a_worker_runs_jobs_over_http(plane):
    def job(n):
        yield from range(n)
        return {"n": n}

    queue = SyncQueue("gpu", dispatch=plane)
    id = queue.submit(thunk(job, 3))
    assert run_worker(queue, once=True, allow_pickled=True) == 1
    assert queue.result(id, timeout=60) == {"n": 3}
    assert list(queue.stream(id)) == [0, 1, 2]
    many = queue.submit_many([thunk(lambda n: divmod(n, 2), n) for n in (4, 5)])
    assert sum(run_worker(queue, once=True, allow_pickled=True) for _ in many) == 2
    assert [queue.result(job_id) for job_id in many] == [(2, 0), (2, 1)]


def test_a_closed_plane_refuses_every_call(plane):
    plane.close()
    plane.close()
    with pytest.raises(DispatchError, match="closed"):
        plane.submit("gpu", b"e", id="a")
    with pytest.raises(DispatchError, match="closed"):
        list(plane.journal_read("a"))


def test_with_timeout_shares_the_connections(plane, server):
    plane.submit("gpu", b"e", id="a")
    quick = plane.with_timeout(30)
    assert (quick.timeout, quick.namespace, plane.timeout) == (30, "default", 60)
    claimed = quick.claim("gpu", "w")
    plane.journal_append("a", None, b"f", worker_id="w", fence=claimed.fence)
    assert server.connections == 1
    with pytest.raises(ValueError, match="timeout"):
        plane.with_timeout(-1)


def test_with_timeout_gives_up_sooner(connect, absent_url):
    plane = connect(absent_url, timeout=600)
    with within(60), pytest.raises(PlaneUnavailable):
        plane.with_timeout(0.2).queues()


@pytest.mark.slow
def test_threads_share_one_connection_pool(server, connect):
    plane = connect(server)
    for n in range(20):
        plane.submit("gpu", b"e", id=f"j{n}")
    assert server.connections == 1
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda n: plane.submit("gpu", b"e", id=f"t{n}"), range(80)))
    assert plane.count("gpu") == 100
    assert server.connections <= 9
