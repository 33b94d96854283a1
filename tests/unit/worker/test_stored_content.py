"""Content that a job or a kernel refers to by name, without loading it."""

from __future__ import annotations

import time

import pytest

from lakeshore import Dispatch, SyncQueue, run_worker, thunk, wire
from lakeshore.errors import ContentError
from lakeshore.planes.content.kept import KeptContent
from lakeshore.planes.content.store import KEPT_SECONDS, UPLOAD_SECONDS
from lakeshore.wire.codecs import Buffer
from lakeshore.wire.content import name_of
from lakeshore.wire.large import LARGE, Source
from lakeshore.worker import output

DATA = b"x" * LARGE
NAME = name_of(Source.of(DATA))


@pytest.fixture
def plane(tmp_path):
    with Dispatch(tmp_path / "jobs.db") as plane:
        yield plane


@pytest.fixture
def stored(q):
    """Store `DATA` with a job that any prune deletes."""
    q.cancel(q.submit(thunk(len, DATA)))


def test_a_lazy_job_gets_placeholders_for_large_buffers_only(q, drain, isolation):
    def job(parts):
        sink = output.sink()
        assert type(parts[0]) is wire.Stored
        return [len(sink.content.open(parts[0].names[0])), bytes(parts[1]), sink.holder]

    many_small = [Buffer(memoryview(b"y" * 1024))] * (LARGE // 1024)  # so that the list itself is content
    id = q.submit(thunk(job, [Buffer(memoryview(DATA)), *many_small]).with_cfg(lazy_content=True))
    drain(isolation=isolation)
    assert q.result(id) == [LARGE, b"y" * 1024, q.plane.get(id)["worker_id"]]


def test_a_job_keeps_the_content_that_it_names(plane, stored):
    q = SyncQueue("other", dispatch=plane)
    id = q.submit(thunk(lambda name: len(output.sink().content.open(name)), NAME).with_cfg(holds=[NAME]))
    assert plane.prune(older_than=0) == 1
    run_worker(q, once=True)
    assert q.result(id) == LARGE


def test_a_job_that_names_missing_content_is_refused(q):
    with pytest.raises(ContentError):
        q.submit(thunk(int).with_cfg(holds=[NAME]))


def test_a_process_keeps_content_until_it_lets_go(plane, stored):
    kept = KeptContent(plane.content_store)
    assert kept.keep_only([NAME]) == []
    plane.prune(older_than=0)
    assert plane.content_store.check(NAME)
    kept.keep_only([])
    assert not plane.content_store.check(NAME)
    assert kept.keep_only([NAME]) == [NAME]
    kept.close()


@pytest.mark.parametrize(("seconds", "is_kept"), [(2 * UPLOAD_SECONDS, True), (KEPT_SECONDS + 60, False)])
def test_kept_content_expires_long_after_its_last_renewal(plane, stored, monkeypatch, seconds, is_kept):
    kept = KeptContent(plane.content_store)
    kept.keep_only([NAME])
    monkeypatch.setattr(plane, "_now", lambda: time.time() + seconds)
    plane.prune(older_than=0)
    assert plane.content_store.check(NAME) is is_kept
    kept.close()
