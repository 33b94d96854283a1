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
    # Measuring the distance along the axis also works for a curve that goes back.
    distances: Sequence[float] = [0.0, *accumulate(map(abs, map(sub, places[1:], places)))]
    if not 0 < distances[-1] < math.inf:
        distances = range(n)
    edges = [bisect_left(distances, distances[-1] * (column / columns)) for column in range(columns)]
    kept = {0, n - 1}
    for start, stop in pairwise(dict.fromkeys((*edges, n))):
        finite: Sequence[int] = range(start, stop)
        if not is_finite:
            kept.add(next((index for index in finite if not math.isfinite(points[index])), 0))
            finite = [index for index in finite if math.isfinite(points[index])]
        if finite:
            kept.update((min(finite, key=points.__getitem__), max(finite, key=points.__getitem__)))
    order = sorted(kept)
    return [places[index] for index in order], [points[index] for index in order]
