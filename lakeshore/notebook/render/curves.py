"""Render the metrics of one job: as plots, and as numbers for those that no plot shows."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from html import escape
from typing import Final, NamedTuple

from lakeshore.charts.numbers import number
from lakeshore.charts.picture import sparkline
from lakeshore.charts.plot import grouped, groups_html
from lakeshore.metrics.numbers import Metric
from lakeshore.notebook.render.values import clip

NO_BREAK: Final = "\u00a0"
SEPARATOR: Final = '<span class="lk-sep"> · </span>'
"""Separates numbers if there is no stylesheet to add a gap."""
RECORD_PLOTS, PLOT_BYTES = 3, 32_000
"""Maximum number and total size of the plots in a record."""


class Plots(NamedTuple):
    """The plots of a record, the metrics that they leave out, and the numbers of shown and other plots."""

    html: str
    rest: list[Metric]
    n_shown: int
    n_hidden: int


def record_plots(metrics: Mapping[str, Metric], first: str = "") -> Plots:
    """Return as many plots as fit in a record. The plot with the key `first` leads."""
    groups = grouped(metrics, first)
    shown = groups[:RECORD_PLOTS]
    while len((html := groups_html(shown)).encode()) > PLOT_BYTES:
        shown.pop()
    return Plots(html, unplotted(metrics, shown), len(shown), len(groups) - len(shown))


def unplotted(metrics: Mapping[str, Metric], groups: Sequence[Sequence[Metric]]) -> list[Metric]:
    """Return the metrics that are neither a line nor the x axis in the plots of these groups."""
    shown = {name for group in groups for metric in group for name in (metric.key, metric.axis)}
    return [metric for key, metric in metrics.items() if key not in shown]


def choices(metrics: Mapping[str, Metric]) -> list[tuple[str, str]]:
    """Return the label and the key of each plot that a user can choose."""
    return [(clip(", ".join(each.key for each in group), 60), group[0].key) for group in grouped(metrics)]


def numbers_html(metrics: Iterable[Metric], most: int) -> str:
    """Return the newest value and a sparkline of up to `most` metrics."""
    metrics = list(metrics)
    if not metrics or not most:
        return ""
    cells = []
    for metric in metrics[:most]:
        label = f'<span class="lk-mute">{escape(clip(metric.key, 40))}</span>'
        line = sparkline(metric) if metric.key != metric.axis else ""
        # Non-breaking spaces keep the three parts together if there is no stylesheet.
        parts = filter(None, [label, f"<b>{escape(number(metric.value))}</b>", line])
        cells.append(f'<span class="lk-num">{NO_BREAK.join(parts)}</span>')
    if len(metrics) > most:
        cells.append(f"+{len(metrics) - most} more")
    return f'<div class="lk-nums" style="margin:4px 0">{SEPARATOR.join(cells)}</div>'
