"""Connect the call journal to a running cell, so that a resumed cell can skip its finished calls."""

from __future__ import annotations

import contextlib
import functools
import inspect
import itertools
import os
import sys
import threading
import time
import traceback
import weakref
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from types import CodeType, CoroutineType, ModuleType
from typing import Any, Final

from lakeshore.analysis.bytecode import suspends
from lakeshore.base.integrations.facts import Trait
from lakeshore.base.integrations.features import Feature
from lakeshore.base.integrations.imports import Patch, patched
from lakeshore.base.patching import Patches, tolerating
from lakeshore.cells.resume.aspects import Aspect, Session
from lakeshore.cells.resume.features import intercept
from lakeshore.cells.resume.files import paths
from lakeshore.cells.resume.journal import elsewhere
from lakeshore.cells.resume.journal.entries import CallLedger, SeriesId
from lakeshore.cells.resume.journal.pools import Opener, Pools
from lakeshore.cells.resume.journal.series import Call, Series, is_inside
from lakeshore.cells.resume.process.activity import is_users_call
from lakeshore.tracking import accesses
from lakeshore.worker.os_process import process_token

SITES: Final = Feature[Patch]("resume")
"""The patches of the functions that make many calls. They last for one cell, and use `open_series`."""
_EVENTS: Final = ("socket.connect", "os.remove")
_COLLECTING_SECONDS: Final = 2.0
_RECENT_SECONDS: Final = 600.0
_watching: list[Journal] = []
_SINGLE: Final = ("Runner.run", "BaseEventLoop.run_until_complete", "wait_for")
"""These run one coroutine, such as a ``main``. Its own tasks are the ones to keep."""
_FORWARDING: Final = ("to_thread", "wait_for")
"""The other coroutines of asyncio, such as ``sleep`` and ``acquire``, coordinate tasks and must run."""
_MANY: Final = 200
"""This many tasks of one function are recorded only if they may wait for something outside the process.

All tasks of a ``gather`` begin before the first ends, so their durations would be known too late.
"""


def current_session() -> Session | None:
    """Return the attempt whose cell is running in this thread, or None."""
    if not _watching or _watching[-1].thread != threading.get_ident() or accesses.is_unobserved():
        return None
    session = _watching[-1].session
    if session.sink.process != process_token() or session.sink.has_own_checkpoints:
        return None
    return session


def current_ledger() -> CallLedger:
    """Return the ledger of the running cell."""
    return _watching[-1]._ledger


def saved_counts() -> Counter[str]:
    """Return the counters of the running cell, which snapshots save. Each name of a series has one."""
    return _watching[-1].counts


def is_cells_call() -> bool:
    """Return whether the user's code has called the patched function that asks, outside of any series.

    What a library gives to a pool for its own purposes often has effects that nothing observes.
    """
    if is_inside.get() or current_session() is None:
        return False
    return is_users_call(sys._getframe(2), through=Trait.FORWARDS_CALLS)


def open_series(name: str, shared: object, *, is_concurrent: bool = False) -> Series | None:
    """Begin a series of calls. Return None outside a cell's own thread, and within another series.

    Parameters
    ----------
    name : str
        What messages call the library's function.
    shared : object
        The user's function, or a tuple of it and the other inputs that all calls have.
    """
    if is_inside.get() or current_session() is None:
        return None
    with tolerating("record a call"):
        return _watching[-1].open(name, shared, is_concurrent=is_concurrent)
    return None


class Journal(Aspect):
    """The finished calls after the latest snapshot. Its fact is the number of earlier series, by name."""

    def __init__(self, session: Session) -> None:
        super().__init__(session)
        self.thread = threading.get_ident()
        self._ledger = CallLedger(session)
        self._lost_period = range(0)  # in nanoseconds
        self.counts: Counter[str] = Counter()
        self._series: weakref.WeakValueDictionary[SeriesId, Series] = weakref.WeakValueDictionary()

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Patch the functions that make many calls."""
        open_concurrent = functools.partial(open_series, is_concurrent=True)
        pools = Pools(open_concurrent, is_cells_call)
        tasks = Tasks(open_concurrent, is_cells_call)
        _watching.append(self)
        try:
            with (
                patched(SITES, pools.sites(), tasks.sites()),
                accesses.watching_events(self._on_event, _EVENTS),
            ):
                yield
        finally:
            _watching.remove(self)
            self._close_series()

    def _on_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        if threading.get_ident() != self.thread or is_inside.get():
            return
        if event == "socket.connect":
            self._ledger.has_reconnected |= type(arguments[1]) is tuple
        elif self._lost_period:
            path = paths.entry_of(*arguments)  # it may be in a place that was not searched
            if os.lstat(path).st_mtime_ns in self._lost_period and accesses.is_users_file(path):
                self._ledger.depend_on([path])
                self._lost_period = range(0)

    def depend_on(self, files: Collection[str], since: float) -> None:
        """Learn which files have changed unobserved since a Unix time. Calls may have written them."""
        self._lost_period = range(int(since * 1e9), time.time_ns() - paths.CLOCK_NS)
        self._ledger.depend_on(files)

    def open(self, name: str, shared: object, *, is_concurrent: bool) -> Series:
        """Begin the next series of this name."""
        id = SeriesId(name, self.counts[name])
        self.counts[name] += 1
        series = self._series[id] = Series(self._ledger, id, shared, is_concurrent=is_concurrent)
        return series

    def _live_series(self) -> list[Series]:
        return [series for reference in self._series.valuerefs() if (series := reference()) is not None]

    def _close_series(self) -> None:
        for series in self._live_series():
            series.is_open = False
        elsewhere.abandon_running()
        self._ledger.close_series()

    def tick(self) -> None:
        """Let the series notice calls that have become slow."""
        for series in self._live_series():
            series.wake()

    def is_busy(self) -> bool:
        """Return whether calls that it tries to keep are running, or the cell is still collecting them."""
        observer = self._ledger.observer
        return bool(observer.busy) or time.monotonic() < observer.rested_at + _COLLECTING_SECONDS

    def is_keeping(self) -> bool:
        """Return whether the cell's present work goes into the journal, so that it needs no snapshot."""
        kept_at = self._ledger.kept_at
        is_recent = kept_at is not None and time.monotonic() < kept_at + _RECENT_SECONDS
        return is_recent and self.is_busy()

    def facts(self) -> dict[str, int]:
        """Return the numbers of the series so far."""
        self._ledger.load()
        return dict(self.counts)

    def stored(self) -> None:
        """Drop the calls whose results the snapshot has."""
        self._close_series()
        with self._ledger.working():
            self._ledger.follow_snapshot(self.counts)

    def prepare(self, facts: dict[str, int]) -> None:
        """Continue to count the series."""
        self.counts = Counter(facts)


class Tasks:
    """The series of one cell's tasks: one for each coroutine function. Its parameters are as in `Pools`."""

    def __init__(self, open_series: Opener, is_wanted: Callable[[], bool]) -> None:
        self._open_series = open_series
        self._is_wanted = is_wanted
        self._series: dict[CodeType, Series | None] = {}
        self._counts: Counter[CodeType] = Counter()
        self._unrecorded: set[CodeType] = set()

    def sites(self) -> dict[str, Patch]:
        """Return the patches by module."""
        return {"asyncio.base_events": self._patch}

    def _patch(self, patches: Patches, module: ModuleType) -> None:
        intercept(patches, module.BaseEventLoop, "create_task", self._create)

    def _create(self, original: Callable[..., Any], loop: Any, /, coro: Any, **options: Any) -> Any:
        __tracebackhide__ = True
        is_unrecorded = type(coro) is not CoroutineType or coro.cr_code in self._unrecorded
        if is_unrecorded or not _is_new(coro) or not self._is_wanted() or _is_single():
            return original(loop, coro, **options)
        nested = list(_nested_in(coro))
        series = None if any(map(_coordinates, nested)) else self._series_for(coro.cr_code)
        self._counts[coro.cr_code] += 1
        if self._counts[coro.cr_code] == _MANY and (series is None or series.close_if_local(coro)):
            self._unrecorded.add(coro.cr_code)
        if series is None:
            return original(loop, coro, **options)
        call = series.call(coro)
        wrapper: Any = call.run_async(coro)
        wrapper.__name__, wrapper.__qualname__ = coro.__name__, coro.__qualname__
        task = original(loop, wrapper, **options)
        task.add_done_callback(functools.partial(_close_unused, call, nested))
        return task

    def _series_for(self, code: CodeType) -> Series | None:
        series = self._series.get(code)
        if series is None or not series.is_open:
            series = self._series[code] = self._open_series("`asyncio`", ())
        return series


def _is_new(value: Any) -> bool:
    return type(value) is CoroutineType and inspect.getcoroutinestate(value) == inspect.CORO_CREATED


def _is_single() -> bool:
    for frame, _ in itertools.islice(traceback.walk_stack(sys._getframe(3)), 3):
        if frame.f_code.co_qualname in _SINGLE:
            return True
        if suspends(frame.f_code):  # since Python 3.12, `wait_for` awaits a coroutine directly
            return False
    return False


def _nested_in(coroutine: Any) -> Iterator[Any]:
    """Yield a coroutine, and those among its arguments, as in ``limited(ask(row))``."""
    yield coroutine
    for argument in filter(_is_new, inspect.getcoroutinelocals(coroutine).values()):
        yield from _nested_in(argument)


def _coordinates(coroutine: Any) -> bool:
    is_of_asyncio = coroutine.cr_frame.f_globals.get("__package__") == "asyncio"
    return is_of_asyncio and coroutine.__name__ not in _FORWARDING


def _close_unused(call: Call, nested: list[Any], task: object) -> None:
    """Prevent the warning "never awaited" for a task that was answered, or cancelled before its start."""
    for coroutine in nested if call.is_answered else nested[:1]:
        coroutine.close()
