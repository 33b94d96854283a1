"""What the client retries, for how long, and its error when it gives up."""

import contextlib
import email.utils
import hashlib
import io
import itertools
import time

import pytest
from support.waiting import wait_until, within
from unit.planes_http.real_server import RealServer
from unit.planes_http.scripted_server import drop, status

from lakeshore import PlaneUnavailable, SyncQueue, WaitTimeout
from lakeshore.planes import protocol
from lakeshore.planes.contract import Submission
from lakeshore.planes.http import client
from lakeshore.planes.http.client import retry_after
from lakeshore.planes.http.connection import BlockingTransport
from lakeshore.server import Options

ROUTES = (
    *("submit", "submit-many", "await", "poll", "heartbeat", "release", "result-chunk", "ack", "a"),
    *("cancel", "requeue", "count", "trim", "prune", "presign"),
)


@pytest.fixture
def pauses(monkeypatch):
    """Record the pauses between retries instead of sleeping."""
    pauses = []

    async def sleep(transport, seconds):
        pauses.append(seconds)

    monkeypatch.setattr(BlockingTransport, "sleep", sleep)
    return pauses


@pytest.mark.slow
def test_every_request_is_retried_after_errors_that_pass(connect, tmp_path, monkeypatch):
    monkeypatch.setattr(client, "FIRST_PAUSE", 0.001)
    with RealServer(options=Options(auth=False, storage=str(tmp_path))) as server:
        errors = [status(502, b"<html>"), drop, status(429), status(503, retry_after="0")]
        server.script = {route: list(errors) for route in ROUTES}
        plane = connect(server)
        plane.submit("gpu", b"e", id="a")
        plane.submit_many("gpu", [Submission(envelope=b"e", id=id) for id in "bc"])
        assert plane.claim("gpu", "w").id == "a"
        plane.heartbeat("a", "w", fence=1)
        plane.journal_append("a", None, b"0", worker_id="w", fence=1)
        plane.ack("a", "w", result=b"r", fence=1)
        assert plane.result("a") == b"r"
        assert plane.get("a")["state"] == "succeeded"
        plane.claim("gpu", "w")
        plane.release("b", "w", fence=1)
        assert plane.cancel("c") is True
        assert plane.requeue("c") is True
        plane.journal_trim("a")
        assert plane.prune(older_than=0) == 1
        plane.put_file("files", "k", io.BytesIO(b"x"), 1, hashlib.sha256(b"x").hexdigest())
        assert plane.count("gpu") == 2
        assert {route: steps for route, steps in server.script.items() if steps} == {}


@pytest.mark.parametrize(
    ("step", "message"),
    [
        (status(503), r"\b503\b"),
        (drop, "RemoteProtocolError"),
        (status(429, retry_after="600"), "429.*600 s"),
    ],
)
def test_plane_unavailable_names_the_last_error(legacy, connect, step, message):
    legacy.script["submit"] = [step] * 100
    with within(60), pytest.raises(PlaneUnavailable, match=f"{legacy.url}.*{message}") as caught:
        connect(legacy, timeout=0.3).submit("gpu", b"e", id="a")
    assert caught.value.__context__ is None
    assert 1 <= len(legacy.posts("submit")) < 9


def test_what_the_control_plane_says_of_a_refusal_is_told(legacy, connect):
    """The message is kept even if the last attempt times out while the server waits for its own store."""
    said = "the file storage did not respond. Check it."
    body = protocol.pack({"error": {"code": "unavailable", "message": said}})
    legacy.script["submit"] = [status(503, body, lakeshore_protocol="1"), lambda _: legacy.stopping.wait()]
    with pytest.raises(PlaneUnavailable, match=f"{said}$"):
        connect(legacy, timeout=0.2).submit("gpu", b"e", id="a")


def test_an_absent_server_makes_every_call_unavailable(connect, absent_url):
    plane = connect(absent_url, timeout=0.2)
    for call in (
        lambda: plane.submit("gpu", b"e", id="a"),
        lambda: plane.claim("gpu", "w", wait=0.2),
        lambda: plane.claim("gpu", "w"),
        lambda: plane.result("a", timeout=None),
        lambda: plane.get("a"),
        lambda: list(plane.journal_read("a", timeout=None)),
        lambda: plane.count("gpu"),
    ):
        with pytest.raises(PlaneUnavailable, match="ConnectError"):
            call()


def test_short_waits_in_an_outage_time_out_and_then_fail(connect, absent_url):
    """A caller that repeats short waits gets `PlaneUnavailable` once the outage has lasted for `timeout`."""
    with pytest.raises(WaitTimeout, match="ConnectError"):
        connect(absent_url, timeout=600).result("a", timeout=0.1)
    plane, began = connect(absent_url, timeout=0.4), time.monotonic()

    def wait_briefly():
        with contextlib.suppress(WaitTimeout):
            plane.result("a", timeout=0.05)

    with pytest.raises(PlaneUnavailable, match="ConnectError"):
        wait_until(wait_briefly, 60)
    assert time.monotonic() - began >= 0.4


def test_a_server_that_hangs_does_not_prolong_a_wait(legacy, connect, monkeypatch):
    """A server that is suspended or swapping accepts requests, but does not respond."""
    legacy.rows["a"] = {"state": "running"}
    plane = connect(legacy, timeout=600)
    plane.get("a")
    monkeypatch.setattr(client, "_HOLD_MARGIN", 0.2)
    legacy.script["await"] = [lambda _: legacy.stopping.wait()] * 9
    with within(60), pytest.raises(WaitTimeout, match=r"0\.2 s.*ReadTimeout"):
        plane.result("a", timeout=0.2)
    wait_until(lambda: len(legacy.script["await"]) < 9, 60)
    assert len(legacy.script["await"]) == 8


@pytest.mark.parametrize(
    "text", ["soon", "-1", "1e400", "9" * 40, "", "Wed, 21 Oct 2015 07:28:00 GMT", "nan"]
)
def test_a_malformed_retry_after_is_ignored(legacy, connect, text):
    legacy.script["submit"] = [status(429, retry_after=text)]
    assert connect(legacy).submit("gpu", b"e", id="a") == "a"


def test_a_server_that_answers_waits_at_once_is_asked_less_often(legacy, connect):
    legacy.rows["a"] = {"state": "running"}
    legacy.hold = lambda id, seconds: None
    with pytest.raises(WaitTimeout):
        connect(legacy).result("a", timeout=1)
    assert len(legacy.posts("await")) < 15


def test_the_pauses_between_retries_grow(legacy, connect, pauses):
    legacy.script["submit"] = [status(503)] * 4
    connect(legacy).submit("gpu", b"e", id="a")
    assert len(pauses) == 4
    assert pauses[0] <= client.FIRST_PAUSE
    assert all(before <= after for before, after in itertools.pairwise(pauses))
    assert pauses[-1] >= 4 * pauses[0]


def test_a_wait_for_a_result_outlasts_gateway_errors(legacy, connect):
    legacy.script["await"] = [status(503, b"busy"), drop, status(502, b"<html>bad gateway</html>")]
    legacy.done("inv-1", {"ok": 1})
    assert SyncQueue("gpu", dispatch=connect(legacy)).result("inv-1", timeout=60) == {"ok": 1}


@pytest.mark.parametrize("code", [408, 425, 504, *range(520, 528), 529, 530])
def test_a_gateway_s_temporary_error_is_retried(legacy, connect, code):
    legacy.script["submit"] = [status(code, b"<html>a moment</html>")]
    assert SyncQueue("gpu", dispatch=connect(legacy)).submit({"x": 1})
    assert len(legacy.posts("submit")) == 2


def test_a_500_is_retried_only_for_reads(legacy, connect):
    plane = connect(legacy)
    legacy.script["await"] = [status(500, b"my database is away")] * 2
    legacy.done("inv-1", 7)
    assert SyncQueue("gpu", dispatch=plane).result("inv-1", timeout=60) == 7
    legacy.script["submit"] = [status(500, b"broken")]
    with pytest.raises(PlaneUnavailable, match="500: broken"):
        plane.submit("gpu", b"x", id="a")
    assert len(legacy.posts("submit")) == 1
    legacy.script["await"] = [status(500, b"broken for good")] * 99
    with pytest.raises(PlaneUnavailable, match="500: broken for good"):
        SyncQueue("gpu", dispatch=plane.with_timeout(0.3)).result("inv-1", timeout=None)


def test_a_retry_after_is_waited_for(legacy, connect, pauses):
    legacy.script["submit"] = [status(429, b"slow down", retry_after="7")]
    assert connect(legacy).submit("gpu", b"e", id="a") == "a"
    assert pauses == [pytest.approx(7.5, abs=0.5)]


@pytest.mark.parametrize("text", ["\u00b2", "\u0663", "Mon, 01 Jan 0001 00:00:00 -0000", "9" * 400])
def test_a_retry_after_of_other_characters_or_years_is_ignored(text):
    assert retry_after({"retry-after": text}) == 0


@pytest.mark.parametrize("skew", [-3600, 3600])
def test_a_retry_after_date_is_read_by_the_server_s_clock(skew):
    now = time.time() + skew
    there = {
        name: email.utils.formatdate(at, usegmt=True)
        for name, at in (("date", now), ("retry-after", now + 7))
    }
    assert 6 <= retry_after(there) <= 8


@pytest.mark.parametrize("pause", ["86400", "Fri, 31 Dec 9999 23:59:59 GMT"])
@pytest.mark.parametrize("code", [429, 503])
def test_a_huge_retry_after_is_reported_and_not_waited_for(server, connect, code, pause):
    plane = connect(server)
    server.script["submit"] = [status(code, retry_after=pause)] * 50
    server.script["poll"] = [status(code, retry_after=pause)]
    server.script["stream"] = [status(code, retry_after=pause)]
    with pytest.raises(PlaneUnavailable, match=rf"\b{code}\b"):
        plane.submit("gpu", b"e", id="a")
    assert len(server.posts("submit")) == 1
    with pytest.raises(PlaneUnavailable):
        plane.with_timeout(0.2).claim("gpu", "w", wait=0.2)
    with pytest.raises((PlaneUnavailable, TimeoutError)):
        list(plane.journal_read("a", timeout=0.2))
