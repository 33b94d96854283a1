"""`lakeshore open`, on a local store and on a control plane."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from lakeshore import Dispatch, SyncQueue
from lakeshore.cli.app import run
from lakeshore.server import create_app
from lakeshore.server.run import background
from lakeshore.server.tokens import EVERYWHERE, Tokens


def page_of(link: str) -> str:
    """Open the page by its link, as a browser does."""
    url, code = link.split("/#enter=")
    with httpx.Client(base_url=url, trust_env=False, timeout=60) as browser:
        token = browser.get("/page/enter", headers={"Authorization": f"Bearer {code}"}).json()["token"]
        return browser.get("/page/view", headers={"Authorization": f"Bearer {token}"}).text


def test_a_local_store_has_a_page_until_ctrl_c(tmp_path: Path) -> None:
    with Dispatch(tmp_path / "dispatch.sqlite") as plane:
        SyncQueue("mine", dispatch=plane).submit({"x": 1})
    command = [sys.executable, "-m", "lakeshore.cli", "open", "--plane", str(tmp_path), "--json"]
    env = {name: value for name, value in os.environ.items() if name not in ("BROWSER", "DISPLAY")}
    env |= {"JUPYTERHUB_SERVICE_PREFIX": "/user/ada/", "VSCODE_IPC_HOOK_CLI": "socket"}
    with (
        subprocess.Popen(
            command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=env
        ) as opened,
        contextlib.ExitStack() as cleanup,
    ):
        cleanup.callback(opened.kill)
        assert opened.stdout is not None
        assert opened.stderr is not None
        answer = json.loads("".join(iter(opened.stdout.readline, "}\n")) + "}")
        assert "mine" in page_of(answer["url"])
        assert answer["url"].replace("http://127.0.0.1:", "/user/ada/proxy/") in opened.stderr.readline()
        assert "VS Code" in opened.stderr.readline()
        assert "ssh -N -L" in opened.stderr.readline()
        assert "Ctrl-C" in opened.stderr.readline()
        opened.send_signal(signal.SIGINT)
        assert opened.wait(60) == 0
        assert opened.stderr.read() == ""


def test_a_control_plane_opens_its_own_page(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.delenv("BROWSER", raising=False)
    monkeypatch.delenv("DISPLAY", raising=False)
    with Dispatch(":memory:") as plane, background(create_app(plane)) as url:
        SyncQueue("theirs", dispatch=plane).submit({"x": 1})
        file = tmp_path / "token"
        file.write_text(Tokens(plane).create(ns=EVERYWHERE, role="admin")[0])
        assert run(["open", "--url", url, "--token-file", str(file)]) == 0
        link = capsys.readouterr().out.strip()
        assert link.startswith(url)
        assert "theirs" in page_of(link)
