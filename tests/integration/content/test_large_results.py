"""Results over 60 MiB are stored in a journal of their job, and are pruned with it, on every plane."""

from __future__ import annotations

import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import numpy as np
import pytest
from support import postgres_server

from lakeshore import (
    Dispatch,
    DispatchError,
    HttpDispatch,
    InvocationFailed,
    Queue,
    SyncQueue,
    run_worker,
    thunk,
    wire,
)
from lakeshore.ids import new_id
from lakeshore.planes.contract import RESULT_SUFFIX
from lakeshore.server import Options, create_app
from lakeshore.server.run import background
from lakeshore.server.tokens import EVERYWHERE, Tokens

SIZE = 9_000_000
"""Floats of an array over 60 MiB."""


@pytest.fixture(params=["sqlite", "postgres", "http"])
def plane(request, tmp_path):
    with contextlib.ExitStack() as stack:
        if request.param == "postgres":
            postgres = pytest.importorskip("lakeshore.planes.postgres", reason="no psycopg")
            yield stack.enter_context(
                contextlib.closing(postgres.PostgresDispatch(postgres_server.shared().fresh()))
            )
            return
        store = stack.enter_context(contextlib.closing(Dispatch(tmp_path / "store.sqlite")))
        if request.param == "sqlite":
            yield store
            return
        token = Tokens(store).create(ns=EVERYWHERE, role="admin")[0]
        url = stack.enter_context(background(create_app(store, Options(auth=True))))
        yield stack.enter_context(contextlib.closing(HttpDispatch(url, token=token)))


def submit_as_released(q, call):
    """Submit as a client does that reads no content, so that a large result is stored in pieces."""
    id = new_id()
    return q.submit(envelope=replace(call.__envelope__(id=id), accepts=1).to_bytes(), id=id)


@pytest.mark.variants("http")
def test_a_large_result_comes_back_and_is_pruned_with_its_job(plane):
    q = SyncQueue("gpu", dispatch=plane)
    job = submit_as_released(q, thunk(np.arange, float(SIZE)))
    assert run_worker(q, once=True, allow_modules=["numpy"]) == 1
    assert (q.result(job) == np.arange(float(SIZE))).all()
    shown = wire.unpack(plane.result(job))
    assert type(shown) is wire.LargeResult and shown.size > 8 * SIZE and shown.text.startswith("array([0.0")
    assert plane.prune(older_than=0) == 1
    assert plane.journal_trim(job + RESULT_SUFFIX) == 0
    if plane.path is not None:
        assert plane.path.stat().st_size > 4 * SIZE
        plane.compact()
        assert plane.path.stat().st_size < SIZE
        assert q.submit(thunk(abs, 1))


def test_a_child_process_sends_one_in_pieces_and_an_async_reader_gets_it(tmp_path):
    with contextlib.closing(Dispatch(tmp_path / "store.sqlite")) as plane:
        job = submit_as_released(SyncQueue("gpu", dispatch=plane), thunk(np.ones, SIZE))
        run_worker(SyncQueue("gpu", dispatch=plane), once=True, isolation="process")
        with ThreadPoolExecutor(1) as pool:  # an event loop may run in this thread
            result = pool.submit(lambda: asyncio.run(Queue("gpu", dispatch=plane).result(job))).result()
        assert result.sum() == SIZE


def test_a_result_that_is_more_than_a_control_plane_takes_in_one_request_is_kept(tmp_path):
    with contextlib.closing(Dispatch(tmp_path / "store.sqlite")) as store:
        token = Tokens(store).create(ns=EVERYWHERE, role="admin")[0]
        options = Options(auth=True, body_limit=5_000_000)
        with (
            background(create_app(store, options)) as url,
            contextlib.closing(HttpDispatch(url, token=token)) as plane,
        ):
            q = SyncQueue("gpu", dispatch=plane)
            job = submit_as_released(q, thunk(np.arange, 2_000_000.0))
            run_worker(q, once=True, allow_modules=["numpy"])
            assert (q.result(job) == np.arange(2_000_000.0)).all()


@pytest.mark.parametrize("isolation", ["inline", "process"])
def test_a_large_result_that_is_refused_does_not_run_the_job_again(tmp_path, monkeypatch, isolation):
    with contextlib.closing(Dispatch(tmp_path / "store.sqlite")) as plane:
        q = SyncQueue("gpu", dispatch=plane)
        job = submit_as_released(q, thunk(np.ones, SIZE))
        write = type(plane).journal_extend

        def refuse(self, id, *args, **options):
            if id.endswith(RESULT_SUFFIX):
                raise DispatchError("no more of this")
            return write(self, id, *args, **options)

        monkeypatch.setattr(type(plane), "journal_extend", refuse)
        assert run_worker(q, once=True, retries=3, isolation=isolation) == 1
        with pytest.raises(InvocationFailed, match="no more of this"):
            q.result(job, timeout=0)
