"""The runs of an edited cell in JupyterLab: the magic, the button of the recent list, and the ranking."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect
from support.processes import stop_workers

from tests.browser.conftest import Front

pytestmark = pytest.mark.browser

EVIL = "<img src=x onerror=window.evil=1> $a$"
TRAIN = """%%lakeshore
for epoch in range(20):
    val_loss = 0.2 + (1 - lr * epoch) ** 2 / 2
    print(f"epoch {epoch} val_loss={val_loss:.4f}")"""
EDITED = TRAIN.replace("0.2 + (1 - lr * epoch) ** 2 / 2", f"0.1 + (1 - lr * epoch) ** 2 / 2  # {EVIL}")
EDIT = """([index, source]) => {
    window.jupyterapp.shell.currentWidget.content.model.sharedModel.getCell(index).setSource(source) }"""


@pytest.fixture
def setup(home: Path) -> Iterator[str]:
    """A first cell that selects a store of the test's own. Its automatic worker is stopped afterwards."""
    yield f"%env LAKESHORE_HOME={home}\n%load_ext lakeshore"
    stop_workers(home)


@pytest.mark.long
def test_the_runs_of_a_cell_are_compared(lab: Front, setup: str) -> None:
    lab.write("compare.ipynb", setup, TRAIN, TRAIN)
    lab.open("compare.ipynb")
    lab.run(0)
    for lr, index, source in ((0.02, 1, TRAIN), (0.05, 1, TRAIN), (0.03, 2, TRAIN), (0.1, 1, EDITED)):
        lab.execute(f"lr = {lr}")
        lab.page.evaluate(EDIT, [index, source])
        lab.run(index)
    lab.cell("%lakeshore rename _lakeshore 'fast, edited'")

    panel = lab.cell("%lakeshore compare").locator(".lakeshore-view")
    expect(panel.locator("tbody tr td:nth-child(3)")).to_have_text(["0.02", "0.05", "0.1"])
    expect(panel.locator(".lk-best")).to_contain_text("0.05")
    expect(panel.locator(".lk-change")).to_contain_text(["+     val_loss = 0.1 + "])
    expect(panel.locator(".lk-change")).to_contain_text([EVIL])
    panel.get_by_role("button", name="Rank by best value").press("Enter")
    expect(panel.locator("tbody tr td:nth-child(3)")).to_have_text(["0.1", "0.05", "0.02"])
    expect(panel.locator(".lk-best")).to_contain_text("fast, edited")
    expect(panel.get_by_role("button", name="best val_loss")).to_be_visible()

    rows = lab.cell("%lakeshore").locator(".lakeshore-entry")
    expect(rows.first).to_contain_text("fast, edited")
    expect(rows.first).to_contain_text(lab.execute("print(_lakeshore)").strip())
    rows.nth(1).get_by_role("button", name="Compare").press("Enter")
    expect(rows.nth(1)).to_contain_text("no other recent run")
    rows.nth(2).get_by_role("button", name="Compare").press("Enter")
    expect(rows.nth(2).locator("tbody tr")).to_have_count(3)
    violations = Axe().run(lab.page, context=".lakeshore-recent").response["violations"]
    assert [(each["id"], each["nodes"][0]["html"][:120]) for each in violations] == []
    rows.nth(2).get_by_role("button", name="Close").press("Enter")
    expect(rows.nth(2).locator("tbody tr")).to_have_count(0)
    assert lab.page.evaluate("window.evil") is None
    lab.page.evaluate("() => window.jupyterapp.shell.currentWidget.sessionContext.shutdown()")
