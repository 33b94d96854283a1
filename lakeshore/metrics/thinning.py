"""Downsamples a curve without losing its spikes."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate, compress, count, pairwise
from operator import lt, sub


def thinned(places: Sequence[float], points: Sequence[float], most: int) -> tuple[list[float], list[float]]:
    """Return at most `most` points of a curve, with their places. `most` must be at least 5.

    The x axis is cut into columns of equal width. The result has both ends of the curve, and from each column
    the lowest point, the highest point, and the first point that is not finite. Where x goes back,
    a new line begins, so both points are kept unless that happens too often.
    """
    n = len(points)
    if n <= most:
        return list(places), list(points)
    is_finite = math.isfinite(sum(points))  # much faster than testing each point
    kept_per_column = 2 if is_finite else 3
    restarts = list(compress(count(1), map(lt, places[1:], places)))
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
    order = sorted(kept)
    return [places[index] for index in order], [points[index] for index in order]


def _distances(places: Sequence[float]) -> list[float]:
    """Return ascending positions for the points, which span a finite distance above zero."""
    distances = list(places)
    if distances != sorted(distances):  # the steps go back and forth, so measure the way along the axis
        strides = map(abs, map(sub, places[1:], places))
        distances = [0.0, *accumulate(strides)]
    if not 0 < distances[-1] - distances[0] < math.inf:
        return list(range(len(places)))
    return distances
