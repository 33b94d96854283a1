"""Large data on every plane: stored once, never wrong, and kept exactly as long as something needs it."""

from __future__ import annotations

import contextlib
import errno
import os
import re
import signal
import subprocess
import sys
import threading
import tracemalloc
from collections import OrderedDict
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
from support import postgres_server
from support.long_form import LONG
from support.waiting import wait_until

from lakeshore import (
    Dispatch,
    DispatchError,
    HttpDispatch,
    InvocationFailed,
    SyncQueue,
    result_of,
    run,
    run_worker,
    thunk,
)
from lakeshore.errors import ClaimLost, ContentError
from lakeshore.operations.doctor import examine
from lakeshore.planes.content.folder import PIECE_BYTES, ContentFolder
from lakeshore.planes.content.store import ContentStore, Use
from lakeshore.planes.http.plane import RemoteContent
from lakeshore.planes.store.content import StoredContent
from lakeshore.server import Options, create_app
from lakeshore.server.run import background
from lakeshore.server.tokens import EVERYWHERE, Tokens
from lakeshore.wire.content import name_of
from lakeshore.wire.envelope import content_in
from lakeshore.wire.large import Source

pytestmark = pytest.mark.usefixtures("home")

MB = 1_000_000
everywhere = pytest.mark.parametrize("site", ["sqlite", "postgres", "http"], indirect=True)
with_cache = pytest.mark.parametrize("site", ["postgres", "http"], indirect=True)
over_http = pytest.mark.parametrize("site", ["http"], indirect=True)
isolations = pytest.mark.parametrize("isolation", ["inline", pytest.param("process", marks=pytest.mark.slow)])
# A child process reads from the cache with both PostgreSQL and HTTP, so the short form tests only one.
CHILD_SITES = ["sqlite", "postgres", "http"] if LONG else ["sqlite", "http"]
everywhere_and_in_a_child = pytest.mark.parametrize(
    ("site", "isolation"),
    [
        *((site, "inline") for site in ("sqlite", "postgres", "http")),
        *(pytest.param(site, "process", marks=pytest.mark.slow) for site in CHILD_SITES),
    ],
    indirect=["site"],
)


def array(seed, n_bytes=2 * MB):
    return np.random.default_rng(seed).random(n_bytes // 8)


def name(data):
    return name_of(Source.of(data))


class Site:
    """A plane with a queue, and a view of the store behind it."""

    def __init__(self, kind, folder, stack):
        self.kind, self._stack, self._file = kind, stack, folder / "store.sqlite"
        self.address = postgres_server.shared().fresh() if kind == "postgres" else str(self._file)
        self.store = self.plane = self._opened()
        self.token = ""
        if kind == "http":
            self.token = Tokens(self.store).create(ns=EVERYWHERE, role="admin")[0]
            self.serve()
        self.q = SyncQueue("q", dispatch=self.plane)

    def _opened(self, **options):
        if self.kind == "postgres":
            from lakeshore.planes.postgres import PostgresDispatch

            return self._stack.enter_context(contextlib.closing(PostgresDispatch(self.address, **options)))
        return self._stack.enter_context(contextlib.closing(Dispatch(self._file, **options)))

    def serve(self, **options):
        app = create_app(self.store, Options(auth=True, **options))
        self.address = self._stack.enter_context(background(app))
        self.plane = self.client(self.token)
        self.q = SyncQueue("q", dispatch=self.plane)

    def client(self, token, ns="default"):
        plane = HttpDispatch(self.address, token=token, namespace=ns)
        return self._stack.enter_context(contextlib.closing(plane))

    def namespace(self, ns):
        if self.kind == "http":
            return self.client(Tokens(self.store).create(ns=ns, role="admin")[0], ns)
        return self._opened(ns=ns)

    def work(self, n=1, isolation="inline", **options):
        options |= {"isolation": isolation, "allow_pickled": True, "allow_modules": ["numpy"]}
        for _ in range(n):
            assert run_worker(self.q, once=True, **options) == 1

    def sql(self, statement):
        import psycopg

        with psycopg.connect(self.address, autocommit=True, options="-c search_path=lakeshore") as raw:
            cursor = raw.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def files(self):
        return [path for path in self._file.parent.glob("store.sqlite-content/**/*") if path.is_file()]

    def n_bytes(self):
        """Return the bytes of all content, complete or not."""
        if self.kind == "postgres":
            return self.sql("SELECT coalesce(sum(length(body)), 0) FROM content_piece")[0][0]
        return sum(path.stat().st_size for path in self.files())

    def is_empty_after_prune(self):
        self.plane.prune(older_than=0)
        rows = self.store._read(lambda tx: tx.rows("content_names", {"ns": "default"}))
        return (rows, self.n_bytes(), self.files()) == ([], 0, [])

    def harm(self, how):
        """Harm the first piece of each content."""
        if self.kind == "postgres":
            change = {
                "changed": "UPDATE content_piece SET body = set_byte(body, 9, 255 - get_byte(body, 9))",
                "cut": "UPDATE content_piece SET body = substr(body, 1, 1000)",
                "missing": "DELETE FROM content_piece",
            }
            self.sql(f"{change[how]} WHERE start = 0")
        for path in self.files():
            harm(path, how)


def harm(path, how):
    data = bytearray(path.read_bytes())
    data[9] ^= 255
    if how == "missing":
        path.unlink()
    else:
        path.write_bytes(data if how == "changed" else data[:1000])


def empty_cache(home):
    """Remove the submitter's copies, as if the worker were on another machine."""
    for path in cached(home):
        path.unlink()


def cached(home):
    return [path for path in home.glob("cache/**/*") if path.is_file()]


@pytest.fixture
def site(request, tmp_path):
    with contextlib.ExitStack() as stack:
        yield Site(request.param, tmp_path, stack)


@pytest.fixture
def transfers(site, monkeypatch):
    """The offsets of the pieces that clients have written and read."""
    kind, seen = RemoteContent if site.kind == "http" else StoredContent, {"write": [], "read": []}
    for verb, offsets in seen.items():

        def counted(self, name, start, *data, real=getattr(kind, verb), offsets=offsets):
            offsets.append(start)
            return real(self, name, start, *data)

        monkeypatch.setattr(kind, verb, counted)
    return seen


# -- what is stored ---------------------------------------------------------------------------------------


@pytest.mark.variants("sqlite-inline", "postgres-inline", "http-process")
@everywhere_and_in_a_child
def test_arguments_captures_yields_and_results_are_stored_once(site, isolation):
    captured, argument = array(0), array(1, 5 * MB)

    def stream(x):
        yield x
        yield {"captured": captured, "new": captured + 1}

    first, second = (
        site.q.submit(thunk(stream, argument)),
        site.q.submit(thunk(lambda x: [x, captured], x=argument)),
    )
    assert site.n_bytes() == 7 * MB
    site.work(2, isolation)
    one, two = site.q.stream(first)
    assert (
        (one == argument).all() and (two["captured"] == captured).all() and (two["new"] == captured + 1).all()
    )
    result = site.q.result(second)
    assert (result[0] == argument).all() and (result[1] == captured).all()
    result[0][:] = 0
    assert (site.q.result(second)[0] == argument).all()
    assert site.n_bytes() == 9 * MB
    assert site.is_empty_after_prune()


@pytest.mark.variants("sqlite-process")
@everywhere_and_in_a_child
def test_a_job_writes_to_its_data_and_no_other_sees_it(site, isolation):
    captured, argument = array(0), array(1)

    def overwrite(x):
        before = float(x.sum()), float(captured.sum())
        x[:], captured[:] = 0, 0
        return before

    jobs = [site.q.submit(thunk(overwrite, argument)) for _ in range(3)]
    run_worker(
        site.q,
        isolation=isolation,
        allow_pickled=True,
        stop=lambda: site.q.count("succeeded") + site.q.count("failed") == 3,
    )
    assert [tuple(site.q.result(job)) for job in jobs] == [(argument.sum(), captured.sum())] * 3


@pytest.mark.quick
@everywhere
def test_equal_arguments_are_separate_and_a_changed_array_is_new_data(site):
    def overwrite(x, y):
        x[:] = 0
        return float(y.sum())

    data = array(0)
    first, before = site.q.submit(thunk(overwrite, data, data.copy())), data.sum()
    data[0] += 1
    second = site.q.submit(thunk(overwrite, data, data.copy()))
    site.work(2)
    assert (site.q.result(first), site.q.result(second)) == (before, data.sum())


@pytest.mark.quick
@everywhere
def test_large_results_and_yielded_arrays_can_be_resized_in_place(site):
    def make():
        flat = np.arange(300_000.0)
        changed = flat.copy()
        changed[7] = -1  # this one can be stored as a patch
        records = np.ones(300_000, [("flag", "?"), ("name", "U2")])
        return [flat, changed, np.asfortranarray(flat.reshape(300, 1000)), flat.astype("M8[s]"), records]

    def stream():
        yield from make()

    returned, yielded = site.q.submit(thunk(lambda: {"arrays": tuple(make())})), site.q.submit(thunk(stream))
    site.work(2)
    for arrays in [*site.q.result(returned)["arrays"]], [*site.q.stream(yielded)]:
        for expected in reversed(make()):
            got = arrays.pop()
            assert got.flags.fnc == expected.flags.fnc
            np.testing.assert_array_equal(got, expected, strict=True)
            got.resize(400_000)
            np.testing.assert_array_equal(got[: expected.size], expected.ravel("A"))


def test_a_large_result_needs_its_memory_only_once(tmp_path):
    with contextlib.closing(Dispatch(tmp_path / "store.sqlite")) as plane:
        q = SyncQueue("q", dispatch=plane)
        job = q.submit(thunk(lambda: np.ones(10 * MB)))
        run_worker(q, once=True)
        tracemalloc.start()
        try:
            result = q.result(job)
            _, peak = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert result.nbytes <= peak < 1.3 * result.nbytes


@pytest.mark.parametrize("site", ["sqlite"], indirect=True)
def test_the_array_of_a_checkpoint_can_be_resized_in_place(site):
    def grow():
        rows = run.resume(np.ones(300_000))
        rows.resize(len(rows) + 1)
        run.checkpoint(rows)
        rows.resize(len(rows) + 1)
        if len(rows) == 300_002:
            raise OSError("interrupted")
        return len(rows), float(rows.sum())

    job = site.q.submit(thunk(grow))
    site.work(2)
    assert site.q.result(job) == (300_003, 300_000)


@pytest.mark.parametrize("site", ["sqlite"], indirect=True)
def test_the_tensors_of_a_result_can_be_resized_in_place(site):
    torch = pytest.importorskip("torch")
    tensor = torch.arange(400_000.0)
    large = [tensor, tensor.reshape(400, 1000).T.clone(), tensor.repeat(3) > 5]
    small = [tensor[:1000].clone(), tensor[:1000] > 5]
    plain = site.q.submit(thunk(lambda: large))
    pickled = site.q.submit(thunk(lambda: OrderedDict(enumerate(small))))
    site.work(2)
    for tensors, values in (site.q.result(plain), large), (site.q.result(pickled).values(), small):
        for got, expected in zip(tensors, values, strict=True):
            assert torch.equal(got, expected)
            assert got.resize_(2_000_000).numel() == 2_000_000


@pytest.mark.variants("postgres-inline", "http-process")
@everywhere_and_in_a_child
def test_a_job_resumes_from_its_newest_checkpoint_and_older_ones_are_freed(site, isolation):
    def train():
        if (saved := run.resume()) is not None:
            saved["weights"] += 1
            run.checkpoint(saved)
            return float(saved["weights"].mean())
        for step in range(3):
            run.checkpoint({"weights": np.full(250_000, float(step))})
        raise OSError("interrupted")

    job = site.q.submit(thunk(train))
    site.work(1, isolation)
    site.plane.prune(older_than=0)
    assert (site.q.status(job)["state"], site.n_bytes()) == ("queued", 2 * MB)
    site.work(1, isolation)
    assert site.q.result(job) == 3.0
    site.plane.prune(older_than=3600)
    assert site.n_bytes() == 0


@pytest.mark.variants("http-inline", "sqlite-process")
@everywhere_and_in_a_child
def test_result_of_keeps_and_passes_a_large_result(site, isolation):
    first = site.q.submit(thunk(np.arange, 250_000.0))
    second = site.q.submit(thunk(lambda x, y: x + y, result_of(first), array(0)))
    site.work()
    site.plane.prune(older_than=0)
    site.work(1, isolation)
    assert (site.q.result(second) == np.arange(250_000.0) + array(0)).all()
    site.plane.prune(older_than=0)
    assert site.is_empty_after_prune()


@everywhere
def test_a_schedule_keeps_its_data_and_so_does_its_job(site):
    for seed in range(2):
        site.q.schedule(thunk(np.sum, array(seed)), "@yearly", name="sum")
    site.plane.prune(older_than=0)
    assert site.n_bytes() == 2 * MB
    job = site.q.run_schedule("sum")
    assert site.q.unschedule("sum")
    site.plane.prune(older_than=0)
    site.work()
    assert site.q.result(job) == array(1).sum()
    assert site.is_empty_after_prune()


@everywhere
def test_a_job_that_is_due_by_a_schedule_keeps_its_data(site, monkeypatch):
    next_at = site.q.schedule(thunk(np.sum, array(0)), "@yearly", name="sum").next_at
    with monkeypatch.context() as patch:
        patch.setattr(type(site.store), "_now", lambda _: next_at + 1)
        site.store.submit_due()
    (row,) = site.q.invocations()
    site.q.unschedule("sum")
    with monkeypatch.context() as patch:
        patch.setattr(type(site.store), "_now", lambda _: next_at + 2)
        site.store.prune(older_than=0)
    site.work()
    assert site.q.result(row["id"]) == array(0).sum()


# -- damage -----------------------------------------------------------------------------------------------


@pytest.mark.variants("changed-inline-sqlite", "cut-inline-postgres", "missing-inline-http")
@everywhere
@pytest.mark.parametrize(
    ("how", "isolation"),
    [
        *((how, "inline") for how in ("changed", "cut", "missing")),
        pytest.param("changed", "process", marks=pytest.mark.slow),
    ],
)
def test_damaged_content_fails_the_job_and_a_new_submit_repairs_it(site, how, isolation, home):
    data = array(0, 5 * MB)
    first = site.q.submit(thunk(np.sum, data))
    empty_cache(home)
    site.harm(how)
    site.work(1, isolation)
    with pytest.raises(InvocationFailed, match=f"ContentError.*{name(data)[:8]}.*damaged"):
        site.q.result(first, timeout=0)
    second = site.q.submit(thunk(np.sum, data))
    empty_cache(home)
    site.q.requeue(first)
    site.work(2)
    assert site.q.result(first) == site.q.result(second) == data.sum()
    assert site.n_bytes() == 5 * MB


@everywhere
def test_submitting_the_data_again_after_doctor_repairs_it(site):
    def verdicts():
        return [
            each.state for each in examine(lambda: site.plane, another_plane="") if each.check == "content"
        ]

    data = array(0)
    first = site.q.submit(thunk(np.sum, data))
    site.harm("changed")
    assert verdicts() == ["fault"]
    second = site.q.submit(thunk(np.sum, data))
    assert verdicts() == ["ok"]
    site.work(2)
    assert site.q.result(first, timeout=0) == site.q.result(second, timeout=0) == data.sum()


@pytest.mark.parametrize("site", ["postgres"], indirect=True)
def test_a_read_during_a_restore_loses_no_rows(site):
    job = site.q.submit(thunk(np.arange, 250_000.0))
    site.work()
    site.sql("CREATE TABLE late AS SELECT * FROM content_piece; DELETE FROM content_piece")
    with pytest.raises(ContentError):
        site.q.result(job)
    site.sql("INSERT INTO content_piece SELECT * FROM late")
    assert site.q.result(job)[-1] == 249_999


@pytest.mark.variants("changed-sqlite", "cut-postgres", "missing-http")
@everywhere
@pytest.mark.parametrize("how", ["changed", "cut", "missing"])
def test_a_damaged_result_is_an_error_until_it_is_computed_again(site, how):
    job = site.q.submit(thunk(np.arange, 250_000.0))
    site.work()
    site.harm(how)
    with pytest.raises(ContentError, match="damaged"):
        site.q.result(job)
    site.q.submit(thunk(np.arange, 250_000.0))
    site.work()
    assert (site.q.result(job) == np.arange(250_000.0)).all()


@everywhere
def test_an_upload_starts_over_where_its_beginning_is_damaged(site, home):
    data, store = array(0), site.plane.content_store
    store.hold(Use("upload", "earlier"), [name(data)])
    store.write(name(data), 0, bytes(1000))
    job = site.q.submit(thunk(np.sum, data))
    empty_cache(home)
    site.work()
    assert site.q.result(job) == data.sum()


# -- the cache --------------------------------------------------------------------------------------------


@pytest.mark.variants("inline-postgres", "process-http")
@with_cache
@isolations
def test_content_moves_once_in_each_direction(site, transfers, isolation, home):
    jobs = [site.q.submit(thunk(np.sum, array(0))) for _ in range(2)]
    empty_cache(home)
    site.work(2, isolation)
    assert transfers == {"write": [0], "read": [0]}
    harm(*cached(home), "changed")
    jobs.append(site.q.submit(thunk(np.sum, array(0))))
    site.work(1, isolation)
    assert transfers == {"write": [0], "read": [0, 0]}
    assert [site.q.result(job) for job in jobs] == [array(0).sum()] * 3


@with_cache
def test_a_worker_beside_the_submitter_downloads_nothing(site, transfers, monkeypatch):
    monkeypatch.setattr(StoredContent, "_has_sound_rows", None)  # and an upload is not read back
    data = array(0, 9 * MB)
    job = site.q.submit(thunk(np.sum, data))
    site.work()
    assert (site.q.result(job, timeout=0), transfers["read"]) == (data.sum(), [])


@with_cache
def test_a_submit_needs_no_cache(site, tmp_path, monkeypatch):
    (tmp_path / "file").touch()
    monkeypatch.setenv("LAKESHORE_CACHE", str(tmp_path / "file" / "cache"))
    site.q.submit(thunk(np.sum, array(0)))
    assert site.n_bytes() == 2 * MB


@everywhere
def test_data_that_changes_while_it_is_stored_is_refused(site):
    data = array(0, 9 * MB)
    before = name(data)
    store = site.plane.content_store
    store.hold(Use("upload", "u"), [before])
    with pytest.raises(ContentError, match="changed"):
        store.send(before, Source.of(data), 0, lambda _: data.fill(1.0))
    assert not store.check(before)


@over_http
def test_a_large_write_may_overlap_what_has_arrived(site):
    data = array(0, 14 * MB)
    view = data.data.cast("B")
    store = site.plane.content_store
    store.hold(Use("upload", "u"), [name(data)])
    assert store.largest_write() > len(view)
    assert store.write(name(data), 0, view[: 2 * PIECE_BYTES]) == 2 * PIECE_BYTES
    assert store.write(name(data), 2 * PIECE_BYTES + 1, view[2 * PIECE_BYTES + 1 :]) == 2 * PIECE_BYTES
    assert store.write(name(data), 0, view) is None
    assert store.load(name(data)) == view
    site.plane.content_store.release(Use("upload", "u"))
    with pytest.raises(ContentError, match="pruned"):
        store.write(name(data), 0, view)


@with_cache
def test_the_cache_stays_within_its_size(site, home, monkeypatch):
    monkeypatch.setenv("LAKESHORE_CACHE_SIZE", "5M")
    for seeds in [0], [1], [2], [0], [3, 4, 5, 6]:
        arrays = [array(seed) for seed in seeds]
        job = site.q.submit(thunk(np.sum, arrays))
        site.work()
        assert site.q.result(job) == np.sum(arrays)
        assert 0 < sum(path.stat().st_size for path in cached(home)) <= 5 * MB


@over_http
def test_a_job_gets_its_data_although_other_workers_evict_it(site, home, monkeypatch):
    evictions, fetch = iter(range(5)), ContentStore.fetch

    def evicted(*args, **options):
        fetch(*args, **options)
        if next(evictions, None) is not None:
            harm(*cached(home), "missing")

    monkeypatch.setattr(ContentStore, "fetch", evicted)
    job = site.q.submit(thunk(np.sum, array(0)))
    empty_cache(home)
    site.work()
    assert site.q.result(job, timeout=0) == array(0).sum()


@pytest.mark.variants("changed-http")
@pytest.mark.slow
@over_http
@pytest.mark.parametrize("how", ["changed", "missing"])
def test_a_child_stores_its_result_although_the_cache_loses_it(site, how, home, monkeypatch):
    harms, hold = iter([how]), RemoteContent.hold

    def harmed(*args):
        for path, each in zip(cached(home), harms, strict=False):
            harm(path, each)
        return hold(*args)

    monkeypatch.setattr(RemoteContent, "hold", harmed)
    job = site.q.submit(thunk(np.arange, 250_000.0))
    site.work(1, "process")
    assert (site.q.result(job, timeout=0) == np.arange(250_000.0)).all()


# -- access and limits ------------------------------------------------------------------------------------


@everywhere
def test_another_namespace_can_neither_read_content_nor_learn_that_it_exists(site):
    data, other = array(0), site.namespace("other")

    def answers():
        store, use, said = other.content_store, Use("upload", "guess"), []
        for call in (
            lambda: store.read(name(data), 0),
            lambda: store.fetch(name(data)),
            lambda: store.write(name(data), 0, b"x"),
            lambda: other.submit("q", envelope, id="copy"),
        ):
            with pytest.raises(ContentError) as error:
                call()
            said.append(str(error.value))
        said += [store.check(name(data)), store.hold(use, [name(data)])]
        store.release(use)
        other.prune(older_than=0)
        return said

    job = site.q.submit(thunk(np.sum, data))
    envelope = bytes(site.plane.envelope(job))
    assert content_in(envelope) == (name(data),)
    while_stored = answers()
    site.work()
    assert site.q.result(job) == data.sum()
    assert answers() == while_stored
    assert site.is_empty_after_prune()
    assert answers() == while_stored


@over_http
def test_a_token_is_held_to_its_namespace_and_its_role(site):
    data, tokens = array(0), Tokens(site.store)
    job = site.q.submit(thunk(np.sum, data))
    with pytest.raises(DispatchError, match="namespace"):
        site.client(tokens.create(ns="other", role="admin")[0]).content_store.read(name(data), 0)
    worker, producer = (
        site.client(tokens.create(ns="default", role=role)[0]) for role in ("worker", "producer")
    )
    for plane, error in (worker, ClaimLost), (site.plane, ClaimLost), (producer, DispatchError):
        with pytest.raises(error):
            plane.content_store.release(Use("job", job))
    producer_q, site.q = SyncQueue("q", dispatch=producer), SyncQueue("q", dispatch=worker)
    second = producer_q.submit(thunk(np.negative, data))
    site.work(2)
    assert producer_q.result(job) == data.sum() and (producer_q.result(second) == -data).all()


@pytest.mark.variants("inline-http")
@over_http
@isolations
def test_a_server_states_its_limit_of_content(site, isolation):
    site.serve(content_limit=3 * MB)
    with pytest.raises(DispatchError, match=r"3.8 MiB.* 2.9 MiB.*--max-content"):
        site.q.submit(thunk(np.add, array(0), array(1)))
    assert (site.q.count(), site.n_bytes()) == (0, 0)
    job = site.q.submit(thunk(np.ones, 500_000))
    site.work(1, isolation)
    with pytest.raises(InvocationFailed, match="--max-content"):
        site.q.result(job, timeout=0)


@pytest.mark.variants("process-http")
@over_http
@isolations
def test_content_passes_a_small_limit_of_requests(site, isolation):
    site.serve(body_limit=200_000)
    job = site.q.submit(thunk(np.negative, array(0, 5 * MB)))
    site.work(1, isolation)
    assert (site.q.result(job, timeout=0) == -array(0, 5 * MB)).all()


@contextlib.contextmanager
def full_disk():
    def complete(self, name, file, *_):
        file.write(b"begun")
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ContentFolder, "_complete", complete)
        yield


@pytest.mark.parametrize("site", ["sqlite", "http"], indirect=True)
def test_a_full_disk_refuses_a_submit_or_a_result_and_keeps_the_checkpoint(site, monkeypatch):
    monkeypatch.setenv("LAKESHORE_SPACE_WAIT", "0s")

    def save():
        run.checkpoint(np.ones(250_000))
        return 1

    with full_disk():
        with pytest.raises(DispatchError, match="No space left on device"):
            site.q.submit(thunk(np.sum, array(0)))
        assert (site.q.count(), site.files()) == (0, [])
        large, saving = site.q.submit(thunk(np.ones, 250_000)), site.q.submit(thunk(save))
        site.work(2, retries=0)
        with pytest.raises(InvocationFailed, match="No space left on device"):
            site.q.result(large, timeout=0)
        assert site.q.result(saving, timeout=0) == 1
        assert re.search("checkpoint.*No space left on device", str(list(site.q.logs(saving))))
        assert site.files() == []
    site.q.requeue(large)
    site.work()
    assert site.q.result(large).sum() == 250_000


@with_cache
def test_a_job_is_tried_again_after_a_full_cache(site, home):
    job = site.q.submit(thunk(np.sum, array(0)))
    empty_cache(home)
    with full_disk():
        site.work()
    row = site.q.status(job)
    assert (row["state"], cached(home)) == ("queued", []) and "LAKESHORE_CACHE" in row["error"]
    site.work()
    assert site.q.result(job) == array(0).sum()


# -- kills and races --------------------------------------------------------------------------------------

KILLED = """
import os, signal, sys
import numpy as np
from lakeshore import Dispatch, HttpDispatch, SyncQueue, run_worker, thunk
from lakeshore.planes.content.folder import ContentFolder
from lakeshore.planes.content.progress import Bar
from lakeshore.planes.content.store import ContentStore
from lakeshore.planes.store.content import StoredContent
from lakeshore.worker.content import JobContent

kind, address, action, step = sys.argv[1:]
if kind == "postgres":
    from lakeshore.planes.postgres import PostgresDispatch as Dispatch
plane = HttpDispatch(address, token=os.environ["TOKEN"]) if kind == "http" else Dispatch(address)
owner, method = step.split(".")
real = getattr(globals()[owner], method)

def then_killed(*args, **options):
    real(*args, **options)
    os.kill(os.getpid(), signal.SIGKILL)

setattr(globals()[owner], method, then_killed)
q = SyncQueue("q", dispatch=plane)
if action == "submit":
    q.submit(thunk(np.sum, np.random.default_rng(0).random(750_000)))
elif action == "work":
    run_worker(q, once=True, allow_pickled=True, lease=600)
else:
    plane.prune(older_than=0)
"""


def kill_after(site, action, step):
    """Submit `array(0, 6 * MB)`, work or prune in a process that is killed when `step` first returns."""
    command = [sys.executable, "-c", KILLED, site.kind, site.address, action, step]
    done = subprocess.run(command, env=os.environ | {"TOKEN": site.token}, capture_output=True, timeout=60)
    assert done.returncode == -signal.SIGKILL, done.stderr.decode()


@pytest.mark.variants("in_upload-sqlite", "before_commit-postgres")
@pytest.mark.slow
@everywhere
@pytest.mark.parametrize("step", ["Bar.advance", "ContentStore.put"], ids=["in_upload", "before_commit"])
def test_prune_frees_what_a_killed_submitter_left(site, step):
    kill_after(site, "submit", step)
    assert site.q.count() == 0 and site.n_bytes() > 0
    assert site.is_empty_after_prune()


@pytest.mark.variants("http")
@pytest.mark.slow
@with_cache
def test_the_upload_of_a_killed_submitter_is_resumed(site, transfers):
    kill_after(site, "submit", "Bar.advance")
    arrived = site.n_bytes()
    job = site.q.submit(thunk(np.sum, array(0, 6 * MB)))
    assert transfers["write"] == [arrived]
    site.plane.prune(older_than=0)
    site.work()
    assert site.q.result(job) == array(0, 6 * MB).sum()


@pytest.mark.slow
@pytest.mark.parametrize("site", ["sqlite", "postgres"], indirect=True)
def test_a_submitter_killed_within_its_commit_leaves_no_job(site):
    kill_after(site, "submit", "StoredContent.record_use")
    assert site.q.count() == 0
    assert site.is_empty_after_prune()


@pytest.mark.variants("sqlite")
@pytest.mark.slow
@everywhere
def test_a_worker_killed_before_the_commit_of_a_checkpoint_leaves_the_one_before(site):
    def train():
        if (saved := run.resume()) is None:
            run.checkpoint(np.zeros(250_000))
            raise OSError("interrupted")
        run.checkpoint(saved + 1)
        return float(saved.mean())

    job = site.q.submit(thunk(train))
    site.work()
    kill_after(site, "work", "JobContent.put")
    claim = site.q.status(job)
    site.plane.heartbeat(job, claim["worker_id"], lease=0.01, fence=claim["fence"])  # lets its lease expire
    site.plane.prune(older_than=0)
    wait_until(lambda: run_worker(site.q, once=True, allow_pickled=True))
    assert site.q.result(job, timeout=0) == 0.0
    assert site.is_empty_after_prune()


@pytest.mark.variants("sqlite-ContentFolder.set_aside", "postgres-StoredContent._rows")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("site", "step"),
    [
        ("sqlite", "ContentFolder.set_aside"),
        ("sqlite", "StoredContent._rows"),
        ("postgres", "StoredContent._rows"),
    ],
    indirect=["site"],
)
def test_a_killed_prune_leaves_each_job_its_data(site, step):
    for seed in range(3):
        site.q.cancel(site.q.submit(thunk(np.sum, array(seed))))
    jobs = [site.q.submit(thunk(np.sum, array(0)))]
    kill_after(site, "prune", step)
    jobs += [site.q.submit(thunk(np.sum, array(seed))) for seed in (1, 2)]
    site.work(3)
    assert [site.q.result(job) for job in jobs] == [array(seed).sum() for seed in range(3)]
    assert site.is_empty_after_prune()


@pytest.mark.variants("sqlite", "postgres")
@pytest.mark.slow
@everywhere
def test_prunes_race_with_submitters_of_the_same_content(site):
    data, done = array(0, 1_100_000), threading.Event()
    rounds = 300 if LONG else 10

    def prune():
        while not done.is_set():
            site.plane.prune(older_than=0)

    def submit():
        for _ in range(rounds):
            job = site.q.submit(thunk(np.sum, data))
            assert site.plane.content_store.load(name(data)) == data.tobytes()
            site.q.cancel(job)
            site.plane.prune(older_than=0)

    with ThreadPoolExecutor(4) as pool:
        pruners = [pool.submit(prune) for _ in range(2)]
        try:
            for submitter in [pool.submit(submit) for _ in range(2)]:
                submitter.result()
        finally:
            done.set()
        for pruner in pruners:
            pruner.result()
    assert site.is_empty_after_prune()


@pytest.mark.parametrize("site", ["postgres"], indirect=True)
def test_a_prune_spares_content_that_was_deleted_and_stored_again_meanwhile(site, monkeypatch):
    data, jobs, write = array(0), [], site.store._write

    class Interleaved:
        """A transaction in which a submit is committed right after the content was found unused."""

        def __init__(self, tx):
            self._tx = tx

        def rows(self, statement, params):
            rows = list(self._tx.rows(statement, params))
            if statement == "is_used" and not jobs:
                with ThreadPoolExecutor(1) as pool:
                    jobs.append(pool.submit(other.submit, thunk(np.sum, data)).result(60))
            return rows

    other = SyncQueue("q", dispatch=site.namespace("default"))
    site.plane.content_store.release(
        Use("upload", "first")
    )  # the first write to a database blocks all others
    with monkeypatch.context() as patch:
        patch.setattr(
            site.store, "_write", lambda work, **how: write(lambda tx: work(Interleaved(tx)), **how)
        )
        site.store.content_store._delete_unused([name(data)])
    site.work()
    assert site.q.result(*jobs) == data.sum()
