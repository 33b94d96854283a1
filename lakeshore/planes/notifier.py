"""Notifiers, through which a commit in one thread or process wakes the waiters in others.

A waiter subscribes to a topic, checks its condition, and then waits. A commit notifies the subscriptions to
the topics that it affects. A wait is a single system call, which Ctrl-C interrupts. A lost notification only
delays the waiter until its next periodic check.
"""

from __future__ import annotations

import contextlib
import errno
import itertools
import os
import re
import select
import stat
import time
import weakref
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TypeVar

from lakeshore.base.locks import Lock
from lakeshore.errors import WaitTimeout

_RACY_NS = 40_000_000
"""Within this many nanoseconds, a directory may get another file without getting a new timestamp."""
_RACY_WHOLE_NS = 2_100_000_000
"""The same as `_RACY_NS`, for file systems whose timestamps have a resolution of one or two seconds."""
_POLL_WITHOUT_PIPES = 0.02
_SWEEP_SECONDS = 30.0
_MOST_OPEN = 64
"""The maximum number of pipes that a notifier keeps open for writing."""
_NEW = "new-"
_SHAPE = re.compile(r"[0-9a-f]{8}\.[0-9]+\.[0-9]+")
"""The name of a subscription's pipe: the topic's digest, the process id, and a counter."""
_fifos: weakref.WeakSet[FifoSubscription] = weakref.WeakSet()


class _NotOurs(PermissionError):
    """A directory or pipe is not private to this user."""


class Subscription:
    """One waiter's registration for a topic. This base class is never notified, so its waiter polls."""

    def clear(self) -> None:
        """Discard pending notifications. Call this before checking the condition."""

    def wait(self, timeout: float) -> None:
        """Block until the condition should be checked again, for at most `timeout` seconds."""
        time.sleep(min(timeout, _POLL_WITHOUT_PIPES))

    def close(self) -> None:
        """End the subscription."""


class Notifier:
    """Wakes the waiters of one plane. This base class sends nothing, and needs no named pipes."""

    is_light: bool = False
    """Whether subscriptions need no file or connection of their own, so that every wait can afford one."""

    def subscribe(self, topic: str) -> Subscription:
        """Subscribe to `topic`."""
        return Subscription()

    def notify(self, topics: list[str]) -> None:
        """Wake the subscribers of these topics. This never raises and never blocks."""

    def close(self) -> None:
        """Close what `notify` keeps open."""

    def renew(self) -> None:
        """Reset the notifier in a forked child, which has none of the parent's other threads."""


class MemorySubscription(Subscription):
    """A subscription within this process: a lock that a notification releases and a waiter acquires."""

    def __init__(self) -> None:
        self._silent = Lock()
        self._silent.acquire()

    def clear(self) -> None:
        """Discard pending notifications."""
        self._silent.acquire(blocking=False)

    def wait(self, timeout: float) -> None:
        """Block until a notification arrives or `timeout` seconds have passed."""
        self._silent.acquire(timeout=timeout)

    def wake(self) -> None:
        """Wake the waiter."""
        with contextlib.suppress(RuntimeError):  # a notification is already pending
            self._silent.release()


class MemoryNotifier(Notifier):
    """A notifier for the subscriptions within this process, to which it holds weak references."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._by_topic: dict[str, weakref.WeakSet[MemorySubscription]] = {}

    def subscribe(self, topic: str) -> Subscription:
        """Subscribe to `topic`."""
        subscription = MemorySubscription()
        self._register(topic, subscription)
        return subscription

    def _register(self, topic: str, subscription: MemorySubscription) -> None:
        with self._lock:
            self._by_topic.setdefault(topic, weakref.WeakSet()).add(subscription)

    def notify(self, topics: list[str]) -> None:
        """Wake the subscribers of these topics."""
        for topic in topics:
            if topic in self._by_topic:
                with self._lock:
                    subscriptions = list(self._by_topic.get(topic, ()))
                    if not subscriptions:
                        self._by_topic.pop(topic, None)
                for subscription in subscriptions:
                    subscription.wake()

    def renew(self) -> None:
        """Drop the parent's subscriptions."""
        self._lock, self._by_topic = Lock(), {}


class FifoSubscription(Subscription):
    """A subscription that other processes notify through a named pipe, which `close` removes."""

    _path: str | None = None
    _fd = -1

    def __init__(self, path: str, fd: int) -> None:
        self._fd, self._path = fd, path
        self._poll = select.poll()
        self._poll.register(fd, select.POLLIN)
        _fifos.add(self)

    def clear(self) -> None:
        """Discard pending notifications."""
        with contextlib.suppress(BlockingIOError):
            os.read(self._fd, 65536)

    def wait(self, timeout: float) -> None:
        """Block until a notification arrives or `timeout` seconds have passed."""
        self._poll.poll(int(timeout * 1000 + 0.999))

    def close(self) -> None:
        """End the subscription. Calling this again does nothing."""
        if self._path is not None:
            try:  # noqa: SIM105 - suppress is a Python function, which Ctrl-C can interrupt
                os.unlink(self._path)  # noqa: PTH108 - as above
            except OSError:
                pass  # the pipe or its directory has already been removed
            self._path = None
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)

    __del__ = close

    def abandon(self) -> None:
        """In a forked child, close the inherited descriptor without removing the parent's pipe."""
        self._path = None
        self.close()


class FifoNotifier(Notifier):
    """The cross-process notifier of a file plane. It uses named pipes in a directory next to the file.

    Parameters
    ----------
    folder : Path
        The directory, which is created with mode 0700 if necessary. If it has another owner, is a symlink or
        is accessible to other users, it is not used and waiters poll instead.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._name = str(folder)
        self._count = itertools.count()
        self._lock = Lock()
        self._listed: dict[str, list[str]] = {}
        self._stamp = (-1, 0)
        self._open: dict[str, int] = {}
        self._sweep_at = 0.0
        with contextlib.suppress(_NotOurs):
            self._make_folder()

    def _make_folder(self) -> None:
        try:
            self._folder.mkdir(mode=0o700)
        except FileExistsError:
            pass
        else:
            if self._folder.lstat().st_mode & 0o700 != 0o700:  # the umask removed the owner's permissions
                self._folder.chmod(0o700)
        if not is_own_folder(self._folder):
            raise _NotOurs(errno.EPERM, "expected a directory that only you can access", self._name)

    def subscribe(self, topic: str) -> Subscription:
        """Subscribe to `topic`. Fall back to polling if no pipe can be created, such as on a full disk."""
        try:
            self._make_folder()
            self._sweep()
            return self._make_pipe(f"{digest(topic)}.{os.getpid()}.{next(self._count)}")
        except OSError:
            return Subscription()

    def _make_pipe(self, name: str) -> Subscription:
        """Create a pipe, open it, and only then rename it, so that a pipe with a final name has a reader.

        This uses `os` directly, because `Path` methods are Python functions, which Ctrl-C can interrupt.
        """
        new, final = str(self._folder / f"{_NEW}{name}"), str(self._folder / name)
        try:
            os.mkfifo(new, 0o600)
            # It is also opened for writing, so that the reader does not see EOF when a writer closes it.
            subscription = FifoSubscription(final, os.open(new, os.O_RDWR | os.O_NONBLOCK | os.O_NOFOLLOW))
            os.rename(new, final)  # noqa: PTH104 - as above
        except BaseException:
            try:  # noqa: SIM105 - as above
                os.unlink(new)  # noqa: PTH108 - as above
            except OSError:
                pass  # the pipe was not created, or has already been renamed
            raise
        return subscription

    def _sweep(self) -> None:
        """Remove the pipes of killed processes, at most every `_SWEEP_SECONDS`."""
        now = time.monotonic()
        if now < self._sweep_at:
            return
        self._sweep_at = now + _SWEEP_SECONDS
        for path in self._folder.iterdir():
            with contextlib.suppress(OSError):  # removed meanwhile
                status, is_new = path.lstat(), path.name.startswith(_NEW)
                if not (stat.S_ISFIFO(status.st_mode) and _SHAPE.fullmatch(path.name.removeprefix(_NEW))):
                    continue
                if is_new and time.time() - status.st_ctime < _SWEEP_SECONDS:
                    continue
                try:
                    os.close(open_subscription(path))
                except OSError as error:
                    if error.errno == errno.ENXIO:  # no process has it open
                        path.unlink()

    def notify(self, topics: list[str]) -> None:
        """Wake the subscribers of these topics."""
        try:
            modified = os.stat(self._name).st_mtime_ns  # noqa: PTH116 - runs on every commit; Path is 3x slower
            racy = _RACY_NS if modified % 1_000_000_000 else _RACY_WHOLE_NS
            if self._stamp[0] != modified or self._stamp[1] - modified < racy:
                self._list(modified)
        except OSError:
            return  # the directory is missing or not private, so waiters rely on their periodic checks
        if not self._listed:
            return
        for topic in topics:
            for name in self._listed.get(digest(topic), ()):
                self._write_to(name)

    def _list(self, modified: int) -> None:
        listed: dict[str, list[str]] = {}
        with self._lock:
            now = time.time_ns()
            if not is_own_folder(self._folder):
                self._close_pipes()
                self._listed, self._stamp = {}, (-1, 0)
                return
            names = [name for name in os.listdir(self._name) if _SHAPE.fullmatch(name)]  # noqa: PTH208 - as above
            for name in names:
                listed.setdefault(name.partition(".")[0], []).append(name)
            for gone in self._open.keys() - set(names):
                os.close(self._open.pop(gone))
            self._listed, self._stamp = listed, (modified, now)

    def _write_to(self, name: str) -> None:
        path = self._folder / name
        with self._lock:
            try:
                fd = self._open.get(name)
                if fd is None:
                    fd = open_subscription(path)
                    if len(self._open) >= _MOST_OPEN:
                        self._close_pipes()
                    self._open[name] = fd
                os.write(fd, b"!")
            except BlockingIOError:
                return  # the pipe is full, so its reader already has a pending notification
            except OSError as error:
                stale = self._open.pop(name, None)
                if stale is not None:
                    os.close(stale)
                if error.errno in (errno.ENXIO, errno.EPIPE):  # its process was killed
                    with contextlib.suppress(OSError):
                        path.unlink()

    def _close_pipes(self, close: Callable[[int], None] = os.close) -> None:
        while self._open:  # at exit, `__del__` may run after the globals of this module are gone
            close(self._open.popitem()[1])

    def close(self) -> None:
        """Close the pipes that are open for writing."""
        with self._lock:
            self._close_pipes()
            self._listed, self._stamp = {}, (-1, 0)

    def renew(self) -> None:
        """Close the parent's pipes, and replace a lock that one of its threads may have held."""
        self._lock = Lock()
        self._sweep_at = 0.0
        self.close()

    def __del__(self) -> None:
        self._close_pipes()


def notifier_for(folder: Path) -> Notifier:
    """Return the notifier of a plane in a file, which keeps its pipes in `folder`."""
    return FifoNotifier(folder) if hasattr(os, "mkfifo") else Notifier()


def is_own_folder(folder: Path) -> bool:
    """Return whether `folder` is a real directory (not a symlink) that only this user can access."""
    status = folder.lstat()
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid() and not status.st_mode & 0o077


def open_subscription(path: Path) -> int:
    """Open a subscription's pipe for writing.

    Raises
    ------
    OSError
        ENXIO if no process reads the pipe. EPERM or ELOOP if the path is not a pipe owned by this user.
    """
    fd = os.open(path, os.O_WRONLY | os.O_NONBLOCK | os.O_NOFOLLOW | os.O_NOCTTY)
    status = os.fstat(fd)
    if not stat.S_ISFIFO(status.st_mode) or status.st_uid != os.geteuid():
        os.close(fd)
        raise _NotOurs(errno.EPERM, "expected a named pipe that you own", str(path))
    return fd


def forget_in_child() -> None:
    """In a forked child, close the subscriptions inherited from the parent."""
    for subscription in list(_fifos):
        subscription.abandon()


def digest(topic: str) -> str:
    """Return a short hash of a topic. Different topics may have the same hash."""
    return f"{zlib.crc32(topic.encode('utf-8', 'surrogatepass')):08x}"


# The wait loops of a plane: for a job to claim, for a job to finish, and for frames.
#
# Each loop checks, subscribes, checks again, and then sleeps until a notification, a known due time or the
# next periodic check. The second check finds anything that was committed before the subscription existed.

SAFETY = 1.0
"""The maximum number of seconds between two checks, in case a notification is lost."""

T = TypeVar("T")


def deadline_of(timeout: float | None) -> float:
    """Return the monotonic time at which a wait times out, or infinity if `timeout` is None."""
    return float("inf") if timeout is None else time.monotonic() + timeout


def until(
    check: Callable[[], T | None],
    subscribe: Callable[[], Subscription],
    deadline: float,
    *,
    poll: float | None = None,
    due: Callable[[], float] | None = None,
) -> T | None:
    """Call `check` until it returns a result, and return that result. Return None at the deadline.

    Parameters
    ----------
    check : callable
        Returns the result, or None if there is none yet.
    subscribe : callable
        Subscribes to the topic. It is called only if the first check returns None.
    deadline : float
        A `time.monotonic` value.
    poll : float, optional
        The maximum number of seconds between two checks.
    due : callable, optional
        Returns the seconds until something becomes due, such as a delayed job or an expiring lease.
    """
    pause, subscription = min(poll or SAFETY, SAFETY), None
    try:
        while True:
            if subscription is not None:
                subscription.clear()
            result = check()
            if result is not None:
                return result
            left = deadline - time.monotonic()
            if left <= 0:
                return None
            if subscription is None:
                subscription = subscribe()
            else:
                subscription.wait(min(left, pause, max(0.0, due()) if due else pause))
    finally:
        if subscription is not None:
            subscription.close()


def follow(
    read: Callable[[int], tuple[list[tuple[int, bytes]], bool]],
    subscribe: Callable[[], Subscription],
    *,
    since: int,
    timeout: float | None,
    poll: float | None,
    journal: str,
) -> Iterator[tuple[int, bytes]]:
    """Yield the frames of a journal until it is finished.

    Parameters
    ----------
    read : callable
        Given a cursor, returns the next frames and whether the journal is finished after them.
    subscribe : callable
        Subscribes to the journal. It is called the first time that a read returns no frame.
    since, timeout, poll
        See `Plane.journal_read`.
    journal : str
        The journal's id, which is used in the error message.

    Raises
    ------
    WaitTimeout
        If no frame arrives for `timeout` seconds.
    """
    cursor, deadline = since, deadline_of(timeout)
    pause, subscription = min(poll or SAFETY, SAFETY), None
    try:
        while True:
            if subscription is not None:
                subscription.clear()
            frames, finished = read(cursor)
            for seq, body in frames:
                cursor = seq
                yield seq, body
            if finished:
                return
            if frames:
                deadline = deadline_of(timeout)
                continue
            left = deadline - time.monotonic()
            if left <= 0:
                raise WaitTimeout(
                    f"journal_read: no frame (entry) was added to journal {journal!r} within {timeout:g} s. "
                    f"Continue reading with since={cursor}, and pass timeout=None to wait without a limit."
                )
            if subscription is None:
                subscription = subscribe()
            else:
                subscription.wait(min(left, pause))
    finally:
        if subscription is not None:
            subscription.close()
