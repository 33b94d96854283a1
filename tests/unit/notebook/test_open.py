"""`%lakeshore open` where there is no front end, and how a page is reached through Jupyter."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from lakeshore.notebook import page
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
    assert page._jupyter_path() is None
    (tmp_path / "jpserver-12.json").write_text(json.dumps({"base_url": "/lab/", "token": "secret"}))
    assert page._jupyter_path() == "/lab/"
    monkeypatch.setenv("JUPYTERHUB_SERVICE_PREFIX", "/user/ada/")
    assert page._jupyter_path() == "/user/ada/"
