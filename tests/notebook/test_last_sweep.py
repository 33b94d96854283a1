"""After a restart, the magics find a notebook's latest sweep, and `load` takes the job that generalizes."""

import pytest
from support.projects import project

pytestmark = pytest.mark.slow

SWEEP = """%%lakeshore run --grid depth=[20,2]
depth = 1
size = 10 * depth
for epoch in range(1, 4):
    print(f"epoch {epoch} train_loss={1 / (depth * epoch):.3f} test_loss={0.5 + depth * epoch / 50:.3f}")
"""


def test_load_after_a_restart_takes_the_best_test_loss_or_the_end_of_an_id(tmp_path, monkeypatch):
    monkeypatch.setenv("JPY_SESSION_NAME", str(tmp_path / "train.ipynb"))
    with project(tmp_path) as start:
        first = start()
        ids = first.ok(SWEEP, "%lakeshore wait _lakeshore", "_lakeshore")
        first.close()
        second = start()
        assert second.ok("%lakeshore load", "depth, size") == "(2, 20)"
        assert second.ok("runs = %lakeshore table _lakeshore", "list(runs.index)") == ids
        assert second.ok("%lakeshore load {_lakeshore[0][-6:]}", "depth, size") == "(20, 200)"
