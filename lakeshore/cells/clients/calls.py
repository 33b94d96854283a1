"""Record the calls that create and configure an object whose state cannot be read."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Iterable
from typing import Any, Final, NamedTuple

from lakeshore.cells.resume.obstacles import Obstacle

_calls: Final[weakref.WeakKeyDictionary[Any, list[Recorded]]] = weakref.WeakKeyDictionary()


class Recorded(NamedTuple):
    """A call of a function or a method, with the values that its arguments had."""

    name: str
    args: tuple[Any, ...]
    keywords: tuple[tuple[str, Any], ...]

    def repeat(self, owner: object) -> Any:
        """Make the call on a module or an object."""
        return getattr(owner, self.name)(*self.args, **dict(self.keywords))


def record(obj: object, name: str, args: Iterable[Any], keywords: dict[str, Any]) -> None:
    """Add a call to those of an object, in place of an equal one."""
    named = tuple((key, _as_now(value)) for key, value in keywords.items())
    call = Recorded(name, tuple(map(_as_now, args)), named)
    _calls[obj] = [*(each for each in calls_of(obj) if each != call), call]


def _as_now(value: Any) -> Any:
    return value.copy() if type(value) in (dict, list, set) else value


def recording(method: Callable[..., Any]) -> Callable[..., Any]:
    """Return a replacement for a method that only configures its object."""

    @functools.wraps(method)
    def recorded(obj: object, /, *args: Any, **keywords: Any) -> Any:
        result = method(obj, *args, **keywords)
        record(obj, method.__name__, args, keywords)
        return result

    return recorded


def calls_of(obj: object) -> tuple[Recorded, ...]:
    """Return the recorded calls of an object, in order."""
    try:
        return tuple(_calls.get(obj, ()))
    except TypeError:  # it has no hash or no weak references
        return ()


def adopt(obj: object, calls: Iterable[Recorded]) -> None:
    """Give an object the record of the one that it is a copy of, so that both have the same digest."""
    _calls[obj] = list(calls)


def unrecorded(what: str) -> Obstacle:
    """Return the obstacle for an object whose calls are unknown."""
    return Obstacle(f"its {what} was created before `%load_ext lakeshore`, or in a way that is not recorded")
