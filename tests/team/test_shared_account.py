"""On a shared worker, each owner has a home directory, and an error says whose account the job had."""

import contextlib
import os
import subprocess
from pathlib import Path

import pytest
from support.stored_texts import assert_not_stored
from support.team import Lab

from lakeshore import LakeshoreError, thunk
from lakeshore.planes.personal import own_worker_command

TOKEN = "hf_" + "madeUpValue" * 3


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        with contextlib.closing(Lab(tmp_path_factory.mktemp("lab"), patch)) as lab:
            patch.chdir(lab.home("project"))
            lab.serve()
            words = ["worker", "start", "gpu", "--allow-pickled", "--grace", "0", "--concurrency", "2"]
            home = str(lab.home("service"))
            variables = {"HOME": home, "XDG_CONFIG_HOME": f"{home}/config", "LAKESHORE_HOME": ""}
            lab.start("service", *words, env=variables | {"HF_TOKEN": TOKEN})
            yield lab


def result_of(lab, name, fn):
    queue = lab.queue(name)
    return queue.result(queue.submit(thunk(fn).with_options(retries=0)), timeout=120)


def shell(command):
    return lambda: subprocess.run(command, shell=True, capture_output=True, text=True).stdout  # noqa: S602 - as after "!"


def test_a_login_stays_with_its_owner(shared):
    files = '~/.netrc "${XDG_CONFIG_HOME:-$HOME/.config}/login" "$HF_TOKEN_PATH"'
    result_of(shared, "a", shell(f"mkdir -p $(dirname {files}); echo s3cret | tee {files}"))
    assert result_of(shared, "b", shell(f"cat {files}")) == ""
    assert result_of(shared, "a", shell(f"cat {files}")).split() == ["s3cret"] * 3
    home = Path(result_of(shared, "a", lambda: os.path.expanduser("~")))
    assert home.parent.parent == shared.home("service") / ".lakeshore/owners"
    assert not home.stat().st_mode & 0o077


def test_a_submitted_function_and_a_cell_have_that_home_too(shared):
    notebook = shared.notebook("a")
    submit = "%%lakeshore submit gpu --wait -r home\ndef look():\n    return os.path.expanduser('~')\nlook()"
    for cell in (submit, "%%lakeshore run gpu --allow-pickled\nhome = os.path.expanduser('~')"):
        assert "/owners/a-" in notebook.ok("home = None", cell, "home")
    assert "/owners/" not in notebook.ok("os.environ['HOME']")
    notebook.ok("%lakeshore release")


def test_a_cell_resumes_with_a_credential_of_the_worker_that_the_server_never_gets(shared):
    cell = """%%lakeshore run gpu --allow-pickled --retries 1
headers = {"Authorization": "Bearer " + os.environ["HF_TOKEN"]}
attempts = []
for step in range(3):
    attempts.append(lakeshore.run.fence)
    if step == 2 and lakeshore.run.fence == 1:
        os.kill(os.getpid(), 9)
is_whole = headers["Authorization"].endswith(os.environ["HF_TOKEN"])"""
    notebook = shared.notebook("c")
    notebook.ok("import lakeshore; os.environ['LAKESHORE_SNAPSHOT_EVERY'] = '0'", cell, "%lakeshore release")
    assert notebook.literal("is_whole, attempts") == (True, [1, 1, 2])
    assert_not_stored(shared.home("server"), TOKEN, control="Authorization")


def test_a_denied_permission_leads_to_the_command_for_own_workers(shared):
    def save():
        raise PermissionError(13, "Permission denied", "/scratch/b/model.pt")

    with pytest.raises(LakeshoreError, match="without your permissions") as raised:
        result_of(shared, "b", save)
    assert own_worker_command("gpu") in str(raised.value)
    with pytest.raises(LakeshoreError, match="division by zero") as raised:
        result_of(shared, "b", lambda: 1 / 0)
    assert "without your permissions" not in str(raised.value)


@pytest.mark.long
def test_a_cell_gets_the_same_hint(shared):
    cell = "%%lakeshore run gpu --allow-pickled\nraise PermissionError(13, 'Permission denied')"
    assert "without your permissions" in shared.notebook("b").run(cell).text
