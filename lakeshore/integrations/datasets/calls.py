"""Show the journal the calls of `Dataset.map` and `Dataset.filter`.

The function is wrapped in ``_map_single``, after Datasets has computed the fingerprint that names its cache.
"""

from __future__ import annotations

import copy
import functools
import inspect
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any, NamedTuple

from lakeshore.cells.resume.features import intercept
from lakeshore.cells.resume.journal.aspect import open_series
from lakeshore.cells.resume.journal.effects import running
from lakeshore.cells.resume.journal.series import Series
from lakeshore.integrations import libraries
from lakeshore.patching import Patches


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
    """Replace the generator that maps one shard."""
    intercept(patches, module.Dataset, "_map_single", functools.partial(map_shard, open_series))


def map_shard(
    open: Callable[..., Series | None], original: Callable[..., Any], /, *args: Any, **options: Any
) -> Iterator[Any]:
    """Run ``_map_single`` in the series that `open` returns."""
    __tracebackhide__ = True
    given: Any = options.get("function")
    # For `filter`, it is a function that calls the user's for each row of a batch.
    inner = given.func if type(given) is functools.partial else None
    is_filter = getattr(inner, "__name__", "").endswith("get_indices_from_mask_function")
    name = "`Dataset.filter`" if is_filter else "`Dataset.map`"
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
