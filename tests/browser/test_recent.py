"""`%lakeshore` alone in a browser: a new kernel finds the notebook's jobs, and the buttons work."""

from __future__ import annotations

import json

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect

from tests.browser.conftest import Front

pytestmark = pytest.mark.browser

EVIL = "<img src=x onerror=window.evil=1>"
EVENING = f"""
from lakeshore import SyncQueue, run_worker
shell = get_ipython()
shell.run_line_magic("load_ext", "lakeshore")
shell.run_line_magic("lakeshore", "plane recent.sqlite")
cell = "answer = 6 * 7\\nprint('all done')"
shell.run_cell_magic("lakeshore", "submit gpu -q --name '{EVIL}'", cell)
run_worker(SyncQueue("gpu"), once=True)
shell.run_cell_magic("lakeshore", "submit gpu -q", "def fit(x): return x\\n[fit(x) for x in range(3)]")
"""
MORNING = """
%load_ext lakeshore
%lakeshore plane recent.sqlite
from lakeshore.notebook.recent import screen
screen.CONFIRM_SECONDS, screen.DOUBLE_CLICK_SECONDS = 600, 0
%lakeshore
"""
RESTART = "() => window.jupyterapp.shell.currentWidget.sessionContext.session.kernel.restart()"


def test_the_next_morning(lab: Front) -> None:
    lab.write("recent.ipynb", "")
    lab.open("recent.ipynb")
    lab.execute(EVENING)
    lab.page.evaluate(RESTART)
    lab.open(lab.name)

    output = lab.cell(MORNING)
    rows = output.locator(".lakeshore-entry")
    expect(rows).to_have_count(2)
    sweep, cell = rows.nth(0), rows.nth(1)
    expect(cell).to_contain_text(EVIL)
    expect(output.locator(".lakeshore-recent")).to_contain_text("%lakeshore worker start gpu")
    cell.get_by_role("button", name="Load").press("Enter")
    expect(cell).to_contain_text("loaded answer")
    assert lab.execute("print(answer)").strip() == "42"
    cell.get_by_role("button", name="Open").press("Enter")
    expect(cell.locator(".lk-record")).to_contain_text("all done")
    violations = Axe().run(lab.page, context=".lakeshore-recent").response["violations"]
    assert [(each["id"], each["nodes"][0]["html"][:120]) for each in violations] == []
    cell.get_by_role("button", name="Close").press("Enter")
    expect(cell.locator(".lk-record")).to_have_count(0)
    sweep.get_by_role("button", name="Cancel").press("Enter")
    sweep.get_by_role("button", name="Cancel 3 jobs?").press("Enter")
    expect(sweep.locator("[data-state=cancelled]")).to_have_count(1)

    expect(lab.cell("%lakeshore").locator(".lakeshore-entry")).to_have_count(2)
    expect(output.get_by_role("button")).to_have_count(0)
    expect(output.locator(".lk-record:visible tbody tr")).to_have_count(2)
    assert lab.page.evaluate("window.evil") is None
    saved = json.dumps(lab.save()["cells"][1]["outputs"])
    assert "<table>" in saved and len(saved) < 25_000
