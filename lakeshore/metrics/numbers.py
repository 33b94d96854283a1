"""Metrics (the latest value and a curve per key) and progress, and how to find them in yielded values."""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import accumulate, compress, count, pairwise
from numbers import Integral, Real
from operator import lt, sub
from typing import Any, NamedTuple, TypeGuard

MAX_POINTS = 1024
EXACT_POINTS = 100_000
"""The number of first points of a logged or captured curve that are all stored."""
MAX_METRICS = 4096
"""The maximum number of metrics per job. It only stops a job that puts its step into the keys."""
MAX_KEYS = 64
"""The maximum number of plots on a page, and of columns for one argument."""
MAX_GOALS = 16
"""The maximum number of goals that a job can state. Every status repeats them, and must stay small."""
LONGEST_KEY = 100
"""The key of a logged or captured metric is cut to this many characters."""
EPOCHS = "epochs"
"""The note of a progress that counts epochs."""
AXES = ("step", "epoch")
"""The keys that give the x value of the other numbers in a dict, in order of preference."""


def is_number(value: Any) -> TypeGuard[float]:
    """Return whether a value is a real number, including NumPy scalars but not bools."""
    if type(value) is float or type(value) is int:
        return True
    # NumPy registers timedelta64 as an integer type, but it has a unit.
    return isinstance(value, Real) and not isinstance(value, bool) and type(value).__name__ != "timedelta64"


def is_finite(value: Any) -> TypeGuard[float]:
    """Return whether a value is a real number other than nan and infinity."""
    return is_number(value) and math.isfinite(as_float(value))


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
    """One named number of a job: its latest value, and a curve that is downsampled to keep its spikes.

    Attributes
    ----------
    points, places : list of float
        The y and x values of the curve, including the first and the latest. Where x decreases, the job has
        begun another training, and a plot begins a new line.
    place : float
        The x value of the latest point.
    axis : str
        What x counts, such as ``"step"`` or ``"epoch"``. If it is empty, x is the index of the value.
    limit : int
        The maximum number of points.
    index : int
        The index of the yielded value that the latest point came from, if it was yielded.
    groups : dict of int to Group
        The values that downsampling has merged into a point, by the index of that point.
    is_sample : bool
        Whether the curve may have values that are neither among the points nor in their groups.
    """

    key: str
    value: Any = None
    points: list[float] = field(default_factory=list)
    places: list[float] = field(default_factory=list)
    place: float = -1
    axis: str = ""
    limit: int = MAX_POINTS
    index: int = -1
    groups: dict[int, Group] = field(default_factory=dict)
    is_sample: bool = False

    @property
    def curve(self) -> Points:
        """The points with their groups. This is not a copy."""
        return Points(self.places, self.points, self.groups)

    def add(self, value: Any, place: float | None = None) -> None:
        """Add a newer value. `place` defaults to the previous place plus one."""
        self.value = value
        self.place = self.place + 1 if place is None else place
        self.points.append(as_float(value))
        self.places.append(self.place)
        if len(self.points) > self.limit:
            self._thin()

    def extend(self, new: Points) -> None:
        """Add one or more newer points."""
        self.value = new.values[-1]
        self.place = new.places[-1]
        groups = new.groups_after(len(self.points))
        self.points += new.values
        self.places += new.places
        self.groups |= groups
        if len(self.points) > self.limit:
            self._thin()

    def copy(self) -> Metric:
        """Return a copy that later values do not change."""
        return replace(self, points=list(self.points), places=list(self.places), groups=dict(self.groups))

    def _thin(self) -> None:
        places, values, groups = thinned(self.curve, self.limit // 2)
        self.places, self.points, self.groups = list(places), list(values), dict(groups)

    def renumber(self, last: float) -> None:
        """Give up the axis, and spread the points evenly over the indexes from 0 to `last`."""
        gaps = max(1, len(self.places) - 1)
        self.places = [last * n / gaps for n in range(len(self.places))]
        self.groups = {index: group._replace(shift=0.0) for index, group in self.groups.items()}
        self.axis = ""
        self.place = last


@dataclass(slots=True)
class Progress:
    """A job's progress, in the job's own unit.

    Attributes
    ----------
    total : float or None
        None if it is unknown.
    left : float or None
        The estimated seconds that remain, if the progress was captured and has an estimate.
    is_captured : bool
        Whether it was read from the job's output, such as a progress bar, instead of being reported.
    """

    done: float = 0.0
    total: float | None = None
    note: str | None = None
    left: float | None = None
    is_captured: bool = False

    @property
    def fraction(self) -> float | None:
        """The completed fraction from 0 to 1, or None if there is no usable total."""
        if self.total is None or not self.total > 0 or not math.isfinite(self.done):
            return None
        return min(1.0, max(0.0, self.done / self.total))


def yielded_progress(value: dict[Any, Any]) -> tuple[Progress | None, str]:
    """Return the progress in a yielded dict, and the key that should then be excluded from the metrics."""
    fraction = value.get("progress")
    if is_number(fraction) and 0 <= fraction <= 1:
        return Progress(as_float(fraction), 1.0), "progress"
    step = value.get("step")
    total = value.get("total")
    if is_number(step) and is_number(total) and total > 0:
        return Progress(as_float(step), as_float(total)), "total"
    return None, ""


def numbers_in(value: object) -> dict[str, float]:
    """Return the numeric items of a dict as ints and floats, or an empty dict for any other value."""
    numbers: dict[str, float] = {}
    if type(value) is not dict:
        return numbers
    for key, item in value.items():
        if type(key) is not str:
            continue
        number = number_of(item)
        if number is not None:
            numbers[key] = plain_number(number)
            if len(numbers) == MAX_METRICS:
                break
    return numbers


def plain_number(value: float) -> float:
    """Convert a real number to a float, or to an int if it is an integer of at most 64 bits."""
    return int(value) if isinstance(value, Integral) and abs(value) < 2**63 else as_float(value)


def add_numbers(
    metrics: dict[str, Metric], value: dict[Any, Any], index: int, without: str, limit: int = MAX_POINTS
) -> None:
    """Add the numbers in the yielded dict at `index` to the metrics, except for the key `without`.

    A curve uses the dict's step or epoch as its x value for as long as that increases, and then the index.
    An epoch may also go back, which begins a new line.
    """
    axis = ""
    place = 0.0
    for name in AXES:
        if name in value and is_number(value[name]) and abs(as_float(value[name])) < 2**63:
            axis = name
            place = as_float(value[name])
            break
    for key, item in value.items():
        number = number_of(item)
        if number is None or type(key) is not str or key == without:
            continue
        metric = metrics.get(key)
        if metric is None:
            if len(metrics) >= MAX_METRICS:
                continue
            metric = metrics[key] = Metric(key, axis=axis, limit=limit)
        elif metric.axis and (metric.axis != axis or _is_stuck(axis, place, metric.place)):
            metric.renumber(metric.index)
        metric.add(number, place if metric.axis else index)
        metric.index = index


def _is_stuck(axis: str, place: float, previous: float) -> bool:
    """Return whether a counter is unfit for an axis. A step that goes back may only count within an epoch."""
    return place == previous or (place < previous and axis != "epoch")


@dataclass(slots=True)
class Yielded:
    """The metrics and the latest progress in the values that one attempt of a job has yielded."""

    metrics: dict[str, Metric] = field(default_factory=dict)
    progress: Progress | None = None

    def take(self, value: dict[Any, Any], index: int, limit: int = MAX_POINTS) -> None:
        """Add the dict at `index`. The number that gives its progress gets no curve."""
        progress, key = yielded_progress(value)
        self.progress = progress or self.progress
        add_numbers(self.metrics, value, index, key, limit)


class Group(NamedTuple):
    """The neighbouring finite values that one point of a downsampled curve stands for.

    The point itself is an extreme, so only these say where the curve is on average.

    Attributes
    ----------
    shift : float
        The distance along the x axis from the point to the centre of the values.
    """

    size: float
    shift: float
    mean: float


class Points(NamedTuple):
    """The x and y values of a curve, and by index the group of each point that stands for several values."""

    places: Sequence[float]
    values: Sequence[float]
    groups: Mapping[int, Group]

    def part(self, start: int, stop: int) -> Points:
        """Return the points within a range of indexes."""
        groups = {index - start: group for index, group in self.groups.items() if start <= index < stop}
        return Points(self.places[start:stop], self.values[start:stop], groups)

    def groups_after(self, n_points: int) -> dict[int, Group]:
        """Return the groups by the indexes that they have once these points follow `n_points` others."""
        return {n_points + index: group for index, group in self.groups.items()}


def thinned(curve: Points, most: int) -> Points:
    """Return at most `most` points of a curve. `most` must be at least 5.

    The x axis is cut into columns of equal width. The result has both ends of the curve, and from each column
    the lowest point, the highest point, and the first point that is not finite. Where x goes back,
    a new line begins, so both points are kept unless that happens too often. The other points join the groups
    of the nearest ones that are kept. The last point gains none, so that it can be replaced.
    """
    places, values, _ = curve
    if len(values) <= most:
        return curve
    restarts = list(compress(count(1), map(lt, places[1:], places)))
    kept = _kept(places, values, restarts, most)
    groups = _groups(curve, kept, restarts)
    return Points([places[index] for index in kept], [values[index] for index in kept], groups)


def _kept(places: Sequence[float], points: Sequence[float], restarts: list[int], most: int) -> list[int]:
    n = len(points)
    is_finite = math.isfinite(sum(points))  # much faster than testing each point
    kept_per_column = 2 if is_finite else 3
    if 4 * len(restarts) > most - 5:
        restarts = []
    columns = (most - 2 - 2 * len(restarts)) // kept_per_column
    distances = _distances(places)
    width = (distances[-1] - distances[0]) / columns
    edges = [bisect_left(distances, distances[0] + width * column) for column in range(columns)]
    kept = {0, n - 1, *restarts, *(index - 1 for index in restarts)}
    for start, stop in pairwise(dict.fromkeys((*edges, n))):  # empty columns repeat an edge
        finite = column = points[start:stop]
        if not is_finite:
            gaps = (start + k for k, point in enumerate(column) if not math.isfinite(point))
            kept.add(next(gaps, 0))
            finite = list(filter(math.isfinite, column))
        if finite:
            kept.add(start + column.index(min(finite)))
            kept.add(start + column.index(max(finite)))
    return sorted(kept)


def _groups(curve: Points, kept: list[int], restarts: list[int]) -> dict[int, Group]:
    """Return the groups of the kept points, by their new indexes."""
    sizes = [1.0] * len(curve.values)
    x_sums = list(curve.places)
    y_sums = list(curve.values)
    if not math.isfinite(sum(y_sums)):
        for index, value in enumerate(curve.values):
            if not math.isfinite(value):
                sizes[index] = x_sums[index] = y_sums[index] = 0.0
    for index, (size, shift, mean) in curve.groups.items():
        sizes[index] = size
        x_sums[index] = size * (curve.places[index] + shift)
        y_sums[index] = size * mean

    groups = {}
    for n, (index, members) in enumerate(zip(kept, _members(kept, restarts), strict=True)):
        size = sum(sizes[members])
        if size > math.isfinite(curve.values[index]):  # there is more than the point itself
            centre = sum(x_sums[members]) / size
            groups[n] = Group(size, centre - curve.places[index], sum(y_sums[members]) / size)
    return groups


def _members(kept: list[int], restarts: list[int]) -> Iterator[slice]:
    """Yield the range of points that are nearest to each kept one, and belong to the same line."""
    last = kept[-1]
    middles = [(before + after + 1) // 2 for before, after in pairwise(kept[:-1])]
    lines = [0, *restarts, last + 1]
    for index, (start, stop) in zip(kept, pairwise([0, *middles, last, last + 1]), strict=True):
        line = bisect_right(lines, index)
        yield slice(max(start, lines[line - 1]), min(stop, lines[line]))


def _distances(places: Sequence[float]) -> list[float]:
    """Return ascending positions for the points, which span a finite distance above zero."""
    distances = list(places)
    if distances != sorted(distances):  # the steps go back and forth, so measure the way along the axis
        strides = map(abs, map(sub, places[1:], places))
        distances = [0.0, *accumulate(strides)]
    if not 0 < distances[-1] - distances[0] < math.inf:
        return list(range(len(places)))
    return distances
