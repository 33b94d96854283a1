"""One login serves all notebooks, with sshd's default of ten sessions."""

import contextlib
import json
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.cells import GATE
from support.kernel import SECONDS
from support.lab_machine import SYSTEM_PYTHON
from support.long_form import LONG
from support.waiting import wait_until

from lakeshore.cli import app
from lakeshore.kernel.client.sites import Host
from lakeshore.kernel.client.specs import Spec
from lakeshore.planes.ssh.address import SshAddress
from lakeshore.planes.ssh.command import Ssh

N_NOTEBOOKS = 12 if LONG else 4  # each has three scripts running


def n_logins(lab, host):
    return (lab.folder / host / "log").read_text().count("Accepted ")


def answer_one_prompt(notebooks):
    def asking():
        time.sleep(0.1)
        return [nb for nb in notebooks if nb.client.stdin_channel.msg_ready()]

    (nb,) = wait_until(asking, SECONDS)
    assert nb.answer("second factor")["password"]


@pytest.mark.long
@pytest.mark.timeout(900)
def test_notebooks_ask_once_when_they_start_together_and_after_an_outage(
    far_notebook, far_folder, lab, capsys
):
    lab.add_host("shared", hostname="gpubox", password="second factor")
    Spec("lakeshore-shared", "shared", python=SYSTEM_PYTHON).install()
    notebooks = [far_notebook(f"{n}.ipynb", "lakeshore-shared") for n in range(N_NOTEBOOKS)]
    cells = {nb: nb.send(f"n = {n}") for n, nb in enumerate(notebooks)}
    answer_one_prompt(notebooks)
    for nb, cell in cells.items():
        assert nb.wait(cell).status == "ok", nb.results[cell].text
    assert app.run(["kernel", "list", "--json"]) == 0
    assert [row["state"] for row in json.loads(capsys.readouterr().out)] == ["idle"] * N_NOTEBOOKS
    assert n_logins(lab, "shared") == 1

    *others, unattended = notebooks
    training = unattended.send(GATE, allow_stdin=False)
    wait_until((far_folder / "started").exists, SECONDS)
    lab.cut()
    unattended.read_until(training, lambda seen: "log in again" in seen.text)
    (far_folder / "go").touch()
    cells = {nb: nb.send("n") for nb in others}
    answer_one_prompt(others)
    assert [int(nb.wait(cell).value) for nb, cell in cells.items()] == list(range(len(others)))
    assert unattended.wait(training).status == "ok"
    assert n_logins(lab, "shared") == 2


@pytest.mark.variants("True")
@pytest.mark.parametrize("forwards", [True, False])
def test_scripts_beyond_the_limit_keep_their_streams_and_their_status(lab, forwards):
    with Host(Spec("lakeshore-gpubox", "gpubox", python=SYSTEM_PYTHON)) as site:
        site.prepare()
    host = "liberal" if forwards else "strict"
    lab.add_host(host, hostname="gpubox")
    if forwards:
        config = lab.folder / host / "sshd_config"
        config.write_text(config.read_text().replace("DisableForwarding yes\n", ""))
    ssh = Ssh(SshAddress.read(host))
    with contextlib.ExitStack() as stack, ThreadPoolExecutor(30) as threads:

        def start(status):
            session = ssh.start(f"cat; echo ended >&2; exit {status}", is_lasting=True)
            stack.callback(session.close)
            session.begin(SECONDS)
            return session

        sessions = list(threads.map(start, range(1, 31)))
        assert list(threads.map(ssh.run, ["sleep 0.2; echo brief"] * 12)) == [["brief"]] * 12
        assert ssh.login.hub().suffix == (".ssh" if forwards else ".hub")
        assert forwards or lab.processes("lakeshore.kernel", "hub")
        last = start(0)
        for status, session in enumerate(sessions, 1):
            data = os.urandom(10_000)
            with session.input:
                session.input.write(data)
            assert session.output.read() == data
            assert (session.failure().status, session.failure().output) == (status, "ended")
        assert n_logins(lab, host) == 1
        lab.cut()
        assert last.read_line(SECONDS) is None
        assert not last.failure().is_of_script
    wait_until(lambda: not lab.processes("lakeshore.kernel", "hub"))


def next_state(nb):
    """Return the next state that Jupyter Server would count."""
    while True:
        message = nb.client.get_iopub_msg(timeout=SECONDS)
        if message["msg_type"] == "status" and message["parent_header"]["msg_type"] == "execute_request":
            return message["content"]["execution_state"]


@pytest.mark.long
def test_a_reopened_kernel_that_is_training_counts_as_busy(notebook, folder):
    first = notebook()
    first.send(GATE)
    wait_until((folder / "started").exists, SECONDS)
    first.signal(signal.SIGKILL)
    second = notebook()
    assert next_state(second) == "busy"
    assert "already on this machine" in second.run("%lakeshore kernel forward 7860").text
    assert next_state(second) == "busy"
    (folder / "go").touch()
    wait_until(lambda: next_state(second) == "idle")
