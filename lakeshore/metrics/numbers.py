"""Extracts metrics (the latest value and a curve per key) and progress from the values that a job yields."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from itertools import islice
from numbers import Integral, Real
from typing import Any, TypeGuard

MAX_POINTS = 96
MAX_KEYS = 64
"""The maximum number of metrics per job. Additional keys are ignored."""


def is_number(value: Any) -> TypeGuard[float]:
    """Return whether a value is a real number, including NumPy scalars but not bools."""
    if type(value) is float or type(value) is int:
        return True
    # NumPy registers timedelta64 as an integer type, but it has a unit.
    return isinstance(value, Real) and not isinstance(value, bool) and type(value).__name__ != "timedelta64"


def number_of(value: Any) -> float | None:
    """Return a real number or the value of a 0-d array, such as a loss. Return None for anything else."""
    if is_number(value):
        return value
    if getattr(value, "shape", None) != ():
        return None
    if getattr(getattr(value, "dtype", None), "kind", "") in ("m", "M"):  # `item` may return times as ints
        return None
    try:
        item = value.item()
    except Exception:  # noqa: BLE001 - another package's object, such as an array without data
        return None
    return item if is_number(item) else None


def as_float(value: Any) -> float:
    """Convert a real number to a float, or to infinity if it is too large."""
    try:
        return float(value)
    except OverflowError:
        return math.inf if value > 0 else -math.inf


@dataclass(slots=True)
class Metric:
    """One key of a job's yielded dicts: its latest value and a curve of at most `MAX_POINTS` points.

    The points are evenly spaced over all values so far. When the list is full, every second point is dropped.

    Attributes
    ----------
    places : list of int
        For each point, the index of the yielded value that it came from.
    place : int
        The index of the latest value.
    """

    key: str
    value: Any = None
    points: list[float] = field(default_factory=list)
    places: list[int] = field(default_factory=list)
    place: int = -1
    _stride: int = 1
    _count: int = 0

    def add(self, value: Any, place: int | None = None) -> None:
        """Add a newer value. `place` defaults to the previous index plus one."""
        self.value, self.place = value, self.place + 1 if place is None else place
        if self._count % self._stride == 0:
            self.points.append(as_float(value))
            self.places.append(self.place)
            if len(self.points) >= MAX_POINTS:
                del self.points[1::2], self.places[1::2]
                self._stride *= 2
        self._count += 1


@dataclass(slots=True)
class Progress:
    """A job's progress, in the job's own unit. `total` is None if it is unknown."""

    done: float = 0.0
    total: float | None = None
    note: str | None = None

    @property
    def fraction(self) -> float | None:
        """The completed fraction from 0 to 1, or None if there is no usable total."""
        if self.total is None or not self.total > 0 or not math.isfinite(self.done):
            return None
        return min(1.0, max(0.0, self.done / self.total))


def reported_progress(value: Any) -> Progress | None:
    """Parse a value that `run.progress` wrote, or return None for anything else."""
    if type(value) is not dict or not is_number(value.get("done")):
        return None
    total, note = value.get("total"), value.get("note")
    return Progress(
        as_float(value["done"]),
        as_float(total) if is_number(total) else None,
        note if isinstance(note, str) else None,
    )


def yielded_progress(value: dict[Any, Any]) -> tuple[Progress | None, str]:
    """Return the progress in a yielded dict, and the key that should then be excluded from the metrics."""
    fraction, step, total = value.get("progress"), value.get("step"), value.get("total")
    if is_number(fraction) and 0 <= fraction <= 1:
        return Progress(as_float(fraction), 1.0), "progress"
    if is_number(step) and is_number(total) and total > 0:
        return Progress(as_float(step), as_float(total)), "total"
    return None, ""


def numbers_in(value: object) -> dict[str, float]:
    """Return the numeric items of a dict as ints and floats, or an empty dict for any other value."""
    found = value.items() if type(value) is dict else ()
    numbers = ((key, number_of(item)) for key, item in found if type(key) is str)
    found_numbers = ((key, _plain(number)) for key, number in numbers if number is not None)
    return dict(islice(found_numbers, MAX_KEYS))


def _plain(value: float) -> float:
    return int(value) if isinstance(value, Integral) and abs(value) < 2**63 else as_float(value)


def add_numbers(metrics: dict[str, Metric], value: dict[Any, Any], place: int | None, without: str) -> None:
    """Add the numbers in a yielded dict to the metrics, except for the key `without`."""
    for key, item in value.items():
        number = number_of(item)
        if number is None or type(key) is not str or key == without:
            continue
        if key not in metrics:
            if len(metrics) >= MAX_KEYS:
                continue
            metrics[key] = Metric(key)
        metrics[key].add(number, place)
