"""Fair ordering of the writers to one SQLite file, and the handling of forks.

SQLite's busy timeout can starve a writer: with four writers, one may never get the lock. Writers therefore
first wait for a POSIX record lock on a side file. The kernel wakes them immediately and in order, which
polling cannot do. Waking another process costs more than a write, so a process that writes continuously keeps
the lock for a time slice, while other continuous writers queue for a second lock.

These locks only order the writers; SQLite's own locks provide safety. Record locks belong to a process: a
forked child does not inherit them, and they are released when the process exits.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import stat
import sys
import threading
import time
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

from lakeshore.base.locks import Lock
from lakeshore.planes import notifier
from lakeshore.planes.sqlite.files import make_private

try:
    import fcntl
except ImportError:  # Windows: threads are ordered, processes are left to SQLite's busy handler
    fcntl = None  # type: ignore[assignment]

PATIENCE = 1.0
"""The seconds that a writer waits for the lock. It then writes anyway, as the holder may be suspended."""
_SIDE = "-writers"
_WRITER, _QUEUE = 1, 2
"""The bytes that are locked in the side file: one for the writer, one for the next continuous writer."""
_SLICE = 0.001
"""The seconds for which the next writer lets the current process continue."""
_PAUSE = 0.0006
"""A process that writes again within this many seconds counts as a continuous writer."""
YIELD_SECONDS = 0.00005
"""The seconds that a writer sleeps after its write if other threads are waiting for the lock."""


class WriteLock:
    """A fair lock for the threads and processes that write to one file.

    All planes of a process that use the same file share one lock, which `write_lock_for` returns, because
    closing any descriptor of the side file would release all of the process's locks on it. Usage::

        lock.waiting[get_ident()] = None
        try:
            with lock.mutex:
                try:
                    lock.acquire()
                    ...  # write
                finally:
                    lock.release()
        finally:
            lock.waiting.pop(get_ident(), None)
        if lock.waiting:
            time.sleep(YIELD_SECONDS)

    An exception (Ctrl-C, a cancelled job) can be raised between any two bytecodes. For this reason `mutex` is
    a plain lock, which ``with`` acquires and releases atomically, and `release` is a C callable, since a
    Python function could be interrupted before its first line.

    Attributes
    ----------
    mutex : Lock
        Serializes the threads of this process.
    waiting : dict
        The threads that wait for `mutex` or hold it. It is needed because a plain lock is not fair.
    release : callable
        Lets other processes write.
    released_at : float
        The monotonic time at which this process last finished a write.
    """

    def __init__(self, side: Path | None) -> None:
        self.mutex = Lock()
        self.waiting: dict[int, None] = {}
        self.release: Callable[[], object] = bool
        self.released_at = 0.0
        self._side = None if fcntl is None else side
        self._fd = -1
        self._lock_thread: _LockThread | None = None

    def acquire(self) -> None:
        """Wait up to about `PATIENCE` seconds for this process's turn to write. The caller holds `mutex`."""
        if self._side is None:
            return
        if self._fd < 0:
            try:
                fd = _open_side(self._side)
            except OSError:  # a full or read-only disk, or another user's file: write without ordering
                return
            self.release = functools.partial(fcntl.lockf, fd, fcntl.LOCK_UN, 2, _WRITER)  # both bytes
            self._fd = fd
        if self._try_lock(_WRITER):
            return
        now = time.monotonic()
        if now - self.released_at < _PAUSE:
            if not self._wait(_QUEUE, now + PATIENCE):
                return
            time.sleep(_SLICE)
        self._wait(_WRITER, now + PATIENCE)

    def _try_lock(self, byte: int) -> bool:
        """Lock `byte` unless another process holds it."""
        try:
            fcntl.lockf(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, byte)
        except OSError:
            return False
        return True

    def _wait(self, byte: int, end: float) -> bool:
        """Wait until `end` for the lock on `byte`. Return False on timeout: the holder may be suspended."""
        if self._try_lock(byte):
            return True
        if self._lock_thread is None:
            try:
                self._lock_thread = _LockThread(self._fd)
            except RuntimeError:  # the interpreter is exiting, or no thread can start
                return False
        return not self._lock_thread.is_late and self._lock_thread.acquire(byte, end - time.monotonic())

    def close(self) -> None:
        """Close the side file. No thread may hold the lock. `acquire` reopens the file."""
        thread, self._lock_thread = self._lock_thread, None
        if thread is not None:
            thread.end()
        fd, self._fd, self.release = self._fd, -1, bool
        if fd >= 0:
            self._close_file(fd)

    __del__ = close
    _close_file = staticmethod(os.close)  # `os` may already be gone during interpreter shutdown

    def reset(self) -> None:
        """Reset the thread state in a forked child, which has no other threads."""
        self.mutex = Lock()
        self.waiting.clear()


class _LockThread:
    """A thread that waits for a record lock, because that system call has no timeout and callers need one.

    The first writer that finds the lock taken starts the thread, and it stops with its `WriteLock`. If the
    lock is granted after the caller has timed out, the thread releases it.

    Attributes
    ----------
    is_late : bool
        Whether the thread is still waiting for a lock whose caller has timed out.
    """

    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._requested, self._granted, self._state = Lock(), Lock(), Lock()
        self._requested.acquire()
        self._granted.acquire()
        self._wanted = 0
        self.is_late = self._is_waiting = self._ended = False
        self._thread = threading.Thread(target=self._run, name="lakeshore-write-lock", daemon=True)
        self._thread.start()

    def acquire(self, byte: int, patience: float) -> bool:
        """Wait up to `patience` seconds for the lock on `byte`, and return whether it was acquired."""
        try:
            with self._state:
                self._granted.acquire(blocking=False)  # discard a grant that came after its caller timed out
                self._wanted = byte
                if not self._is_waiting and self._requested.locked():
                    self._requested.release()
            if self._granted.acquire(timeout=max(patience, 0.0)):
                return True
            with self._state:
                self.is_late = self._is_waiting
            return False
        finally:
            self._wanted = 0

    def _run(self) -> None:
        while True:
            self._requested.acquire()
            with self._state:
                byte = self._wanted
                self._is_waiting = bool(byte)
            while byte and not self._ended:
                with contextlib.suppress(OSError):  # the side file was closed meanwhile
                    fcntl.lockf(self._fd, fcntl.LOCK_EX, 1, byte)
                with self._state:
                    byte = 0 if self._ended else self._grant(byte)
            if self._ended:
                return

    def _grant(self, byte: int) -> int:
        """Hand the lock on `byte` to the caller, or release it. Return the byte to wait for next, or 0."""
        self.is_late = False
        if byte == self._wanted and self._granted.locked():
            self._granted.release()
            self._wanted = 0
        else:
            fcntl.lockf(self._fd, fcntl.LOCK_UN, 1, byte)
        self._is_waiting = bool(self._wanted)
        return self._wanted

    def end(self) -> None:
        """Stop the thread. It exits immediately unless it is waiting for a suspended process."""
        with self._state:
            self._ended = True
            if not self._is_waiting and self._requested.locked():
                self._requested.release()
        if not sys.is_finalizing():
            self._thread.join(0.1)


def _open_side(side: Path) -> int:
    make_private(side)
    fd = os.open(side, os.O_RDWR | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        found, database = os.fstat(fd), Path(str(side).removesuffix(_SIDE)).stat()
        if stat.S_ISREG(found.st_mode) and found.st_uid in (os.geteuid(), database.st_uid):
            return fd
        raise PermissionError(
            errno.EPERM, "expected a regular file with the same owner as the database", str(side)
        )
    except BaseException:
        os.close(fd)
        raise


_locks: weakref.WeakValueDictionary[str, WriteLock] = weakref.WeakValueDictionary()
_locks_mutex = Lock()


def write_lock_for(path: Path | None) -> WriteLock:
    """Return this process's lock for a database file. For None, return a new lock without a side file."""
    if path is None:
        return WriteLock(None)
    real = str(path.resolve())
    with _locks_mutex:
        lock = _locks.get(real)
        if lock is None:
            lock = _locks[real] = WriteLock(Path(f"{real}{_SIDE}"))
        return lock


class Forkable(Protocol):
    """The fork hooks of a plane. Both methods run while its write lock is held."""

    _write_lock: WriteLock

    def _before_fork(self) -> None:
        """Stop reads, and close every connection."""

    def _after_fork(self, *, child: bool) -> None:
        """Allow calls again."""


_planes: weakref.WeakSet[Forkable] = weakref.WeakSet()


def register(plane: Forkable) -> None:
    """Register a plane's fork hooks. Call this under its write lock, before its first connection opens."""
    _planes.add(plane)


class _Fork:
    """Allows one fork at a time, with no SQLite connection open, because SQLite's locks are per process.

    Before a fork, new calls are blocked, running calls finish, and all connections and side files are closed.
    The parent and the child reopen them on their next call.
    """

    def __init__(self) -> None:
        self._one = Lock()
        self._held: list[WriteLock] = []
        self._forked: list[Forkable] = []

    def before(self) -> None:
        self._one.acquire()
        locks = {id(lock): lock for lock in (*_locks.values(), *(plane._write_lock for plane in _planes))}
        for lock in locks.values():
            lock.mutex.acquire()
            self._held.append(lock)
        self._forked = list(_planes)
        for plane in self._forked:
            plane._before_fork()
        for lock in self._held:
            lock.close()

    def in_parent(self) -> None:
        for plane in self._forked:
            plane._after_fork(child=False)
        for lock in self._held:
            lock.mutex.release()
        self._forked, self._held = [], []
        self._one.release()

    def in_child(self) -> None:
        global _locks_mutex
        self._one = Lock()
        _locks_mutex = Lock()  # one of the parent's threads may have held it
        notifier.forget_in_child()
        for lock in self._held:
            lock.reset()
        for plane in self._forked:
            plane._after_fork(child=True)
        self._forked, self._held = [], []


if hasattr(os, "register_at_fork"):
    _fork = _Fork()
    os.register_at_fork(before=_fork.before, after_in_parent=_fork.in_parent, after_in_child=_fork.in_child)
