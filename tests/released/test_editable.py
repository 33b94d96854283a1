"""Release 0.4.0 kept an editable package loaded in the worker, whatever the notebook had done to it."""

import contextlib
import os
import subprocess

import pytest
from released.releases import unpacked
from support.editable import AUTORELOAD, Editable
from support.waiting import wait_until

from lakeshore import Dispatch

RUN = "%%lakeshore run\n"


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return {"PYTHONPATH": str(unpacked("29303f6c", tmp_path_factory.mktemp("released"), "lakeshore"))}


@pytest.fixture
def lab(tmp_path_factory):
    return Editable(tmp_path_factory.mktemp("editable"))


def test_only_its_results_without_editable_code_are_reused(lab, release, home, tmp_path):
    lab.write("losses.py", "def loss():\n    return 1\n")
    start = f"{AUTORELOAD}\nimport os\nfrom lab.losses import loss"
    codes = ["a = loss(); a", "import lab.losses; b = lab.losses.loss(); b", "c = os.getpid(); c"]
    cells = [RUN + code for code in codes]
    link = lab.package.parents[1] / "release"  # the variable is a part of a job's identity, so it stays
    link.symlink_to(release["PYTHONPATH"])
    with lab.kernel(tmp_path, home, env={"PYTHONPATH": str(link)}) as kernel:
        kernel.ok(start, RUN + "warm = loss()")
        lab.write("losses.py", "def loss():\n    return 22\n")
        *outdated, process = map(kernel.ok, cells)
        assert outdated == ["1", "1"]
        kernel.ok("%lakeshore worker stop")
    link.unlink()
    with lab.kernel(tmp_path, home, env={"PYTHONPATH": str(link)}) as kernel:
        kernel.ok(start)
        seen = list(map(kernel.run, cells))
        assert [each.value for each in seen] == ["22", "22", process], seen[-1].text


def test_its_worker_still_gets_the_set_up_of_a_package(lab, release, home, tmp_path):
    lab.write("__init__.py", "LR = 1\nNAMES = []\nclass Config: pass\nCONFIG = Config()")
    command = [lab.python, "-m", "lakeshore.daemon", "--queue", "old"]
    with lab.kernel(tmp_path, home) as kernel:
        kernel.ok("import lab\nfrom lab import CONFIG\nlab.LR = 5\nlab.NAMES.append('a')")
        with subprocess.Popen(command, env=os.environ | release, cwd=tmp_path) as worker:
            try:
                with contextlib.closing(Dispatch(home / "dispatch.sqlite")) as plane:
                    wait_until(plane.workers, 60)  # otherwise the notebook starts its own
                cell = "import lakeshore\nlakeshore.__version__, lab.LR, lab.NAMES, CONFIG is lab.CONFIG"
                assert kernel.literal(f"%%lakeshore run old\n{cell}") == ("0.4.0", 5, ["a"], True)
            finally:
                worker.terminate()
