"""Plot the curves of one metric together in a small image."""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from html import escape
from typing import Final
from urllib.parse import quote

from lakeshore.charts.numbers import number
from lakeshore.metrics.numbers import Metric, as_float
from lakeshore.text import one_line

COLOURS = ("#3b74d8", "#c8570c", "#1f8f6a", "#b8479a", "#8a7612", "#7a64c8", "#d13a40", "#2a8ba3")
"""Each colour has a contrast of at least 3:1 on both white and black."""
DASHES = ("solid", "dashed", "dotted")
"""Line styles, by their CSS names."""
POINTS_SHOWN = 32
"""Maximum number of points for each curve in a plot with several curves."""
LOG_RANGE = 100.0
"""The scale is logarithmic if the ratio of the highest to the lowest value is at least this."""
_DASHES = {"solid": "", "dashed": " stroke-dasharray='6 3'", "dotted": " stroke-dasharray='2 3'"}
_WIDTH, _HEIGHT = 400, 100
_LOWER: Final = re.compile(
    r"loss|err(or)?|mse|mae|rmse|mape|nll|perplexity|ppl|wer|cer|fid|cost|regret|bpb|bpc", re.IGNORECASE
)
_HIGHER: Final = re.compile(
    r"acc(uracy)?|score|auc|auroc|f1|precision|recall|reward|return|iou|map|bleu|rouge\w*|r2|psnr|ssim|dice|hits",
    re.IGNORECASE,
)
_COUNTERS: Final = frozenset({"epoch", "step", "iteration", "iter", "batch", "n", "i"})
_WORDS: Final = re.compile(r"[A-Z]?[a-z0-9]+|[A-Z]+")


@dataclass(frozen=True, slots=True)
class Curve:
    """One line of a plot. A strong line is thicker and is drawn on top of the others."""

    metric: Metric
    colour: str = COLOURS[0]
    dash: str = DASHES[0]
    is_strong: bool = False


def goal(key: str) -> int:
    """Return -1 if lower values of a metric are better (a loss), 1 if higher ones are, and 0 if unknown."""
    words = _WORDS.findall(key)
    if any(_LOWER.fullmatch(word) for word in words):
        return -1
    return int(any(_HIGHER.fullmatch(word) for word in words))


def main_key(keys: Iterable[str]) -> str:
    """Return the main metric. Prefer metrics that have a `goal`, and among those the validation metrics."""
    keys = [key for key in keys if key.lower() not in _COUNTERS]
    with_goal = sorted((key for key in keys if goal(key)), key=lambda key: "val" not in key.lower())
    return next(iter([*with_goal, *keys]), "")


def plot_html(key: str, curves: Sequence[Curve]) -> str:
    """Return a plot of the metric `key` with its range, or an empty string if there is no line to draw."""
    lines = [(curve, points) for curve in curves if len(points := _points(curve.metric, len(curves))) > 1]
    values = [value for _, points in lines for _, value in points]
    if not values:
        return ""
    low, high = min(values), max(values)
    last = max(points[-1][0] for _, points in lines)
    first = min(points[0][0] for _, points in lines)
    is_log = low > 0 and high / low >= LOG_RANGE
    scale = math.log if is_log else float
    bottom, height = scale(low), (scale(high) - scale(low)) or 1.0
    if not math.isfinite(height):
        return ""
    drawn = []
    for curve, points in sorted(lines, key=lambda line: line[0].is_strong):
        path = " ".join(
            f"{_WIDTH * (place - first) / max(1, last - first):.0f},"
            f"{2 + (_HEIGHT - 4) * (1 - (scale(value) - bottom) / height):.1f}"
            for place, value in points
        )
        width = 2.5 if curve.is_strong else 1.2
        drawn.append(
            f"<polyline points='{path}' stroke='{curve.colour}' stroke-width='{width}'{_DASHES[curve.dash]}/>"
        )
    svg = (
        f"<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {_WIDTH} {_HEIGHT}'"
        " preserveAspectRatio='none'><style>*{vector-effect:non-scaling-stroke;fill:none}</style>"
        f"<path d='M0 1H{_WIDTH}M0 50H{_WIDTH}M0 99H{_WIDTH}' stroke='#808080' stroke-opacity='.3'/>"
        f"{''.join(drawn)}</svg>"
    )
    name = escape(one_line(key, 40)) + (f" of {len(lines)} jobs" if len(lines) > 1 else "")
    lowest, highest = escape(number(low)), escape(number(high))
    # The stylesheet displays the range next to the image. The alt text is the fallback.
    return (
        f'<div class="lk-plot" data-low="{lowest}" data-high="{highest}">'
        f'<div class="lk-mute">{name}{", logarithmic" if is_log else ""}</div>'
        f'<img alt="from {lowest} to {highest}" style="width:100%;height:100px" '
        f'src="data:image/svg+xml,{quote(svg, safe=" =:/,.-")}"></div>'
    )


def _points(metric: Metric, n_curves: int) -> list[tuple[int, float]]:
    """Return the finite points, including the newest. Downsample them if there are several curves."""
    points = list(zip(metric.places, metric.points, strict=True))
    if points and points[-1][0] < metric.place:
        points.append((metric.place, as_float(metric.value)))
    points = [(place, value) for place, value in points if math.isfinite(value)]
    if n_curves > 1 and len(points) > POINTS_SHOWN:
        points = [points[n * (len(points) - 1) // (POINTS_SHOWN - 1)] for n in range(POINTS_SHOWN)]
    return points
