"""Record the finished calls of `apply` and `map`, so that a resumed cell skips them."""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import FunctionType, ModuleType
from typing import Any, Final

from lakeshore.analysis.function_copies import cells_of
from lakeshore.base.integrations import libraries, registry
from lakeshore.base.patching import Patches
from lakeshore.cells.resume.features import intercept
from lakeshore.cells.resume.journal.aspect import open_series
from lakeshore.cells.resume.loops.applied import Applied, with_points
from lakeshore.cells.resume.process.user_code import home_of, is_users

_RECOGNIZED: Final = ("builtins", "numpy", "pandas")
"""The packages whose functions pandas may replace by its own methods, which a wrapper would prevent."""


def patch(patches: Patches, pandas: ModuleType) -> None:
    """Replace the methods that call a function for each value, row or group."""
    sites = [
        (pandas.Series, "apply", _value),
        (pandas.Series, "map", _value),
        (pandas.DataFrame, "map", _value),
        (pandas.DataFrame, "applymap", _value),
        (pandas.DataFrame, "apply", _row),
        (pandas.core.groupby.GroupBy, "apply", _group),
    ]
    for kind, name, item in sites:
        intercept(patches, kind, name, functools.partial(_apply, item))


def _apply(
    item: Callable[..., Any], original: Callable[..., Any], data: Any, /, *args: Any, **kwargs: Any
) -> Any:
    """Run a method. `item` tells the calls of its function apart."""
    __tracebackhide__ = True
    if not args and "func" in kwargs:
        args = (kwargs.pop("func"),)
    if not args or kwargs.get("engine") not in (None, "python"):
        return original(data, *args, **kwargs)
    given, *others = args
    # The wrapper of `progress_apply` stays outside of ours, so that its bar also counts the kept calls.
    has_bar = type(given) is FunctionType and home_of(given) == "tqdm.std"
    within_bar = cells_of(given).get("func") if has_bar else None
    function = within_bar.cell_contents if within_bar else given
    if not _can_wrap(function):
        return original(data, *args, **kwargs)

    # Before pandas 3, an assignment to a row may change the table.
    has_views = item is _row and str(libraries.version_of("pandas")).startswith(("1.", "2."))
    shared = function, others, kwargs, data if has_views else None
    series = open_series(f"`{original.__qualname__}`", shared)
    if series is None:
        return original(data, *args, **kwargs)
    with series:
        wrapped = series.wrap(function, item=item)
        wrapped = with_points(data, wrapped, _detached)
        if within_bar:
            within_bar.cell_contents = wrapped
        return original(data, given if within_bar else wrapped, *others, **kwargs)


def _loop(name: str, method: Any, /, *args: Any, **kwargs: Any) -> Applied | None:
    """Return the loop of a call, unless pandas would copy each result into an array at once."""
    function = args[0] if args else kwargs.get("func")
    is_copied = args[2:] or kwargs.get("raw") or kwargs.get("result_type") == "broadcast"
    if is_copied or kwargs.get("engine") or not _can_wrap(function):
        return None
    return Applied(name, method, *args, **kwargs)


METHODS: Final = {
    name: functools.partial(_loop, name) for name in ("apply", "map", "progress_apply", "progress_map")
}
"""The methods within which a statement that calls them gets snapshots, which also keep side effects."""


def _detached(result: Any) -> Any:
    """Copy a row as pandas does, since it fills the same object with the next one."""
    return result.copy(deep=False) if libraries.is_instance(result, "pandas", "Series") else result


def _can_wrap(function: Any) -> bool:
    """Return whether pandas only calls an object, instead of looking things up in it or recognizing it."""
    if not callable(function) or hasattr(function, "__iter__") or hasattr(function, "keys"):
        return False
    if libraries.is_instance(function, "numpy", "ufunc"):
        return False
    home = home_of(getattr(function, "__func__", function))
    return registry.package_of(home) not in _RECOGNIZED or is_users(function)


def _value(value: Any, /, *args: Any, **kwargs: Any) -> Any:
    return value


def _row(row: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Return a copy, since a function may change its row and return it. A `raw` row is a view."""
    return row.copy() if hasattr(row, "index") else row


def _group(group: Any, /, *args: Any, **kwargs: Any) -> Any:
    return vars(group).get("name"), group.copy()
