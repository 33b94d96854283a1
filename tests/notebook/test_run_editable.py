"""A cell's job runs the version of an editable package that the notebook had at its submission."""

import pytest
from support.editable import AUTORELOAD, editable  # noqa: F401 - a fixture

RUN = "%%lakeshore run\n"


@pytest.fixture
def lab(editable):  # noqa: F811 - a fixture
    return editable


def test_a_job_uses_an_edit_that_autoreload_has_applied(lab, home, tmp_path):
    lab.write("losses.py", "def loss():\n    return 1\n")
    with lab.kernel(tmp_path, home) as kernel:
        kernel.ok(AUTORELOAD, "from lab.losses import loss\ndef train():\n    return loss()")
        assert kernel.ok(RUN + "train()") == "1"
        lab.write("losses.py", "def loss():\n    return 22\n")
        assert kernel.ok(RUN + "train()") == "22"
