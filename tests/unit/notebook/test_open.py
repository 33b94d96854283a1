"""`%lakeshore open` without a front end, and reaching the page through Jupyter."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from lakeshore.notebook import open_page
from tests.unit.notebook.conftest import Notebook


def test_a_terminal_gets_the_link_as_text(nb: Notebook, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("BROWSER", raising=False)
    monkeypatch.delenv("DISPLAY", raising=False)
    first, second = (nb.run("%lakeshore open").out for _ in range(2))
    assert first.startswith("the web page: http://127.0.0.1:")
    assert first != second
    assert first.partition("#")[0] == second.partition("#")[0]


def test_jupyter_s_own_path_is_known(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("JUPYTER_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setenv("JPY_PARENT_PID", "12")
    assert open_page._jupyter_path() is None
    (tmp_path / "jpserver-12.json").write_text(json.dumps({"base_url": "/lab/", "token": "secret"}))
    assert open_page._jupyter_path() == "/lab/"


@pytest.fixture
def shown(nb: Notebook, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The HTML that `open_page` shows in a kernel on a machine without a browser."""
    contents: list[str] = []
    monkeypatch.setattr(open_page.browser, "has_browser", lambda: False)
    monkeypatch.setattr(open_page, "get_ipython", lambda: SimpleNamespace(kernel=object()))
    monkeypatch.setattr(open_page, "_show", lambda content, text: contents.append(content))
    return contents


def test_on_a_hub_the_first_link_leads_through_its_proxy(
    nb: Notebook, shown: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("JUPYTERHUB_SERVICE_PREFIX", "/user/ada/")
    monkeypatch.setattr(open_page, "is_colab", lambda: False)
    nb("%lakeshore open")
    assert re.match(r'<p><a href="/user/ada/proxy/\d+/#enter=.*jupyter-server-proxy.*ssh -N -L', shown[0])


def test_colab_shows_the_link_itself(nb: Notebook, shown: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    links = []

    def serve_kernel_port_as_window(port: int, path: str = "/", anchor_text: str | None = None) -> None:
        links.append(f"{port:d}{path}")

    output = SimpleNamespace(serve_kernel_port_as_window=serve_kernel_port_as_window)
    monkeypatch.setitem(sys.modules, "google.colab", SimpleNamespace(output=output))
    nb("%lakeshore open")
    assert re.fullmatch(r"\d+/#enter=[\w-]+", links[0])
    assert not shown
