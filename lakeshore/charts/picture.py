"""Draw lines as SVG images, and style them. A page sets the colours ``--lk-fg`` and ``--lk-bg``.

An image is the only kind of drawing that GitHub and untrusted notebooks keep. A plot has no size of its own:
positions are percentages, so it fills any width while its text keeps its size.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from html import escape
from itertools import compress, pairwise
from operator import gt
from typing import Final
from urllib.parse import quote

from lakeshore.metrics.numbers import Group, Metric, Points, thinned

WIDTH, HEIGHT = 340, 200
"""The size of a plot in pixels. The stylesheet overrides the width."""
TOP, BOTTOM, RIGHT = 4, 18, 5
"""The margins around the lines, in percent."""
LEFTS: Final = (11, 16, 22, 32)
"""The left margins for tick labels of up to 3, 5, 7 and more characters, in percent."""
_UNITS_X, _UNITS_Y = 900, 400
_MOST_DOTS: Final = 4
"""In a plot with at most this many lines, each ends in a dot."""
_RULES: Final = """
.lk-plots{display:grid;grid-template-columns:repeat(auto-fit,minmax(min(100%,270px),1fr));gap:2px 16px;
margin:6px 0 0}
.lk-plot{display:flex;flex-flow:column;justify-content:space-between;min-width:0;max-width:640px;
font-size:12px}
.lk-legend{display:flex;flex-wrap:wrap;gap:0 14px;overflow-wrap:anywhere}
.lk-legend b{font-weight:600}
.lk-plot .lk-legend img{vertical-align:middle;margin:0}
.lk-area{position:relative}
.lk-hover{position:absolute;display:flex}
.lk-hover i{flex:2;font-style:normal}
.lk-hover i:first-child,.lk-hover i:last-child{flex:1}
.lk-hover i:hover{background:linear-gradient(#888,#888) var(--lk-at,50%)/1px 100% no-repeat}
.lk-hover i:first-child{--lk-at:0}
.lk-hover i:last-child{--lk-at:100%}
.lk-hover i:hover::after{content:attr(data-values);position:absolute;z-index:2;top:0;right:0;
white-space:pre-wrap;max-width:100%;pointer-events:none;padding:3px 8px;line-height:1.45;
border:1px solid #8888;border-radius:4px;color:var(--lk-fg,CanvasText);background:var(--lk-bg,Canvas)}
.lk-hover .lk-half~i:hover::after{right:auto;left:0}
"""
STYLE: Final = (
    _RULES.replace("\n", "")
    + f".lk-plot .lk-area img{{display:block;width:100%;height:{HEIGHT}px;margin:0}}"
    + "".join(f".lk-left-{left}{{inset:{TOP}% {RIGHT}% {BOTTOM}% {left}%}}" for left in LEFTS)
)
"""The whole stylesheet on one line."""
COLOURS: Final = ("#2a6fdb", "#c98500", "#009e81", "#9a4f96", "#6b6b2a")
"""Distinct with any colour blindness, and 3:1 in contrast on white and black. Red is kept for failure."""
_DASHES: Final = ("", "6 4", "1 4", "8 4 1 4")
STYLES: Final = len(COLOURS) * len(_DASHES)
"""The number of distinct line styles."""
Point = tuple[float, float]
LOG_RANGE: Final = 100.0
"""The smallest ratio of the highest to the lowest value for which a scale may be logarithmic."""
LARGEST: Final = 1e300
"""Values beyond this count as infinite, so that the difference of any two values is finite."""
_X_INTERVALS, _Y_INTERVALS = 6, 5
_SUFFIXES: Final = {3: "k", 6: "M", 9: "G"}


@dataclass(frozen=True, slots=True)
class Plot:
    """The lines and axes of a plot. Every line has a finite point.

    Attributes
    ----------
    is_whole : bool
        Whether all x values are integers.
    is_cut : bool
        Whether the y axis leaves out the highest values of diverged runs.
    """

    lines: Sequence[Line]
    x: Axis
    y: Axis
    x_name: str
    is_whole: bool
    is_cut: bool

    def stacked(self) -> list[Line]:
        """Return the lines in the order in which they are drawn."""
        return sorted(self.lines, key=lambda line: line.curve.is_strong)

    def y_remark(self) -> str:
        """Return the text beside the y axis."""
        return ", ".join(compress(("log scale", "top cut off"), (self.y.is_log, self.is_cut)))

    def label_length(self) -> int:
        """Return the number of characters of the longest label of the y axis."""
        return max(len(label) for _, label in self.y.ticks)

    def left_margin(self) -> int:
        """Return the margin that fits the labels and the remark of the y axis, in percent."""
        room = self.label_length() + (2 if self.y_remark() else 0)
        return LEFTS[sum(room > most for most in (3, 5, 7))]


def plot_image(plot: Plot, alt: str) -> str:
    """Return the ``<img>`` of a plot. ``controls.js`` relies on the order of its elements."""
    x, y, left = plot.x, plot.y, plot.left_margin()
    width, height = 100 - left - RIGHT, 100 - TOP - BOTTOM
    rows = [(_percent(1 - y.fraction(value)), label) for value, label in y.ticks]
    columns = [(_percent(x.fraction(value)), label) for value, label in x.ticks]
    grid = "".join(f"M0 {_UNITS_Y * (1 - y.fraction(value)):.0f}H{_UNITS_X}" for value, _ in y.ticks)
    grid += "".join(f"M{_UNITS_X * x.fraction(value):.0f} {_UNITS_Y}v12" for value, _ in x.ticks)
    paths = [_path(grid, "stroke='#888' stroke-opacity='.3'")]
    dots = []
    is_sparse = sum(not line.is_earlier for line in plot.lines) <= _MOST_DOTS
    for line in plot.stacked():
        curve = line.curve
        thickness = 3 if curve.is_strong else 1.8 if is_sparse else 1.3
        paleness = " stroke-opacity='.45'" if line.is_earlier else ""
        style = f"{stroke(curve.style)} stroke-width='{thickness}'{paleness}"
        paths.append(_path(_steps(line.points, x, y), style))
        drawn = finite(line.points)
        if ((is_sparse and not line.is_earlier) or len(drawn) == 1) and drawn[-1][1] <= y.high:
            at = f"cx='{_percent(x.fraction(drawn[-1][0]))}' cy='{_percent(1 - y.fraction(drawn[-1][1]))}'"
            dots.append(f"<circle {at} r='3' fill='{COLOURS[curve.style % len(COLOURS)]}'/>")
    y_labels = "".join(f"<text y='{at}'>{label}</text>" for at, label in rows)
    x_labels = "".join(f"<text x='{at}' y='100%'>{label}</text>" for at, label in columns)
    svg = (
        f"<svg x='{left}%' y='{TOP}%' width='{width}%' height='{height}%' overflow='visible' "
        "font-family='system-ui,sans-serif' font-size='11' fill='#777'>"
        f"<g text-anchor='end' transform='translate(-6 4)'>{y_labels}</g>"
        f"<g text-anchor='middle' transform='translate(0 16)'>{x_labels}"
        f"<text x='50%' y='100%' dy='14'>{escape(plot.x_name)}</text></g>"
        "<svg y='50%' overflow='visible'><text text-anchor='middle' transform='rotate(-90)' "
        f"y='{-11 - 7 * plot.label_length()}'>{plot.y_remark()}</text></svg>"
        f"<svg viewBox='0 0 {_UNITS_X} {_UNITS_Y}' preserveAspectRatio='none' overflow='visible' fill='none' "
        f"stroke-linejoin='round' stroke-linecap='round'>{''.join(paths)}</svg>{''.join(dots)}</svg>"
    )
    return _image(svg, WIDTH, HEIGHT, alt, is_sized=False)


def key_html(style: int) -> str:
    """Return a short sample of a line style, for a legend or a table row."""
    return _image(f"<path d='M0 4H22' {stroke(style)} stroke-width='3'/>", 22, 8)


def sparkline(metric: Metric) -> str:
    """Return a metric's last run as an image as high as a line of text, or "" if it is not yet a line."""
    runs = runs_of(metric, 32)
    points = finite(list(zip(runs[-1].places, runs[-1].values, strict=True))) if runs else []
    if len(points) < 2:
        return ""
    xs, ys = zip(*points, strict=True)
    first, low = min(xs), min(ys)
    width, height = max(xs) - first or 1, max(ys) - low
    path = " ".join(
        f"{2 + 60 * ((x - first) / width):.0f},{13 - (11 * ((y - low) / height) if height else 5.5):.0f}"
        for x, y in points
    )
    return _image(f"<polyline points='{path}' fill='none' {stroke(0)} stroke-width='1.3'/>", 64, 15)


def _percent(fraction: float) -> str:
    return f"{round(100 * fraction, 1):g}%"


def _path(steps: str, attributes: str) -> str:
    return f"<path d='{steps}' {attributes} vector-effect='non-scaling-stroke'/>"


def _steps(points: Iterable[Point], x: Axis, y: Axis) -> str:
    """Return a line as relative steps, which are shorter than positions. It has a gap at each nan."""
    steps, before = [], None
    for place, value in points:
        if math.isnan(value):
            before = None
            continue
        at = round(_UNITS_X * x.fraction(place)), round(_UNITS_Y * (1 - min(y.fraction(value), 50)))
        steps.append(f" {at[0] - before[0]} {at[1] - before[1]}" if before else f"M{at[0]} {at[1]}l0 0")
        before = at
    return "".join(steps).replace(" -", "-")


def _image(content: str, width: int, height: int, alt: str = "", *, is_sized: bool = True) -> str:
    # A small image repeats its size, since a viewer may strip the attributes and then stretch the image.
    size = f" width='{width}' height='{height}'" if is_sized else ""
    data = quote(f"<svg xmlns='http://www.w3.org/2000/svg'{size}>{content}</svg>", safe=" =:/,.-'()")
    return f'<img alt="{escape(alt)}" width="{width}" height="{height}" src="data:image/svg+xml,{data}">'


@dataclass(frozen=True, slots=True)
class Curve:
    """One metric in a plot. It has a line for each run: see `runs_of`.

    Attributes
    ----------
    label : str
        The name of the line in the legend and on hover.
    style : int
        Selects the colour and the dashes. Styles repeat after `STYLES`.
    is_strong : bool
        Whether the line is thicker and is drawn on top of the others.
    """

    metric: Metric
    label: str
    style: int = 0
    is_strong: bool = False


@dataclass(frozen=True, slots=True)
class Line:
    """The points of one run of a curve, and their groups by index. `is_earlier` says that a run follows."""

    curve: Curve
    label: str
    points: Sequence[Point]
    groups: Mapping[int, Group]
    is_earlier: bool = False


def stroke(style: int) -> str:
    """Return the SVG attributes of a line style."""
    dashes = _DASHES[style % STYLES // len(COLOURS)]
    return f"stroke='{COLOURS[style % len(COLOURS)]}'" + (f" stroke-dasharray='{dashes}'" if dashes else "")


def runs_of(metric: Metric, most: int) -> list[Points]:
    """Return up to `most` points of a metric, split wherever x decreases, as when the epochs start again.

    Runs without a finite point are left out.
    """
    curve = _drawable(thinned(metric.curve, most))
    restarts = [n for n, (before, after) in enumerate(pairwise(curve.places), 1) if after < before]
    runs = [curve.part(start, stop) for start, stop in pairwise([0, *restarts, len(curve.places)])]
    return [run for run in runs if not all(map(math.isnan, run.values))]


def _drawable(curve: Points) -> Points:
    """Leave out the places and the groups that cannot be drawn, and replace such values with nan."""
    places: list[float] = []
    values = []
    groups = {}
    for index, (place, value) in enumerate(zip(curve.places, curve.values, strict=True)):
        if abs(place) < LARGEST:
            group = curve.groups.get(index)
            if group is not None and abs(group.shift) + abs(group.mean) < LARGEST:
                groups[len(places)] = group
            places.append(place)
            values.append(value if abs(value) < LARGEST else math.nan)
    return Points(places, values, groups)


def count_runs(metric: Metric) -> int:
    """Return how many runs a metric has."""
    return 1 + sum(map(gt, metric.places, metric.places[1:]))


def finite(points: Sequence[Point]) -> list[Point]:
    """Return the points that are not nan."""
    return [point for point in points if not math.isnan(point[1])]


@dataclass(frozen=True, slots=True)
class Axis:
    """The range of an axis, and the value and label of each tick."""

    low: float
    high: float
    ticks: Sequence[tuple[float, str]]
    is_log: bool = False

    def fraction(self, value: float) -> float:
        """Return the position of a value, from 0 at `low` to 1 at `high`."""
        if self.is_log:
            return (math.log(value) - math.log(self.low)) / (math.log(self.high) - math.log(self.low))
        return (value - self.low) / (self.high - self.low)


def x_axis(low: float, high: float, *, is_whole: bool) -> Axis:
    """Return an axis that spans exactly the given range. `is_whole` forbids ticks between integers."""
    low, high = _widened(low, high, 1e-12)
    step = max(_step((high - low) / _X_INTERVALS), Decimal(is_whole))
    first, last = math.ceil(Decimal(repr(low)) / step), math.floor(Decimal(repr(high)) / step)
    return Axis(low, high, _ticks(first, last, step))


def y_axis(values: Sequence[float]) -> Axis:
    """Return an axis for the values. It is logarithmic if a linear one would flatten most of them."""
    values = sorted(values)
    low, high = values[0], values[-1]
    if low > 0 and high >= low * LOG_RANGE and values[len(values) // 2] < high / 10:
        first, last = math.ceil(math.log10(low)), math.floor(math.log10(high))
        stride = (last - first) // _Y_INTERVALS + 1
        powers = [Decimal(10) ** n for n in range(first, last + 1) if n % stride == 0]
        return Axis(low, high, [(float(power), _label(power, power, power)) for power in powers], True)
    low, high = _widened(low, high, 1e-7)
    step = _step((high - low) / _Y_INTERVALS)
    ticks = _ticks(math.floor(Decimal(repr(low)) / step), math.ceil(Decimal(repr(high)) / step), step)
    return Axis(ticks[0][0], ticks[-1][0], ticks)


def _widened(low: float, high: float, resolution: float) -> tuple[float, float]:
    """Return the range, or a wider one if its ends differ by less than this fraction."""
    size = max(abs(low), abs(high))
    if high - low > max(size * resolution, 1 / LARGEST):
        return low, high
    margin = size / 10 if size > 1 / LARGEST else 1.0
    return low - margin, high + margin


def _step(at_least: float) -> Decimal:
    """Round up to 1, 2 or 5 times a power of ten."""
    least = Decimal(f"{at_least:.6g}")
    power = Decimal(10) ** least.adjusted()
    return next(power * factor for factor in (1, 2, 5, 10) if power * factor >= least)


def _ticks(first: int, last: int, step: Decimal) -> list[tuple[float, str]]:
    largest = max(abs(first), abs(last)) * step
    return [(float(n * step), _label(n * step, step, largest)) for n in range(first, last + 1)]


def _label(value: Decimal, step: Decimal, largest: Decimal) -> str:
    """Format a tick exactly, in the notation that suits the `largest` tick of its axis."""
    power = largest.adjusted()
    if not value:
        return "0"
    if not -3 <= power < 12:
        text = f"{value.normalize():e}".replace("e+", "e")
    elif power >= 4 and step.adjusted() >= power // 3 * 3 - 1:
        text = f"{value.scaleb(-(power // 3 * 3)).normalize():f}{_SUFFIXES[power // 3 * 3]}"
    else:
        text = f"{value:.{max(0, -step.adjusted())}f}"
    return text.replace("-", "\u2212")
