"""A kernel on a lab machine, over a real sshd."""

import json

import psutil
import pytest
from support.cells import GATE
from support.lab_machine import SYSTEM_PYTHON
from support.waiting import wait_until

from lakeshore.cli import app
from lakeshore.kernel.client.specs import Spec, installed


def test_run_all_continues_while_the_host_is_unreachable(far_notebook, far_folder, lab):
    nb = far_notebook()
    assert (
        nb.ok("import os, socket\nsocket.gethostname(), os.environ['CUDA_VISIBLE_DEVICES']")
        == "('gpubox', '0')"
    )
    cells = [
        nb.send(code) for code in (GATE, "print('evaluated')", "open('done', 'w').close()\nprint('saved')")
    ]
    wait_until(lambda: nb.survey().n_cells == 3)
    with lab.offline():
        nb.read_until(cells[0], lambda seen: "Trying again" in seen.text)
        (far_folder / "go").touch()
        wait_until((far_folder / "done").exists)
    assert [nb.wait(cell).stdout for cell in cells] == ["", "evaluated\n", "saved\n"]


@pytest.mark.long
def test_an_unreachable_host_fails_the_cell_and_runs_nothing(far_notebook, folder, lab, capsys):
    with lab.offline():
        nb = far_notebook()
        seen = nb.run("ran = open('ran', 'w')")
        assert seen.error == "KernelUnreachable"
        assert "cannot log in to gpubox" in seen.text
        assert app.run(["kernel", "list", "--json"]) == 0
        assert [row["state"] for row in json.loads(capsys.readouterr().out)] == ["unreachable"]
    assert nb.ok("model = 1\n'ran' in dir()") == "False"
    assert not (folder / "ran").exists()
    with lab.offline():
        nb.restart()
    assert nb.ok("'model' in dir()") == "False"


@pytest.mark.long
def test_ssh_asks_for_its_password_in_the_cell(far_notebook, lab):
    lab.add_host("guarded", hostname="gpubox", password="second factor")
    Spec("lakeshore-guarded", "guarded", python=SYSTEM_PYTHON).install()
    nb = far_notebook(kernel="lakeshore-guarded")
    cell = nb.send("6 * 7")
    assert nb.answer("second factor")["password"]
    assert nb.wait(cell).value == "42"


@pytest.mark.long
def test_an_idle_kernel_frees_its_gpu_unless_it_would_lose_variables(far_notebook, lab):
    options = ["--name", "brief", "--idle", "2s", "--python", SYSTEM_PYTHON]
    assert app.run(["kernel", "add", "gpubox", *options]) == 0
    nb = far_notebook(kernel="lakeshore-brief")
    nb.ok("import socket\nmodel, server = [1], socket.socket()")
    process = nb.process()
    nb.wait_until_saved()
    with pytest.raises(psutil.TimeoutExpired):
        process.wait(5)
    nb.ok("del server")
    wait_until(lambda: not process.is_running())
    assert nb.ok("model") == "[1]"
    assert app.run(["kernel", "remove", "brief"]) == 0
    assert [spec.name for spec in installed()] == ["lakeshore-gpubox"]
