"""Record the finished calls of `Dataset.map` and `Dataset.filter`, so that a resumed cell skips them.

The function is wrapped in ``_map_single``, after Datasets has computed the fingerprint that names its cache.
"""

from __future__ import annotations

import copy
import functools
import inspect
import sys
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.base.integrations import libraries
from lakeshore.base.patching import Patches
from lakeshore.cells.resume.features import intercept
from lakeshore.cells.resume.journal import forks
from lakeshore.cells.resume.journal.aspect import current_session, open_series, saved_counts
from lakeshore.cells.resume.journal.effects import running
from lakeshore.cells.resume.journal.series import Series, is_inside

_SHARE: Final = "lakeshore_share"
_FILTER: Final = "`Dataset.filter`"


class _Columns(NamedTuple):
    """The state of a lazy row or batch. Its own pickle would contain the whole table."""

    values: dict[str, Any]
    unread: set[str]

    def put_into(self, row: Any) -> Any:
        """Give a lazy row this state, and return it."""
        row.data, row.keys_to_format = self
        return row


class _Outcome(NamedTuple):
    """What a function has returned, and what it has made of its lazy row. Datasets merges the two."""

    result: Any
    row: _Columns | None

    @classmethod
    def of(cls, result: Any, row: Any) -> _Outcome:
        """Return the outcome of a call that has just ended."""
        if not _is_lazy(row):
            return cls(result, None)
        if type(result) is type(row) and result.pa_table is row.pa_table:
            result = _Columns(result.data, result.keys_to_format)
        return cls(result, _Columns(row.data, row.keys_to_format))

    def apply(self, row: Any) -> Any:
        """Change the row as the call has, and return the result."""
        if self.row is not None:
            self.row.put_into(row)
        return self.result.put_into(copy.copy(row)) if type(self.result) is _Columns else self.result


def patch(patches: Patches, module: ModuleType) -> None:
    """Replace `map`, and the functions through which it maps its shards."""
    intercept(patches, module.Dataset, "map", _map)
    intercept(patches, module.Dataset, "_map_single", functools.partial(_map_shard, open_series))
    intercept(patches, module, "iflatmap_unordered", _distribute)
    intercept(patches, sys.modules["datasets.utils.py_utils"], "_write_generator_to_queue", _map_share)


def _map(original: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
    """Count a series for each shard, even a cached one, so that later ones keep their numbers."""
    __tracebackhide__ = True
    if is_inside.get() or current_session() is None:
        return original(*args, **options)
    name = _name_of(options.get("function"))
    counts = saved_counts()
    before = counts[name]
    mapped = original(*args, **options)
    counts[name] = max(counts[name], before + int(options.get("num_proc") or 1))
    return mapped


def _name_of(function: Any) -> str:
    """Return the user's method. `filter` maps a function that calls the user's for each row of a batch."""
    inner = function.func if type(function) is functools.partial else None
    is_filter = getattr(inner, "__name__", "").endswith("get_indices_from_mask_function")
    return _FILTER if is_filter else "`Dataset.map`"


def _distribute(original: Callable[..., Any], pool: Any, func: Any, *, kwargs_iterable: Any) -> Iterator[Any]:
    """Yield the progress of the processes of `num_proc`, and store the calls that they send with it."""
    __tracebackhide__ = True
    is_map = getattr(func, "__name__", None) == "_map_single"
    if not is_map or is_inside.get() or current_session() is None or pool._ctx.get_start_method() != "fork":
        yield from original(pool, func, kwargs_iterable=kwargs_iterable)
        return
    shards = list(kwargs_iterable)  # without those that are cached
    n_ranks = max(each.get("rank", 0) for each in shards) + 1
    with forks.sharing(_name_of(shards[0]["function"]), n_ranks) as shares:
        shards = [each | {_SHARE: shares[each.get("rank", 0)]} for each in shards]
        for message in original(pool, func, kwargs_iterable=shards):
            if type(message) is forks.Request:
                message.perform()
            else:
                yield message


def _map_share(original: Callable[..., Any], queue: Any, func: Any, kwargs: dict[str, Any]) -> Any:
    """Map a shard in a forked process."""
    if _SHARE not in kwargs:
        return original(queue, func, kwargs)
    ledger = forks.ForkedLedger(kwargs.pop(_SHARE), queue.put)

    def run(**options: Any) -> Iterator[Any]:
        for progress in _map_shard(ledger.open, func, **options):
            ledger.tick()
            yield progress
        ledger.close_series()

    return original(queue, run, kwargs)


def _map_shard(
    open: Callable[..., Series | None], original: Callable[..., Any], /, *args: Any, **options: Any
) -> Iterator[Any]:
    """Run ``_map_single`` in the series that `open` returns."""
    __tracebackhide__ = True
    given: Any = options.get("function")
    name = _name_of(given)
    is_filter = name == _FILTER
    function = given.args[0] if is_filter else given
    is_async = inspect.iscoroutinefunction(function)
    shared = function, options.get("fn_kwargs")
    series = None if args else open(name, shared, is_concurrent=is_async)
    if series is None:
        yield from original(*args, **options)
        return
    with series:
        wrapped = _wrap_async(series, function) if is_async else _wrap(series, function)
        options["function"] = (
            functools.partial(given.func, wrapped, *given.args[1:]) if is_filter else wrapped
        )
        yield from original(**options)


def _wrap(series: Series, function: Callable[..., Any]) -> Callable[..., Any]:
    def run(*args: Any, **kwargs: Any) -> Any:
        __tracebackhide__ = True
        result = function(*args, **kwargs)
        return _Outcome.of(result, args[0]) if running.get() else result

    kept = series.wrap(run, item=_item)

    def wrapped(*args: Any, **kwargs: Any) -> Any:
        __tracebackhide__ = True
        outcome = kept(*args, **kwargs)
        return outcome.apply(args[0]) if type(outcome) is _Outcome else outcome

    return wrapped


def _wrap_async(series: Series, function: Callable[..., Any]) -> Callable[..., Any]:
    async def run(*args: Any, **kwargs: Any) -> _Outcome:
        return _Outcome.of(await function(*args, **kwargs), args[0])

    async def wrapped(*args: Any, **kwargs: Any) -> Any:
        outcome = await series.call(_item(*args)).run_async(run(*args, **kwargs))
        return outcome.apply(args[0])

    return wrapped


def _is_lazy(row: Any) -> bool:
    return libraries.is_instance(row, "datasets.formatting.formatting", "LazyDict")


def _item(row: Any, /, *others: Any, **shared: Any) -> Any:
    """Return a copy of the arguments, since a function may add to its row. Images are not decoded for it."""
    if _is_lazy(row):
        return row.pa_table.to_pydict(), others
    is_copied = type(row) is dict or libraries.is_instance(row, "pandas", "DataFrame")
    return row.copy() if is_copied else row, others
