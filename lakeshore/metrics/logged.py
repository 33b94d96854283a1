"""Interprets the arguments of `run.log`: numbers, their step, and statements such as ``maximize="speed"``."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any, Final

from lakeshore.metrics.numbers import (
    AXES,
    LONGEST_KEY,
    MAX_GOALS,
    MAX_KEYS,
    MAX_METRICS,
    as_float,
    number_of,
    plain_number,
)

Record = Callable[[dict[str, float], str, float, bool], None]
"""Takes values by key, an axis or ``""``, a step, and whether the values were captured from a library."""
GOALS: Final = "goals"
"""As the axis of a `Record`, this says that each value is the `Goal` of its metric instead of a point.

Goals thereby take the same route as values, from a child process or from the kernel of a notebook job.
"""
_GOAL_SIGNS: Final = {"minimize": -1, "maximize": 1}


def numbers_of(given: Mapping[Any, Any]) -> tuple[dict[str, float], list[Any]]:
    """Return the items that are numbers with a string key, and the keys of the others except for None."""
    values = {}
    others = []
    for key, item in given.items():
        # Most values are floats, and this function may run in every step of a training loop.
        number = item if type(item) is float else number_of(item)
        if number is not None and isinstance(key, str) and key:
            if type(number) is not float:
                number = plain_number(number)
            name = key if key.isascii() else _encodable(key)
            values[str(name)[:LONGEST_KEY]] = number
        elif item is not None:
            others.append(key)
    return values, others


def _encodable(key: str) -> str:
    """Replace lone surrogates, which msgpack cannot encode."""
    return key.encode("utf-8", "replace").decode()


class Logger:
    """The `run.log` of one job. A bad value is reported once with `warn`, as it must not end a job."""

    __slots__ = ("_goals", "_keys", "_record", "_warn", "_warned")

    def __init__(self, record: Record, warn: Callable[[str], object]) -> None:
        self._record = record
        self._warn = warn
        self._keys: set[str] = set()
        self._goals: dict[str, int] = {}
        self._warned: set[str] = set()

    def __call__(self, given: Mapping[Any, Any]) -> None:
        """Record the numbers in `given` at its step or epoch, and the goals that it states."""
        values, others = numbers_of(given)
        for key in others:
            if key in _GOAL_SIGNS:
                self._state_goal(key, given[key])
            else:
                self._ignore(key, f"expected a name and a single number, got a {type(given[key]).__name__}")

        axis = ""
        step = 0.0
        for name in AXES:
            if name in values:
                axis = name
                step = as_float(values.pop(name))
                break
        if not math.isfinite(step):
            self._ignore(axis, f"expected a finite number, got {step}")
            axis = ""
            step = 0.0

        if not self._keys.issuperset(values):
            self._admit_new_keys(values)
        if values:
            self._record(values, axis, step, False)

    def _admit_new_keys(self, values: dict[str, float]) -> None:
        """Remember the new keys, and remove those that exceed the limit from `values`."""
        for key in [key for key in values if key not in self._keys]:
            if len(self._keys) < MAX_METRICS:
                self._keys.add(key)
            else:
                del values[key]
                self._ignore(key, f"a job can have at most {MAX_METRICS} metrics")

    def _state_goal(self, verb: str, name: object) -> None:
        if not isinstance(name, str) or not name:
            self._ignore(verb, f'expected the name of one metric, as in run.log({verb}="speed")')
            return
        key = _encodable(name)[:LONGEST_KEY]
        sign = _GOAL_SIGNS[verb]
        if key not in self._goals and len(self._goals) >= MAX_GOALS:
            self._ignore(verb, f"a job can state the direction of at most {MAX_GOALS} metrics")
        elif self._goals.get(key) != sign:  # a loop may repeat the statement with every value
            self._goals[key] = sign
            self._record({key: sign}, GOALS, 0.0, False)

    def _ignore(self, key: Any, reason: str) -> None:
        name = repr(key)[:LONGEST_KEY]
        if name not in self._warned and len(self._warned) < MAX_KEYS:
            self._warned.add(name)
            self._warn(f"lakeshore: run.log ignored {name}: {reason}\n")
