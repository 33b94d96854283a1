"""The web page as the server sends it: access control, search, and escaping."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import httpx
import pytest
from unit.server.conftest import Served

from lakeshore import SyncQueue, run_worker, thunk
from lakeshore.base.text import iso_timestamp

EVIL = "<script>x</script>\u202e"


def view(served: Served, query: str = "", *, token: str | None = None, **headers: str) -> httpx.Response:
    return served.ask("GET", f"/page/view?{query}", token=token, **headers)


def fail(text: str) -> None:
    raise ValueError(text)


@pytest.fixture
def served(serve: Callable[..., Served]) -> Served:
    return serve(memory=True)


def test_the_page_without_tokens_comes_with_its_content(served: Served) -> None:
    SyncQueue("gpu", dispatch=served.plane).submit({"x": 1})
    answer = served.get("/")
    assert answer.status_code == 200
    assert "gpu" in answer.text
    assert 'data-auth="no"' in answer.text
    policy = answer.headers["content-security-policy"]
    assert "default-src 'none'" in policy
    assert "unsafe" not in policy


def test_the_page_with_tokens_holds_nothing_until_one_is_sent(serve: Callable[..., Served]) -> None:
    served = serve(memory=True, auth=True)
    SyncQueue("secretqueue", dispatch=served.plane).submit({"x": 1})
    shell = served.get("/?queue=secretqueue")
    assert shell.status_code == 200
    assert "secretqueue" not in shell.text
    assert view(served).status_code == 401
    seen = view(served, token=served.token("producer"))
    assert seen.status_code == 200
    assert "secretqueue" in seen.text


def test_another_namespace_is_not_there(serve: Callable[..., Served]) -> None:
    served = serve(memory=True, auth=True)
    token = served.token("producer", ns="mine")
    assert view(served, "ns=default", token=token).status_code == 404
    mine = view(served, token=token)
    assert "namespace mine" in mine.text
    assert "<select" not in mine.text
    admin = view(served, "ns=mine", token=served.token("admin"))
    assert admin.text.count("<option") == 2


@pytest.mark.slow
def test_every_text_of_a_job_stays_a_text(served: Served) -> None:
    queue = SyncQueue("<b>q</b>", dispatch=served.plane)
    id = queue.submit(thunk(fail, EVIL).with_options(retries=0, name=EVIL), key="<i>k</i>", tags="<i>t</i>")
    run_worker(queue, once=True, allow_pickled=True)
    for query in ("", "jobs=1", f"job={id}", "jobs=1&queue=%3Cb%3Eq%3C%2Fb%3E", "tag=%3Ci%3Et%3C%2Fi%3E"):
        text = view(served, query).text
        assert "<script" not in text
        assert "<b>q" not in text
        assert "<i>" not in text
        assert "\u202e" not in text
    assert "ValueError: &lt;script&gt;" in view(served, f"job={id}").text


def test_a_queued_job_says_why_it_does_not_run(served: Served) -> None:
    queue = SyncQueue("gpu", dispatch=served.plane)
    first = queue.submit(thunk(pow, 2, 3).with_options(name=EVIL))
    second = queue.submit({}, after_any=first)
    assert "Run: <code>lakeshore worker start --queue gpu</code>" in view(served, f"job={first}").text
    text = view(served, f"job={second}").text
    assert "Waiting for" in text
    assert 'id="why"' in text
    assert f"job={first}" in text
    assert "must finish" in text
    assert "<script" not in text
    queue.pause()
    assert 'id="resume"' in view(served, f"job={first}").text
    third = queue.submit({}, after=first)
    served.plane.cancel(first)
    text = view(served, f"job={third}").text
    assert 'id="why"' not in text
    assert "Waited for" in text
    assert f"/invocations/{first}/requeue" in text  # takes the third along


def test_the_overview_shows_limits_and_schedules(served: Served) -> None:
    text = view(served).text
    assert "Schedules" not in text
    SyncQueue("new", dispatch=served.plane).pause()
    queue = SyncQueue("gpu", dispatch=served.plane)
    queue.limit(running=2, per_minute=30)
    next_at = queue.schedule(thunk(pow, 2, 3), "0 3 * * *", tz="Asia/Tokyo", name=EVIL).next_at
    text = view(served).text
    assert "paused" in text
    assert "2 jobs at a time, 30 a minute" in text
    assert "Asia/Tokyo" in text
    assert iso_timestamp(next_at) in text
    assert "<script" not in text
    id = queue.run_schedule(EVIL)
    queue.pause_schedule(EVIL)
    text = view(served).text
    assert iso_timestamp(next_at) not in text
    assert id in text


def test_the_buttons_need_a_producer_s_token(serve: Callable[..., Served]) -> None:
    served = serve(memory=True, auth=True)
    queue = SyncQueue("gpu", dispatch=served.plane)
    queue.schedule(thunk(pow, 2, 3), "@daily", name="nightly")

    def status(path: str, role: str) -> int:
        return served.ask("POST", f"/page/default/{path}", token=served.token(role), body={}).status_code

    for path in ("queue?name=gpu&do=pause", "schedule?name=nightly&do=remove"):
        assert status(path, "worker") == 403
        assert status(path.replace("do=", "do=un"), "producer") == 400
    assert (queue.limits().paused, len(queue.schedules())) == (False, 1)
    for path in ("queue?name=gpu&do=pause", "schedule?name=nightly&do=remove"):
        assert status(path, "producer") == 200
    assert (queue.limits().paused, queue.schedules()) == (True, [])


def test_jobs_of_one_function_differ_by_their_arguments(served: Served) -> None:
    SyncQueue("gpu", dispatch=served.plane).submit_many([thunk(pow, 2, n) for n in (8, 9)])
    text = view(served, "jobs=1").text
    assert "pow(2, 8)" in text
    assert "pow(2, 9)" in text


@pytest.mark.parametrize("state", ["queued", "cancelled"])
def test_jobs_are_found_by_id_beginning_key_queue_and_state(served: Served, state: str) -> None:
    gpu, cpu = SyncQueue("gpu", dispatch=served.plane), SyncQueue("cpu", dispatch=served.plane)
    ids = [gpu.submit({"x": 1}, key="a/b"), cpu.submit({"x": 2}, key="a/b"), cpu.submit({"x": 3}, id="other")]
    if state == "cancelled":
        served.plane.cancel(ids[0])

    def found(query: str) -> set[str]:
        text = view(served, query).text
        return {id for id in ids if f"<code>{id}</code>" in text}

    assert found(f"find={ids[0]}") == {ids[0]}
    assert found("find=othe") == {ids[2]}
    assert found("find=a/b") == set(ids[:2])
    assert found("find=a/b&queue=cpu") == {ids[1]}
    assert found("find=nothing") == set()
    assert found("queue=cpu") == set(ids[1:])
    assert found(f"state={state}") == ({ids[0]} if state == "cancelled" else set(ids))
    assert found(f"find=a/b&state={state}") == ({ids[0]} if state == "cancelled" else set(ids[:2]))


def test_jobs_are_found_by_name_tag_argument_and_time_together(served: Served) -> None:
    queue = SyncQueue("gpu", dispatch=served.plane)
    ids = [queue.submit(thunk(pow, 2, exp=n), tags=["even"] if n % 2 == 0 else []) for n in range(4)]

    def found(query: str) -> list[int]:
        text = view(served, query).text
        assert "problem" not in text
        return [n for n, id in enumerate(ids) if f"<code>{id}</code>" in text]

    assert found("find=pow&tag=even") == [0, 2]
    assert found("arg=exp%3D2") == [2]
    assert found("arg=exp%3D2.0") == []
    assert found("tag=even&arg=exp%3D1") == []
    assert found(f"find={ids[2]}&tag=even&arg=exp%3D2&since=1d") == [2]
    assert found(f"find={ids[2]}&arg=exp%3D1") == []
    assert found("find=pow&since=2999-01-01") == []
    assert '<option value="5h" selected>' in view(served, "since=5h").text


@pytest.mark.parametrize(
    ("query", "message"),
    [("arg=x", "NAME=VALUE"), ("tag=a,b", "comma"), ("since=soon", "&#39;soon&#39;")],
)
def test_a_slip_in_a_search_keeps_the_form(served: Served, query: str, message: str) -> None:
    text = view(served, query).text
    assert message in text.partition('class="problem"')[2]
    assert 'id="find"' in text


def test_more_jobs_than_a_page_holds_go_on(served: Served) -> None:
    queue = SyncQueue("gpu", dispatch=served.plane)
    ids = queue.submit_many([{"n": n} for n in range(60)])
    first = view(served, "jobs=1").text
    assert "Older" in first
    older = first.split("before=")[1].split('"')[0]
    second = view(served, f"jobs=1&before={older}").text
    shown = [id for id in ids if f"<code>{id}</code>" in first] + [
        id for id in ids if f"<code>{id}</code>" in second
    ]
    assert sorted(shown) == sorted(ids)
    assert "Older" not in second


def test_what_has_not_changed_is_not_sent_again(served: Served) -> None:
    queue = SyncQueue("gpu", dispatch=served.plane)
    id = queue.submit({"x": 1})
    first = view(served, f"job={id}")
    again = view(served, f"job={id}", if_none_match=first.headers["etag"])
    assert (again.status_code, again.content) == (304, b"")
    queue.cancel(id)
    assert view(served, f"job={id}", if_none_match=first.headers["etag"]).status_code == 200


@pytest.mark.parametrize(
    ("query", "status", "message"),
    [
        ("job=nothere", 404, "'nothere'"),
        ("job=a%20b", 400, "id"),
        ("sweep=nothere", 404, "'nothere'"),
        ("compare=a+b%2Fc", 400, "b/c"),
        pytest.param("compare=" + "a+" * 201, 400, "201", id="too many"),
        ("state=odd", 400, "state"),
        ("before=a%20b", 400, "before"),
        ("ns=%00", 400, "namespace"),
    ],
)
def test_a_question_that_cannot_be_answered_says_why(
    served: Served, query: str, status: int, message: str
) -> None:
    answer: Any = view(served, query, accept="application/json")
    assert answer.status_code == status
    assert message in answer.json()["error"]["message"]
    assert served.get(f"/?{query}").status_code == 200  # the same, within the page


def test_the_page_has_its_files_and_no_others(served: Served) -> None:
    for name, kind in (
        ("page.css", "text/css"),
        ("page.js", "text/javascript"),
        ("charts.css", "text/css"),
        ("choice.js", "text/javascript"),
        ("msgpack.js", "text/javascript"),
    ):
        answer = served.get(f"/page/{name}")
        assert answer.headers["content-type"].startswith(kind)
        assert answer.headers["x-content-type-options"] == "nosniff"
    for path in ("/page/shell.html", "/page/../page.css", "/page/%2e%2e/views.py"):
        assert served.get(path).status_code == 404


def test_a_job_is_looked_at_without_its_result(served: Served, monkeypatch: pytest.MonkeyPatch) -> None:
    for id in ("before", "a", "after"):
        served.plane.submit("gpu", b"e", id=id)
    claimed = served.plane.claim_many("gpu", "w", 2)[1]
    served.plane.ack(claimed.id, "w", result=b"r" * 1000, fence=claimed.fence)
    within = served.app.context.plane("default")
    row = served.plane.get("a")
    assert row is not None
    assert row.pop("result") == b"r" * 1000
    assert within.listed("a") == row
    assert within.listed("nobody") is None
    assert served.app.context.plane("other").listed("a") is None
    monkeypatch.setattr(type(within), "get", None)
    assert "after" in view(served, "job=after").text
    assert "before" in view(served, "find=before").text


def test_a_job_shows_its_notebook_and_its_cell_as_text(served: Served) -> None:
    origin = {
        "notebook": "/projects/<i>.ipynb",
        "cell": "3",
        "source": f"%%lakeshore run\nx = '{EVIL}'\nlast()",
    }
    call = (
        thunk(dict)
        .with_options(name="cell-3", tags=["cell:0123456789abcdef0123", "mine"])
        .with_cfg(origin=origin)
    )
    id = SyncQueue("gpu", dispatch=served.plane).submit(call)
    listed, own = view(served, "jobs=1").text, view(served, f"job={id}").text
    for text in (listed, own):
        assert "cell-3: x = &#39;&lt;script&gt;" in text
        assert "&lt;i&gt;.ipynb" in text
        assert "mine" in text
        assert not [part for part in ("<script>", "\u202e", "cell:0123456789abcdef0123") if part in text]
    assert "last()" in own
