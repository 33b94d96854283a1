"""`%%lakeshore submit --notify`: one notification for a cell's jobs, or a warning if nobody gets it."""

from __future__ import annotations

import sys
from pathlib import Path
from types import ModuleType

import pytest

from lakeshore.notebook.panels import surface
from tests.unit.notebook.conftest import Notebook

WRITE = "import pathlib, sys; pathlib.Path(sys.argv[1]).write_text(sys.argv[2])"


def test_a_sweep_gives_one_notification(
    nb: Notebook, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "told"
    monkeypatch.setenv("LAKESHORE_NOTIFY", f"{sys.executable} -c '{WRITE}' {file}")
    nb("def f(x): return 1 / x")
    assert nb.run("%%lakeshore submit gpu -q --notify\nsweep = [f(n) for n in range(3)]").out == ""
    assert len(nb.names["sweep"]) == 3
    assert [row["job"] for row in nb("%lakeshore ls")] == ["notice of f", "f(2)", "f(1)", "f(0)"]
    assert nb.drain() == 4
    assert file.read_text().startswith("3 jobs of f: 2 succeeded, 1 failed after ")


def test_vs_code_and_colab_show_no_notifications(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(surface, "surface", lambda text: surface.WidgetSurface(None))
    monkeypatch.delenv("VSCODE_PID", raising=False)
    monkeypatch.delitem(sys.modules, "google.colab", raising=False)
    assert surface.shows_notices()
    monkeypatch.setenv("VSCODE_PID", "1")
    assert not surface.shows_notices()
    monkeypatch.delenv("VSCODE_PID")
    monkeypatch.setitem(sys.modules, "google.colab", ModuleType("google.colab"))
    assert not surface.shows_notices()


def test_a_cell_says_that_nobody_would_be_notified(nb: Notebook, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("LAKESHORE_NOTIFY", raising=False)
    for _ in range(2):
        assert "lakeshore: LAKESHORE_NOTIFY" in nb.run("%%lakeshore submit gpu -q --notify\n1").out
