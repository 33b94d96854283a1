"""Runs several calls in one job, each with its own checkpoint."""

from __future__ import annotations

import copy
import inspect
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Generator, Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, Final

from lakeshore.analysis.primitives import ATOMS
from lakeshore.base import panics
from lakeshore.cells.arrays import writes_to_file
from lakeshore.context import current, redirected_checkpoints
from lakeshore.functions.body import run_body
from lakeshore.functions.layouts import LAYOUTS, Layout
from lakeshore.functions.pickler import dumps, loads

Call = tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]

_BATCH: Final = "lakeshore.batch"


class Batch:
    """Runs the calls of the current job.

    The job's checkpoint contains the checkpoint of the call that saved it and the results of all earlier
    calls, so the next attempt resumes at that call.

    Attributes
    ----------
    results : list
        The results of the calls that have returned, in order.
    """

    def __init__(self) -> None:
        self._job = current()
        self.results: list[Any] = []
        self._items: list[Any] = []  # what the current call has yielded
        self._saved_by: int | None = None
        self._has_saved = False
        saved = self._job.resume()
        # Ignore checkpoints of earlier releases, which do not record the call that saved them.
        if type(saved) is dict and _BATCH in saved:
            self.results = list(saved[_BATCH][0])
            self._saved_by = len(self.results)

    def run(self, calls: Iterable[tuple[Callable[..., Any], Sequence[Any], dict[str, Any]]]) -> list[Any]:
        """Run the calls that have not returned yet, and return the results of all calls."""
        with redirected_checkpoints(self._save, self._resume):
            for fn, args, kwargs in islice(calls, len(self.results), None):
                self._items, self._has_saved = [], False
                result = fn(*args, **kwargs)
                self.results.append(result if type(result) in ATOMS else self._finish(result))
        return self.results

    def _finish(self, result: Any) -> Any:
        """Run a generator or coroutine to completion. If a generator returns None, return its items."""
        if isinstance(result, Generator):
            while True:
                try:
                    self._add(next(result))
                except StopIteration as stop:
                    return self._items if stop.value is None else stop.value
        if isinstance(result, AsyncGenerator) or inspect.isawaitable(result):
            value = run_body(lambda: result, (), {}, emit=self._add, check=lambda *_: None)
            return self._items if isinstance(result, AsyncGenerator) else value
        return result

    def _add(self, item: Any) -> None:
        self._items.append(item)

    def _save(self, value: object) -> None:
        self._saved_by, self._has_saved = len(self.results), True
        self._job.checkpoint({_BATCH: [self.results, self._items, value]})

    def _resume(self, default: Any) -> Any:
        saved = self._job.resume() if self._saved_by == len(self.results) else None
        if type(saved) is not dict or _BATCH not in saved or len(saved[_BATCH][0]) != len(self.results):
            return default
        _, items, value = saved[_BATCH]
        if not (self._has_saved or self._items):
            self._items = list(items)
        return value


def on_copies(fn: Callable[..., Any], /, *args: Any) -> Any:
    """Call a copy of `fn` with copies of the arguments, as if the call were a separate job."""
    try:
        fn, args = copy.deepcopy((fn, args))
    except panics.or_errors():  # these objects can be pickled, but `deepcopy` may still fail
        fn, args = loads(dumps((fn, args)))
    return fn(*args)


def with_own_arrays(calls: Sequence[Call]) -> Iterator[Call]:
    """Yield the calls, with a copy of each array or table that a later call has as an argument too.

    joblib sizes its batches by the clock, so a change in place must not reach the next task. Its own backend
    makes large arrays read-only instead.
    """
    found = [
        {id(each): each for each in (*args, *kwargs.values()) if hasattr(type(each), "shape")}
        for _, args, kwargs in calls
    ]
    n_users = Counter(key for arrays in found for key in arrays)
    for (fn, args, kwargs), own in zip(calls, found, strict=True):
        n_users.subtract(own.keys())
        copies = {
            key: (LAYOUTS.for_class(type(each)) or Layout()).copy(each)
            for key, each in own.items()
            if n_users[key] and not writes_to_file(each)
        }
        values = tuple(copies.get(id(each), each) for each in args)
        yield fn, values, {name: copies.get(id(each), each) for name, each in kwargs.items()}
