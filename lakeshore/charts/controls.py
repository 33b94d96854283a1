"""The controls below a plot: smoothing, zoom and the choice of scale.

They run in the browser (``controls.js``), because a kernel cannot answer while a cell is running, and a saved
notebook has no kernel. Each plot carries its points in a custom element, which is invisible until a page has
run the script once. Where scripts are removed, as in an untrusted notebook, the plain plot remains.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from functools import cache
from html import escape
from itertools import pairwise
from typing import Final

from lakeshore.base.own_code import read_text
from lakeshore.charts.lines import Line, Point, finite
from lakeshore.charts.picture import LEFTS, Plot

TAG: Final = "lakeshore-plot-v2"
"""The name of the element. A page keeps the first definition that it meets, which may come from a notebook
of another release. Change the number whenever the data or the structure of the image changes."""
_DIGITS, _MOST_DIGITS = 4, 12


@cache
def script() -> str:
    """Return the script without its comments and indentation."""
    lines = map(str.strip, read_text(__file__, "controls.js").splitlines())
    return "".join(line for line in lines if not line.startswith("//"))


def has_controls(html: str) -> bool:
    """Return whether HTML contains a plot, and so needs the script."""
    return f"<{TAG} " in html


def controls_html(plot: Plot, *, key: str, goal: int) -> str:
    """Return the element that must follow a plot's image. A cell remembers the user's choices by `key`."""
    data = {
        "key": key,
        "xName": plot.x_name,
        "x": [plot.x.low, plot.x.high],
        "y": [plot.y.low, plot.y.high],
        "isWhole": plot.is_whole,
        "isLog": plot.y.is_log,
        "top": plot.y.high if plot.is_cut else None,
        "goal": goal,
        "lefts": LEFTS,
        "lines": list(map(_line, plot.stacked())),
        "isSample": any(line.curve.metric.is_sample for line in plot.stacked()),
    }
    text = escape(json.dumps(data, separators=(",", ":")), quote=False).replace("'", "&#39;")
    return f"<{TAG} data-plot='{text}'></{TAG}>"


def _line(line: Line) -> list[str]:
    """Return the label, the positions and the values of a line, and the group of each point if it has any."""
    digits = _digits(line.points)
    values = " ".join(f"{value:.{digits}g}" for _, value in line.points)
    fields = [line.label, _strides(line.points), values.replace(" 0.", " .")]
    if line.groups:
        groups = [""] * len(line.points)
        for index, (size, shift, mean) in line.groups.items():
            distance = f"{shift:.0f}" if abs(shift) >= 10 else f"{shift:.2g}"
            groups[index] = f"{size:.0f},{distance},{mean:.{digits}g}"
        fields.append(" ".join(groups).replace(",0.", ",."))
    return fields


def _strides(points: Sequence[Point]) -> str:
    """Return the first position and the distance to each next one, which is shorter than the positions."""
    strides = (after[0] - before[0] for before, after in pairwise(points))
    texts = (f"{stride:.15g}" if stride == int(stride) else f"{stride:.6g}" for stride in strides)
    return " ".join([f"{points[0][0]:.15g}", *texts])


def _digits(points: Sequence[Point]) -> int:
    """Return enough digits to zoom in on the later half, where a curve is often flat."""
    values = [value for _, value in finite(points)]
    later = values[(len(values) - 1) // 2 :]
    spread = max(later) - min(later)
    flatness = math.log10(max(map(abs, later)) / spread) if spread else 0
    return min(_DIGITS + max(0, math.floor(flatness)), _MOST_DIGITS)
