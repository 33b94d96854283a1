"""Variables follow a notebook from one kernel to another."""

import re

import pytest
from support.cells import GATE
from support.notebook import restore_command
from support.waiting import wait_until

from lakeshore.kernel.client.specs import Spec

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


def test_variables_go_to_a_host_across_an_outage_and_only_the_change_returns(
    far_notebook, lab, folder, monkeypatch
):
    monkeypatch.setenv("LAKESHORE_SSH", lab.distant_ssh(0.1))
    (folder / "src").mkdir()
    (folder / "src/tools.py").write_text("calls = []\nclass Model: pass")
    (folder / "labels.txt").write_text("cat")
    state = "hashlib.sha1(data).hexdigest(), hash(tuple(words)), labels.read_text(), type(model), tools.calls"
    laptop = far_notebook(kernel="lakeshore")
    expected = laptop.ok(
        "import hashlib, os, pathlib, socket, sys\nsys.path.append(os.path.abspath('src'))\nimport tools",
        "data = bytearray(os.urandom(48 << 20))\nwords = set(map(str, range(99)))\nlink = socket.socket()",
        "labels = pathlib.Path('labels.txt').resolve()\nmodel = tools.Model()\ntools.calls.append(1)",
        state,
    )
    laptop.wait_until_saved()
    laptop.close(now=False)

    far = far_notebook()
    hint = far.run("own = 1").text
    assert re.search(r"on this machine \(48(\.\d)? MiB", hint), hint
    cell = far.send(restore_command(hint))
    wait_until(lambda: len(list(lab.agent.glob("kernels/*/incoming/content/*-8388608"))) > 1, 120)
    with lab.offline():
        far.read_until(cell, lambda seen: "The transfer continues" in seen.text)
    assert "link: it is a socket" in far.wait(cell).text
    assert "new process" not in far.results[cell].text
    assert "sitecustomize" not in far.results[cell].text
    assert "copying the variables" in far.results[cell].text
    assert far.ok(state) == expected
    assert far.ok("labels.parent == pathlib.Path.cwd() == pathlib.Path(tools.__file__).parents[1]") == "True"
    far.ok("trained = 'own' in dir()")
    far.close(now=False)

    laptop = far_notebook(kernel="lakeshore")
    first = laptop.run(state)
    assert first.value == expected
    assert "KiB had to be sent" in laptop.run(restore_command(first.text)).text
    assert laptop.ok("trained, labels.parent == pathlib.Path.cwd()") == "(False, True)"
    assert laptop.ok("%lakeshore kernel restore", "'trained' in dir()") == "False"


@pytest.mark.long
def test_what_a_move_would_lose_is_named_first(notebook, folder):
    Spec("lakeshore-large", saves=str(folder.with_name("scratch"))).install()
    small = notebook()
    small.ok("x = 41")
    small.wait_until_saved()
    small.send(GATE)
    wait_until((folder / "started").exists)
    small.close(now=False)
    large = notebook(kernel="lakeshore-large")
    command = restore_command(large.run("import socket\nlink = socket.socket()").text)
    text = large.run(command).text
    assert "1 unfinished cell" in text
    assert "link of this kernel" in text
    assert large.ok("link.fileno() > 0") == "True"
    assert large.ok(f"{command} --force", "x") == "41"
    large.close(now=False)
    assert "newer" not in notebook(kernel="lakeshore-large").run("x").text


@pytest.mark.long
def test_a_repeated_transfer_keeps_the_kernels_own_variables(notebook):
    Spec("lakeshore-large").install()
    small = notebook()
    small.ok("x = 1")
    small.close(now=False)
    large = notebook(kernel="lakeshore-large")
    command = restore_command(large.run("mine = 42").text)
    large.ok(command, command)
    assert "starts with a transfer" in large.run("%lakeshore undo").text
    assert large.ok("%lakeshore kernel restore", "mine") == "42"
