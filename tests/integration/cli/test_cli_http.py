"""The command line against a current server, a legacy server, and a server that is not a control plane."""

from __future__ import annotations

import json
import shlex

import pytest
from unit.planes_http.legacy_server import LegacyServer
from unit.planes_http.real_server import RealServer
from unit.planes_http.scripted_server import ScriptedServer

from lakeshore.cli.app import run
from lakeshore.planes.default import default_plane, set_default_plane


class Website(ScriptedServer):
    def serve(self, request):
        request.reply(200, b"<html>", {"content-type": "text/html"})


@pytest.fixture
def cli(home, capsys):
    def call(*argv):
        code = run([str(word) for word in argv])
        return code, *capsys.readouterr()

    return call


@pytest.mark.quick
def test_commands_work_with_a_url(cli, tmp_path):
    (tmp_path / "token").write_text("tok\n")
    with RealServer() as server:
        at = ("--url", server.url, "--token-file", tmp_path / "token", "--json")
        server.plane.submit("gpu", b"x", id="01ABC")
        assert [row["id"] for row in json.loads(cli("ls", *at)[1])] == ["01ABC"]
        assert json.loads(cli("show", "01A", *at)[1])["state"] == "queued"
        assert json.loads(cli("queues", *at)[1]) == {"gpu": {"queued": 1}}
        assert cli("workers", *at)[0] == 0
        assert cli("cancel", "01ABC", *at)[0] == 0
        assert cli("requeue", "01ABC", *at)[0] == 0
        assert server.plane.count("gpu") == 1
        code, out, _ = cli("doctor", *at)
        assert code == 1  # a queue without a worker
        (trust,) = [row for row in json.loads(out) if row["check"] == "trust"]
        assert trust["state"] == "note"
        assert "token" in trust["found"]
        assert "chmod" not in out
        only = ("--only", "a_key_is_submitted_once")
        assert json.loads(cli("conformance", *only, *at)[1])[0]["ok"]


def test_a_proposed_command_reaches_the_same_plane(cli, tmp_path):
    (tmp_path / "token").write_text("tok\n")
    with RealServer() as server:
        at = ("--url", server.url, "--token-file", tmp_path / "token")
        server.plane.submit("gpu", b"x", id="01ABC")
        cli("pause", "gpu", *at)
        _, *words = shlex.split(json.loads(cli("why", "01ABC", "--json", *at)[1])["command"])
        assert cli(*words)[0] == 0
        assert f"lakeshore worker start --queue gpu --url {server.url}" in cli("why", "01ABC", *at)[1]


def test_the_environment_selects_the_plane(cli, monkeypatch):
    with RealServer() as server:
        monkeypatch.setenv("LAKESHORE_URL", server.url)
        set_default_plane(None)
        try:
            server.plane.submit("gpu", b"x", id="01ABC")
            assert json.loads(cli("queues", "--json")[1]) == {"gpu": {"queued": 1}}
            code, _, err = cli("backup", "b.sqlite")
            assert code == 2
            assert "--plane" in err
        finally:
            default_plane().close()
            set_default_plane(None)


def test_a_legacy_server_reports_unsupported_commands(cli):
    with LegacyServer() as field:
        field.done("01ABC", {"loss": 0.5})
        at = ("--url", field.url)
        assert cli("result", "01ABC", *at)[:2] == (0, "{'loss': 0.5}\n")
        for command in (
            ("ls",),
            ("queues",),
            ("workers",),
            ("cancel", "01ABC"),
            ("prune", "--older-than", "1d"),
        ):
            code, out, err = cli(*command, *at, "--json")
            assert (code, out) == (2, ""), command
            assert json.loads(err)["error"]["code"] == "not_supported"
            assert field.url in err
        code, _, err = cli("show", "01A", *at)
        assert (code, err.count("\n")) == (2, 1)
        assert "01A" in err and "full" in err
        code, out, _ = cli("doctor", *at)
        assert code == 0
        assert "upgrade the control plane" in out


def test_another_kind_of_server_is_one_line_and_3(cli):
    with Website() as loopback:
        for command in (("ls",), ("conformance",)):
            code, out, err = cli(*command, "--url", loopback.url)
            assert (code, out) == (3, "")
            assert err.count("\n") == 1
            assert "text/html" in err
