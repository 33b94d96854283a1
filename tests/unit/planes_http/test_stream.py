"""Reading a journal through cuts, keepalives and malformed data: each frame once, in order."""

import random
from types import SimpleNamespace

import msgpack
import pytest
from support.waiting import within
from unit.planes_http.legacy_server import frame
from unit.planes_http.real_server import PROTOCOL_HEADERS
from unit.planes_http.scripted_server import drop, status, stream

from lakeshore import DispatchError, InvocationFailed, PlaneUnavailable, SyncQueue, WaitTimeout, wire
from lakeshore.planes.http import stream as http_stream
from lakeshore.planes.protocol import FRAMES, KEEPALIVE, ROWS, row_item
from lakeshore.wire import FrameKind

VALUES = [None, "v", 7, {"k": b"\x94\x00"}]
PLAIN = [frame(i, value) for i, value in enumerate(VALUES)] + [wire.end_frame(len(VALUES))]


def serve(parts, encode, media, cut_at):
    """Respond with the rows after `since`, and cut the connection at byte `cut_at` of the body."""

    def step(request):
        since = int(request.query["since"])
        body = b"".join(encode(seq, data) for seq, data in enumerate(parts) if seq > since)
        request.start(media)
        if cut_at is None or cut_at >= len(body):
            request.chunk(body)
            request.finish()
        else:
            request.chunk(body[:cut_at])
            request.cut()

    return step


@pytest.mark.parametrize("media", [FRAMES, ROWS])
def test_a_stream_cut_at_any_byte_resumes(legacy, connect, media):
    encode = row_item if media == ROWS else (lambda seq, data: data)
    length = sum(len(encode(seq, data)) for seq, data in enumerate(PLAIN))
    plane = connect(legacy)
    legacy.rows["a"] = {"state": "running"}
    for offset in range(length):
        legacy.script["stream"] = [serve(PLAIN, encode, media, offset), serve(PLAIN, encode, media, None)]
        assert list(plane.journal_read("a", timeout=60)) == list(enumerate(PLAIN)), offset


@pytest.mark.parametrize("size", [1, 2, 3, 7])
def test_a_stream_in_chunks_of_any_size_is_read(legacy, connect, size):
    body = b"".join(PLAIN)
    legacy.script["stream"] = [stream(*(body[i : i + size] for i in range(0, len(body), size)))]
    assert list(connect(legacy).journal_read("a")) == list(enumerate(PLAIN))


def test_repeated_frames_are_skipped(legacy, connect):
    """A server that ignores the cursor."""
    legacy.script["stream"] = [stream(*PLAIN[:3], cut=True), stream(*PLAIN)]
    assert list(connect(legacy).journal_read("a")) == list(enumerate(PLAIN))


def test_a_frame_s_header_holds_its_seq(legacy, connect):
    legacy.script["stream"] = [stream(wire.reseq(PLAIN[0], 70_000), wire.reseq(PLAIN[-1], 2**40))]
    assert [seq for seq, _ in connect(legacy).journal_read("a")] == [70_000, 2**40]


def test_a_stream_outlasts_gateway_errors(legacy, connect):
    legacy.rows["a"] = {"state": "running"}
    legacy.script["stream"] = [
        status(503),
        drop,
        stream(PLAIN[0], cut=True),
        status(502, b"<html>"),
        status(429),
        status(500),
        stream(),
        stream(*PLAIN[1:]),
    ]
    assert list(connect(legacy).journal_read("a", timeout=60)) == list(enumerate(PLAIN))
    assert [request.query["since"] for request in legacy.gets("/stream")] == ["-1"] * 3 + ["0"] * 5


def test_a_stream_without_an_end_frame_ends_with_its_job(legacy, connect):
    legacy.rows["a"] = {"state": "running"}

    def last(request):
        legacy.rows["a"] = {"state": "killed"}
        request.start()
        request.finish()

    legacy.script["stream"] = [stream(PLAIN[0]), last, stream(PLAIN[1]), stream()]
    assert list(connect(legacy).journal_read("a", timeout=60)) == list(enumerate(PLAIN[:2]))


def test_an_error_frame_is_raised_after_the_values(legacy, connect):
    legacy.rows["a"] = {"state": "failed", "error": {"type": "KeyError", "message": "x"}}
    legacy.script["stream"] = [stream(PLAIN[0], wire.error_frame(1, type="KeyError", message="x"))]
    values = SyncQueue("gpu", dispatch=connect(legacy)).stream("a")
    assert next(values) is None
    with pytest.raises(InvocationFailed, match="KeyError: x"):
        next(values)


class SlowTransport:
    """A transport that returns one part, or else a keepalive, every 40 seconds of its own clock."""

    def __init__(self, parts):
        self.parts, self.now = iter(parts), 0.0

    def monotonic(self):
        return self.now

    async def open(self, *args, **options):
        return SimpleNamespace(status=200, headers={"content-type": ROWS})

    async def read(self, stream, seconds):
        self.now += 40
        return next(self.parts, KEEPALIVE)

    async def close(self, stream):
        pass


@pytest.fixture
def read_slowly(connect, absent_url, monkeypatch):
    """Return a function that reads these parts over a `SlowTransport`, with a timeout of 100 seconds."""

    def read(parts):
        transport = SlowTransport(parts)
        monkeypatch.setattr(http_stream, "time", transport)
        journal = http_stream.JournalStream(
            connect(absent_url)._client, transport, "t", since=-1, timeout=100
        )
        return transport, http_stream.iterate(journal.rows())

    return read


def test_the_timeout_counts_from_the_last_frame(read_slowly):
    clock, rows = read_slowly(part for n in range(4) for part in (KEEPALIVE, row_item(n, b"x")))
    assert [next(rows)[0] for _ in range(4)] == [0, 1, 2, 3]
    last_frame_at = clock.now
    with pytest.raises(WaitTimeout, match="'t'.*100 s.*since=3"):
        next(rows)
    assert 100 <= clock.now - last_frame_at <= 140


def test_a_frame_may_arrive_slowly(read_slowly):
    row = row_item(0, b"x" * 1000)
    clock, rows = read_slowly(row[start : start + 100] for start in range(0, len(row), 100))
    assert next(rows) == (0, b"x" * 1000)
    assert clock.now > 400
    rows.close()


@pytest.mark.parametrize("rows", [True, False], ids=["rows", "frames"])
def test_timeout_0_returns_the_stored_frames(server, connect, rows):
    plane, server.rows = connect(server), rows
    for n in range(3):
        server.plane.journal_append("t", None, frame(n, n))
    read, seen = plane.journal_read("t", timeout=0), []
    with within(60):
        with pytest.raises(WaitTimeout):
            for seq, _ in read:
                seen.append(seq)
        assert seen == [0, 1, 2]
    server.plane.journal_append("t", None, b"raw and final", final=True)
    assert [seq for seq, _ in plane.journal_read("t", since=1, timeout=0)] == [2, 3]
    assert list(plane.journal_read("t", since=3, timeout=0)) == []


def test_timeout_0_of_a_finished_row(server, connect):
    plane = connect(server)
    plane.submit("gpu", b"e", id="a")
    with pytest.raises(WaitTimeout):
        list(plane.journal_read("a", timeout=0))
    plane.cancel("a")
    assert list(plane.journal_read("a", timeout=0)) == []
    assert list(plane.journal_read("a.log", timeout=60)) == []


@pytest.mark.timing
def test_timeout_0_of_a_server_that_holds(legacy, connect, monkeypatch):
    monkeypatch.setattr(http_stream, "_POLL_SECONDS", 2.0)

    def hold(request):
        request.start()
        request.chunk(PLAIN[0])
        legacy.stopping.wait()

    legacy.script["stream"] = [hold]
    seen = []
    with pytest.raises(WaitTimeout):
        for seq, _ in connect(legacy).journal_read("a", timeout=0):
            seen.append(seq)
    assert seen == [0]


def test_timeout_0_of_a_server_that_is_away(connect, absent_url):
    with pytest.raises(PlaneUnavailable, match="ConnectError"):
        list(connect(absent_url, timeout=0.3).journal_read("a", timeout=0))


def test_a_final_frame_ends_a_topic(server, connect):
    plane = connect(server)
    server.plane.journal_append("t", None, b"one")
    rows = plane.journal_read("t", timeout=60)
    assert next(rows) == (0, b"one")
    server.plane.journal_append("t", None, b"two", final=True)
    assert list(rows) == [(1, b"two")]


def test_a_read_of_an_unknown_id_waits(legacy, connect):
    legacy.script["stream"] = [status(404, b"unknown")] * 50
    with pytest.raises(WaitTimeout):
        list(connect(legacy).journal_read("a", timeout=0.4))
    assert len(legacy.gets("/stream")) < 12


@pytest.mark.parametrize(
    "answer",
    [
        stream(b"\xc1\xc1\xc1"),
        stream(b"\x93\x00\x00\x00"),
        stream(b"<html>it was fine a minute ago"),
        stream(b"\xc1", media=ROWS),
        stream(msgpack.packb([1, 2, 3]), media=ROWS),
        stream(msgpack.packb(["0", b""]), media=ROWS),
        stream(msgpack.packb([0, "text"]), media=ROWS),
        stream(b"\xa2\xff\xff", media=ROWS),
        stream(msgpack.packb([0, b""]), media="text/html"),
        status(200, b"hello", content_type="text/plain"),
        status(404, b"<html>default backend</html>", content_type="text/html"),
    ],
)
def test_a_malformed_stream_is_refused(legacy, connect, answer):
    legacy.script["stream"] = [answer]
    with pytest.raises(PlaneUnavailable, match="like a lakeshore server"):
        list(connect(legacy).journal_read("a", timeout=60))


def test_malformed_bytes_after_frames_count_as_a_cut(legacy, connect):
    legacy.script["stream"] = [stream(PLAIN[0], b"<html>upstream timed out</html>"), stream(*PLAIN[1:])]
    assert list(connect(legacy).journal_read("a", timeout=60)) == list(enumerate(PLAIN))


def test_a_refused_stream_is_reported(legacy, connect):
    legacy.script["stream"] = [status(403, b"not yours")]
    with pytest.raises(DispatchError, match="403.*not yours"):
        list(connect(legacy).journal_read("a", timeout=60))


def test_keepalives_are_skipped(legacy, connect):
    rows = [KEEPALIVE + row_item(seq, data) + KEEPALIVE for seq, data in enumerate(PLAIN)]
    legacy.script["stream"] = [stream(*rows, media=ROWS)]
    assert list(connect(legacy).journal_read("a")) == list(enumerate(PLAIN))


@pytest.mark.slow
@pytest.mark.parametrize("rows", [True, False], ids=["rows", "frames"])
def test_a_journal_cut_forty_times_is_read_once(server, connect, rows, monkeypatch):
    """The real server's stream of a job with a retry, cut anywhere: each frame once, in order."""
    plane, server.rows, chance = connect(server), rows, random.Random(7)
    monkeypatch.setattr(http_stream, "_LONGEST_PAUSE", 0.001)
    server.plane.submit("gpu", b"e", id="a")
    for attempt in (1, 2):
        server.plane.claim("gpu", "w")
        values = [b"x" * chance.choice((0, 10, 100, 300)) for _ in range(600)]
        server.plane.journal_extend(
            "a", [wire.Frame(wire.FrameKind.VALUE, 0, value).to_bytes() for value in values]
        )
        if attempt == 1:
            server.plane.nack("a", "w", error="E")
    server.plane.ack("a", "w", frame=wire.end_frame(0))
    want = list(server.plane.journal_read("a", since=0))
    if not rows:  # as to a legacy client: the row's seq in each header, no boundary of attempts
        want = [(seq, wire.reseq(data, seq)) for seq, data in want if seq != 600]
    server.cuts = [chance.choice((7, *[chance.randrange(1, 2000)] * 9)) for _ in range(40)]
    assert list(plane.journal_read("a", since=0, timeout=60)) == want
    assert server.cuts == []


def test_rows_and_plain_frames_agree(server, connect):
    plane = connect(server)
    plane.submit("gpu", b"e", id="a")
    assert plane.claim("gpu", "w", lease=0)
    plane.journal_append("a", None, frame(0, "first"), worker_id="w", fence=1)
    assert plane.claim("gpu", "w")
    plane.journal_append("a", None, frame(0, "second"), worker_id="w", fence=2)
    plane.ack("a", "w", fence=2, frame=wire.end_frame(1))
    whole = list(plane.journal_read("a", since=0))
    assert [wire.Frame.from_bytes(data).kind.name for _, data in whole] == ["BEGIN", "VALUE", "END"]
    server.rows = False
    plain = list(plane.journal_read("a", since=0))
    assert [seq for seq, _ in plain] == [seq for seq, _ in whole][1:]
    assert [wire.Frame.from_bytes(data).seq for _, data in plain] == [2, 3]
    assert list(SyncQueue("gpu", dispatch=plane).stream("a")) == ["second"]


def test_a_reader_that_stops_early_frees_its_connection(server, connect):
    plane = connect(server)
    for n in range(3):
        server.plane.journal_append("t", None, frame(n, n))
    for _ in range(5):
        read = plane.journal_read("t", timeout=60)
        assert next(read)[0] == 0
        read.close()
    assert plane.count("gpu") == 0


def test_a_frame_of_5_mb_is_read(server, connect):
    plane, data = connect(server), b"x" * 5_000_000
    plane.journal_append("t", None, data, final=True)
    assert list(plane.journal_read("t")) == [(0, data)]


def test_the_job_s_state_ends_a_stream_without_the_finished_header(server, connect):
    """Without the header, the read stops because the job's row is in a final state."""
    plane = connect(server)
    plane.submit("gpu", b"e", id="a")
    plane.claim("gpu", "w")
    plane.journal_append("a", None, frame(0, "v"), worker_id="w", fence=1)
    plane.ack("a", "w")

    def literal(request):
        request.start(ROWS, PROTOCOL_HEADERS)
        for seq, data in server.plane.journal_read("a", since=int(request.query["since"])):
            request.chunk(row_item(seq, data))
        request.finish()

    server.script["stream"] = [literal] * 3
    assert [seq for seq, _ in plane.journal_read("a", timeout=60)] == [0]
    assert len(server.gets("/stream")) == 2


@pytest.mark.parametrize("media", ["", f"{FRAMES}, {FRAMES}", f"{FRAMES};v=1, text/plain"])
def test_a_stream_with_a_missing_or_doubled_content_type_is_read(legacy, connect, media):
    def answer(request):
        request.reply(200, frame(1, 5) + frame(2, None, FrameKind.END), {"content-type": media})

    legacy.script["stream"] = [answer]
    legacy.rows["a"] = {"state": "running"}
    assert [seq for seq, _ in connect(legacy).journal_read("a", timeout=60)] == [1, 2]
