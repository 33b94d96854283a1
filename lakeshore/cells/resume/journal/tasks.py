"""Show the journal the tasks of asyncio that a cell starts, as with `gather` or a `TaskGroup`."""

from __future__ import annotations

import functools
import inspect
import itertools
import sys
import traceback
from collections import Counter
from collections.abc import Callable, Iterator
from types import CodeType, CoroutineType, ModuleType
from typing import Any, Final

from lakeshore.analysis.bytecode import suspends
from lakeshore.base.integrations.imports import Patch
from lakeshore.base.patching import Patches
from lakeshore.cells.resume.features import intercept
from lakeshore.cells.resume.journal.pools import Opener
from lakeshore.cells.resume.journal.series import Call, Series

_SINGLE: Final = ("Runner.run", "BaseEventLoop.run_until_complete", "wait_for")
"""These run one coroutine, such as a ``main``. Its own tasks are the ones to keep."""
_FORWARDING: Final = ("to_thread", "wait_for")
"""The other coroutines of asyncio, such as ``sleep`` and ``acquire``, coordinate tasks and must run."""
_MANY: Final = 200
"""This many tasks of one function are recorded only if they may wait for something outside the process.

All tasks of a ``gather`` begin before the first ends, so their durations would be known too late.
"""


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
