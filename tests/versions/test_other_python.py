"""What one version of Python has stored is refused by another, by name, and stays intact."""

import json
import os
import re
import subprocess
import sys

import pytest
from kernel_front import GATE
from pythons import OTHERS, interpreter
from released.stores import FIFTH, SIXTH
from waiting import wait_until

pytestmark = pytest.mark.slow
HERE = sys.version_info.minor
THERE = OTHERS[0]
VARIABLES = """
scores = [1, 2, 3]
def total(): return sum(scores)
squares = (n * n for n in range(9))
"""


@pytest.fixture
def open_with(notebook, folder, monkeypatch):
    """Open the notebook as a Jupyter in an environment of some Python would."""
    specs = folder.parent / "specs"
    monkeypatch.setenv("JUPYTER_PATH", str(specs), prepend=os.pathsep)

    def open_with(minor):
        python = interpreter(minor, has_lakeshore=True)
        argv = [python, "-P", "-m", "lakeshore.kernel", "relay", "-f", "{connection_file}"]
        spec = {"argv": argv, "display_name": "lakeshore", "language": "python", "interrupt_mode": "message"}
        (specs / "kernels/lakeshore").mkdir(parents=True, exist_ok=True)
        (specs / "kernels/lakeshore/kernel.json").write_text(json.dumps(spec))
        return notebook()

    return open_with


def leave(nb):
    nb.ok("%lakeshore kernel stop")
    wait_until(lambda: not nb.survey().is_running)
    nb.close()


def refused(seen, saved, running):
    """Check that a cell has failed with both versions, and return the commands that it offers."""
    assert seen.status == "error", seen.text
    assert f"saved by Python 3.{saved}, and this kernel runs Python 3.{running}" in seen.text
    assert "were not saved" not in seen.text
    return re.findall(r"%lakeshore kernel restore kept-\d+", seen.text)


def test_the_variables_of_each_python_outlast_work_with_the_other(open_with):
    nb = open_with(HERE)
    nb.ok(VARIABLES)
    leave(nb)

    nb = open_with(THERE)
    (command,) = refused(nb.run("scores"), HERE, THERE)
    nb.ok("other = 1")
    for each in (command, "%lakeshore kernel restore", "%lakeshore kernel restore 1 --force"):
        refused(nb.run(each), HERE, THERE)
    assert nb.run("%lakeshore undo").error == "UsageError"
    assert nb.ok("%lakeshore kernel history", "other") == "1"
    for _ in range(2):
        nb.restart()
        nb.ok("def answer(): return 42")
    leave(nb)

    nb = open_with(HERE)
    own, others = refused(nb.run("scores"), THERE, HERE)
    assert own == command
    assert nb.ok("%lakeshore kernel restore", "total(), next(squares)") == "(6, 0)"
    leave(nb)
    assert open_with(THERE).ok(others, "answer()") == "42"


def test_a_running_cell_does_not_go_on_with_another_python(open_with, folder):
    nb = open_with(HERE)
    nb.ok(VARIABLES)
    process = nb.process()
    worker = process.parent().parent()
    nb.wait_until_saved()
    nb.send(GATE)
    wait_until((folder / "started").exists)
    nb.close()
    worker.kill()  # the kernel ends with it, as in a reboot
    wait_until(lambda: not process.is_running() or process.status() == "zombie")
    (folder / "started").unlink()

    nb = open_with(THERE)
    wait_until(lambda: "saved by Python" in nb.run("pass").text + nb.run("%lakeshore kernel output").text)
    assert not (folder / "started").exists()


@pytest.mark.parametrize("release", [FIFTH, SIXTH], ids=lambda folder: folder.name)
def test_the_save_of_a_release_is_refused_and_comes_back_by_itself(open_with, release, home):
    subprocess.run(["tar", "-xmf", release / "kernels.tar.gz", "--no-same-owner", "-C", home], check=True)
    (record,) = home.glob("kernels/*.record")
    newer = THERE if HERE == 11 else HERE
    nb = open_with(newer)
    nb.ok(f"%lakeshore kernel restore {record.stem}")
    refused(nb.run("config"), 11, newer)
    leave(nb)
    assert open_with(11).ok("config.scaled()") == "0.5"
