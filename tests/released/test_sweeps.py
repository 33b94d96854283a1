"""A queued sweep of 0.6.0, whose jobs repeat earlier statements or replace a value of the notebook."""

import pytest
from released.releases import unpacked
from support.projects import project

pytestmark = pytest.mark.slow

EARLIER = [
    "import os, random\nfrom pathlib import Path\nwidth, cfg = 2, {'rate': 1}\nrandom.seed(0)",
    "layer = [random.randrange(100) for _ in range(width)]\nPath(f'built-{width}').touch()",
]


def test_its_jobs_run_and_load(tmp_path):
    (tmp_path / "release").mkdir()
    release = unpacked("1aec0384", tmp_path / "release", "lakeshore")
    with project(tmp_path) as start:
        old = start(PYTHONPATH=str(release))
        assert old.ok("import lakeshore\nlakeshore.__version__") == "'0.6.0'"
        old.ok("lakeshore.SyncQueue('q').pause()", *EARLIER)
        old.ok("%%lakeshore run q -n repeating --grid width=[3]\nresult = sum(layer), os.listdir()")
        old.ok("%%lakeshore run q -n replacing --grid cfg.rate=[5]\nresult = 2 * cfg['rate']")
        old.ok("%lakeshore worker stop")
        old.close()

        new = start()
        new.ok(
            "import lakeshore\nlakeshore.SyncQueue('q').resume()",
            "%lakeshore worker start q --detach",
            EARLIER[0],
        )
        assert (
            new.ok("%lakeshore load repeating", "width, layer, result")
            == "(3, [49, 97, 53], (199, ['built-3']))"
        )
        assert new.ok("%lakeshore load replacing", "cfg, result") == "({'rate': 5}, 10)"
