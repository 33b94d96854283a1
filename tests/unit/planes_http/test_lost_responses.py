"""A request whose response is lost is repeated, and takes effect once."""

import hashlib
import io
import re
import shutil
import subprocess

import pytest
from unit.planes_http.real_server import RealServer
from unit.planes_http.scripted_server import status

from lakeshore import ClaimLost, PlaneUnavailable, wire
from lakeshore.planes import protocol
from lakeshore.planes.content.store import Use
from lakeshore.planes.contract import ClaimSpec, Ending, Submission
from lakeshore.planes.holders import Holder
from lakeshore.planes.http import client, files
from lakeshore.planes.limits import Limits, NameLimits
from lakeshore.planes.protocol import Route
from lakeshore.planes.schedules import Schedule
from lakeshore.planes.search import Listing
from lakeshore.server import Options
from lakeshore.wire.content import name_of
from lakeshore.wire.large import Source

DATA = bytes(range(256)) * 1000
ROUTES = [each for each in vars(protocol).values() if isinstance(each, Route)]
ROUTES += [Route(method, protocol.FILE_PATH) for method in ("GET", "PUT")]
CHECKPOINTS = {protocol.CHECKPOINT, protocol.CHECKPOINT_CHUNK, protocol.CUT_LOG, protocol.RESUME}
"""Routes with a test of their own."""


@pytest.fixture(params=[1, 2], ids=["once", "twice"])
def lossy(tmp_path, request, monkeypatch):
    """A control plane that stores files, and that loses its first responses to each request."""
    monkeypatch.setattr(client, "FIRST_PAUSE", 0.001)
    with RealServer(options=Options(auth=False, storage=str(tmp_path / "storage"))) as server:
        server.drops = request.param
        yield server


def matches(route, method, path):
    pattern = re.sub(r"\\\{\w+\\\}", "[^/]+", re.escape(route.template))
    return method == route.method and re.fullmatch(pattern, path) is not None


def put(plane, data, claim=None):
    digest = hashlib.sha256(data).hexdigest()
    plane.put_file("files", "k", io.BytesIO(data), len(data), digest, claim=claim)


def got(plane):
    into = io.BytesIO()
    assert plane.get_file("files", "k", into)
    return into.getvalue()


@pytest.mark.slow
def test_every_request_takes_effect_once_though_its_response_is_lost(lossy, connect, tmp_path, monkeypatch):
    monkeypatch.setattr(files, "PART_BYTES", 100_000)
    plane, store = connect(lossy), lossy.plane

    assert plane.submit("gpu", b"e", id="a", key="k") == "a"
    assert plane.submit_many("gpu", [Submission(envelope=b"e", id=id) for id in "bcd"]) == ["b", "c", "d"]
    assert store.count("gpu") == 4
    claimed = plane.claim("gpu", "w")
    assert claimed is not None
    rest = plane.claim_many("gpu", "w", 2)
    assert [(job.id, job.attempt, job.fence) for job in (claimed, *rest)] == [
        ("a", 1, 1), ("b", 1, 1), ("c", 1, 1),
    ]  # fmt: skip
    assert store.count("gpu", "running") == 3
    plane.heartbeat("a", "w", fence=1, lease=3600)
    row = plane.get("a")
    assert row["lease_expires_at"] - row["started_at"] > 3000
    assert plane.interrupt("a", fence=1, at=5.0) is True
    assert store.get("a")["interrupted_at"] == 5.0
    plane.save_post_mortem("a", "w", data=b"frames", fence=1)
    assert plane.post_mortem("a") == (b"frames", False)
    put(plane, DATA, ("a", 1))
    assert got(plane) == DATA
    assert plane.journal_append("a", None, b"0", worker_id="w", fence=1) == 0
    assert plane.journal_extend("a", [b"1", b"2"], worker_id="w", fence=1) == 2
    following = plane.ack("a", "w", result=b"r", fence=1, frame=wire.end_frame(3), next=ClaimSpec("gpu"))
    assert (following.id, following.fence) == ("d", 1)
    assert plane.result("a") == b"r"
    frames = [*((n, b"%d" % n) for n in range(3)), (3, wire.end_frame(3))]
    assert list(plane.journal_read("a")) == frames == list(store.journal_read("a"))
    assert plane.look({"a": (-1, False)}, {}, hold=0).journals == {"a": (frames, True)}
    plane.nack("b", "w", error="E: x", retry=False, fence=1)
    plane.nack("c", "w", error="E: x", retry=True, fence=1)
    plane.release("d", "w", fence=1)
    assert plane.queues() == {"gpu": {"succeeded": 1, "failed": 1, "queued": 2}}
    assert [row["attempt"] for row in map(store.get, "cd") if row] == [1, 0]
    assert plane.cancel("c") is True
    assert plane.requeue("c") is True
    assert plane.requeue("b") is True
    assert plane.count("gpu") == 3
    assert len(plane.invocations()) == 4
    assert plane.envelope("a") == b"e"
    assert [worker["worker_id"] for worker in plane.workers()] == ["w"]
    assert plane.described_workers("gpu") == []
    plane.journal_trim("a", keep_last=1)
    assert [seq for seq, _ in store.journal_read("a", since=0, timeout=0)] == [3]
    plane.prune(older_than=0)
    assert store.get("a") is None
    assert store.count("gpu") == 3
    both = [(job, Ending("ack")) for job in plane.claim_many("gpu", "w", 2)]
    ended = plane.end_many("w", both, next=ClaimSpec("gpu"), n=2)
    assert (len(ended.claims), ended.refused) == (1, {})
    assert plane.queues() == {"gpu": {"queued": 1, "succeeded": 2}}

    plane.submit("later", b"e", id="m", after=["b"])
    graph = [Submission(envelope=b"e", id="o", after=("n",)), Submission(envelope=b"e", id="n")]
    assert plane.submit_many("later", graph) == ["o", "n"]
    assert [need.id for need in plane.needs("o")] == ["n"]
    assert store.count("later") == 3
    plane.set_limits("later", Limits(running=2))
    plane.set_name_limits("later", "f", NameLimits(1))
    assert plane.limits() == {"later": Limits(running=2, names={"f": NameLimits(1)})}
    for _ in range(2):
        assert plane.set_schedule(Schedule(name="s", queue="later", cron="@yearly", envelope=b"e")) > 0
    assert [schedule.name for schedule in plane.schedules()] == ["s"]
    plane.change_limits("later", {"per_minute": 6})
    assert store.limits()["later"] == Limits(2, 6, names={"f": NameLimits(1)})
    plane.swap_schedule(Schedule(name="s", queue="later", cron="@yearly", envelope=b"new"), b"e")
    assert plane.pause_schedule("s") is True
    assert [(each.envelope, each.paused) for each in store.schedules()] == [(b"new", True)]
    assert plane.withdraw("o") is True
    assert plane.run_schedule("s", "p") is True
    assert plane.jobs_ahead("p") == store.jobs_ahead("p") > 0
    assert plane.owner_counts() == store.owner_counts()
    plane.token_user()
    plane.announce_worker("later", "idle")
    assert [worker["worker_id"] for worker in store.workers("later")] == ["idle"]
    assert plane.remove_schedule("s") is True
    assert store.schedules() == []

    assert plane.tag("m", add=["t"]) == store.get("m")["tags"] == ["t"]
    assert [row["id"] for row in plane.invocations(tags=["t"])] == ["m"]
    (tagged,) = plane.listings([Listing(store.get("m")["queue"], 5, tags=("t",))])
    assert [row["id"] for row in tagged] == ["m"]
    assert plane.newest({"m": None}, {}, most=2).rows["m"][1]["tags"] == ["t"]
    assert plane.page_link().startswith(lossy.url)

    assert plane.space().size_bytes > 0
    assert plane.prunable(0).n_jobs == store.prunable(0).n_jobs > 0
    assert plane.drop_superseded().n_jobs == 0
    assert plane.delete_unknown_files(0) == 0
    assert plane.free_left_files(False, None) == 0
    assert plane.delete(["o", "m"]).refused.keys() == {"m"}
    assert store.get("o") is None

    holder = Holder("w", "gpu", "elsewhere", "kernel", 1)
    assert plane.report_holder(holder) is False
    assert [each.process for each in plane.holders()] == ["kernel"]
    assert plane.release_holder("gpu", "w", "kernel") is True
    assert store.report_holder(holder) is True
    plane.forget_holder("gpu", "w")
    assert store.holders() == []

    content, source = plane.content_store, Source.of(DATA * 20)
    name, use = name_of(source), Use("upload", "u")
    assert content.is_available()
    content.put(use, {name: source})
    assert content.check(name)
    assert content.load(name) == DATA * 20
    content.release(use)
    assert not store.content_store.check(name)

    if shutil.which("git") is not None:
        for command in ("init -q", "add -A", "-c user.name=a -c user.email=a@b commit -q -m one"):
            (tmp_path / "repo").mkdir(exist_ok=True)
            (tmp_path / "repo" / "x.py").write_text("x = 1\n")
            subprocess.run(["git", *command.split()], cwd=tmp_path / "repo", check=True)
        stamp = plane.push_code(tmp_path / "repo")
        assert plane.get_file(stamp["storageName"], stamp["archiveKey"], io.BytesIO())
        for route in set(ROUTES) - CHECKPOINTS:
            lost = [path for method, path in lossy.lost if matches(route, method, path)]
            assert len(lost) >= lossy.drops, f"no answer of {route.method} {route.template} was lost"


@pytest.mark.slow
def test_a_checkpoint_has_its_own_frames_though_responses_are_lost(lossy, connect):
    plane, store = connect(lossy), lossy.plane
    plane.submit("gpu", b"e", id="a")

    def value(body):
        return b"".join(wire.value_frames(body))

    def append(claimed, body):
        return plane.journal_append("a", None, value(body), worker_id="w", fence=claimed.fence)

    ends = set()

    def save(claimed, frame, *pieces):
        claim = {"worker_id": "w", "fence": claimed.fence}
        if pieces:
            last = plane.journal_extend("a.checkpoint", pieces, **claim)
            assert last not in ends  # a retry with the numbers of an earlier checkpoint would store nothing
            ends.add(last)
        plane.checkpoint("a", frame=frame, pieces=len(pieces), **claim)

    def saved():
        return [frame for _, frame in store.journal_read("a.checkpoint", timeout=0)][:-1]

    first = plane.claim("gpu", "w")
    append(first, 0)
    save(first, b"last", b"1", b"2")
    assert saved() == [b"1", b"2", b"last"]
    save(first, b"last", b"1", b"2")
    assert saved() == [b"1", b"2", b"last"]
    save(first, b"small")
    assert saved() == [b"small"]
    append(first, 1)
    save(first, b"small")
    seqs = [append(first, body) for body in (2, 3)]
    plane.nack("a", "w", error="E", retry=False, fence=first.fence)
    assert plane.requeue("a", resume=True) is True

    second = plane.claim("gpu", "w")
    assert [append(second, body) for body in (2, 3)] == seqs, "the store cut the journal back"
    save(second, None)
    values = [append(second, body) for body in ("x", "y")]
    assert values[1] == values[0] + 1
    save(second, b"new", b"1")
    assert saved() == [b"1", b"new"]
    append(second, "z")
    plane.journal_extend("a.log", [b"0", b"1", b"2"], worker_id="w", fence=second.fence)
    plane.cut_log("a", "w", after=0, before=2, fence=second.fence)
    plane.journal_append("a.log", None, b"3", worker_id="w", fence=second.fence)
    plane.ack("a", "w", fence=second.fence, frame=wire.end_frame(3))
    frames = [wire.Frame.from_bytes(data) for _, data in plane.journal_read("a")]
    assert [frame.body for frame in frames if frame.kind is wire.FrameKind.VALUE] == ["x", "y", "z"]
    assert list(plane.journal_read("a.log")) == [(0, b"0"), (2, b"2"), (3, b"3")]
    for route in CHECKPOINTS:
        assert any(matches(route, *each) for each in lossy.lost), route


def test_a_claim_ends_once_without_a_fence(lossy, connect):
    plane = connect(lossy)
    for id in "abcd":
        lossy.plane.submit("gpu", b"e", id=id)
    lossy.plane.claim_many("gpu", "w", 4)
    plane.ack("a", "w", result=b"r")
    plane.nack("b", "w", error="E: x", retry=False)
    plane.nack("c", "w", error="E: x", delay=60)
    plane.release("d", "w")
    states = [lossy.plane.get(id)["state"] for id in "abcd"]
    assert states == ["succeeded", "failed", "queued", "queued"]


def test_an_ack_after_another_worker_s_is_a_lost_claim(server, connect):
    """The answer was lost, and meanwhile another worker ended the job."""
    plane = connect(server)
    server.plane.submit("gpu", b"e", id="a")
    server.plane.claim("gpu", "w", lease=0)

    def stolen(request):
        server.plane.claim("gpu", "thief")
        server.plane.ack("a", "thief", result=b"other")
        request.cut()

    server.script["ack"] = [stolen]
    with pytest.raises(ClaimLost):
        plane.ack("a", "w", result=b"mine")
    assert plane.result("a") == b"other"


def test_a_repeated_ack_returns_the_same_next_claim(lossy, connect):
    plane = connect(lossy)
    for id in "abc":
        lossy.plane.submit("gpu", b"e", id=id)
    lossy.plane.claim("gpu", "w")
    following = plane.ack("a", "w", fence=1, next=ClaimSpec("gpu"))
    assert following.id == "b"
    assert lossy.plane.count("gpu") == 1


def test_frames_without_a_seq_are_stored_once(lossy, connect):
    plane = connect(lossy)
    lossy.plane.submit("gpu", b"e", id="a")
    claimed = plane.claim("gpu", "w")
    assert claimed.fence == 1, "the answer that was lost is given again"
    plane.journal_append("a", None, b"of 1", worker_id="w", fence=1)
    plane.nack("a", "w", error="E", fence=1)
    claimed = plane.claim("gpu", "w")
    fence = claimed.fence
    for n in range(3):
        plane.journal_append("a", None, b"%d" % n, worker_id="w", fence=fence)
        plane.journal_extend("a", [b"%d.%d" % (n, i) for i in range(3)], worker_id="w", fence=fence)
    plane.ack("a", "w", fence=fence)
    frames = [data for _, data in lossy.plane.journal_read("a")]
    assert frames[1:] == [
        b"0", b"0.0", b"0.1", b"0.2", b"1", b"1.0", b"1.1", b"1.2", b"2", b"2.0", b"2.1", b"2.2",
    ]  # fmt: skip


def test_a_repeated_claim_returns_the_same_job(server, connect):
    plane = connect(server)
    server.plane.submit("gpu", b"e", id="a")
    server.drops = 100
    with pytest.raises(PlaneUnavailable):
        plane.with_timeout(0.3).claim("gpu", "w", wait=0.2)
    assert server.plane.count("gpu", "running") == 1
    server.drops = 0
    again = plane.claim("gpu", "w")
    assert (again.id, again.fence, again.attempt, again.envelope) == ("a", 1, 1, b"e")
    assert plane.claim("gpu", "w") is None


def test_posts_of_two_clients_are_stored_once(lossy, connect):
    planes = [connect(lossy) for _ in range(2)]
    for n in range(2):
        for plane in planes:
            plane.journal_append("news", None, b"same")
            plane.journal_extend("news", [b"a%d" % n, b"b%d" % n])
    lossy.plane.journal_append("news", None, b"end", final=True)
    assert [seq for seq, _ in lossy.plane.journal_read("news")] == list(range(13))


def test_an_append_repeated_after_plane_unavailable_is_stored_once(server, connect):
    """A worker repeats the call after `PlaneUnavailable`, although the first call was applied."""
    plane = connect(server)
    plane.submit("gpu", b"e", id="a")
    assert plane.claim("gpu", "w")

    def lands(request):
        server.plane.journal_append("a", None, request.body["bytes"])
        request.cut()

    server.script["result-chunk"] = [lands, status(503, retry_after="3600")]
    with pytest.raises(PlaneUnavailable):
        plane.journal_append("a", None, b"x", worker_id="w", fence=1)
    assert plane.journal_append("a", None, b"x", worker_id="w", fence=1) == 0
    assert plane.journal_append("a", None, b"x", worker_id="w", fence=1) == 1
    assert plane.count("gpu") == 0
    server.plane.ack("a", "w")
    assert list(plane.journal_read("a")) == [(0, b"x"), (1, b"x")]
