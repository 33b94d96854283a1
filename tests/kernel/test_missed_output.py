"""What a reopened page is told. tests/browser/test_reopen.py checks how the extension shows it."""

import json
import subprocess
import sys

import nbformat
import pytest
from support.cells import GATE
from support.processes import processes_of
from support.waiting import wait_until


@pytest.mark.quick
def test_the_next_cell_names_what_a_page_has_missed(notebook, folder):
    nb = notebook()
    nb.ok("lr = 0.1")
    nb.document.cells[0].execution_count = 1
    nb.run("typo")
    del nb.document.cells[1]
    nb.send("model = None")
    nb.send("1 / 0")
    nb.wait(nb.send("model = 'trained'"))
    nb.reload()
    text = nb.run("model").text
    assert (
        "[3] `model = None` finished\n  [4] `1 / 0` failed with ZeroDivisionError: division by zero" in text
    )
    assert "%lakeshore kernel output" in text
    assert "lr = 0.1" not in text and "typo" not in text
    assert nb.run("pass").text == ""

    nb.send(f"{GATE}\nraise MemoryError('too large')")
    wait_until((folder / "started").exists)
    nb.reload()
    cell = nb.send("model")
    nb.read_until(cell, lambda seen: "has not finished" in seen.text)
    (folder / "go").touch()
    assert "failed with MemoryError: too large" in nb.wait(cell).text


@pytest.mark.long
def test_an_earlier_run_with_the_same_count_does_not_pass_for_the_missed_one(notebook, home):
    nb = notebook()
    cell = nbformat.v4.new_code_cell("accuracy = 0.97", execution_count=1)
    nb.document.cells.append(cell)
    nb.ok(cell.source)
    nb.close(now=False)
    wait_until(lambda: not processes_of(home))
    nb = notebook(saves=False)
    assert "[1] `accuracy = 0.97` finished" in nb.run("pass").text

    nb.restart()
    nb.reload()
    assert nb.recall() == ([], [])
    assert nb.run("pass").text == ""


def test_stored_and_live_output_meet_without_a_gap_and_include_the_errors_of_the_relay(notebook, folder):
    nb = notebook()
    nb.run("%lakeshore kernel restore unknown")
    cell = nb.send(
        "import os\nn = 0\nwhile not os.path.exists('go'):\n"
        "    print(n := n + 1, ' ' * 5000, flush=True); __import__('time').sleep(0.001)\nn"
    )
    nb.read_until(cell, lambda seen: len(seen.stdout) > 3_000_000)
    nb.results[cell].stdout = ""
    runs, contents = nb.recall()
    assert [(run["status"], run["count"]) for run in runs] == [("error", 1), ("open", 1)]
    assert "UsageError" in [each.get("ename") for each in contents]
    nb.read_until(cell, lambda seen: seen.stdout.strip())
    (folder / "go").touch()
    seen = nb.wait(cell)
    stored = "".join(each["text"] for each in contents if each.get("name") == "stdout")
    assert (stored + seen.stdout).split() == [str(n + 1) for n in range(int(seen.value))]


@pytest.mark.long
def test_kernel_add_without_a_host_serves_a_jupyter_in_another_environment(notebook, tmp_path):
    def cli(*arguments):
        command = [sys.executable, "-m", "lakeshore.cli", "kernel", *arguments]
        done = subprocess.run(command, capture_output=True, text=True)
        return done.stdout + done.stderr

    assert "--gpus needs a host" in cli("add", "--gpus", "0")
    assert 'choose the kernel "Python (lakeshore)"' in cli("add")
    spec = tmp_path / "jupyter/kernels/lakeshore/kernel.json"
    assert json.loads(spec.read_text())["argv"][0] == sys.executable
    assert (tmp_path / "jupyter/labextensions/jupyter-lakeshore/lib/entry.js").exists()
    assert "Python (vision, lakeshore)" in notebook().run("%lakeshore kernel add --name vision").text
    assert notebook("other.ipynb", "lakeshore-vision").ok("1 + 1") == "2"
    assert "removed the kernelspec lakeshore." in cli("remove", "lakeshore")
    assert not spec.exists()
