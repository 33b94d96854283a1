"""A short run of `benchmarks/sweep_panel.py` that checks the bytes sent. The benchmark reports CPU time."""

from __future__ import annotations

from pathlib import Path

import pytest
from support.long_form import LONG

from lakeshore.notebook.panels.surface import BYTES_PER_SECOND, STAND_IN_BYTES

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"


@pytest.mark.slow
def test_the_panel_of_many_busy_jobs_costs_little(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(BENCHMARKS))
    import sweep_panel

    cost = sweep_panel.measure(300, 10, 8 if LONG else 3)
    # Below its limit, the rate depends on how many jobs end between two updates, which varies.
    rate = 2 * BYTES_PER_SECOND + STAND_IN_BYTES  # the table, the plot and the stand-in have their own limits
    assert cost.n_bytes < 300_000 + rate * cost.seconds, cost
