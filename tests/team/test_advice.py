"""The advice that members and admins get leads to a command that works for them."""

import shlex

import pytest
from support.waiting import wait_until

from lakeshore import Dispatch, thunk
from lakeshore.cli.app import run
from lakeshore.notebook.kernel_workers import table_of_all

PARENT = """
def parent():
    from lakeshore import SyncQueue
    return str(SyncQueue("children").submit(1))
job = parent()"""


@pytest.mark.parametrize("has_flags", [True, pytest.param(False, marks=pytest.mark.long)])
def test_a_job_submits_to_its_own_server(lab, has_flags):
    (lab.home("service") / "token").write_text(lab.token("service"))
    flags = ["--url", lab.url, "--token-file", "token"] if has_flags else []
    env = {"LAKESHORE_URL": "", "LAKESHORE_CLIENT_TOKEN": ""} if has_flags else {}
    lab.start("service", "worker", "start", "--queue", "gpu", "--allow-pickled", *flags, env=env)
    alice, children = lab.notebook("alice"), lab.queue("alice", "children")
    fix = "--env LAKESHORE_CLIENT_TOKEN"
    for magic in ("%%lakeshore submit gpu --wait", "%%lakeshore run gpu --allow-pickled"):
        assert alice.run(f"{magic}{PARENT}").error
        assert fix in children.why(alice.literal("str(_lakeshore)")).text
        alice.ok(f"{magic} {fix}{PARENT}")
    assert [row["owner"] for row in children.invocations()] == ["alice"] * 2
    assert not list(lab.home("service").rglob("dispatch.sqlite"))


def test_a_kernel_is_told_how_to_use_a_new_token(lab):
    alice = lab.notebook("alice")
    for token in ("lsk_revoked", lab.token("alice")):
        alice.ok(f"os.environ['LAKESHORE_CLIENT_TOKEN'] = {token!r}")
        assert f"`%lakeshore plane {lab.url}`" in alice.run("%lakeshore ls").text
    alice.ok(f"%lakeshore plane {lab.url}", "%lakeshore ls")


def test_the_admin_creates_a_token_while_the_url_is_set(home, monkeypatch, capsys):
    Dispatch(home / "dispatch.sqlite").close()
    monkeypatch.setenv("LAKESHORE_URL", "http://127.0.0.1:8080")
    command = ["token", "create", "--user", "alice"]
    assert run(command) != 0
    suggested = shlex.split(capsys.readouterr().err.split("`")[1])
    for flags in (suggested, ["--store", str(home)]):
        assert run([*command, *flags]) == 0
        assert capsys.readouterr().out.startswith("lsk_")


def test_exclusive_workers_with_too_few_gpus(lab):
    (lab.root / "full0").touch()
    lab.workers("--gpus", "0,1")
    q = lab.queue("alice")
    cells = {1, "1 (GPU 0 full)"}
    wait_until(lambda: {row.get("gpus") for row in table_of_all(q.plane, None)} == cells, 120)
    assert "1 (GPU 0 full)" in lab.shell("alice", "workers").stdout
    job = q.submit(thunk(abs, 1).with_options(ranks=3))
    wait_until(lambda: q.why(job).cause == "failed", 120)
    assert "--ranks 2" in q.why(job).text and not q.why(job).command
