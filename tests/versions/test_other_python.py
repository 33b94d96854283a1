"""What one version of Python has stored is refused by another, by name, and stays intact."""

import contextlib
import json
import os
import re
import subprocess
import sys
from fractions import Fraction

import pytest
from released.stores import EIGHTH, FIFTH, NINTH, SEVENTH, SIXTH
from support.cells import GATE
from support.pythons import MINORS, OTHERS, interpreter, mainly_on
from support.waiting import wait_until

from lakeshore import Dispatch, SyncQueue
from lakeshore.errors import RuntimeMismatch

pytestmark = pytest.mark.slow
HERE = sys.version_info.minor
THERE = OTHERS[0]
on_the_newest = mainly_on(MINORS[-1])
VARIABLES = """
scores = [1, 2, 3]
def total(): return sum(scores)
squares = (n * n for n in range(9))
"""


@pytest.fixture
def specs(folder, monkeypatch):
    """Make a kernelspec run a module in an environment of some Python."""
    monkeypatch.setenv("JUPYTER_PATH", str(folder.parent / "specs"), prepend=os.pathsep)

    def install(name, minor, *module):
        argv = [interpreter(minor, has_lakeshore=True), "-P", "-m", *module, "-f", "{connection_file}"]
        spec = {"argv": argv, "display_name": name, "language": "python", "interrupt_mode": "message"}
        path = folder.parent / "specs/kernels" / name / "kernel.json"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(spec))

    return install


@pytest.fixture
def open_with(notebook, specs):
    def open_with(minor):
        specs("lakeshore", minor, "lakeshore.kernel", "relay")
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


@pytest.mark.long
@on_the_newest
def test_the_variables_of_each_python_outlast_work_with_the_other(open_with):
    nb = open_with(HERE)
    nb.ok(VARIABLES)
    leave(nb)

    nb = open_with(THERE)
    (command,) = refused(nb.run("scores"), HERE, THERE)
    nb.ok("other = 1")
    for each in (command, "%lakeshore kernel restore", "%lakeshore kernel restore 1 --force"):
        refused(nb.run(each), HERE, THERE)
    assert nb.run("%lakeshore undo").status == "error"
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


@pytest.mark.long
@on_the_newest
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


@pytest.mark.variants("1aec0384")
@pytest.mark.parametrize("release", [FIFTH, SIXTH, SEVENTH, EIGHTH, NINTH], ids=lambda folder: folder.name)
def test_the_save_of_a_release_is_refused_and_comes_back_by_itself(open_with, release, home):
    subprocess.run(["tar", "-xmf", release / "kernels.tar.gz", "--no-same-owner", "-C", home], check=True)
    (record,) = home.glob("kernels/*.record")
    newer = THERE if HERE == 11 else HERE
    nb = open_with(newer)
    nb.ok(f"%lakeshore kernel restore {record.stem}")
    refused(nb.run("config"), 11, newer)
    leave(nb)
    assert open_with(11).ok("config.scaled()") == "0.5"


STORE_RESULTS = """
import dataclasses, fractions, lakeshore
@dataclasses.dataclass
class Score:
    value: float
q = lakeshore.SyncQueue("q")
for job in (lambda: lambda x: [x + 1], lambda: Score(0.5), lambda: fractions.Fraction(1, 3)):
    print(q.submit(lakeshore.thunk(job)))
    lakeshore.run_worker(q, once=True, log=False)
"""


@pytest.mark.long
def test_a_result_of_another_python_is_only_refused_if_it_has_code(home):
    command = [interpreter(THERE, has_lakeshore=True), "-c", STORE_RESULTS]
    function, instance, data = subprocess.check_output(command, text=True).split()
    with contextlib.closing(Dispatch(home / "dispatch.sqlite")) as plane:
        q = SyncQueue("q", dispatch=plane)
        assert q.result(data) == Fraction(1, 3)
        for id in (function, instance):
            with pytest.raises(RuntimeMismatch, match=rf"Python 3\.{THERE} .* Python 3\.{HERE}"):
                q.result(id)


@on_the_newest
def test_a_cell_of_another_python_runs_again_and_its_variables_are_refused(specs, kernel):
    cell = "%%lakeshore run\ndef answer(): return [n for n in (6, 7)]"
    specs("python3", THERE, "ipykernel_launcher")
    first = kernel()
    job = first.ok(cell, "str(_lakeshore)").strip("'")
    first.close()
    specs("python3", HERE, "ipykernel_launcher")
    second = kernel()
    seen = second.run(f"%lakeshore load {job}")
    assert seen.error == "RuntimeMismatch"
    assert re.search(rf"Python 3\.{THERE} .* Python 3\.{HERE}", seen.text)
    assert second.ok(cell, "answer()") == "[6, 7]"
