"""Kernels in the environment of a site: its Python, its variables, and its disks."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from support.cells import GATE
from support.kernel import SECONDS
from support.lab_machine import SYSTEM_PYTHON, LabMachine
from support.notebook import notebooks, restore_command
from support.pythons import OTHERS, interpreter
from support.stored_texts import CONTROL, SET_CONTROL, assert_not_stored
from support.waiting import wait_until

from lakeshore.cli import app
from lakeshore.errors import DispatchError, PlaneUnavailable
from lakeshore.kernel.client import adding, commands
from lakeshore.kernel.client.sites import site_of
from lakeshore.kernel.client.specs import Spec
from lakeshore.kernel.host import saves_link
from lakeshore.kernel.options import KernelFolder
from lakeshore.shipping.removed import bytes_in

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
TOKEN = "hf_OnlyLettersInThisOneToken"


def add(*options):
    assert app.run(["kernel", "add", "--name", "site", *map(str, options)]) == 0
    return "lakeshore-site"


def files_with(text, *folders):
    command = ["grep", "-rlF", "--devices=skip", "--exclude-dir=packages", "--exclude-dir=cache", text]
    return subprocess.run([*command, *folders], capture_output=True, text=True).stdout.split()


def program(path, text=""):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


def install_module(prefix):
    """Create a conda-like Python that needs LD_LIBRARY_PATH, and return the commands that load it."""
    python = Path(SYSTEM_PYTHON).read_bytes()
    if b"libz.so.1" not in python:
        pytest.skip(f"{SYSTEM_PYTHON} does not link to zlib")
    program(prefix / "bin" / "conda", 'echo conda "$@"')
    program(prefix / "conda-meta" / "history")
    program(prefix / "bin" / "python3")
    (prefix / "bin" / "python3").write_bytes(python.replace(b"libz.so.1", b"libq.so.1"))
    (prefix / "libq.so.1").symlink_to(next(Path("/usr/lib").glob("*/libz.so.1")))
    return f"export PATH={prefix}/bin:$PATH LD_LIBRARY_PATH={prefix}"


@pytest.mark.long
def test_a_rented_host_with_a_module_from_its_first_cell_until_it_vanishes(
    lab_machine, notebook, folder, monkeypatch, capsys
):
    with contextlib.closing(LabMachine()) as lab:
        monkeypatch.setenv("LAKESHORE_SSH", lab.ssh)
        module = lab.folder / "module"
        (folder / "data.txt").write_text("rows")
        nb = notebook(kernel=add("gpubox", "--setup", install_module(module)))
        nb.restart()
        nb.ok("import os, sys\nopen('result.txt', 'w').write('kept')")
        assert nb.ok("os.path.realpath(sys.executable)") == f"'{module}/bin/python3'"
        assert f"conda install --yes --prefix {module} six" in nb.run("%conda install six").stdout
        assert nb.ok("%%lakeshore run gpu\nx = len(open('data.txt').read())", "x") == "4"
        wait_until((folder / "result.txt").exists, SECONDS)

        with lab.offline():
            lab.kill_all()
            (lab.home / ".lakeshore").rename(lab.folder / "wiped")
        assert nb.run("x").error == "KernelDied"
        assert nb.ok("open('data.txt').read(), open('result.txt').read()") == "('rows', 'kept')"
        id = nb.record.id
        nb.close()

        with lab.offline():
            assert app.run(["kernel", "remove", id]) != 0
            assert f"remove {id} --force" in capsys.readouterr().err
            assert app.run(["kernel", "remove", id, "--force"]) == 0
        assert commands.summaries() == []


def test_only_named_variables_and_included_files_follow(lab, notebook, folder, far_folder, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", TOKEN)
    monkeypatch.setenv("OTHER_TOKEN", "stays")
    for name in (".env", "prod.env"):
        (folder / name).write_text("EPOCHS=30")
    nb = notebook(kernel=add("gpubox", "--python", SYSTEM_PYTHON, "--env", "HF_TOKEN", "--env", "UNSET"))
    assert "UNSET" in nb.run("import os\ntoken = os.environ['HF_TOKEN']").text
    assert nb.ok(SET_CONTROL, "len(token), 'OTHER_TOKEN' in os.environ") == f"({len(TOKEN)}, False)"
    assert nb.run("open('vne.'[::-1])").status == "error"
    (folder / ".lakeshoreinclude").write_text(".env\n*\n")
    assert nb.ok("open('vne.'[::-1]).read()") == "'EPOCHS=30'"
    assert nb.run("open('vne.dorp'[::-1])").status == "error"

    # The job moves to another worker while the laptop sleeps, as it does at a time limit.
    worker = nb.process().parent().parent()
    nb.send(GATE)
    last = nb.send("open('same', 'w').write(str(token == os.environ['HF_TOKEN']))")
    wait_until(lambda: (far_folder / "started").exists() and nb.survey().n_cells == 2, SECONDS)
    nb.signal(signal.SIGSTOP)
    worker.terminate()
    worker.wait(SECONDS)
    (far_folder / "go").touch()
    wait_until((far_folder / "same").exists, SECONDS)
    nb.signal(signal.SIGCONT)
    assert nb.wait(last).value == str(len("True"))

    # After a reboot, nothing on the host has the token.
    nb.wait_until_saved()
    record = nb.record
    nb.signal(signal.SIGSTOP)
    lab.kill_all()
    with site_of(Spec(record.spec, record.host)) as site:
        wait_until(lambda: time.sleep(0.5) or site.plane.get(record.job)["state"] == "succeeded", SECONDS)
    nb.signal(signal.SIGCONT)
    seen = nb.run("token == os.environ['HF_TOKEN']")
    assert seen.value == "True"
    assert "HF_TOKEN" in seen.text
    places = [lab.home, folder.parent, os.environ["LAKESHORE_HOME"]]
    assert files_with("EPOCHS=30", lab.home)
    assert files_with(TOKEN, *places) == []
    assert_not_stored(lab.agent / "kernels" / record.id, TOKEN, control=CONTROL)


@pytest.mark.long
def test_a_second_machine_with_the_same_home_gets_its_own_agent(lab, far_notebook):
    first = far_notebook()
    first.ok("import socket")
    lab.add_host("twin")
    second = far_notebook("other.ipynb", kernel=add("twin", "--python", SYSTEM_PYTHON))
    assert second.ok("import socket\nsocket.gethostname()") == "'twin'"
    assert first.ok("socket.gethostname()") == "'gpubox'"
    assert app.run(["disconnect", "twin", "--stop"]) == 0


@pytest.mark.long
def test_a_kernel_on_the_login_node_gets_the_variables_of_todays_jupyter(notebook, monkeypatch, request):
    request.addfinalizer(lambda: app.run(["disconnect", "localhost", "--stop"]))
    monkeypatch.setenv("DATASET", "march")
    monkeypatch.setenv("DROPPED", "1")
    spec = add("localhost", "--setup", "export DERIVED=$DATASET.csv")
    monkeypatch.setenv("DATASET", "april")
    monkeypatch.delenv("DROPPED")
    nb = notebook(kernel=spec)
    assert nb.run("!echo $DATASET $DERIVED $DROPPED").stdout.split() == ["april", "april.csv"]
    nb.close()
    monkeypatch.setenv("DATASET", "may")
    nb = notebook(kernel=spec)
    nb.ok("1")
    nb.restart()
    assert nb.run("!echo $DATASET").stdout.split() == ["may"]


@pytest.mark.long
def test_a_kernel_runs_with_another_version_of_python_and_refuses_the_variables_of_this_one(
    notebook, request
):
    python = interpreter(OTHERS[0])
    request.addfinalizer(lambda: app.run(["disconnect", "localhost", "--stop"]))
    first = notebook()
    first.ok("x = 1")
    first.close(now=False)
    nb = notebook(kernel=add("localhost", "--python", python))
    assert f"saved by Python 3.{sys.version_info.minor}" in nb.run(restore_command(nb.run("pass").text)).text
    nb.ok("def answer(): return 6 * 7")
    nb.kill()
    assert nb.ok("answer()") == "42"


@pytest.mark.long
@pytest.mark.skipif(not (shutil.which("sshfs") and Path("/dev/fuse").exists()), reason="no sshfs")
def test_the_local_kernel_runs_with_a_home_that_two_machines_share(lab, folder, monkeypatch, request):
    mount = folder.with_name("network")
    mount.mkdir()
    lab.run("mkdir share")
    subprocess.run(["sshfs", "-F", lab.config, "-o", "idmap=user", "gpubox:share", mount], check=True)
    request.addfinalizer(lambda: subprocess.run(["umount", "--lazy", mount]))
    monkeypatch.setenv("LAKESHORE_HOME", str(mount / "home"))
    spec = Spec("lakeshore-site")
    spec.install()
    with notebooks(folder, mount / "home", spec.name) as notebook:
        nb = notebook()
        assert nb.ok("import socket\nx = 42", "x") == "42"
        process = nb.process()
        nb.close()

        document = json.loads((spec.folder / "kernel.json").read_text())
        document["argv"][:0] = ["unshare", "--uts", "sh", "-c", 'hostname second; exec "$@"', "sh"]
        (spec.folder / "kernel.json").write_text(json.dumps(document))
        nb = notebook()
        assert nb.process() == process
        address = mount / "home/kernels" / nb.record.id / "address"  # a glob can miss it on sshfs
        assert address.exists()
        nb.ok("%lakeshore kernel stop")
        wait_until(lambda: not address.exists(), SECONDS)
        assert nb.ok("x, socket.gethostname()") == "(42, 'second')"


@pytest.mark.long
def test_saves_move_to_scratch_and_a_purge_is_reported(notebook, folder, home, monkeypatch):
    scratch = folder.with_name("my scratch")
    monkeypatch.setenv("SCRATCH", str(scratch))
    nb = notebook(kernel=add())
    nb.ok("import os\ndata = os.urandom(2 << 20)", "%lakeshore kernel add --name site --saves '$$SCRATCH'")
    record = nb.record
    commands.stop(record)
    nb.close()
    nb = notebook(kernel="lakeshore-site")
    assert nb.ok("len(data) >> 20") == "2"
    assert bytes_in(home / "kernels") < 2 << 20 < bytes_in(scratch)
    assert commands.summaries()[0].size_bytes > 2 << 20
    commands.stop(nb.record)
    shutil.rmtree(scratch)
    assert "import os" in nb.run("len(data)").text
    assert str(scratch) in nb.run("x = 1").text
    nb.wait_until_saved()
    nb.close()
    commands.remove(record.id)
    assert list(scratch.iterdir()) == []


@pytest.mark.long
def test_saves_that_are_out_of_reach_stop_the_start_and_go_with_their_kernel(tmp_path):
    kernel = KernelFolder(tmp_path / "kernels" / "a")
    kernel.create()
    program(kernel.kept(5) / "file")
    scratch = tmp_path / "scratch"
    assert list(saves_link.prepare(kernel, str(scratch))) == []
    assert KernelFolder(kernel.saves(0).parent).path == kernel.path
    scratch.rename(tmp_path / "unmounted")
    scratch.touch()
    with pytest.raises(DispatchError, match="--saves"):
        list(saves_link.prepare(kernel, str(scratch)))
    scratch.unlink()
    (tmp_path / "unmounted").rename(scratch)
    assert kernel.kept_times() == [5]
    kernel.delete()
    assert list(scratch.iterdir()) == []


@pytest.mark.long
def test_setup_selects_the_python_and_stops_where_it_needs_an_allocation(tmp_path):
    def python_after(setup, **options):
        return adding.resolved(Spec("site", "localhost", setup=setup, **options)).python

    python = tmp_path / "bin" / "python"
    program(python)
    load = f"PATH={python.parent}:$PATH"
    assert python_after("export A=1") is None
    assert python_after(load) == python_after(load, python="python") == str(python)
    assert python_after(load, python="copy") is None
    program(tmp_path / "job.sh", f"{load}\ntouch $SLURM_TMPDIR{tmp_path}/ran\ntouch {tmp_path}/ran")
    assert python_after(f"source {tmp_path}/job.sh", slurm="") == str(python)
    assert python_after(f"(source {tmp_path}/job.sh); touch {tmp_path}/ran", slurm="") is None
    assert not (tmp_path / "ran").exists()
    for setup, text in [("echo no cuda/99; false; true", "cuda/99"), ("exit", "exit")]:
        with pytest.raises(PlaneUnavailable, match=text):
            python_after(setup)


@pytest.mark.parametrize(
    "option",
    [f"--env=HF_TOKEN={TOKEN}", f"--env={TOKEN}", "--env=", "--env=PATH", "--saves=", "--saves=$MISSPELT/a"],
)
def test_bad_options_are_refused_without_showing_a_token(folder, option, capsys):
    assert app.run(["kernel", "add", "localhost", option]) != 0
    error = capsys.readouterr().err
    assert option.partition("=")[0] in error
    assert TOKEN not in error
