"""A kernel outlives its front end, and only its own notebook gets it back."""

import json
import shutil
import signal
import subprocess
import sys

import nbformat
import pytest
from support.cells import GATE
from support.kernel import SECONDS
from support.processes import processes_of
from support.waiting import disappearing, wait_until

RUN_ALL = (GATE, "score = 0.9\nprint('evaluated')", "open('done', 'w').close()\nprint('saved')")


def cli(*arguments, code=0):
    command = [sys.executable, "-m", "lakeshore.cli", *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == code, done.stderr
    return done.stdout + done.stderr


def run_all(nb):
    cells = [nb.send(code) for code in RUN_ALL]
    wait_until(lambda: nb.path.with_name("started").exists() and nb.survey().n_cells == 3)
    return cells


@pytest.mark.quick
def test_run_all_continues_while_the_laptop_sleeps(notebook, folder):
    nb = notebook()
    cells = run_all(nb)
    nb.signal(signal.SIGSTOP)
    (folder / "go").touch()
    wait_until((folder / "done").exists)
    nb.signal(signal.SIGCONT)
    assert [nb.wait(cell).stdout for cell in cells] == ["", "evaluated\n", "saved\n"]


@pytest.mark.long
def test_a_notebook_reopened_on_another_network_finds_its_live_objects_and_its_prompt(
    notebook, tmp_path, monkeypatch
):
    packages = tmp_path / "site-packages"
    packages.mkdir()
    name = packages / "hostname"
    name.write_text("localhost.localdomain")  # a machine with this name does not keep its id
    (packages / "sitecustomize.py").write_text(
        f"import pathlib, socket\nsocket.gethostname = pathlib.Path({str(name)!r}).read_text"
    )
    monkeypatch.setenv("PYTHONPATH", str(packages), prepend=":")
    nb = notebook()
    nb.ok("batches = (n * n for n in range(9))", "next(batches), next(batches)")
    nb.send("name = input('Name? ')")
    nb.client.get_stdin_msg(timeout=SECONDS)
    nb.close()
    name.write_text("dhcp-17.example")
    nb = notebook()
    cell = nb.send("next(batches), name")
    assert nb.answer("run")["prompt"] == "Name? "
    assert nb.wait(cell).value == "(4, 'run')"
    assert "reattached" in nb.wait(cell).text


@pytest.mark.long
def test_quitting_jupyter_lets_the_cells_finish_and_keeps_their_output(notebook, folder, home):
    nb = notebook()
    run_all(nb)
    nb.close(now=False)
    assert "(running)" in cli("kernel", "output", nb.path)
    with disappearing(lambda: processes_of(home)):
        (folder / "go").touch()

    nb = notebook()
    assert "evaluated\n── [3] open('done'" in nb.run("%lakeshore kernel output").stdout
    assert "evaluated" not in nb.run("%load_ext lakeshore\n%lakeshore kernel output --last 1").stdout
    nb.ok("%lakeshore kernel export")
    exported = nbformat.read(folder / "train-output.ipynb", 4)
    nbformat.validate(exported)
    assert ["".join(each.text for each in cell.outputs) for cell in exported.cells[1:3]] == [
        "evaluated\n",
        "saved\n",
    ]
    seen = nb.run("score")
    assert (seen.value, seen.count) == ("0.9", 4)


def test_a_kernel_follows_a_rename_but_not_a_copy_or_a_name(notebook, folder):
    nb = notebook("Untitled.ipynb")
    nb.ok("model = 1")
    id = nb.record.id
    nb.close()
    shutil.copy(nb.path, folder / "copy.ipynb")
    nb.path.rename(folder / "renamed.ipynb")
    assert notebook("copy.ipynb").ok("'model' in dir()") == "False"
    untitled = notebook("Untitled.ipynb")
    seen = untitled.run("'model' in dir()")
    assert seen.value == "False"
    assert f"%lakeshore kernel restore {id}" in seen.text

    renamed = notebook("renamed.ipynb")
    assert renamed.ok("model") == "1"
    assert "in use" in untitled.run(f"%lakeshore kernel restore {id}").text
    renamed.close()
    assert untitled.ok(f"%lakeshore kernel restore {id}", "model") == "1"


def test_restart_gives_an_empty_kernel_and_restore_undoes_it(notebook, folder):
    nb = notebook()
    nb.ok("model = 1")
    assert nb.run("%lakeshore kernel restore").error == "UsageError"
    nb.wait_until_saved()
    run_all(nb)
    nb.restart()
    nb.restart()
    seen = nb.run("other = 2\n'model' in dir()")
    assert (seen.text, seen.count) == ("False", 1)
    nb.wait_until_saved()
    assert nb.ok("%lakeshore kernel restore", "model, 'other' in dir()") == "(1, False)"
    assert nb.ok("%lakeshore kernel restore", "other") == "2"
    assert not (folder / "done").exists()


@pytest.mark.long
def test_an_open_notebook_is_renamed_and_moved(notebook, folder):
    nb = notebook("Untitled.ipynb")
    nb.ok("model = 1")
    nb.path = nb.path.rename(folder / "train.ipynb")
    untitled = notebook("Untitled.ipynb")
    assert untitled.run("'model' in dir()").text == "False"
    assert "train-output.ipynb" in nb.run("%lakeshore kernel export").text
    nb.restart()
    assert "train.ipynb" in nb.run("%lakeshore kernel list").text

    nb.path.rename(folder / "train.ipynb~")  # some editors save in this way
    nb.ok("model = 2")
    assert nb.record.notebook == str(nb.path)
    (folder / "runs").mkdir()
    nb.path = nb.path.rename(folder / "runs" / "first.ipynb")
    wait_until(lambda: nb.record.notebook == str(nb.path))
    assert f"stopped kernel {nb.record.id}" in cli("kernel", "stop", nb.path)
    nb.close()
    assert "last-output.ipynb" in cli("kernel", "export", nb.path.rename(folder / "last.ipynb"))


@pytest.mark.long
def test_a_renamed_notebook_is_not_sent_to_its_host(far_notebook, folder):
    nb = far_notebook("Untitled.ipynb")
    nb.ok("model = 1")
    nb.path = nb.path.rename(folder / "train.ipynb")
    (folder / "Untitled.ipynb").write_text("another")
    assert nb.ok("open('Untitled.ipynb').read()") == "'another'"
    assert "it is this notebook" in nb.run("open('train.ipynb')").text


def test_listing_stopping_and_removing(notebook, folder, home):
    nb = notebook()
    nb.ok("weights = bytes(range(256)) * 4000")
    cells = run_all(nb)
    assert "busy, 3 cells" in nb.run("%lakeshore kernel").text
    assert "kernel train.ipynb" in cli("ls")
    assert "stopped kernel" in cli("kernel", "stop", nb.path)
    assert [nb.wait(cell).status for cell in cells] == ["error", "aborted", "aborted"]
    wait_until(lambda: json.loads(cli("kernel", "list", "--json"))[0]["state"] == "stopped")
    assert nb.ok("len(weights)") == "1024000"

    process = nb.process()
    cell = nb.send(GATE)
    nb.ok("%lakeshore kernel stop")
    (folder / "go").touch()
    assert nb.wait(cell).status == "ok"
    wait_until(lambda: not process.is_running())

    assert "train.ipynb" in notebook(None, "python3").run("%load_ext lakeshore\n%lakeshore kernel list").text
    assert "cell of its own" in nb.run("x = 1\n%lakeshore kernel list").text
    assert "in use" in cli("kernel", "remove", nb.path, code=2)
    assert "%lakeshore kernel restore" in cli("kernel", "restore", code=2)
    assert nb.run("%lakeshore kernel -h").count
    assert "'trian.ipynb'" in cli("kernel", "stop", "trian.ipynb", code=2)
    nb.close()
    cli("kernel", "remove", nb.path)
    wait_until(lambda: not processes_of(home))
    assert list((home / "kernels").iterdir()) == []


@pytest.mark.long
def test_cancelling_the_job_ends_its_cells(notebook, folder):
    nb = notebook()
    nb.ok("model = 1")
    nb.wait_until_saved()
    cells = run_all(nb)
    cli("cancel", nb.record.job)
    assert "was cancelled" in nb.wait(cells[0]).text
    (folder / "go").touch()
    assert nb.ok("model, 'score' in dir()") == "(1, False)"
