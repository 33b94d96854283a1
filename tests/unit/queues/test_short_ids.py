"""Python methods accept the short ids that messages print."""

from __future__ import annotations

import asyncio
import threading
from contextlib import ExitStack
from unittest import mock

import pytest
from support.postgres_server import shared_dsn

from lakeshore import Dispatch, Executor, Queue, SyncQueue, result_of, run, run_worker, thunk
from lakeshore.base.short_ids import shorten_ids
from lakeshore.errors import UnknownInvocation
from lakeshore.ids import new_id
from lakeshore.operations import find
from lakeshore.planes.default import open_postgres
from lakeshore.planes.http import HttpDispatch
from lakeshore.server import Options, create_app
from lakeshore.server.run import background

SHORT = "XW3YHBNC"
TWINS = [f"01JZ0000000000000{digit}{SHORT}" for digit in "12"]
every_plane = pytest.mark.parametrize(
    "q",
    ["sqlite", *(pytest.param(kind, marks=pytest.mark.slow) for kind in ("http", "postgres"))],
    indirect=True,
)


@pytest.fixture
def q(request):
    kind = getattr(request, "param", "sqlite")
    with ExitStack() as stack:
        if kind == "postgres":
            plane = open_postgres(shared_dsn(), new_id().lower())
        else:
            plane = Dispatch(":memory:")
        stack.callback(plane.close)
        if kind == "http":
            plane = HttpDispatch(stack.enter_context(background(create_app(plane, Options(auth=False)))))
            stack.callback(plane.close)
        yield SyncQueue("gpu", dispatch=plane)


def train():
    print("started")
    yield {"loss": 0.5}
    return 7


def save():
    run.write("model.txt").write_text("weights")
    return "model.txt"


def finished(q, call, root):
    id = q.submit(call)
    # The function goes by name if this checkout is an editable installation, and otherwise by value.
    run_worker(q, once=True, root=root, allow_modules=[__name__], allow_pickled=True)
    return id


@every_plane
def test_reading_a_job(q, tmp_path):
    older = q.submit("older", delay=3600)
    id = finished(q, thunk(train), tmp_path)
    short = shorten_ids(id)
    assert len(short) == 8
    assert q.status(short)["id"] == id
    assert q.result(short) == 7
    assert list(q.stream(short)) == [{"loss": 0.5}]
    assert "started" in "".join(entry["text"] for entry in q.logs(short))
    assert q.why(short) == q.why(id)
    assert [row["id"] for row in q.invocations(before=short)] == [older]
    with Executor("gpu", dispatch=q.plane) as executor:
        future = executor.future(short)
        assert (future.id, future.result()) == (id, 7)


@every_plane
def test_reading_a_job_with_asyncio(q, tmp_path):
    short = shorten_ids(finished(q, thunk(train), tmp_path))

    async def read():
        queue = Queue("gpu", dispatch=q.plane)
        values = [value async for value in queue.stream(short)]
        log = "".join([entry["text"] async for entry in queue.logs(short)])
        return await queue.result(short), values, log, (await queue.status(short))["state"]

    assert asyncio.run(read()) == (7, [{"loss": 0.5}], "started\n", "succeeded")


def test_the_search_does_not_block_the_event_loop(q, tmp_path, monkeypatch):
    short = shorten_ids(finished(q, thunk(train), tmp_path))
    threads = []
    invocations = q.plane.invocations

    def record(*args, **options):
        threads.append(threading.current_thread())
        return invocations(*args, **options)

    async def read():
        queue = Queue("gpu", dispatch=q.plane)
        await queue.result(short)
        await anext(queue.stream(short))

    monkeypatch.setattr(q.plane, "invocations", record)
    asyncio.run(read())
    assert len(threads) == 2 and threading.current_thread() not in threads


def test_files_and_tables(q, tmp_path):
    saved = finished(q, thunk(save), tmp_path)
    assert q.fetch(shorten_ids(saved), "model.txt").read_text() == "weights"
    pytest.importorskip("pandas")
    id = finished(q, thunk(train), tmp_path)
    assert q.table([shorten_ids(id), id, shorten_ids(saved)]).index.tolist() == [id, saved]
    assert q.curves(shorten_ids(id))["id"].tolist() == [id]


@every_plane
def test_changing_a_job(q):
    other, id = q.submit_many(["other", "job"])
    short = shorten_ids(id)
    assert q.tag(short, "paper") == ["paper"]
    q.rename(short, "best")
    assert [row["id"] for row in q.invocations(name="best")] == [id]
    assert q.cancel(short) and q.requeue(short) and q.cancel(short)
    assert q.delete([short, id]).n_jobs == 1
    assert [(row["id"], row["state"]) for row in q.invocations()] == [(other, "queued")]


@every_plane
def test_depending_on_a_job(q):
    first = q.submit(thunk(pow, 2, 3))
    short = shorten_ids(first)
    ids = [
        q.submit(thunk(abs, -1), after=short, parent=short),
        q.submit(thunk(abs, -2), after_any=[short]),
        q.submit(thunk(abs, -3).after(short)),
        q.submit(thunk(pow, result_of(short), 2)),
        q.submit(thunk(lambda box: box[0] + 1, [result_of(short)])),
    ]
    assert {q.why(id).cause for id in ids} == {"waits"}
    assert q.status(ids[0])["parent"] == first
    with q.worker(allow_pickled=True, allow_modules=["builtins"]):
        assert [q.result(id, timeout=60) for id in ids] == [1, 2, 3, 64, 9]


@every_plane
def test_an_ambiguous_id_names_the_candidates_and_changes_nothing(q):
    for id in TWINS:
        q.submit("job", id=id)
    methods = [q.result, q.status, q.stream, q.cancel, q.requeue, q.delete, lambda id: q.submit(1, after=id)]
    for method in methods:
        with pytest.raises(UnknownInvocation, match="full id") as raised:
            method(SHORT)
        assert all(id in str(raised.value) for id in TWINS)
    assert [row["state"] for row in q.invocations()] == ["queued", "queued"]


def test_a_change_also_checks_the_older_jobs(q, monkeypatch):
    monkeypatch.setattr(find, "MAX_ROWS", 2)
    old = q.submit("old")
    q.submit("twin", id=TWINS[0])
    q.submit_many(range(3))
    q.submit("twin", id=TWINS[1])
    assert q.status(shorten_ids(old))["id"] == old
    assert q.status(SHORT)["id"] == TWINS[1]
    changes = [q.cancel, q.requeue, q.delete, lambda id: q.tag(id, "a"), lambda id: q.rename(id, "a")]
    for change in changes:
        with pytest.raises(UnknownInvocation, match="2 job ids"):
            change(SHORT)


def test_a_job_with_exactly_that_id_takes_precedence(q):
    q.submit("generated", id=TWINS[0])
    q.submit("chosen", id=SHORT)
    assert q.cancel(SHORT)
    assert [q.status(id)["state"] for id in (TWINS[0], SHORT)] == ["queued", "cancelled"]


def test_no_other_part_of_an_id_selects_a_job(q):
    id = q.submit("generated", key="my-key")
    q.submit("chosen", id=f"run-{SHORT}")
    for text in (id[:8], id[:20], id[-7:], "my-key", "run", SHORT):
        assert q.status(text) is None
        assert not q.cancel(text)
        with pytest.raises(UnknownInvocation, match="not found"):
            q.result(text)
    assert q.count() == 2


@pytest.mark.parametrize(("method", "asked"), [("status", "get"), ("result", "result"), ("cancel", "cancel")])
def test_a_full_id_costs_no_further_request(q, method, asked, tmp_path):
    id = finished(q, thunk(train), tmp_path)
    for given, search in ((id, []), (shorten_ids(id), ["get", "invocations"])):
        watched = mock.Mock(wraps=q.plane)
        getattr(SyncQueue("gpu", dispatch=watched), method)(given)
        assert [name for name, _, _ in watched.method_calls] == [*search, asked]


def test_a_batch_looks_each_id_up_once(q):
    first = q.submit("first")
    with mock.patch.object(q.plane, "invocations", wraps=q.plane.invocations) as listing:
        for id, n_listings in ((first, 0), (shorten_ids(first), 1)):
            q.submit_many([thunk(pow, result_of(id), n).after(id) for n in range(5)], parent=id)
            assert listing.call_count == n_listings
