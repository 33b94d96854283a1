"""Show the journal the calls that a cell gives to the pools of `concurrent.futures` and `multiprocessing`."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Iterable, Iterator
from types import FunctionType, MethodType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.base.integrations import libraries
from lakeshore.base.integrations.imports import Patch
from lakeshore.base.patching import Patches
from lakeshore.cells.resume.features import intercept
from lakeshore.cells.resume.journal import elsewhere
from lakeshore.cells.resume.journal.inputs import Arguments
from lakeshore.cells.resume.journal.series import Call, Series
from lakeshore.cells.resume.process.user_code import is_users, layers_of

Opener = Callable[[str, object], Series | None]
"""Opens a concurrent series, given its name and what its calls share."""
_Preparer = Callable[[Call, Callable[..., Any]], Callable[..., Any]]
_MODULES: Final = ("concurrent.futures.thread", "concurrent.futures.process", "multiprocessing.pool")


class _Opened(NamedTuple):
    """A series, and the function of its first call."""

    series: Series
    function: Any


class Pools:
    """The series of one cell's pools: one for each pool and function.

    Parameters
    ----------
    is_wanted : callable
        Returns whether the running call of a pool's method is the cell's own.
    """

    def __init__(self, open_series: Opener, is_wanted: Callable[[], bool]) -> None:
        self._open_series = open_series
        self._is_wanted = is_wanted
        self._opened: weakref.WeakKeyDictionary[Any, dict[int, _Opened]] = weakref.WeakKeyDictionary()

    def sites(self) -> dict[str, Patch]:
        """Return the patches by module."""
        return {
            "concurrent.futures.thread": self._patch_threads,
            "concurrent.futures.process": self._patch_processes,
            "multiprocessing.pool": self._patch_multiprocessing,
        }

    def _patch_threads(self, patches: Patches, module: ModuleType) -> None:
        intercept(patches, module.ThreadPoolExecutor, "submit", self._submit)

    def _patch_processes(self, patches: Patches, module: ModuleType) -> None:
        intercept(patches, module.ProcessPoolExecutor, "submit", self._submit)

    def _patch_multiprocessing(self, patches: Patches, module: ModuleType) -> None:
        intercept(patches, module.Pool, "apply_async", self._apply_async)
        intercept(patches, module.Pool, "_guarded_task_generation", self._generate)  # for all kinds of `map`

    def _submit(
        self, original: Callable[..., Any], pool: Any, function: Any, /, *args: Any, **kwargs: Any
    ) -> Any:
        __tracebackhide__ = True
        opened = self._series_for(pool, function)
        if opened is None:
            return original(pool, function, *args, **kwargs)
        call = _announce(opened, function, Arguments.of(*args, **kwargs))
        future = original(pool, _preparer(pool)(call, function), *args, **kwargs)
        if not _has_threads(pool):
            future.add_done_callback(lambda _: call.abandon())
        return future

    def _apply_async(
        self,
        original: Callable[..., Any],
        pool: Any,
        /,
        func: Any,
        args: Any = (),
        kwds: Any = None,
        *others: Any,
        **options: Any,
    ) -> Any:
        __tracebackhide__ = True
        opened = self._series_for(pool, func)
        if opened is not None:
            func = _preparer(pool)(_announce(opened, func, (args, kwds)), func)
        return original(pool, func, args, kwds or {}, *others, **options)

    def _generate(
        self, original: Callable[..., Any], pool: Any, job: int, function: Any, *others: Any, **options: Any
    ) -> Any:
        tasks = original(pool, job, function, *others, **options)
        opened = self._series_for(pool, function)
        return tasks if opened is None else _with_calls(_preparer(pool), opened, tasks)

    def _series_for(self, pool: Any, function: Any) -> _Opened | None:
        if not self._is_wanted() or not _can_keep(pool):
            return None
        by_code = self._opened.setdefault(pool, {})
        key = _code_id(function)
        if key not in by_code or not by_code[key].series.is_open:
            # What an initializer has set in another process is not among the cell's variables.
            setup = None if _has_threads(pool) or not is_users(pool._initializer) else pool._initargs
            series = self._open_series(f"`{type(pool).__name__}`", (function, setup))
            if series is None:
                return None
            by_code[key] = _Opened(series, function)
        return by_code[key]


def _has_threads(pool: Any) -> bool:
    return hasattr(pool, "_threads") or libraries.is_instance(pool, "multiprocessing.pool", "ThreadPool")


def _can_keep(pool: Any) -> bool:
    """Return False for a single process, whose calls may build on each other, and for a subclass."""
    if type(pool).__module__ not in _MODULES:
        return False
    return _has_threads(pool) or (getattr(pool, "_max_workers", None) or pool._processes) > 1


def _code_id(function: Any) -> int:
    """Return what is the same for the lambdas or partials that a loop makes."""
    *_, innermost = layers_of(function)
    return id(innermost.__code__ if type(innermost) is FunctionType else type(innermost))


def _announce(opened: _Opened, function: Any, arguments: object) -> Call:
    is_shared = function is opened.function or (type(function) is MethodType and function == opened.function)
    return opened.series.call((None if is_shared else function, arguments))


def _in_thread(call: Call, function: Callable[..., Any]) -> Callable[..., Any]:
    return functools.partial(call.run, function)


def _preparer(pool: Any) -> _Preparer:
    return _in_thread if _has_threads(pool) else elsewhere.prepared


def _with_calls(prepare: _Preparer, opened: _Opened, tasks: Iterable[Any]) -> Iterator[Any]:
    for job, index, function, args, kwargs in tasks:
        yield job, index, prepare(_announce(opened, function, args), function), args, kwargs
