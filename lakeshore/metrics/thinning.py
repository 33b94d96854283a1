"""Downsamples a curve without losing its spikes or its local mean."""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, compress, count, pairwise
from operator import lt, sub
from typing import NamedTuple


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
