"""Record how many items a long statement has finished, so that it can resume with the next one."""

from __future__ import annotations

import gc
import operator
import time
from collections.abc import Callable, Mapping
from types import GeneratorType
from typing import Any, Final

from lakeshore.base.integrations import libraries
from lakeshore.base.integrations.features import Feature

LEAST_SECONDS = 0.01
"""Less work than this is not worth a snapshot, whatever the interval."""
SAMPLE = 1000
_CHEAP_SECONDS: Final = 10e-6
"""If `SAMPLE` items or more take less than this on average, save points would slow the loop down."""
_MOST_WATCHED: Final = 20_000
"""Up to this length, a loop that runs once keeps its save points anyway, which takes about 10 ms."""
_OF_CONTAINERS: Final = {type(iter(each)) for each in ([0], (0,), range(1), {0}, {0: 0}, {0: 0}.items())}
_WRAPPERS: Final = (enumerate, zip, map, filter, GeneratorType, tuple)


class Loop:
    """It is pickled with the variables. `n_done` is the number of its finished items."""

    n_done = 0

    def run(self, offer: Callable[[], object]) -> Any:
        """Start or continue a library's method, call `offer` between its items, and return its result."""
        raise NotImplementedError


LOOPS: Final = Feature[Mapping[str, Callable[..., Loop | None]]]("resume")
"""By class and name, what makes a loop of a bound method and its arguments, or None for a plain call."""
COLLECTORS: Final = Feature[str]("resume")
"""The names of a module's callables that do nothing with an iterator's items before they have all of them."""


class Pulse:
    """The save point of a running loop. `save` takes a snapshot and returns True, if one is due."""

    def __init__(self, save: Callable[[], bool]) -> None:
        self._save = save
        self._started_at = time.monotonic()
        self._next_at = self._started_at + LEAST_SECONDS
        self._n_items = 0
        self._sample = SAMPLE

    def __reduce__(self) -> tuple[Any, ...]:
        return type(None), ()  # a restored loop gets a new one

    def plan(self, iterator: object, *, runs_once: bool) -> None:
        """Decide after how many cheap items to give up, since cached ones may be followed by slow ones."""
        length = _length_of(iterator)
        if length > _MOST_WATCHED:
            self._sample //= 4
        elif runs_once:
            self._sample = max(self._sample, length + 2)

    def offer(self) -> None:
        """Take a snapshot if one is due."""
        if time.monotonic() >= self._next_at and self._save():
            self._next_at = time.monotonic() + LEAST_SECONDS

    def elapsed(self) -> float:
        """Return the seconds since the loop started or resumed."""
        return time.monotonic() - self._started_at

    def finds_cheap(self) -> bool:
        """Count an item, and return whether the rest of the loop should run without save points."""
        self._n_items += 1
        return not self._n_items % self._sample and self.elapsed() < self._n_items * _CHEAP_SECONDS


def _length_of(items: Any, levels: int = 4) -> int:
    """Estimate the length of an iterator without running any of the user's code, or return 0."""
    if type(items) in _OF_CONTAINERS:
        return operator.length_hint(items)
    if libraries.is_active_bar(items) and type(items.total) is int:
        return items.total
    if not levels or type(items) not in _WRAPPERS:
        return 0
    parts = items if type(items) is tuple else gc.get_referents(items)
    return max((_length_of(part, levels - 1) for part in parts[:8]), default=0)


def retarget(wrapper: Any, function: Callable[..., Any]) -> None:
    """Change the function of a `partial`, which is the only wrapper that costs no frame."""
    wrapper.__setstate__((function, (), wrapper.keywords, vars(wrapper)))
