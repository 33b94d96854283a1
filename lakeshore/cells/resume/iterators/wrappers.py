"""Save built-in iterators that take their items from other iterators, such as `enumerate` and `islice`."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable
from types import FunctionType
from typing import Any, Final

from lakeshore.cells.resume.aspects import Rebuild
from lakeshore.cells.resume.started import Started


def _reduce(wrapper: Any, sources: slice) -> Rebuild | None:
    """Reduce a wrapper whose own pickle would call the ``__iter__`` of a user's class.

    `sources` selects the iterators among the arguments in that pickle.
    """
    make, arguments, *state = wrapper.__reduce__()
    if not any(type(type(source).__iter__) is FunctionType for source in arguments[sources]):
        return None
    protected = list(arguments)
    protected[sources] = map(Started, arguments[sources])
    return Rebuild(_make, (make, protected, state))


def _make(make: Callable[..., Any], arguments: list[Any], state: list[Any]) -> Any:
    wrapper = make(*arguments)
    if state and state[0] is not None:  # as in a pickle, None means that there is no state
        wrapper.__setstate__(*state)
    return wrapper


_FIRST: Final = slice(1)
_AFTER_FUNCTION: Final = slice(1, None)
_ALL: Final = slice(None)
_SOURCES: Final[dict[type, slice]] = {
    enumerate: _FIRST,
    filter: _AFTER_FUNCTION,
    map: _AFTER_FUNCTION,
    zip: _ALL,
    itertools.accumulate: _FIRST,
    itertools.compress: _ALL,
    itertools.cycle: _FIRST,
    itertools.dropwhile: _AFTER_FUNCTION,
    itertools.filterfalse: _AFTER_FUNCTION,
    itertools.islice: _FIRST,
    itertools.starmap: _AFTER_FUNCTION,
    itertools.takewhile: _AFTER_FUNCTION,
    itertools.zip_longest: _ALL,
}
REDUCERS: Final[dict[type, Callable[[Any], Rebuild | None]]] = {
    kind: functools.partial(_reduce, sources=sources)
    for kind, sources in _SOURCES.items()
    if "__reduce__" in vars(kind)
}
"""The reducer of each type that this version of Python can pickle."""
