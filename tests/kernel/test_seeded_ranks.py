"""A recovered kernel still knows which of its generators were seeded."""

import pytest

SEED = "def set_seed(n):\n    random.seed(n)\n    np.random.seed(n)\n"


@pytest.mark.long
@pytest.mark.parametrize(
    "cells",
    [
        ["random.seed(0); np.random.seed(0)"],
        [SEED + "set_seed(0)"],
        ["%load_ext lakeshore", SEED + "if True: set_seed(0)"],
    ],
    ids=["direct", "function", "recorded"],
)
def test_ranks_get_the_seeded_state_after_a_recovery(notebook, cells):
    nb = notebook()
    nb.ok("import random, numpy as np", *cells, "total = sum(random.random() for _ in range(100_000))")
    nb.wait_until_saved()
    nb.kill()
    nb.ok("%load_ext lakeshore", "def draw(): return random.random(), np.random.rand()")
    assert nb.ok("%%lakeshore submit --ranks 2 -w -r drawn\ndraw()", "drawn == draw()") == "True"
