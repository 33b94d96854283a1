"""The advice of `%%lakeshore submit` and of its failed jobs is true, and can be followed."""

import contextlib

import pytest
from support.submitting import Submitter


@pytest.fixture(scope="module")
def nb(tmp_path_factory):
    with contextlib.closing(Submitter(tmp_path_factory.mktemp("advice"), "thread")) as submitter:
        yield submitter


def test_both_attempts_to_sweep_a_script_are_told_how(nb):
    script = "import sys\nrate = sys.argv[1]"
    nb.enter({"train.py": script}, "def train(rate):\n    %run train.py {rate}")
    for cell in ("--grid rate=[1,2]\n%run train.py {rate}", "\njobs = [train(rate) for rate in (1, 2)]"):
        seen = nb.kernel.run(f"%%lakeshore submit q {cell}")
        assert seen.error and "%%lakeshore run" in seen.text and "--grid" in seen.text, seen.text
    nb.ok("%%lakeshore run q --grid rate=[1,2]\nrate = 0\n%run train.py {rate}", "jobs = list(_lakeshore)")
    nb.ok("%lakeshore wait _lakeshore", "%lakeshore load {jobs[1]}")
    assert nb.kernel.value("rate") == "2"
