"""Notifications through LISTEN/NOTIFY, with one connection per process for any number of waiters.

A commit wakes the waiters in this process immediately. A background thread notifies other processes in
batches and outside the transaction, because a NOTIFY inside it would make all commits queue for one lock.
Every listening session pays for every notification, so a process listens only while it has waiters.

Payloads are digests of topics, so they do not reveal names. If notifications cannot arrive (behind a
connection pooler, or while the server is unavailable), waiters poll instead.
"""

from __future__ import annotations

import contextlib
import logging
import os
import select
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable
from typing import Any

import psycopg

from lakeshore.base.locks import Lock
from lakeshore.base.retry import JITTER
from lakeshore.planes.notifier import MemoryNotifier, MemorySubscription, Subscription, digest
from lakeshore.planes.postgres import statements

_READY_SECONDS = 2.0
_POLL = (0.05, 0.15)
"""The range of seconds between two polls if notifications cannot arrive."""
_OFTEN = 30
"""The maximum number of waiters that poll at the rate of `_POLL`. With more, each polls less often."""
_RETRY_SECONDS = 1.0
_BATCH_SECONDS = (0.001, 0.016)
"""The minimum and maximum batching window in seconds.

A notification costs the server and the listeners about as much as a job does. The window doubles while each
batch covers several commits. A process without waiters always uses the maximum, and its first new waiter
causes the batch to be sent immediately.
"""
_LISTEN_ON = 0.5
"""The seconds for which this process keeps listening after its last waiter, as another may follow soon."""
_LONG = 0.5
"""Waits longer than this many seconds are shortened by up to 20% at random, to spread out the polls."""
_PAYLOAD_TOPICS = 800
"""The maximum number of topics per notification: each takes 9 characters, and a payload has 8000 bytes."""
_MOST_UNSENT = 10_000
"""The maximum number of unsent topics to keep. The waiters for older topics have polled in the meantime."""
_log = logging.getLogger(__name__)


class PostgresSubscription(MemorySubscription):
    """A subscription that this process wakes, both for its own commits and for those of other processes."""

    def __init__(self, notifier: PostgresNotifier) -> None:
        super().__init__()
        self._notifier = notifier
        self._pipe: tuple[int, int] | None = None
        self._pipe_lock = Lock()  # other threads call `wake`, and must not write to a closed descriptor

    @property
    def _fd(self) -> int:
        """A file descriptor for event loops that becomes readable on a notification. Created on first use."""
        with self._pipe_lock:
            if self._pipe is None:
                self._pipe = os.pipe()
                for end in self._pipe:
                    os.set_blocking(end, False)
            return self._pipe[0]

    def clear(self) -> None:
        """Discard pending notifications."""
        super().clear()
        with self._pipe_lock, contextlib.suppress(BlockingIOError):
            if self._pipe is not None:
                os.read(self._pipe[0], 65536)

    def wait(self, timeout: float) -> None:
        """Block until a notification or `timeout` seconds. Return sooner if notifications may not arrive."""
        if not self._notifier.is_listening:
            timeout = min(timeout, self._notifier.pause())
        elif timeout > _LONG:
            timeout *= JITTER.uniform(0.8, 1.0)
        super().wait(timeout)

    def wake(self) -> None:
        """Wake the waiter."""
        super().wake()
        with self._pipe_lock, contextlib.suppress(BlockingIOError):
            if self._pipe is not None:
                os.write(self._pipe[1], b"!")

    def close(self) -> None:
        """End the subscription."""
        self._notifier.unsubscribe(self)
        with self._pipe_lock:
            self._close_pipe()

    def _close_pipe(self) -> None:
        pipe, self._pipe = self._pipe, None
        for end in pipe or ():
            os.close(end)

    __del__ = _close_pipe  # without the lock, which may be held forever in a forked child


class PostgresNotifier(MemoryNotifier):
    """The subscriptions of this process to one database, indexed by the digests of their topics.

    Parameters
    ----------
    connect : callable
        Opens a connection in autocommit mode.
    own_sessions : callable
        Returns whether this process has exclusive use of its sessions. Behind a connection pooler, other
        clients may reuse a session and receive its notifications, so this process does not listen.

    Attributes
    ----------
    is_listening : bool
        Whether notifications from other processes are known to arrive.
    """

    is_light = True
    is_listening = False

    def __init__(
        self, connect: Callable[[], psycopg.Connection[Any]], own_sessions: Callable[[], bool]
    ) -> None:
        super().__init__()
        self._connect, self._own_sessions = connect, own_sessions
        self._subscriptions: weakref.WeakSet[PostgresSubscription] = weakref.WeakSet()
        self._sql = statements.load(writing=False)
        self._unsent: deque[str] = deque(maxlen=_MOST_UNSENT)
        self._commits, self._is_collecting, self._send_now = 0, False, False
        self._can_listen, self._waited_at = False, 0.0
        self._thread: threading.Thread | None = None
        self._closed = False
        self._ready = threading.Event()
        self._wake: tuple[int, int] | None = None

    def subscribe(self, topic: str) -> Subscription:
        """Subscribe to `topic`. Return once it is known whether notifications from other processes arrive."""
        subscription = PostgresSubscription(self)
        self._register(digest(topic), subscription)
        with self._lock:
            self._send_now = self._send_now or not self._subscriptions
            self._subscriptions.add(subscription)
            self._waited_at = time.monotonic()
        self._start()
        if self._send_now or not self._ready.is_set():
            self._wake_thread()
        if not self._ready.is_set():
            self._ready.wait(_READY_SECONDS)
        return subscription

    def unsubscribe(self, subscription: PostgresSubscription) -> None:
        """Remove a subscription."""
        self._waited_at = time.monotonic()
        self._subscriptions.discard(subscription)

    def pause(self) -> float:
        """Return the seconds that a waiter sleeps between two polls. It grows with the number of waiters."""
        return max(1.0, len(self._subscriptions) / _OFTEN) * JITTER.uniform(*_POLL)

    def notify(self, topics: list[str]) -> None:
        """Wake the subscribers of these topics: immediately in this process, and shortly in others."""
        digests = [digest(topic) for topic in topics]
        super().notify(digests)
        self._unsent.extend(digests)
        self._commits += 1
        self._start()
        if not self._is_collecting:  # while it collects a batch, the thread wakes on its own timer
            self._wake_thread()

    def close(self, within: float = 5.0) -> None:
        """Send the remaining notifications and stop the thread, waiting up to `within` seconds for it."""
        with self._lock:
            self._closed = True
            thread, self._thread = self._thread, None
        self._wake_thread()
        if thread is not None and thread is not threading.current_thread():
            thread.join(within)

    def _start(self) -> None:
        if not hasattr(select, "poll"):  # Windows: there is no listener thread, so waiters poll
            self._ready.set()
            return
        if self._thread is not None or self._closed:
            return
        with self._lock:
            if self._thread is None and not self._closed:
                if self._wake is None:
                    self._wake = os.pipe()
                    for end in self._wake:
                        os.set_blocking(end, False)
                self._thread = threading.Thread(target=self._run, name="lakeshore-notifier", daemon=True)
                self._thread.start()

    def _wake_thread(self) -> None:
        with self._lock, contextlib.suppress(OSError):  # the lock keeps the thread from closing the pipe
            if self._wake is not None:
                os.write(self._wake[1], b"!")

    def _run(self) -> None:
        """Receive and send notifications until the notifier is closed, reconnecting after errors."""
        assert self._wake is not None
        while not self._closed:
            try:
                with self._connect() as raw:
                    self._serve(raw, self._wake[0])
            except psycopg.Error as error:
                _log.debug("the connection for notifications failed: %s", type(error).__name__)
            finally:
                self.is_listening = self._can_listen = self._is_collecting = False
                self._ready.set()  # subscribers must not wait for a connection that has failed
            if not self._closed:
                self._wake_all()
                select.select([], [], [], JITTER.uniform(0.5, 1) * _RETRY_SECONDS)
        with self._lock:
            wake, self._wake = self._wake, None
        for end in wake:
            os.close(end)

    def _serve(self, raw: psycopg.Connection[Any], wake: int) -> None:
        test = os.urandom(4).hex() + "!"
        own = raw.info.backend_pid

        def receive(pid: int, payload: str) -> None:
            if payload == test:
                self.is_listening = self._can_listen = True
                self._ready.set()
            elif pid != own:
                MemoryNotifier.notify(self, payload.split())

        poll = select.poll()
        for fd in (raw.fileno(), wake):
            poll.register(fd, select.POLLIN)
        raw.add_notify_handler(lambda notification: receive(notification.pid, notification.payload))
        if self._own_sessions():
            raw.execute(self._sql["listen"])
            self._send(raw, [test])
        else:
            self._ready.set()
        self._wake_all()
        began = time.monotonic()
        pause, commits, collect_until = _BATCH_SECONDS[0], 0, 0.0
        while not self._closed:
            if self._can_listen:
                self._listen(raw)
            elif time.monotonic() - began > _READY_SECONDS:
                self._ready.set()
            left = collect_until - time.monotonic()
            if left <= 0 or self._send_now:
                left, self._is_collecting, self._send_now = 0.0, False, False
                if self._send_batch(raw):
                    is_several = self._commits - commits > 1
                    pause = min(2 * pause, _BATCH_SECONDS[1]) if is_several else _BATCH_SECONDS[0]
                    commits = self._commits
                    left = pause if self._subscriptions else _BATCH_SECONDS[1]
                    collect_until, self._is_collecting = time.monotonic() + left, True
            idle = _LISTEN_ON if self.is_listening and not self._subscriptions else 1.0
            readable = {fd for fd, _ in poll.poll((left if left > 0 else idle) * 1000)}
            if wake in readable:
                with contextlib.suppress(BlockingIOError):
                    os.read(wake, 65536)
            if raw.fileno() in readable:
                raw.pgconn.consume_input()
                while (notification := raw.pgconn.notifies()) is not None:
                    receive(notification.be_pid, notification.extra.decode("ascii", "replace"))
        while self._send_batch(raw):
            pass

    def _listen(self, raw: psycopg.Connection[Any]) -> None:
        """Listen while this process has waiters, and for `_LISTEN_ON` seconds after the last one."""
        with self._lock:
            wanted = bool(self._subscriptions) or time.monotonic() - self._waited_at < _LISTEN_ON
            if wanted == self.is_listening:
                return
            if not wanted:
                self.is_listening = False
                self._ready.clear()  # the next subscriber waits until this thread listens again
        raw.execute(self._sql["listen" if wanted else "unlisten"])
        if wanted:
            self.is_listening = True
            self._ready.set()

    def _send_batch(self, raw: psycopg.Connection[Any]) -> bool:
        """Send the pending topics to other processes without duplicates. Return False if there were none."""
        topics: dict[str, None] = {}
        while self._unsent and len(topics) < _PAYLOAD_TOPICS:
            topics[self._unsent.popleft()] = None
        if topics:
            self._send(raw, list(topics))
            if self._unsent:
                self._wake_thread()
        return bool(topics)

    def _send(self, raw: psycopg.Connection[Any], digests: list[str]) -> None:
        raw.execute(self._sql["notify"], {"payload": " ".join(digests)})

    def _wake_all(self) -> None:
        """Wake every waiter, because notifications may have been lost."""
        with self._lock:
            digests = list(self._by_topic)
        super().notify(digests)
