"""The quick form of `benchmarks/sweep_panel.py`."""

from __future__ import annotations

from pathlib import Path

import pytest

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"


@pytest.mark.slow
def test_the_panel_of_many_busy_jobs_costs_little(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(BENCHMARKS))
    import sweep_panel

    cost = sweep_panel.measure(300, 10, 8)
    # The first and the last reading weigh more in 8 seconds than in a minute, and CI's machine may be slow.
    assert cost.share < 0.1, cost
    assert cost.n_bytes < 250_000 + 30_000 * cost.seconds, cost
