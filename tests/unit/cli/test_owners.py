"""`token create --user`, and the commands that select jobs by owner."""

import json

import pytest

from lakeshore import Dispatch, SyncQueue, daemon, thunk
from lakeshore.cli.app import run
from lakeshore.planes.contract import Submission
from lakeshore.server import create_app
from lakeshore.server.run import background
from lakeshore.server.tokens import Tokens


@pytest.fixture
def store(home, tmp_path):
    """A store with two jobs named ``pow`` each of alice, of bob and without an owner."""
    with Dispatch(":memory:") as scratch:
        envelope = scratch.envelope(SyncQueue("gpu", dispatch=scratch).submit(thunk(pow, 2, 3)))
    with Dispatch(tmp_path / "lab.sqlite") as plane:
        for owner in (None, "bob", "alice"):
            jobs = [Submission(envelope=envelope, id=f"{owner}{n}", owner=owner) for n in (1, 2)]
            plane.submit_many("gpu", jobs)
        yield plane


@pytest.fixture
def shell(store, monkeypatch, capsys):
    def command(user, line, *, role="producer", fails=False):
        token, _ = Tokens(store).create(ns="default", role=role, user=user)
        monkeypatch.setenv("LAKESHORE_CLIENT_TOKEN", token)
        status = run([*line.split(), "--url", url])
        printed = capsys.readouterr()
        assert bool(status) == fails, printed.err
        return printed.err if fails else printed.out

    with background(create_app(store)) as url:
        yield command


def owners_in(store, state=None):
    return {row.get("owner") for row in store.invocations(state=state)}


@pytest.mark.parametrize("words", [[""], [" "], ["a/b"], ["*"], ["x" * 65], ["bob", "--role", "worker"]])
def test_a_bad_user_gets_one_sentence(home, capsys, words):
    assert run(["token", "create", "--user", *words]) != 0
    printed = capsys.readouterr()
    assert (printed.out, printed.err.count("\n")) == ("", 1)
    assert "--user" in printed.err
    assert not (home / "dispatch.sqlite").exists()


def test_a_registered_token_keeps_its_user(home, tmp_path, capsys):
    (tmp_path / "token").write_text("lsk_" + "a" * 40)
    words = ["token", "create", "--token-file", str(tmp_path / "token")]
    assert [run([*words, "--user", "alice"]) for _ in range(2)] == [0, 0]
    assert run([*words, "--user", "bob"]) != 0
    assert "for the user alice" in capsys.readouterr().err
    assert run(["token", "list"]) == 0
    assert "alice" in capsys.readouterr().out


def test_ls_and_show_name_the_owner(store, shell):
    assert "owner" in shell("bob", "ls").lower()
    assert "owner" not in shell("bob", "ls --before bob1").lower() + shell("bob", "show None1")
    assert [row["id"] for row in json.loads(shell("bob", "ls --owner alice --json"))] == ["alice2", "alice1"]
    for line, owner in (("pow", "bob"), ("pow --owner alice", "alice"), ("alice1", "alice")):
        assert json.loads(shell("bob", f"show {line} --json"))["owner"] == owner
    assert "of alice, pass its id: alice2" in shell("carol", "cancel pow", fails=True)
    assert "--owner" in shell("bob", "ls --owner=", fails=True)


@pytest.mark.slow
@pytest.mark.parametrize("role", ["producer", "admin"])
def test_bulk_commands_select_the_callers_jobs(store, shell, role):
    shell("bob", "cancel --queue gpu --all --yes", role=role)
    assert owners_in(store, "cancelled") == {"bob"}
    shell(None, "cancel --queue gpu --all --yes")
    shell("bob", "requeue pow --yes", role=role)
    assert owners_in(store, "queued") == {"bob"}
    shell("bob", "cancel --state queued --yes", role=role)
    shell("bob", "delete pow --yes", role=role)
    assert "2 jobs" in shell("alice", "prune --older-than 0s --dry-run", role=role)
    shell("alice", "prune --older-than 0s", role=role)
    assert owners_in(store) == {None}


@pytest.mark.slow
def test_an_admin_chooses_the_owner(store, shell):
    for line in ("cancel --queue gpu --all --yes --owner alice", "prune --older-than 0s --owner *"):
        assert "admin" in shell("bob", line, fails=True)
    shell("eve", "cancel --queue gpu --all --yes --owner alice", role="admin")
    assert owners_in(store, "cancelled") == {"alice"}
    shell("eve", "cancel --queue gpu --all --yes --owner *", role="admin")
    shell("eve", "prune --older-than 0s --owner bob", role="admin")
    assert owners_in(store) == {"alice", None}
    assert run(["prune", "--older-than", "0s", "--owner", "alice", "--plane", str(store.path)]) == 0
    assert owners_in(store) == {None}
    shell("eve", "prune --older-than 0s --owner *", role="admin")
    assert not owners_in(store)


def test_the_token_of_another_server_is_not_sent(shell, monkeypatch):
    assert "alice1" in shell("alice", "ls --json")
    monkeypatch.setenv("LAKESHORE_URL", "https://lab.invalid")
    error = shell("alice", "ls", fails=True)
    assert "has no token" in error and "LAKESHORE_URL names another server" in error
    assert daemon.parse(["gpu", "--url", "https://other.invalid"])[1].token is None
    assert daemon.parse(["gpu", "--url", "https://lab.invalid:443/"])[1].token is not None
