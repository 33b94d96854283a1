"""`lakeshore token`, including tokens that a deployment supplies in files."""

from __future__ import annotations

import json
import re
import time
from pathlib import Path

import pytest

from lakeshore import Dispatch
from lakeshore.cli.app import run
from lakeshore.errors import DispatchError
from lakeshore.server.tokens import EVERYWHERE, Tokens

SERVICE = ("--role", "producer")
CHOSEN = "lsk_" + "a1B2_-" * 8


@pytest.fixture
def file(tmp_path: Path) -> Path:
    at = tmp_path / "token"
    at.write_text(f"{CHOSEN}\n")
    return at


def test_registering_a_token_is_idempotent(
    home: Path, file: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    words = ["token", "create", "--role", "worker", "--namespace", "team", "--token-file", str(file)]
    assert run(words) == 0
    assert run([*words, "--json"]) == 0
    output = capsys.readouterr().out
    assert CHOSEN not in output
    assert json.loads(output[output.index("{") :])["token"] is None
    with Dispatch(home / "dispatch.sqlite") as plane:
        (token,) = Tokens(plane).list()
        assert (token.ns, token.role, token.expires_at) == ("team", "worker", None)
        assert Tokens(plane).find(CHOSEN) is not None


def test_a_registered_token_keeps_its_role_and_stays_revoked() -> None:
    with Dispatch(":memory:") as plane:
        tokens = Tokens(plane)
        tokens.declare(CHOSEN, ns="team", role="worker")
        with pytest.raises(DispatchError, match=r"worker in 'team'.*admin in '\*'"):
            tokens.declare(CHOSEN, ns=EVERYWHERE, role="admin")
        tokens.revoke(CHOSEN)
        with pytest.raises(DispatchError, match="revoked"):
            tokens.declare(CHOSEN, ns="team", role="worker")
        assert tokens.find(CHOSEN) is None


@pytest.mark.parametrize(
    "text", ["", "lsk_short", "secret" * 10, CHOSEN + "é", CHOSEN + " x", "lsk_" + "a" * 201]
)
def test_a_weak_or_malformed_token_is_rejected(text: str) -> None:
    with Dispatch(":memory:") as plane:
        with pytest.raises(ValueError, match="lsk_.*32 to 200") as caught:
            Tokens(plane).declare(text, ns="team", role="worker")
        assert not text or text not in str(caught.value)
        for wrong in (
            {"ns": EVERYWHERE, "role": "worker"},
            {"ns": "a", "role": "boss"},
            {"ns": "", "role": "admin"},
        ):
            with pytest.raises(ValueError, match=r"role|namespace"):
                Tokens(plane).declare(CHOSEN, **wrong)
        assert Tokens(plane).list() == []


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["token", "create", *SERVICE, "--token-file", "{none}"], "--token-file.*{none}.*No such file"),
        (["token", "create", *SERVICE, "--token-file", "{two}"], r"--token-file.*{two}.*\b2\b"),
        (["token", "create", *SERVICE, "--token-file", "{bytes}"], "--token-file.*{bytes}.*UTF-8"),
        (
            ["token", "create", *SERVICE, "--token-file", "{file}", "--expires", "30d"],
            "--expires.*--token-file",
        ),
        (["token", "list", "--store", "x.sqlite", "--store-file", "{file}"], "--store-file"),
        (["token", "list", "--store-file", "{none}"], "--store-file.*{none}.*No such file"),
        (["serve", "--no-auth", "--admin-token-file", "{file}"], "--admin-token-file.*--no-auth"),
        (["serve", "--admin-token-file", "{two}"], r"--admin-token-file.*{two}.*\b2\b"),
        (["serve", "--port", "0", "--admin-token-file", "{weak}"], "lsk_.*32 to 200"),
    ],
)
def test_an_invalid_secret_file_is_reported(
    home: Path, file: Path, tmp_path: Path, words: list[str], message: str, capsys: pytest.CaptureFixture[str]
) -> None:
    names = {name: tmp_path / name for name in ("none", "two", "bytes", "weak")} | {"file": file}
    names["two"].write_text("a\nb\n")
    names["bytes"].write_bytes(b"\xff\xfe\xff")
    names["weak"].write_text("hunter2")
    assert run([word.format(**names) for word in words]) == 2
    err = capsys.readouterr().err
    assert re.search(message.format(**{name: re.escape(str(path)) for name, path in names.items()}), err)
    assert CHOSEN not in err and "hunter2" not in err


@pytest.mark.parametrize(
    "words", [["create", *SERVICE], ["list"], ["revoke", "3f0c"]], ids=lambda words: words[0]
)
def test_token_commands_need_a_store_not_a_url(
    home: Path,
    tmp_path: Path,
    words: list[str],
    absent_url: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("LAKESHORE_URL", absent_url)
    for store in ([], ["--store", absent_url]):
        assert run(["token", *words, *store]) == 2
        out, err = capsys.readouterr()
        assert out == ""
        assert "--store PATH" in err
    assert not (home / "dispatch.sqlite").exists()
    assert run(["token", "create", *SERVICE, "--store", str(tmp_path / "jobs.sqlite")]) == 0


def test_an_expiry_needs_a_unit_and_is_printed(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for age in ("30", "30.5"):
        assert run(["token", "create", *SERVICE, "--expires", age]) == 2
        out, err = capsys.readouterr()
        assert out == ""
        assert f"--expires '{age}'" in err and f"{age}d" in err
    assert run(["token", "create", *SERVICE, "--expires", "0"]) == 2
    assert re.search("--expires.*'0'", capsys.readouterr().err)
    assert not (home / "dispatch.sqlite").exists()
    assert run(["token", "create", *SERVICE, "--expires", "30d"]) == 0
    end = time.strftime("%Y-%m-%d", time.localtime(time.time() + 30 * 86400))
    assert end in capsys.readouterr().err


@pytest.mark.slow
def test_only_create_makes_a_new_store(
    home: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    at = tmp_path / "jobs.sqlite"
    for words in (["list"], ["revoke", "3f0c"]):
        for store, path in (([], home / "dispatch.sqlite"), (["--store", str(at)], at)):
            assert run(["token", *words, *store]) == 3
            assert f"{str(path)!r} not found" in capsys.readouterr().err
            assert not path.exists()
    assert run(["token", "create", *SERVICE, "--store", str(at)]) == 0
    assert f"new store: {at}\n" in capsys.readouterr().err
    assert run(["token", "create", *SERVICE, "--store", str(at), "--name", "the gpu box"]) == 0
    assert "new store" not in capsys.readouterr().err


def test_the_token_list_has_column_headers(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert (
        run(["token", "create", *SERVICE, "--name", "the gpu box", "--expires", "2d", "--namespace", "team"])
        == 0
    )
    capsys.readouterr()
    assert run(["token", "list"]) == 0
    head, row = capsys.readouterr().out.splitlines()
    assert head.split() == ["id", "role", "state", "namespace", "last", "used", "until", "name"]
    end = time.strftime("%Y-%m-%d", time.localtime(time.time() + 2 * 86400))
    assert row.split()[1:6] == ["producer", "live", "team", "never", end]
    assert row.index("the gpu box") == head.rindex("name")


def test_a_store_named_by_a_file(home: Path, file: Path, tmp_path: Path) -> None:
    (tmp_path / "store").write_text(f"sqlite:///{tmp_path / 'jobs.sqlite'}\n")
    assert (
        run(["token", "create", *SERVICE, "--token-file", str(file), "--store-file", str(tmp_path / "store")])
        == 0
    )
    assert (tmp_path / "jobs.sqlite").exists()
    assert not (home / "dispatch.sqlite").exists()


@pytest.mark.slow
def test_a_token_is_changed_as_the_guide_says(
    home: Path, file: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "store").write_text(str(tmp_path / "jobs.sqlite"))
    at = ["--store-file", str(tmp_path / "store")]
    assert run(["token", "create", "--role", "worker", "--token-file", str(file), *at]) == 0
    file.write_text(CHOSEN[::-1].replace("_ksl", "") + "\n")
    assert run(["token", "create", "--role", "worker", "--token-file", str(file), *at]) == 2
    file.write_text("lsk_" + "Z9-_" * 12)
    assert run(["token", "create", "--role", "worker", "--token-file", str(file), *at]) == 0
    capsys.readouterr()
    assert run(["token", "list", "--json", *at]) == 0
    new, old = (row["id"] for row in json.loads(capsys.readouterr().out))
    assert run(["token", "revoke", old, *at]) == 0
    with Dispatch(tmp_path / "jobs.sqlite") as plane:
        assert {token.id: token.live for token in Tokens(plane).list()} == {new: True, old: False}


def test_a_token_without_an_owner_must_be_requested(home: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["token", "create"]) == 2
    assert re.search("--user NAME.*--role producer", capsys.readouterr().err)
    assert not (home / "dispatch.sqlite").exists()
    assert run(["token", "create", *SERVICE]) == 0
    assert "without an owner" in capsys.readouterr().err
