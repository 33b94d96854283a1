"""Malformed, huge, slow and refusing responses."""

import gzip
import itertools
import time
from types import SimpleNamespace

import msgpack
import pytest
from support.waiting import within
from unit.planes_http.scripted_server import status

from lakeshore import DispatchError, InvocationFailed, PlaneUnavailable, UnknownInvocation, WaitTimeout
from lakeshore.planes.http import connection
from lakeshore.planes.http.stream import ChunkParser, EventParser
from lakeshore.planes.protocol import MSGPACK, ROWS

LIMIT = 100_000


@pytest.fixture
def small_limit(monkeypatch):
    monkeypatch.setenv("LAKESHORE_MAX_PAYLOAD", str(LIMIT))
    monkeypatch.setattr(connection, "_SLACK", 1000)


def endless(sent):
    def answer(request):
        request.start(MSGPACK)
        for _ in range(500):
            request.chunk(b"\0" * LIMIT)
            sent.append(LIMIT)

    return answer


@pytest.mark.usefixtures("small_limit")
@pytest.mark.parametrize("awaited", [False, True])
def test_an_endless_response_is_refused(legacy, connect, awaited):
    sent = []
    legacy.script["await"] = [endless(sent)] * 3
    plane = connect(legacy)
    with pytest.raises(PlaneUnavailable, match="101,000 bytes.*LAKESHORE_MAX_PAYLOAD"):
        wait(plane, awaited)
    assert len(legacy.posts("await")) == 1
    assert sum(sent) < 400 * LIMIT


def wait(plane, awaited):
    if not awaited:
        plane.result("a", timeout=5)
        return
    import asyncio

    asyncio.run(plane.native_async.result("a", timeout=5))


@pytest.mark.usefixtures("small_limit")
def test_a_response_may_have_one_payload_for_each_claimed_job(legacy, connect):
    body = {"invocation_id": "a", "args_blob": b"x" * (LIMIT - 100)}
    commands = [{"kind": "run", "body": {**body, "invocation_id": id}} for id in "abc"]
    legacy.script["poll"] = [lambda request: request.send({"commands": commands})] * 2
    plane = connect(legacy)
    assert len(plane.claim_many("gpu", "w", 3)) == 3
    with pytest.raises(PlaneUnavailable, match="101,000 bytes"):
        plane.claim("gpu", "w")


@pytest.fixture(scope="module")
def bomb():
    """A small response that inflates to 50 MB."""
    return gzip.compress(msgpack.packb({"state": "succeeded", "result_blob": bytes(50_000_000)}))


@pytest.mark.parametrize("awaited", [False, True])
@pytest.mark.parametrize("coding", ["gzip", "br", "zstd", "gzip, gzip"])
def test_a_compressed_response_is_refused_unread(legacy, connect, awaited, coding, bomb):
    def answer(request):
        assert request.headers["accept-encoding"] == "identity"
        request.reply(200, bomb, {"content-encoding": coding})

    legacy.script["await"] = [answer]
    with pytest.raises(PlaneUnavailable, match=f"compressed.*{coding}"):
        wait(connect(legacy), awaited)


def rows(*items):
    return b"".join(msgpack.packb(item) for item in items)


@pytest.mark.usefixtures("small_limit")
def test_rows_are_read_as_they_come():
    reader, data = EventParser(), rows([0, b"a"], None, [1, b"x" * LIMIT], [2**40, b""])
    parts = [data[start : start + 7] for start in range(0, len(data), 7)]
    assert [row for part in parts for row in reader.feed(part)] == [
        (0, b"a"),
        (1, b"x" * LIMIT),
        (2**40, b""),
    ]
    assert not reader.partial


@pytest.mark.usefixtures("small_limit")
@pytest.mark.parametrize(
    "data",
    [
        rows([0, [b"a", b"b"]]),
        rows([0, "text"]),
        rows([0, {}]) + b"\x80" * 100,
        rows([0, {"a": 1}]),
        rows(["0", b""]),
        rows([b"a"]),
        rows([1, 2, 3]),
        rows(7),
        rows({}),
        rows(""),
        b"\x92" * 2000,
        b"\x92\x00" * 2000,
        b"\xdd\xff\xff\xff\xff" + b"\x80" * 1000,
        b"\x92\x00\xdd\xff\xff\xff\xff" + b"\x80" * 1000,
        b"\xdf\xff\xff\xff\xff" + b"\x80" * 1000,
        b"\xc7\xff\x01" + b"x" * 255,
        b"\xc1",
    ],
)
def test_malformed_rows_are_refused(data):
    with pytest.raises(ValueError, match=r"."):
        list(EventParser().feed(data))


@pytest.mark.usefixtures("small_limit")
@pytest.mark.parametrize("reader", [EventParser, ChunkParser])
def test_a_row_over_the_limit_is_refused(reader):
    one = reader()
    head = (b"\x92\x00" if reader is EventParser else b"\x94\x00\x00") + b"\xc6\x7f\xff\xff\xff"
    with pytest.raises(ValueError, match="LAKESHORE_MAX_PAYLOAD"):
        for _ in range(400):
            assert not list(one.feed(head + b"\0" * LIMIT))
            head = b""


@pytest.mark.parametrize("code", [200, 400, 403, 409])
def test_control_characters_in_an_error_are_escaped(legacy, connect, code):
    body = msgpack.packb({"error": {"message": "see \x1b]0;evil\x07 \u202egpj é"}})
    legacy.script["submit"] = [lambda request: request.reply(code, body, {"content-type": "text/plain"})]
    with pytest.raises(DispatchError, match=r"see \\+x1b]0;evil\\+x07 \\+u202egpj é") as caught:
        connect(legacy).submit("gpu", b"e", id="a")
    assert str(caught.value).isprintable()


@pytest.mark.parametrize("row", [{"state": ["x"]}, {"id": "a", "state": 5}, {"id": "b", "state": "queued"}])
def test_a_malformed_job_is_refused(legacy, connect, row):
    plane, headers = connect(legacy), {"lakeshore-protocol": "1"}
    legacy.script["await"] = [lambda request: request.send({"state": "queued"}, headers)]
    assert plane.keeps_files
    legacy.script["a"] = [lambda request: request.send(row, headers)]
    with pytest.raises(PlaneUnavailable, match="invalid response"):
        plane.get("a")


@pytest.mark.usefixtures("small_limit")
def test_a_forged_array_in_a_stream_is_refused(legacy, connect):
    def answer(request):
        request.start(ROWS)
        request.chunk(b"\x92\x00\xdd\x00\xff\xff\xff" + b"\x80" * 1000)
        request.finish()

    legacy.script["stream"] = [answer]
    with pytest.raises(PlaneUnavailable, match="max_array_len"):
        list(connect(legacy).journal_read("a", timeout=60))


def test_a_large_malformed_response_is_quoted_in_part(legacy, connect):
    secret = "lsk_not_to_be_seen_anywhere"
    spaces = 64 * 1024 - len("<html>") - len(secret) // 2
    page = b"<html>" + b" " * spaces + secret.encode() + b"\0" * 20_000
    legacy.script["await"] = [lambda request: request.reply(200, page, {"content-type": "text/html"})]
    with pytest.raises(PlaneUnavailable, match="text/html.*<html>") as caught:
        connect(legacy, token=secret).result("a", timeout=5)
    assert "lsk_" not in str(caught.value)
    assert len(str(caught.value)) < 1000


@pytest.mark.parametrize(
    ("step", "message"),
    [
        (status(200, b"\xc1\xff"), "invalid msgpack"),
        (status(200, b""), "invalid msgpack"),
        (status(200, msgpack.packb([1])), "map.*list"),
        (status(200, b"\xdf\xff\xff\xff\xff"), "invalid msgpack"),
        (status(200, b"\x91" * 5000), "invalid msgpack"),
        (status(200, b'{"a": 1}', content_type="application/json"), "application/json"),
        (status(200, b"OK", content_type="text/plain"), "text/plain"),
        (
            status(200, b"<html><title>Sign in</title></html>", content_type="text/html"),
            "(?s)text/html.*Sign in",
        ),
        (status(204), "status 204"),
        (status(200, msgpack.packb({})), "invocation_id: .*str.*NoneType"),
        (status(200, msgpack.packb({"invocation_id": 7})), "invocation_id: .*str.*int"),
        (status(404, b"<h1>default backend</h1>", content_type="text/html; charset=utf-8"), "text/html"),
        (status(200, b"not gzip", content_encoding="gzip"), "compressed"),
    ],
)
def test_a_malformed_response_is_described_and_not_retried(legacy, connect, step, message):
    legacy.script["submit"] = [step] * 50
    with pytest.raises(PlaneUnavailable, match=message):
        connect(legacy).submit("gpu", b"e", id="a")
    assert len(legacy.posts("submit")) == 1


@pytest.mark.parametrize("code", [400, 401, 403, 404, 405, 409, 410, 418, 422, 500, 501])
def test_a_refusal_is_reported_and_not_retried(legacy, connect, code):
    legacy.script["submit"] = [status(code, b"because"), status(200)]
    with pytest.raises(DispatchError, match=rf"{code}\b.*: because"):
        connect(legacy).submit("gpu", b"e", id="a")
    assert len(legacy.posts("submit")) == 1


@pytest.mark.parametrize("code", [301, 302, 303, 307, 308])
def test_redirects_are_not_followed(legacy, connect, code):
    legacy.script["submit"] = [status(code, location="https://elsewhere.example/login?next=1")]
    with pytest.raises(PlaneUnavailable, match=f"'https://elsewhere.example/login'.*{code}.*LAKESHORE_URL"):
        connect(legacy).submit("gpu", b"e", id="a")
    assert len(legacy.seen) == 1


def test_a_compressed_error_page_is_quoted(legacy, connect):
    page = gzip.compress(b"<html>WAF says no</html>")
    legacy.script["submit"] = [status(403, page, content_encoding="gzip", content_type="text/html")]
    with pytest.raises(DispatchError, match="WAF says no"):
        connect(legacy).submit("gpu", b"e", id="a")


def test_a_huge_error_page_is_quoted_in_part(legacy, connect):
    legacy.script["submit"] = [status(400, b"no " * 10_000_000)]
    with pytest.raises(DispatchError, match="400: no no") as caught:
        connect(legacy).submit("gpu", b"e", id="a")
    assert len(str(caught.value)) < 1000


def test_a_413_during_the_upload_is_reported(legacy, connect):
    """The server responds and closes the connection while the body is still being sent."""
    original = legacy.http.RequestHandlerClass.do_POST

    def refuse(handler):
        handler.send_response(413)
        handler.send_header("content-length", "0")
        handler.send_header("connection", "close")
        handler.end_headers()
        handler.close_connection = True
        handler.rfile.read(1000)

    legacy.http.RequestHandlerClass.do_POST = refuse
    try:
        with pytest.raises(DispatchError, match=r"20,000,\d+ bytes"):
            connect(legacy, timeout=1).submit("gpu", b"x" * 20_000_000, id="a")
    finally:
        legacy.http.RequestHandlerClass.do_POST = original


@pytest.mark.slow
def test_payloads_and_results_of_8_mb_work(server, connect):
    plane, large = connect(server), b"x" * 8_000_000
    plane.submit("gpu", large, id="a")
    claimed = plane.claim("gpu", "w")
    assert claimed.envelope == large
    plane.ack("a", "w", result=large, fence=1)
    assert plane.result("a") == large


def test_a_404_of_the_server_means_an_unknown_id(legacy, connect):
    plane = connect(legacy)
    legacy.script["await"] = [status(404, b"unknown invocation")] * 2
    assert plane.get("a") is None
    with pytest.raises(UnknownInvocation, match="'a'"):
        plane.result("a", timeout=1)


def test_a_404_of_a_proxy_does_not_mean_an_unknown_id(server, connect):
    plane = connect(server)
    plane.submit("gpu", b"e", id="a")
    server.script["a"] = [status(404, b"default backend - 404")]
    with pytest.raises(PlaneUnavailable, match="404.*default backend.*proxy"):
        plane.get("a")


@pytest.mark.parametrize(
    ("body", "limit"),
    [
        (b"Request Entity Too Large", "67,108,864 bytes"),
        (b'{"error": {"code": "too_large", "message": "limit is 1,000,000 bytes"}}', "limit is 1,000,000"),
    ],
)
def test_a_413_names_the_sizes_and_run_write(legacy, connect, body, limit):
    legacy.script["submit"] = [status(413, body)] * 3
    with pytest.raises(DispatchError) as caught:
        connect(legacy).submit("gpu", b"x" * 3_000_000, id="a")
    message = str(caught.value)
    assert "413" in message
    assert "3,000,1" in message
    assert limit in message
    assert "run.write" in message
    assert len(legacy.posts("submit")) == 1


@pytest.mark.parametrize("id", ["", "../x", 5])
def test_a_malformed_id_is_refused(legacy, connect, id):
    legacy.script["submit"] = [lambda request: request.send({"invocation_id": id})]
    with pytest.raises(PlaneUnavailable, match="invalid response"):
        connect(legacy).submit("gpu", b"e", id="a")


def test_a_result_in_another_storage_is_named(legacy, connect):
    legacy.rows["a"] = {"state": "succeeded"}
    legacy.script["await"] = [lambda request: request.send({"state": "succeeded", "result_ref": "s3://b/k"})]
    with pytest.raises(DispatchError, match="'s3://b/k'"):
        connect(legacy).result("a", timeout=1)


def test_a_job_s_error_text_is_bounded(legacy, connect):
    error = {"type": "X" * 1000, "message": "m" * 1_000_000, "traceback": "t" * 1_000_000}
    legacy.rows["a"] = {"state": "failed", "error": error}
    with pytest.raises(InvocationFailed) as caught:
        connect(legacy).result("a", timeout=1)
    assert len(str(caught.value)) < 140_000
    assert "1,000,000 characters" in str(caught.value)


def test_a_doubled_content_type_is_accepted(legacy, connect):
    twice = {"content-type": f"{MSGPACK}, {MSGPACK}"}
    legacy.script["submit"] = [lambda request: request.send({"invocation_id": "a"}, twice)]
    assert connect(legacy).submit("gpu", b"e", id="a") == "a"


def in_pieces(lines, pieces, pause=0.05):
    """Respond with these header lines, and then send the pieces one by one."""

    def step(request):
        request.handler.wfile.write(b"HTTP/1.1 200 OK\r\nContent-Type: application/x-msgpack\r\n" + lines)
        for piece in pieces:
            request.handler.wfile.write(piece)
            time.sleep(pause)

    return step


@pytest.mark.parametrize(
    ("call", "lines"),
    [
        (lambda plane: plane.get("a"), b""),
        (lambda plane: plane.submit("gpu", b"e", id="a"), b""),
        (lambda plane: list(plane.journal_read("a", timeout=0.3)), b""),
        (lambda plane: plane.submit("gpu", b"e", id="a"), b"Content-Length: 1000000\r\n\r\n"),
    ],
    ids=["get", "submit", "journal_read", "submit, body"],
)
def test_a_response_that_never_ends_times_out(legacy, connect, call, lines):
    endless = in_pieces(lines, itertools.repeat(b"X: y\r\n"))
    legacy.script = {route: [endless] * 50 for route in ("await", "submit", "stream")}
    with within(60), pytest.raises((PlaneUnavailable, WaitTimeout), match="too slowly|timed out|no frame"):
        call(connect(legacy, timeout=0.3))


@pytest.mark.parametrize(("bytes_per_second", "is_read"), [(2000, True), (500, False)])
def test_a_body_may_outlast_the_timeout_if_it_keeps_arriving(monkeypatch, bytes_per_second, is_read):
    monkeypatch.setattr(connection, "time", SimpleNamespace(monotonic=itertools.count().__next__))
    body = connection.BoundedBody(SimpleNamespace(status=200, headers={}), payloads=1, read_timeout=5)
    parts = iter([b"x" * bytes_per_second] * 100)
    while body.incomplete:
        body.add(next(parts, None))
    assert isinstance(body.outcome, connection.Response) is is_read
