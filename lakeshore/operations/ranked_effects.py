"""The plots of a metric against an argument that a `Ranking` offers, for the sweep panel and the web page."""

from __future__ import annotations

from lakeshore.charts.lines import Curve
from lakeshore.operations.effects import effect_curves, numeric_arguments
from lakeshore.operations.ranking import Ranking
from lakeshore.states import State


class Effects:
    """The arguments of some jobs, and their effects on the metrics.

    Attributes
    ----------
    varied, axes : list of str
        The arguments that differ, and those of them that a metric can be plotted against.
    arguments : list of dict
        The varied arguments of each job.
    """

    def __init__(self, ranking: Ranking) -> None:
        self._jobs = ranking.jobs
        self.varied = list(ranking.arguments)
        columns = ranking.arguments.items()
        self.arguments = [{name: each.values[n] for name, each in columns} for n in range(len(self._jobs))]
        self.axes = numeric_arguments(self.arguments, self.varied)

    def curves(self, metric: str, by: str) -> list[Curve]:
        """Return the lines of a metric's final value against an axis, for the jobs that have succeeded."""
        jobs = zip(self.arguments, self._jobs, strict=True)
        values = [(arguments, job.latest(metric)) for arguments, job in jobs if job.state == State.SUCCEEDED]
        return effect_curves(values, self.varied, by, metric)
