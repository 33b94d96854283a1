"""The write lock: a fair order, a time limit for suspended holders, and cleanup after the last plane."""

from __future__ import annotations

import contextlib
import gc
import math
import os
import signal
import subprocess
import sys
import textwrap
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.waiting import wait_until

from lakeshore.planes.sqlite import locking
from lakeshore.planes.sqlite.locking import WriteLock, write_lock_for

HOLDER = """
    import fcntl, os, sys
    fd = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT)
    fcntl.lockf(fd, fcntl.LOCK_EX, 1, int(sys.argv[2]))
    print("held", flush=True)
    sys.stdin.readline()
"""


@contextlib.contextmanager
def holding(side: Path, byte: int) -> Iterator[subprocess.Popen[str]]:
    """Run a process that holds the lock on `byte` until it reads a line."""
    process = subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(HOLDER), str(side), str(byte)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    try:
        assert process.stdout is not None
        assert process.stdout.readline() == "held\n"
        yield process
    finally:
        process.kill()
        process.communicate()


@pytest.fixture(autouse=True)
def _long_patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a writer that waits for a lock take so long that `write` notices it."""
    monkeypatch.setattr(locking, "PATIENCE", 120.0)


@pytest.fixture
def hold(tmp_path: Path) -> Iterator[subprocess.Popen[str]]:
    """A process that holds the writer's lock until it reads a line."""
    with holding(tmp_path / "side", 1) as process:
        yield process


def is_free(side: Path, byte: int) -> bool:
    """Whether another process could lock `byte`."""
    code = (
        "import fcntl, os, sys; fd = os.open(sys.argv[1], os.O_RDWR); "
        "fcntl.lockf(fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, int(sys.argv[2]))"
    )
    command = [sys.executable, "-c", code, str(side), str(byte)]
    return subprocess.run(command, stderr=subprocess.DEVNULL, check=False).returncode == 0


def write(lock: WriteLock) -> None:
    """Acquire and release the lock, and fail if that used up the long patience."""
    began = time.monotonic()
    with lock.mutex:
        try:
            lock.acquire()
        finally:
            lock.release()
    assert time.monotonic() - began < 60


def write_and_meanwhile(lock: WriteLock, action: Callable[[], object]) -> None:
    """Write, and call `action` from another thread once the writer is waiting for the lock."""

    def act() -> None:
        wait_until(lambda: lock._lock_thread and lock._lock_thread._is_waiting, 60)
        time.sleep(0.05)
        assert lock.mutex.locked(), "the writer did not wait"
        action()

    with ThreadPoolExecutor(1) as pool:
        acted = pool.submit(act)
        write(lock)
        acted.result()


def give_up(lock: WriteLock) -> locking._LockThread:
    """Let a writer give up on a held lock, and return the thread that is still waiting for it."""

    def is_late() -> bool:
        write(lock)
        return lock._lock_thread is not None and lock._lock_thread.is_late

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(locking, "PATIENCE", 0.05)
        wait_until(is_late, 60)  # on a busy machine, the thread may start after the writer has given up
    assert lock._lock_thread is not None
    return lock._lock_thread


def test_a_holder_is_waited_for(tmp_path: Path, hold: subprocess.Popen[str]) -> None:
    lock = WriteLock(tmp_path / "side")
    write_and_meanwhile(lock, lambda: hold.communicate("\n"))
    write(lock)


def test_a_suspended_holder_is_waited_for_once_and_its_late_lock_is_released(
    tmp_path: Path, hold: subprocess.Popen[str]
) -> None:
    lock = WriteLock(tmp_path / "side")
    thread = give_up(lock)
    for _ in range(5):
        write(lock)
    hold.communicate("\n")
    wait_until(lambda: not thread._is_waiting, 60)
    assert not thread.is_late
    assert is_free(tmp_path / "side", 1)


def test_a_side_file_that_cannot_be_made_is_done_without(tmp_path: Path) -> None:
    write(WriteLock(tmp_path / "no" / "folder" / "side"))


def test_a_lock_closes_its_file_as_the_interpreter_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = WriteLock(tmp_path / "side")
    with lock.mutex:
        lock.acquire()
    fd = lock._fd
    monkeypatch.setattr(locking, "os", None)
    lock.close()
    with pytest.raises(OSError):
        os.fstat(fd)


def test_one_turn_a_file_and_none_after_the_last_plane(tmp_path: Path) -> None:
    path = tmp_path / "p.sqlite"
    (tmp_path / "link").symlink_to(path)
    lock = write_lock_for(path)
    assert write_lock_for(tmp_path / "link") is lock
    assert write_lock_for(tmp_path / "other") is not lock
    assert write_lock_for(None) is not write_lock_for(None)
    del lock
    gc.collect()
    assert str(path.resolve()) not in locking._locks


def test_no_thread_is_left_after_the_last_plane(tmp_path: Path, hold: subprocess.Popen[str]) -> None:
    lock = WriteLock(tmp_path / "side")
    write_and_meanwhile(lock, lambda: hold.communicate("\n"))
    assert lock._lock_thread is not None
    thread = lock._lock_thread._thread
    assert thread.is_alive()
    lock.close()
    thread.join(60)
    assert not thread.is_alive()


def test_an_interrupted_wait_leaves_nothing_behind(tmp_path: Path, hold: subprocess.Popen[str]) -> None:
    lock, main = WriteLock(tmp_path / "side"), threading.get_ident()
    with pytest.raises(KeyboardInterrupt):
        write_and_meanwhile(lock, lambda: signal.pthread_kill(main, signal.SIGINT))
    hold.communicate("\n")
    write(lock)


def test_without_a_thread_to_wait_a_writer_goes_on(
    tmp_path: Path, hold: subprocess.Popen[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def no_thread(self: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", no_thread)
    write(WriteLock(tmp_path / "side"))


def test_a_continuous_writer_queues_and_an_occasional_one_does_not(
    tmp_path: Path, hold: subprocess.Popen[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with holding(tmp_path / "side", 2):
        continuous, occasional = WriteLock(tmp_path / "side"), WriteLock(tmp_path / "side")
        continuous.released_at = math.inf
        awaited, wait = [], continuous._wait
        monkeypatch.setattr(continuous, "_wait", lambda byte, end: awaited.append(byte) or wait(byte, end))
        give_up(continuous)
        assert set(awaited) == {2}, "two suspended holders must not cost more than one"
        hold.communicate("\n")
        write(occasional)
        continuous.close()


def test_both_locks_are_given_back(tmp_path: Path, hold: subprocess.Popen[str]) -> None:
    lock = WriteLock(tmp_path / "side")
    lock.released_at = math.inf  # a continuous writer
    write_and_meanwhile(lock, lambda: hold.communicate("\n"))
    assert is_free(tmp_path / "side", 1)
    assert is_free(tmp_path / "side", 2)
