"""The panel of a sweep in a browser: with a mouse, with only the keyboard, and checked by axe."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

import pytest
from axe_playwright_python.sync_playwright import Axe
from playwright.sync_api import expect
from support.waiting import wait_until

from tests.browser.conftest import wait_for_text

if TYPE_CHECKING:
    from conftest import Front

pytestmark = [pytest.mark.browser, pytest.mark.slow]

THEME = """async theme => {
    await window.jupyterapp.commands.execute('apputils:change-theme', {theme});
    while (document.body.dataset.jpThemeName !== theme) await new Promise(done => setTimeout(done, 20)) }"""
SWEEP = """
from pathlib import Path
from lakeshore import thunk

release = Path("release")
release.unlink(missing_ok=True)

def train(lr, depth=2, epochs=5, release=str(release.absolute())):
    import os, time
    for epoch in range(epochs):
        if lr > 1 and epoch == 2:
            raise ValueError(f"loss is nan at epoch {epoch}")
        while lr == 0.5 and epoch == 3 and not os.path.exists(release):
            time.sleep(0.01)
        yield {"epoch": epoch, "loss": 1 / (lr * depth * (epoch + 1)), "accuracy": lr}

def sweep(rates):
    ids = q.submit_many([thunk(train, lr, depth=depth) for lr in rates for depth in (2, 4)])
    show_jobs(plane, ids, name="sweep")
    q.worker(concurrency=8, retries=0)
    return ids
"""
CELLS = "rows => rows.map(row => [...row.children].map(cell => cell.innerText))"
FIRST_LOSS = "loss => +document.querySelectorAll('.lk-jobs td')[3].innerText === loss"
HOVERED = """text => [...document.querySelectorAll('.lk-hover i')].some(
    strip => getComputedStyle(strip, '::after').content.includes(text))"""
RECORD = """
from IPython.display import HTML
from lakeshore.notebook.panels.job_feeds import GroupFeed
feed = GroupFeed(plane, ids)
feed.poll()
HTML(feed.record())
"""


def ended(output: Any, counts: str) -> None:
    """Wait until the live panel's header shows these counts."""
    output.locator(".lk-live .lk-head").get_by_text(counts).wait_for()


def column(output: Any, name: str) -> list[str]:
    """The cells below a heading."""
    heads = output.get_by_role("columnheader").all_inner_texts()
    rows = output.get_by_role("row").evaluate_all(CELLS)[1:]  # in one step, because the table may be redrawn
    return [row[heads.index(name)] for row in rows] if name in heads else []


def saved_states(front: Front) -> list[str]:
    """Save the notebook, and return the states in the table of its last output."""
    saved = front.save()["cells"][-1]["outputs"][-1]["data"]
    return re.findall(r"^  (succeeded|failed)", "".join(saved["text/plain"]), re.MULTILINE)


def faults(front: Front) -> list[str]:
    """Return the accessibility violations that axe finds in the outputs."""
    found = Axe().run(front.page, context=".jp-OutputArea").response["violations"]
    return [f"{each['id']}: {node['html'][:300]}" for each in found for node in each["nodes"]]


def test_a_click_on_a_heading_sorts_and_the_saved_table_has_that_order(front: Front) -> None:
    front.execute(SWEEP)
    output = front.cell("ids = sweep([0.1, 0.5, 0.25, 3.0])")
    ended(output, "6 of 8 finished")
    wait_until(lambda: column(output, "lr") == ["0.1", "0.1", "0.5", "0.5", "0.25", "0.25", "3", "3"])
    loss = output.get_by_role("button", name="loss")
    loss.click()
    output.locator(".lakeshore-up").wait_for()
    front.execute("release.touch()")
    ended(output, "8 of 8 finished")
    front.page.wait_for_function("() => !document.querySelector('.lk-bar')")
    losses = [float(text) for text in column(output, "loss")]
    assert losses == sorted(losses) and column(output, "state")[2].endswith("succeeded \u2605")
    loss.click()
    output.locator(".lakeshore-down").wait_for()
    front.page.wait_for_function(FIRST_LOSS, arg=max(losses))
    assert column(output, "notes").count("ValueError: loss is nan at epoch 2") == 2
    shown = [text.split()[-1 - text.endswith("\u2605")] for text in column(output, "state")]
    wait_until(lambda: saved_states(front) == shown)
    output.get_by_role("button", name="Run failed again").click()
    front.execute("while {plane.get(id)['fence'] for id in ids[6:]} != {2}: time.sleep(0.02)")
    ended(output, "8 of 8 finished")


def test_a_metric_can_be_chosen_and_hover_gives_its_values(front: Front) -> None:
    front.execute(SWEEP)
    output = front.cell("ids = sweep([0.1, 0.25])")
    ended(output, "4 of 4 finished")
    output.get_by_label("Metric").select_option(label="accuracy")
    expect(output.locator(".lk-live .lk-legend")).to_have_text(["accuracy", "loss"])
    expect(output.locator(".lk-live[role=status]")).to_contain_text("best accuracy 0.25")
    last = output.locator(".lk-live .lk-plot").last.locator("[data-values^='epoch 4']")
    wait_until(lambda: last.hover() or front.page.evaluate(HOVERED, "lr=0.25, depth=4: 0.2"))


def test_the_keyboard_alone_is_enough(front: Front) -> None:
    front.execute(SWEEP)
    output = front.cell("ids = sweep([n / 100 for n in range(1, 16)])")
    ended(output, "30 of 30 finished")
    output.get_by_role("button", name="state").focus()
    for _ in range(2):
        front.page.keyboard.press("Tab")
    assert front.page.evaluate("() => document.activeElement.innerText") == "depth"
    front.page.keyboard.press("Enter")
    output.locator(".lakeshore-up").wait_for()
    assert front.page.evaluate("() => document.activeElement.innerText") == "depth", "the focus stays"
    wait_until(lambda: column(output, "depth")[:15] == ["2"] * 15)
    output.get_by_role("button", name="Next").press("Space")
    wait_for_text(output, "21 to 30 of 30")
    wait_until(lambda: column(output, "depth") == ["4"] * 10)


@pytest.mark.variants("lab-400")
@pytest.mark.parametrize("width", [400, 1400])
def test_nothing_is_wrong_for_readers_of_any_kind(front: Front, width: int) -> None:
    front.page.set_viewport_size({"width": width, "height": 900})
    front.execute(SWEEP)
    live = front.cell("ids = sweep([0.1, 0.5, 3.0])")
    ended(live, "4 of 6 finished")
    both = front.cell("show_jobs(plane, ids[2]); show_jobs(plane, ids[0])")
    both.locator(".lk-record[data-state=succeeded]").wait_for()
    both.get_by_role("button", name="Cancel").wait_for()
    front.cell("show_jobs(plane, ids[4])").get_by_role("button", name="Run again").wait_for()
    front.cell(RECORD).locator(".lk-record").wait_for()
    wrong = {}
    for theme in ("JupyterLab Light", "JupyterLab Dark"):
        front.page.evaluate(THEME, theme)
        wrong[theme] = faults(front)
        # JupyterLab hides its whole shell for a moment when a theme has loaded.
        panel, cell = (wait_until(each.bounding_box) for each in (live.locator(".lakeshore-view"), live))
        assert panel["width"] <= cell["width"], "it is wider than its cell"
    front.execute("release.touch()")
    front.page.evaluate(THEME, "JupyterLab Light")
    assert not any(wrong.values()), wrong
