"""The advice of `%%lakeshore submit` and of its failed jobs is true, and can be followed."""

import contextlib

import pytest
from support.submitting import Submitter

DRAW = "import random, numpy as np\ndef draw():\n    return random.random()"
SEEDING = "import random, numpy\ndef train():\n    random.seed(1)\n    numpy.random.seed(1)\n    return 1\n"


@pytest.fixture(scope="module")
def nb(tmp_path_factory):
    with contextlib.closing(Submitter(tmp_path_factory.mktemp("advice"), "thread")) as submitter:
        yield submitter


def test_only_a_seed_of_the_notebook_gets_a_hint_and_only_if_the_job_sets_none(nb):
    pytest.importorskip("numpy")
    script = "def script():\n    import runpy\n    runpy.run_path('scripts/fit.py')"
    late = "def late():\n    from pkg import unloaded\n    return unloaded.train()"
    slow = "def slow():\n    wait_for('go')\n    return work.train()"
    files = dict.fromkeys(["work.py", "pkg/unloaded.py", "scripts/fit.py"], SEEDING)
    nb.enter(files, DRAW, "import work", script, late, slow)
    nb.submit("slow()")
    nb.ok(
        "_ = open('go', 'w').close(), q.result(job)", "np.random.rand()"
    )  # the job seeds during a statement
    assert "seed" not in nb.submit("[draw(), draw()] # random", flags="--text")
    nb.result()
    nb.ok("random.seed(2)")
    assert "the notebook's seed for random does" in nb.submit("draw()", flags="--text")
    for call in ("work.train()", "late()", "script()"):
        assert "seed" not in nb.submit(call, flags="--text"), call
        nb.result()


def test_both_attempts_to_sweep_a_script_are_told_how(nb):
    script = "import sys\nrate = sys.argv[1]"
    nb.enter({"train.py": script}, "def train(rate):\n    %run train.py {rate}")
    for cell in ("--grid rate=[1,2]\n%run train.py {rate}", "\njobs = [train(rate) for rate in (1, 2)]"):
        seen = nb.kernel.run(f"%%lakeshore submit q {cell}")
        assert seen.error and "%%lakeshore run" in seen.text and "--grid" in seen.text, seen.text
    nb.ok("%%lakeshore run q --grid rate=[1,2]\nrate = 0\n%run train.py {rate}", "jobs = list(_lakeshore)")
    nb.ok("%lakeshore wait _lakeshore", "%lakeshore load {jobs[1]}")
    assert nb.kernel.value("rate") == "2"
