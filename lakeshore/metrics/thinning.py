"""Downsamples a curve without losing its spikes."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence
from itertools import accumulate, pairwise
from operator import sub


def thinned(places: Sequence[float], points: Sequence[float], most: int) -> tuple[list[float], list[float]]:
    """Return at most `most` points of a curve, with their places. `most` must be at least 5.

    The x axis is cut into columns of equal width. The result has both ends of the curve, and from each column
    the lowest point, the highest point, and the first point that is not finite.
    """
    n = len(points)
    if n <= most:
        return list(places), list(points)
    is_finite = math.isfinite(sum(points))
    columns = (most - 2) // (2 if is_finite else 3)
    distances = list(places)
    if distances != sorted(distances):  # measure the way along the axis instead
        distances = [0.0, *accumulate(map(abs, map(sub, places[1:], places)))]
    if not 0 < distances[-1] - distances[0] < math.inf:
        distances = list(range(n))
    first, width = distances[0], (distances[-1] - distances[0]) / columns
    edges = [bisect_left(distances, first + width * column) for column in range(columns)]
    kept = {0, n - 1}
    for start, stop in pairwise(dict.fromkeys((*edges, n))):
        finite = column = points[start:stop]
        if not is_finite:
            kept.add(next((start + k for k, point in enumerate(column) if not math.isfinite(point)), 0))
            finite = list(filter(math.isfinite, column))
        if finite:
            kept.add(start + column.index(min(finite)))
            kept.add(start + column.index(max(finite)))
    order = sorted(kept)
    return [places[index] for index in order], [points[index] for index in order]
