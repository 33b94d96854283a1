"""Watching many journals and rows in one long poll."""

from __future__ import annotations

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from support.waiting import wait_until

from lakeshore import Submission
from lakeshore.server import context, producer

LOOK = "/v1/namespaces/default/journals/read"


def look(
    served: Any, journals: Any = (), rows: Any = (), hold: float = 0.0, **options: Any
) -> dict[str, Any]:
    body = {"journals": list(journals), "rows": list(rows), "timeout_s": hold}
    answer = served.post(LOOK, body, **options)
    assert answer.status_code == 200, answer.reply
    return answer.reply


def test_only_changes_are_returned(served):
    served.submit("a")
    reply = look(served, [["a", -1, False], ["t", -1, False]], [["a", None], ["none", None]])
    assert reply["journals"] == {}
    assert reply["rows"]["none"] == {"mark": 0, "row": None}
    row, mark = reply["rows"]["a"]["row"], reply["rows"]["a"]["mark"]
    assert (row["state"], row["attempt"]) == ("queued", 0)
    assert look(served, [], [["a", mark], ["none", 0]]) == {"journals": {}, "rows": {}}
    claimed = served.plane.claim("gpu", "w")
    for n in range(3):
        served.plane.journal_append("a", None, b"%d" % n)
    reply = look(served, [["a", 0, False]], [["a", mark]])
    assert reply["journals"]["a"] == {"frames": [[1, b"1"], [2, b"2"]], "finished": False}
    assert reply["rows"]["a"]["row"]["state"] == "running"
    served.plane.heartbeat("a", "w", lease=99)  # renewing a lease is not a change
    assert look(served, [["a", 2, False]], [["a", reply["rows"]["a"]["mark"]]]) == {
        "journals": {},
        "rows": {},
    }
    served.plane.ack("a", "w", fence=claimed.fence, result=b"r")
    reply = look(served, [["a", 2, False], ["a.log", -1, False]], [["a", mark]])
    assert reply["journals"] == {name: {"frames": [], "finished": True} for name in ("a", "a.log")}
    assert reply["rows"]["a"]["row"]["result"] == b"r"
    assert look(served, [["a", 2, True]]) == {"journals": {}, "rows": {}}


def test_a_requeued_journal_is_reported_as_unfinished(served):
    served.submit("a")
    served.plane.cancel("a")
    assert look(served, [["a", -1, False]])["journals"]["a"]["finished"] is True
    served.plane.requeue("a")
    assert look(served, [["a", -1, True]])["journals"]["a"] == {"frames": [], "finished": False}


@pytest.mark.parametrize("what", ["frame", "end", "claim", "log"])
def test_a_watch_waits_for_a_change(served, what):
    served.submit("a")
    mark = look(served, [], [["a", None]])["rows"]["a"]["mark"]
    if what == "end":
        served.plane.claim("gpu", "w")
        mark = look(served, [], [["a", None]])["rows"]["a"]["mark"]
    change = {
        "frame": lambda: served.plane.journal_append("a", None, b"x"),
        "log": lambda: served.plane.journal_append("a.log", None, b"x"),
        "claim": lambda: served.plane.claim("gpu", "w"),
        "end": lambda: served.plane.ack("a", "w"),
    }[what]
    with ThreadPoolExecutor(1) as threads:
        held = threads.submit(look, served, [["a", -1, False], ["a.log", -1, False]], [["a", mark]], hold=600)
        wait_until(lambda: served.app.context.waiters.count)
        change()
        reply = held.result()
    assert reply["journals"] or reply["rows"]
    assert served.app.context.waiters.count == 0


def test_a_watch_that_times_out_returns_no_changes(served):
    began = time.monotonic()
    assert look(served, [["t", -1, False]], hold=0.3) == {"journals": {}, "rows": {}}
    assert time.monotonic() - began > 0.25


def test_many_frames_come_in_parts(served):
    for _ in range(12):
        served.plane.journal_append("big", None, b"x" * 1_000_000)
    cursor, seen = -1, 0
    while frames := look(served, [["big", cursor, False]])["journals"].get("big", {}).get("frames"):
        assert sum(len(data) for _, data in frames) <= 4_000_000
        cursor, seen = frames[-1][0], seen + len(frames)
    assert seen == 12


@pytest.mark.parametrize(
    ("body", "named"),
    [
        ({"journals": [["a", -2, False]]}, "journals[0].since"),
        ({"journals": [["a", 2**62, False]]}, "journals[0].since"),
        ({"journals": [["a", 0, False], ["b", 0, None]]}, "journals[1].finished"),
        ({"journals": [["", 0, False]]}, "journals[0]"),
        ({"journals": [["a", 0]]}, "journals[0]"),
        ({"journals": {}}, "journals"),
        ({"journals": [["a", 0, False]] * 1001}, "journals"),
        ({"rows": [["no good", None]]}, "rows[0]"),
        ({"rows": [["a", "x"]]}, "rows[0].mark"),
        ({"rows": [["a", None]] * 1001}, "rows"),
        ({"timeout_s": -1}, "timeout_s"),
    ],
)
def test_an_invalid_watch_names_the_field(served, body, named):
    answer = served.post(LOOK, body)
    assert answer.status_code == 400
    assert answer.reply["error"]["message"].startswith(named)


def test_a_watch_sees_only_its_own_namespace(guarded):
    mine, others = guarded.token("producer"), guarded.token("producer", ns="other")
    guarded.submit("a", token=mine)
    assert look(guarded, [], [["a", None]], token=mine)["rows"]["a"]["row"]["id"] == "a"
    assert guarded.post(LOOK, {}, token=others).status_code == 404
    assert guarded.post(LOOK, {}).status_code == 401
    path = LOOK.replace("default", "other")
    assert guarded.post(path, {"rows": [["a", None]]}, token=others).reply["rows"]["a"]["row"] is None


def test_many_journals_and_rows_take_two_queries(served, monkeypatch):
    ids = [f"j{n}" for n in range(300)]
    served.plane.submit_many("gpu", [Submission(envelope=b"e", id=id) for id in ids])
    known = look(served, [], [[id, None] for id in ids])["rows"]
    read, queries = served.plane._read, []

    def noted(work: Any) -> Any:
        if threading.current_thread().name.startswith("lakeshore-queries"):  # not the background tasks
            queries.append(work)
        return read(work)

    monkeypatch.setattr(served.plane, "_read", noted)
    quiet = look(served, [[f"{id}.log", -1, False] for id in ids], [[id, known[id]["mark"]] for id in ids])
    assert quiet == {"journals": {}, "rows": {}}
    assert len(queries) == 2


def test_slow_watches_do_not_block_other_reads(served, monkeypatch):
    started, release = threading.Event(), threading.Event()

    def hang(*_: Any) -> dict[str, Any]:
        started.set()
        release.wait(600)
        return {"journals": {}, "rows": {}}

    monkeypatch.setattr(producer, "_news", hang)
    n = context._READERS + 1
    with ThreadPoolExecutor(n) as threads:
        try:
            held = [threads.submit(look, served, [["t", -1, False]]) for _ in range(n)]
            assert started.wait(60)
            wait_until(lambda: served.app.context._queriers._work_queue.qsize() == n - 1)
            assert served.get("/v1/namespaces/default/queues").status_code == 200
        finally:
            release.set()
        assert [each.result() for each in held] == [{"journals": {}, "rows": {}}] * n


def test_an_expensive_watch_pauses_even_if_it_is_woken(served, monkeypatch):
    queries = []

    def expensive(*_: Any) -> tuple[dict[str, Any], float]:
        queries.append(1)
        return {"journals": {}, "rows": {}}, 60.0

    monkeypatch.setattr(producer, "_timed_news", expensive)
    with ThreadPoolExecutor(1) as threads:
        held = threads.submit(look, served, [["t", -1, False]], hold=0.5)
        while not held.done():
            served.plane.journal_append("t", None, b"x")
            time.sleep(0.01)
        held.result()
    assert len(queries) <= 3  # at the start and at the end, whose timer may fire slightly early


def test_watches_are_limited_per_token(guarded, monkeypatch):
    monkeypatch.setattr(producer, "_WATCH_LIMIT_OF_TOKEN", 5)
    mine, theirs = guarded.token("producer"), guarded.token("producer")
    three = {"journals": [[f"t{n}", -1, False] for n in range(3)], "timeout_s": 600}
    with ThreadPoolExecutor(1) as threads:
        held = threads.submit(guarded.post, LOOK, three, token=mine)
        wait_until(lambda: guarded.app.context.waiters.count)
        answer = guarded.post(LOOK, {**three, "timeout_s": 0}, token=mine)
        assert (answer.status_code, answer.reply["error"]["code"]) == (429, "too_many")
        assert "retry-after" in answer.headers
        assert look(guarded, [["t", -1, False]], token=mine) == {"journals": {}, "rows": {}}
        assert look(guarded, three["journals"], token=theirs) == {"journals": {}, "rows": {}}
        guarded.plane.journal_append("t1", None, b"x")
        assert held.result().status_code == 200
    assert list(look(guarded, three["journals"], token=mine)["journals"]) == ["t1"]


def test_names_of_all_kinds_are_found(served):
    names = ["é.log", "\U0001f30a", "quo'te\"[1]", "a b", "a\\u0000", "x" * 255]
    for name in names:
        served.plane.journal_append(name, None, b"x")
    reply = look(served, [[name, -1, False] for name in [*names, "none", *names]])
    assert {name: each["frames"] for name, each in reply["journals"].items()} == {
        name: [[0, b"x"]] for name in names
    }
