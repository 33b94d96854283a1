"""A page that is opened in this machine's browser: nothing that others can read holds its secret."""

from __future__ import annotations

import stat
from collections.abc import Callable, Iterator
from pathlib import Path

import httpx
import pytest

from lakeshore import Dispatch, HttpDispatch, SyncQueue
from lakeshore.planes.http import browser
from lakeshore.server import run
from lakeshore.server.tokens import Tokens


@pytest.fixture(autouse=True)
def local_session(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in (
        "SSH_CONNECTION",
        "VSCODE_IPC_HOOK_CLI",
        "JUPYTERHUB_SERVICE_PREFIX",
        "JUPYTERHUB_PUBLIC_URL",
    ):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def client() -> Iterator[HttpDispatch]:
    with Dispatch(":memory:", ns="mine") as plane:
        SyncQueue("gpu", dispatch=plane).submit({"x": 1})
        client = run.local_page(plane)
        assert run.local_page(plane) is client
        assert Tokens(plane).list() == []
        yield client


@pytest.fixture
def visited(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Callable[[], str]:
    """Stand in for the user's browser; returns what it was started with."""
    told, program = tmp_path / "told", tmp_path / "browser"
    program.write_text(f'#!/bin/sh\nprintf %s "$*" > {told}\n')
    program.chmod(0o700)
    monkeypatch.setenv("BROWSER", str(program))
    return told.read_text


def enter(url: str, code: str) -> httpx.Response:
    return httpx.get(f"{url}/page/enter", headers={"Authorization": f"Bearer {code}"}, trust_env=False)


@pytest.mark.slow
def test_a_link_holds_a_code_for_one_use(client: HttpDispatch) -> None:
    url, code = browser.link_to(client).split("/#enter=")
    assert url == client.url
    first, second = enter(url, code), enter(url, code)
    assert (first.status_code, second.status_code) == (200, 401)
    assert first.headers["cache-control"] == "no-store"
    assert "lakeshore open" in second.json()["error"]["message"]
    headers = {"Authorization": f"Bearer {first.json()['token']}", "Host": "hub.example.com"}

    def status(path: str) -> int:
        return httpx.get(f"{url}{path}", headers=headers, trust_env=False).status_code

    assert (status("/page/view"), status("/page/view?ns=other"), status("/metrics")) == (200, 404, 403)
    assert enter(url, headers["Authorization"].partition(" ")[2]).status_code == 401


def test_an_old_code_is_void(client: HttpDispatch, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("lakeshore.server.page.routes.CODE_SECONDS", 0.0)
    assert enter(*browser.link_to(client).split("/#enter=")).status_code == 401


def test_the_browser_gets_a_private_file_and_no_secret(
    client: HttpDispatch, visited: Callable[[], str]
) -> None:
    assert browser.open_page(client)
    told = visited()
    assert "enter=" not in told
    file = Path(told.removeprefix("file://"))
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    link = file.read_text().partition("url=")[2].partition('"')[0]
    assert enter(*link.split("/#enter=")).status_code == 200


def test_a_snap_gets_the_file_in_the_home_folder(
    client: HttpDispatch, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "snap").mkdir()
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("BROWSER", "firefox")
    opened: list[str] = []
    monkeypatch.setattr("webbrowser.open", opened.append)
    browser.open_page(client)
    assert opened == [file.as_uri() for file in tmp_path.glob("lakeshore-*.html")]
    assert opened


@pytest.mark.parametrize(
    ("variables", "has_browser"),
    [
        ({"SSH_CONNECTION": "", "BROWSER": "code-browser"}, False),
        ({"BROWSER": "/vscode/bin/helpers/browser.sh", "DISPLAY": ":0"}, False),
        ({"JUPYTERHUB_SERVICE_PREFIX": "/user/ada/", "DISPLAY": ":1"}, False),
        ({"SSH_CONNECTION": "", "DISPLAY": "localhost:10.0"}, True),
    ],
)
def test_a_browser_on_another_machine_gets_no_file(
    monkeypatch: pytest.MonkeyPatch, variables: dict[str, str], has_browser: bool
) -> None:
    monkeypatch.setattr("os.environ", variables)
    assert (browser.is_remote(), browser.has_browser()) == (True, has_browser)


def test_a_machine_without_a_screen_opens_nothing(
    client: HttpDispatch, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("BROWSER", "DISPLAY", "WAYLAND_DISPLAY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr("sys.platform", "linux")
    assert not browser.open_page(client)
    assert browser.tunnel_to(client).startswith(f"ssh -N -L {client.url.rpartition(':')[2]}:127.0.0.1:")
