"""`Executor`: what the interface of `concurrent.futures` means for jobs."""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import threading
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import CancelledError, Future, as_completed, wait
from pathlib import Path
from typing import Any

import pytest
from support.waiting import disappearing, wait_until
from unit.planes_http.legacy_server import LegacyServer
from unit.planes_http.real_server import RealServer
from unit.planes_http.scripted_server import TOKEN

from lakeshore import (
    Detached,
    Dispatch,
    Executor,
    HttpDispatch,
    InvocationFailed,
    SyncQueue,
    UnknownInvocation,
    thunk,
    udf,
)
from lakeshore.worker.loop import Worker


class Refused(Exception):
    """An error of the user's own, with an argument that its message does not show."""

    def __init__(self, reason: str, code: int = 3) -> None:
        super().__init__(reason)
        self.code = code


def double(n: int) -> int:
    return 2 * n


def refuse_three(n: int) -> int:
    if n == 3:
        raise Refused("no threes")
    return n


@pytest.fixture
def q(monkeypatch: pytest.MonkeyPatch) -> Iterator[SyncQueue]:
    monkeypatch.setitem(Worker.__init__.__kwdefaults__, "claim_wait", 0.05)  # so that workers stop quickly
    with Dispatch(":memory:") as plane:
        yield SyncQueue("gpu", dispatch=plane)


def test_a_future_is_made_again_from_its_job(tmp_path: Path) -> None:
    with Dispatch(tmp_path / "d.sqlite") as plane, Dispatch(tmp_path / "d.sqlite") as other:
        job = Executor("gpu", dispatch=plane).submit(double, 4).id
        again = Executor("other", dispatch=other).future(job)
        assert not again.done()
        with SyncQueue("gpu", dispatch=plane).worker():
            assert again.result(60) == 8
        assert Executor("gpu", dispatch=other).future(job).result(60) == 8
        with pytest.raises(UnknownInvocation, match="'absent'"):
            Executor("gpu", dispatch=other).future("absent")


def test_an_exception_has_its_class_and_the_traceback_of_the_job(q: SyncQueue) -> None:
    class Local(Exception):
        pass

    def fail() -> None:
        raise Local("here")

    with q.worker(), Executor(q) as executor:
        with pytest.raises(Refused, match="no threes") as caught:
            executor.submit(refuse_three, 3).result()
        assert isinstance(caught.value.__cause__, InvocationFailed)
        assert "refuse_three" in str(caught.value.__cause__)
        assert type(executor.submit(double, None).exception()) is TypeError
        assert repr(executor.submit(fail).exception()) == "Local('here')"
        assert q.count("failed") == 3


@pytest.mark.slow
def test_map_puts_many_calls_into_one_job(q: SyncQueue) -> None:
    with q.worker(), Executor(q) as executor:
        assert list(executor.map(double, range(2000))) == list(range(0, 4000, 2))
        assert q.count("succeeded") == 250
        assert q.invocations(limit=1)[0]["state"] == "succeeded"
        assert list(executor.map(pow, [2, 3, 4], [2, 2, 2], chunksize=2)) == [4, 9, 16]
        assert q.count("succeeded") == 252
        assert list(executor.map(double, [])) == []


@pytest.mark.parametrize("size", [1, 5])
def test_map_gives_the_results_before_an_error(q: SyncQueue, size: int) -> None:
    with q.worker(), Executor(q) as executor:
        results = executor.map(refuse_three, range(5), chunksize=size)
        assert [next(results) for _ in range(3)] == [0, 1, 2]
        with pytest.raises(Refused):
            next(results)


def test_a_call_is_tried_once_unless_retries_are_given(q: SyncQueue) -> None:
    with q.worker(retries=2):
        for retries in (0, 1):
            future = Executor(q, retries=retries).submit(refuse_three, 3)
            assert isinstance(future.exception(60), Refused)
            assert q.status(future.id)["attempt"] == retries + 1  # type: ignore[index]


def test_cancel_takes_back_what_has_not_begun(q: SyncQueue, tmp_path: Path) -> None:
    executor = Executor(q)
    running, queued, cancelled = (
        executor.submit(hold, tmp_path),
        executor.submit(double, 1),
        executor.submit(double, 2),
    )
    with q.worker():
        wait_until((tmp_path / "begun").exists)
        assert running.running()
        assert not running.cancel()
        assert queued.cancel()
        assert queued.cancelled()
        assert q.cancel(cancelled.id)  # by anybody
        with pytest.raises(CancelledError):
            cancelled.result(60)
        (tmp_path / "end").touch()
        assert running.result(60) == "held"
    assert [q.status(future.id)["state"] for future in (queued, cancelled)] == ["cancelled"] * 2  # type: ignore[index]


def hold(folder: Path) -> str:
    (folder / "begun").touch()
    wait_until((folder / "end").exists)
    return "held"


@pytest.mark.slow
def test_one_thread_waits_for_all_and_ends(q: SyncQueue) -> None:
    executor = Executor(q)
    before = set(threading.enumerate())
    futures = [executor.submit(double, n) for n in range(300)]
    last = executor.future(q.submit(thunk(double, 300), priority=1))  # runs before them
    (watcher,) = set(threading.enumerate()) - before
    with q.worker():
        assert last.result(60) == 600
        assert sum(future.result() for future in as_completed(futures, 60)) == 299 * 300
    wait_until(lambda: not watcher.is_alive())


def test_a_wait_for_a_queue_without_a_worker_says_so(q: SyncQueue, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lakeshore.operations.wait.FIRST_CHECK_SECONDS", 0.05)
    with pytest.warns(UserWarning, match="no worker.*'gpu'") as warned:
        Executor(q).submit(double, 1)
        wait_until(lambda: len(warned))


@contextlib.contextmanager
def ctrl_c_while_blocked_in(function: Callable[..., object]) -> Iterator[None]:
    """Raise `KeyboardInterrupt` from a SIGINT as soon as the main thread is blocked inside `function`."""
    done, previous = threading.Event(), None

    def interrupt(_: int, frame: Any) -> None:
        nonlocal previous
        is_blocked, previous = previous == (frame, frame.f_lasti), (frame, frame.f_lasti)
        is_inside = any(each.f_code is function.__code__ for each, _ in traceback.walk_stack(frame))
        if is_blocked and is_inside and not done.is_set():
            done.set()
            raise KeyboardInterrupt

    def send(main: int) -> None:
        while not done.wait(0.02):
            signal.pthread_kill(main, signal.SIGINT)

    handler = signal.signal(signal.SIGINT, interrupt)
    sender = threading.Thread(target=send, args=(threading.get_ident(),))
    sender.start()
    try:
        yield
    finally:
        done.set()
        sender.join()
        signal.signal(signal.SIGINT, handler)


def test_ctrl_c_leaves_the_jobs_in_the_queue(q: SyncQueue) -> None:
    with ctrl_c_while_blocked_in(Future.result), pytest.raises(Detached) as caught, Executor(q) as executor:
        next(executor.map(double, range(3)))
    assert q.count("queued") == 3
    assert q.invocations()[-1]["id"] in str(caught.value)
    with pytest.raises(RuntimeError, match="shutdown"):
        executor.submit(double, 1)
    with ctrl_c_while_blocked_in(wait), pytest.raises(Detached) as caught, Executor(q) as executor:
        ids = [executor.submit(double, n).id for n in range(2)]
    assert q.count("queued") == 5
    assert all(id in str(caught.value) for id in ids)


@pytest.mark.slow
def test_it_works_through_a_control_plane() -> None:
    with RealServer() as server, contextlib.closing(HttpDispatch(server.url, token=TOKEN)) as plane:
        q = SyncQueue("gpu", dispatch=plane)
        with q.worker(allow_pickled=True, allow_modules=[__name__]), Executor(q) as executor:
            futures = [executor.submit(double, n) for n in range(20)]
            assert [future.result(60) for future in futures] == list(range(0, 40, 2))
            assert list(executor.map(double, range(20), chunksize=10)) == list(range(0, 40, 2))
            assert isinstance(executor.submit(refuse_three, 3).exception(60), Refused)


def test_it_works_with_a_legacy_control_plane() -> None:
    with LegacyServer() as server, contextlib.closing(HttpDispatch(server.url, token=TOKEN)) as plane:
        future = Executor("gpu", dispatch=plane).submit(pow, 2, 3)
        server.done(future.id, 8)
        assert future.result(60) == 8


@pytest.mark.slow
def test_map_keeps_the_options_of_a_udf(q: SyncQueue) -> None:
    limited = udf(double, timeout=600)
    lasting = udf(double, retries=3, name="twice")
    with q.worker(), Executor(q) as executor:
        assert list(executor.map(limited, range(300))) == list(range(0, 600, 2))
        assert q.count("succeeded") == 300  # its time is that of one call
        assert list(executor.map(lasting, range(300))) == list(range(0, 600, 2))
        assert q.count("succeeded") == 450
        with pytest.raises(TypeError, match="double"):
            executor.map(lasting, range(300), range(300))


def test_a_cancel_logs_nothing(q: SyncQueue, caplog: pytest.LogCaptureFixture) -> None:
    before = set(threading.enumerate())
    future = Executor(q).submit(double, 1)
    watchers = [it for it in set(threading.enumerate()) - before if it.name == "lakeshore-futures"]
    with disappearing(lambda: [it for it in watchers if it.is_alive()]):
        assert future.cancel()
    assert [it.message for it in caplog.records if it.name == "concurrent.futures"] == []


def test_a_map_that_timed_out_leaves_no_job_to_wait_for(q: SyncQueue) -> None:
    with pytest.raises(TimeoutError):
        list(Executor(q).map(double, range(3), timeout=0))
    assert q.count("cancelled") == 3


def test_shutdown_waits_for_a_result_that_is_being_read(
    q: SyncQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    executor, result, seen = Executor(q), q.result, []

    def read(id: str, timeout: float) -> object:
        seen.append(repr(executor))  # it counts the futures that `shutdown` waits for
        return result(id, timeout=timeout)

    monkeypatch.setattr(q, "result", read)
    with q.worker():
        assert executor.submit(double, 1).result(60) == 2
    assert seen == ["<Executor on 'gpu', 1 jobs not done>"]


def test_a_call_that_has_begun_cannot_be_cancelled(q: SyncQueue) -> None:
    executor = Executor(q)
    future = executor.submit(double, 1)
    job = q.claim()
    assert not future.cancel()
    job.nack("once")  # it is queued again, and has run
    executor.shutdown(wait=False, cancel_futures=True)
    assert not future.cancel()
    with q.worker():
        assert future.result(60) == 2


def test_a_future_that_was_cancelled_has_not_run(q: SyncQueue, tmp_path: Path) -> None:
    executor = Executor(q)
    futures = [executor.submit(os.mkdir, str(tmp_path / str(n))) for n in range(100)]
    with q.worker():
        wait_until(futures[0].done)
        begun = {str(n) for n, future in enumerate(futures) if not future.cancel()}
        executor.shutdown()
    assert {path.name for path in tmp_path.iterdir()} == begun


def test_map_reads_only_as_far_ahead_as_its_buffer(q: SyncQueue) -> None:
    numbers = itertools.count()
    with q.worker(), Executor(q) as executor:
        results = executor.map(double, numbers, buffersize=2)
        assert [next(results) for _ in range(3)] == [0, 2, 4]
        assert next(numbers) == 5
        assert list(executor.map(double, range(5), chunksize=2, buffersize=1)) == [0, 2, 4, 6, 8]
        with pytest.raises(ValueError, match="buffersize"):
            executor.map(double, [1], buffersize=0)
        with pytest.raises(TypeError, match="buffersize"):
            executor.map(double, [1], buffersize=1.5)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of a fork in a process with threads
def test_futures_end_in_a_forked_process(tmp_path: Path) -> None:
    with Dispatch(tmp_path / "d.sqlite") as plane:
        q = SyncQueue("gpu", dispatch=plane)
        executor = Executor(q)
        inherited = executor.submit(double, 1)
        inherited.add_done_callback(lambda _: (tmp_path / f"callback-{os.getpid()}").touch())
        if not (pid := os.fork()):
            try:
                signal.signal(signal.SIGALRM, signal.SIG_DFL)
                signal.alarm(200)
                futures = [inherited, executor.future(inherited.id), executor.submit(double, 1)]
                os._exit([future.result() for future in as_completed(futures)] != [2, 2, 2])
            finally:
                os._exit(1)
        with q.worker():
            assert os.waitpid(pid, 0)[1] == 0
            assert inherited.result(60) == 2
    wait_until((tmp_path / f"callback-{os.getpid()}").exists)
    assert not (tmp_path / f"callback-{pid}").exists()
