"""Interprets the arguments of `run.log`."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

from lakeshore.metrics.numbers import AXES, LONGEST_KEY, MAX_KEYS, as_float, number_of, plain_number

Record = Callable[[dict[str, float], str, float, bool], None]
"""Takes values by key, an axis or ``""``, a step, and whether the values were captured from a library."""


def numbers_of(given: Mapping[Any, Any]) -> tuple[dict[str, float], list[Any]]:
    """Return the items that are numbers with a string key, and the keys of the others except for None."""
    values, others = {}, []
    for key, item in given.items():
        number = item if type(item) is float else number_of(item)
        if number is not None and isinstance(key, str) and key:
            name = key if key.isascii() else key.encode("utf-8", "replace").decode()
            values[str(name)[:LONGEST_KEY]] = number if type(number) is float else plain_number(number)
        elif item is not None:
            others.append(key)
    return values, others


class Logger:
    """The `run.log` of one job. A bad value is reported once with `warn`, as it must not end a job."""

    __slots__ = ("_keys", "_record", "_warn", "_warned")

    def __init__(self, record: Record, warn: Callable[[str], object]) -> None:
        self._record, self._warn = record, warn
        self._keys: set[str] = set()
        self._warned: set[str] = set()

    def __call__(self, given: Mapping[Any, Any]) -> None:
        """Record the numbers in `given`, at its step or epoch."""
        values, others = numbers_of(given)
        for key in others:
            self._ignore(key, f"expected a name and a single number, got a {type(given[key]).__name__}")
        axis, step = "", 0.0
        for name in AXES:
            if name in values and not axis:
                axis, step = name, as_float(values.pop(name))
        if not math.isfinite(step):
            self._ignore(axis, f"expected a finite number, got {step}")
            axis, step = "", 0.0
        if not self._keys.issuperset(values):
            for key in [key for key in values if key not in self._keys]:
                if len(self._keys) < MAX_KEYS:
                    self._keys.add(key)
                else:
                    del values[key]
                    self._ignore(key, f"a job can have at most {MAX_KEYS} metrics")
        if values:
            self._record(values, axis, step, False)

    def _ignore(self, key: Any, reason: str) -> None:
        name = repr(key)[:LONGEST_KEY]
        if name not in self._warned and len(self._warned) < MAX_KEYS:
            self._warned.add(name)
            self._warn(f"lakeshore: run.log ignored {name}: {reason}\n")
