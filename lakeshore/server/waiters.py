"""Long polling without a thread per request: a commit wakes the event loop, which wakes the waiting requests.

A request registers a waiter for a topic, and then queries the store once more. Commits by this process are
observed directly. Commits by other processes are signalled through a FIFO that the loop watches. One check
per second, for all waiters in a single thread, covers lost notifications, due times and expired leases.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager
from typing import Any, Final

from lakeshore.errors import DispatchError
from lakeshore.planes.notifier import Notifier, Subscription
from lakeshore.planes.store.jobs import Store

_SUBSCRIBE_AFTER: Final = 0.02
"""The delay before subscribing. Shorter waits usually end with a local commit, and need no subscription."""
_CHECK_SECONDS: Final = 1.0
_FULL_CHECK: Final = 5
"""Every Nth check also includes subscribed waiters, in case a notification was lost."""


class Waiter:
    """One waiting request: woken by its topic, by its client's disconnect, and when the server drains.

    With `one`, a commit wakes only one waiter of the topic at a time, since only one worker can claim a job.
    `peek` returns whether the request has something to respond with. It is called periodically in a thread.
    """

    def __init__(self, topic: str, peek: Callable[[], bool], *, one: bool) -> None:
        self.topic, self.peek, self.one = topic, peek, one
        event = self._event = asyncio.Event()
        self.wake = event.set  # in the loop's thread
        self.clear = event.clear  # before each query
        self.is_woken = event.is_set

    async def wait(self, seconds: float) -> bool:
        """Wait up to `seconds`, and return whether the waiter was woken."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._event.wait()
        return self.is_woken()


class Waiters:
    """The waiting requests of one server. Commits to the store wake them.

    `in_thread` runs a function that reads the store, as `ServerContext.read` does.
    """

    def __init__(self, engine: Store, in_thread: Callable[..., Awaitable[Any]]) -> None:
        self._in_thread = in_thread
        self._engine, self._notifier = engine, engine._notifier
        self._subscribe_after = 0.0 if self._notifier.is_light else _SUBSCRIBE_AFTER
        self._waiters: dict[str, dict[Waiter, None]] = {}
        self._subscriptions: dict[str, tuple[Subscription, int]] = {}
        self._timers: dict[str, asyncio.TimerHandle] = {}
        self._loop: asyncio.AbstractEventLoop | None = None
        self.draining = False

    @property
    def count(self) -> int:
        """The number of waiting requests. Any thread may read it."""
        return len({id(waiter) for waiters in tuple(self._waiters.values()) for waiter in tuple(waiters)})

    def start(self) -> None:
        """Start observing commits. Call this from a running event loop."""
        self._loop = asyncio.get_running_loop()
        self._notifier = self._engine._notifier
        self._engine._notifier = ObservedNotifier(self._notifier, self._on_commit)

    def close(self) -> None:
        """Stop observing commits, and end all subscriptions."""
        self._engine._notifier = self._notifier
        for topic in list(self._waiters.keys() | self._subscriptions.keys()):
            self._unsubscribe(topic)
        self._loop = None

    def wake_all(self, *, draining: bool) -> None:
        """Set `draining`. If it is true, wake all requests; none of them waits again."""
        self.draining = draining
        for waiters in list(self._waiters.values()) if draining else ():
            for waiter in list(waiters):
                waiter.wake()

    def register(
        self, topic: str, peek: Callable[[], bool], *, one: bool = False
    ) -> AbstractContextManager[Waiter]:
        """Register a waiter for the block."""
        return self._registered(Waiter(topic, peek, one=one), [topic], topic)

    def register_many(self, topics: list[str], subscribed: str | None) -> AbstractContextManager[Waiter]:
        """Register one waiter for many topics. Other processes wake it only for the topic `subscribed`."""
        return self._registered(Waiter("", lambda: False, one=False), topics, subscribed)

    @contextlib.contextmanager
    def _registered(self, waiter: Waiter, topics: list[str], subscribed: str | None) -> Iterator[Waiter]:
        one = waiter.one  # the block may change it
        for topic in topics:
            self._waiters.setdefault(topic, {})[waiter] = None
        if subscribed is not None:
            self._subscribe_soon(subscribed)
        try:
            yield waiter
        finally:
            for topic in dict.fromkeys(topics):
                del self._waiters[topic][waiter]
                if not self._waiters[topic]:
                    del self._waiters[topic]
                    self._unsubscribe(topic)
            if one and waiter.is_woken() and not self.draining:
                self.wake_next(waiter.topic)

    def wake_next(self, topic: str) -> None:
        """Wake the next waiter of a topic whose commits wake one at a time."""
        for waiter in self._waiters.get(topic, ()):
            if not waiter.is_woken():
                waiter.wake()
                return

    def wake_others(self, waiter: Waiter) -> None:
        """Wake all other waiters of a topic, because this one has passed over what it was woken for."""
        for other in self._waiters.get(waiter.topic, ()):
            if other is not waiter:
                other.wake()

    def _on_commit(self, topics: list[str]) -> None:
        """Forward a commit to the event loop. This is called in the thread that committed."""
        loop = self._loop
        if loop is not None and any(topic in self._waiters for topic in topics):
            with contextlib.suppress(RuntimeError):  # the loop is closed, so no request waits
                loop.call_soon_threadsafe(self._wake, topics)

    def _wake(self, topics: list[str]) -> None:
        for topic in topics:
            has_woken_one = False
            for waiter in self._waiters.get(topic, ()):
                if not waiter.one:
                    waiter.wake()
                elif not has_woken_one and not waiter.is_woken():
                    waiter.wake()
                    has_woken_one = True

    def _subscribe_soon(self, topic: str) -> None:
        assert self._loop is not None
        if topic not in self._subscriptions and topic not in self._timers:
            self._timers[topic] = self._loop.call_later(self._subscribe_after, self._subscribe, topic)

    def _subscribe(self, topic: str) -> None:
        """Subscribe to commits by other processes, then wake the waiters so that they query once more."""
        self._timers.pop(topic, None)
        subscription = self._notifier.subscribe(topic)
        fd = getattr(subscription, "_fd", None)  # becomes readable on a notification
        if not isinstance(fd, int) or fd < 0:
            subscription.close()  # the loop cannot watch it, so rely on the periodic check
            return
        assert self._loop is not None
        self._subscriptions[topic] = (subscription, fd)
        self._loop.add_reader(fd, self._on_notification, topic, subscription)
        self._wake([topic])

    def _on_notification(self, topic: str, subscription: Subscription) -> None:
        subscription.clear()
        self._wake([topic])

    def _unsubscribe(self, topic: str) -> None:
        timer = self._timers.pop(topic, None)
        if timer is not None:
            timer.cancel()
        subscription, fd = self._subscriptions.pop(topic, (None, -1))
        if subscription is not None:
            assert self._loop is not None
            self._loop.remove_reader(fd)
            subscription.close()

    async def check_regularly(self) -> None:
        """Wake the waiters that have something to respond with, until cancelled."""
        checks = 0
        while True:
            await asyncio.sleep(_CHECK_SECONDS)
            checks += 1
            waiters = [
                waiter
                for topic, each in self._waiters.items()
                for waiter in (list(each)[:1] if topic.startswith("q/") else each)
                if waiter.topic  # a waiter for many topics queries by itself
                if topic.startswith("q/") or checks % _FULL_CHECK == 0 or topic not in self._subscriptions
            ]
            if not waiters:
                continue
            try:
                ready = await self._in_thread(_ready, waiters)
            except DispatchError:  # the store is unavailable, and the checks must outlast the outage
                continue
            for waiter in ready:
                if waiter.one:
                    self.wake_next(waiter.topic)
                else:
                    waiter.wake()


def _ready(waiters: list[Waiter]) -> list[Waiter]:
    return [waiter for waiter in waiters if waiter.peek()]


class ObservedNotifier(Notifier):
    """A notifier that also calls `on_commit` with the topics of each commit, in the committing thread."""

    def __init__(self, inner: Notifier, on_commit: Callable[[list[str]], None]) -> None:
        self.inner, self._on_commit = inner, on_commit

    def subscribe(self, topic: str) -> Subscription:
        """Subscribe to a topic."""
        return self.inner.subscribe(topic)

    def notify(self, topics: list[str]) -> None:
        """Notify the subscribers of these topics, and this process."""
        self.inner.notify(topics)
        self._on_commit(topics)

    def close(self) -> None:
        """Release the notifier's resources."""
        self.inner.close()

    def renew(self) -> None:
        """Reinitialize the notifier in a forked child."""
        self.inner.renew()
