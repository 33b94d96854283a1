"""Smoothing, zoom and the choice of scale: in a running cell, in panels, when saved, and on the web."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote
from xml.etree import ElementTree

import pytest
from playwright.sync_api import expect
from support.processes import stop_workers

from lakeshore import Dispatch, SyncQueue, run_worker, thunk
from lakeshore.server import Options, create_app
from lakeshore.server.run import background
from lakeshore.server.tokens import EVERYWHERE, Tokens

if TYPE_CHECKING:
    from conftest import Front

pytestmark = [pytest.mark.browser, pytest.mark.slow]

TRAINING = """%%lakeshore run
import os, time
for step in range(201):
    while step == 101 and not os.path.exists("plots-go"):
        time.sleep(0.05)
    print(f"step {step} loss={3 - step / 100 + step % 2 / 2:.2f}")
"""
# An element may be replaced between two calls, so it is found and measured in one.
BOX = """([area, selector]) => {
    const find = (root) => root.querySelector(selector);
    const plot = [...area.querySelectorAll('.lk-plot')].find((each) => each.checkVisibility());
    const node = find(plot) ?? find(plot.lastChild.shadowRoot);
    node.scrollIntoView({block: 'nearest'});
    return node.getBoundingClientRect().toJSON() }"""

Place = tuple[float, float]
"""Fractions of an element's width and height."""


class Plot:
    """The first visible plot in a part of a page."""

    def __init__(self, area: Any) -> None:
        self.area = area
        self.plot = area.locator(".lk-plot:visible").first
        self.image = self.plot.locator(".lk-area img")
        expect(self.plot.get_by_role("button", name="Log")).to_be_visible()

    def drag(self, selector: str, start: Place, end: Place, *, until: Callable[[], bool]) -> None:
        """Drag between two places in an element. Try again if the page moved the element meanwhile."""
        page = self.area.page
        for _ in range(10):
            box = page.evaluate(BOX, [self.area.element_handle(), selector])
            for (x, y), act in ((start, page.mouse.down), (end, page.mouse.up)):
                page.mouse.move(box["x"] + x * box["width"], box["y"] + y * box["height"])
                act()
            if until():
                return
        pytest.fail(f"dragging on {selector} did not have the expected effect")

    def press(self, button: str, *, until: Callable[[], bool]) -> None:
        self.drag(button, (0.5, 0.5), (0.5, 0.5), until=until)

    def svg(self) -> ElementTree.Element:
        source = self.image.get_attribute("src").partition(",")[2]
        return ElementTree.fromstring(unquote(source))  # noqa: S314 - our own output

    def ticks(self, axis: str) -> list[float]:
        labels = self.svg().findall(".//{*}g")["yx".index(axis)].itertext()
        return [float(label) for label in labels if label[0].isdigit()]

    def lines(self) -> list[list[float]]:
        """Return the heights of the points of each line that the script has drawn."""
        paths = self.svg().findall(".//{*}path")[1:]
        return [[float(y) for y in re.findall(r",([\d.-]+)", path.attrib["d"])] for path in paths]

    def is_log(self) -> bool:
        return "log scale" in "".join(self.svg().itertext())

    def expect_value(self, text: str | re.Pattern[str]) -> None:
        expect(self.plot.locator(".lk-hover i").last).to_have_attribute("data-values", text)


@pytest.fixture
def store(home: Path) -> Iterator[Path]:
    """A home for the kernel, whose automatic worker is stopped afterwards."""
    yield home
    stop_workers(home)


def test_a_running_cell_keeps_the_choices_and_a_saved_one_offers_them(lab: Front, store: Path) -> None:
    faults: list[str] = []
    lab.page.on("pageerror", lambda error: faults.append(str(error)))
    lab.write("plots.ipynb", f"%env LAKESHORE_HOME={store}\n%load_ext lakeshore")
    lab.open("plots.ipynb")
    lab.run(0)
    output = lab.cell(TRAINING, wait=False)
    try:
        plot = Plot(output)
        expect(plot.plot.locator(".lk-legend")).to_have_text("loss 2")
        assert not plot.is_log()
        plot.press("#log", until=plot.is_log)
        plot.drag("#smooth", (0.1, 0.5), (0.6, 0.5), until=lambda: len(plot.lines()) == 2)
        plot.drag(".lk-hover", (0.75, 0.5), (1.05, 0.5), until=lambda: plot.ticks("x")[0] >= 75)
        assert plot.is_log() and plot.ticks("x")[-1] == 100
        assert "step" in plot.svg().itertext()
        raw, smooth = plot.lines()
        assert raw[80:90] != sorted(raw[80:90]) and smooth[80:90] == sorted(smooth[80:90])
    finally:
        (lab.root / "plots-go").touch()
    plot.expect_value("step 200\nloss: 1")
    assert plot.is_log() and len(plot.lines()) == 2 and plot.ticks("x")[0] >= 75
    assert "step" in plot.svg().itertext(), "the smoothing is not called approximate"
    expect(output).to_contain_text("succeeded")
    lab.wait_idle()
    plot.press("#reset", until=lambda: plot.ticks("x")[0] == 0)
    lab.save()

    lab.page.evaluate("() => window.jupyterapp.shell.currentWidget.sessionContext.shutdown()")
    lab.open("plots.ipynb", kernel=False)
    plot = Plot(lab.output(1))
    plot.plot.get_by_role("button", name="Zoom").press("Enter")
    assert plot.ticks("x")[0] == 100
    plot.drag(".lk-hover", (0.2, 0.3), (0.7, 0.6), until=lambda: max(plot.ticks("x")) <= 170)
    assert 1.4 < min(plot.ticks("y")) < max(plot.ticks("y")) < 2.2
    assert not faults


def test_the_panels_of_a_job_and_of_a_sweep_have_controls(front: Front) -> None:
    output = front.cell("train(40, pause=0, hold=21)")
    plot = Plot(output)
    plot.expect_value("step 21\nloss: 0.04762")
    plot.press("#log", until=plot.is_log)
    front.execute("go.set()")
    plot.expect_value("step 40\nloss: 0.025")
    assert plot.is_log()

    output = front.cell("ids = q.submit_many([1, 2]); panel = show_jobs(plane, ids)")
    front.execute("for k in (1, 2): work([{'step': n, 'loss': k * n} for n in range(9)], 0)")
    expect(output.locator(".lk-head:visible")).to_contain_text("2 of 2 finished")
    plot = Plot(output)
    plot.expect_value(re.compile(r": 8\n.*: 16"))
    plot.press("#log", until=plot.is_log)
    assert "log scale, only values > 0" in plot.svg().itertext()
    assert [len(line) for line in plot.lines()] == [8, 8]


def fit(name: str) -> Iterator[dict[str, float]]:
    for epoch in range(9):
        yield {"epoch": epoch, name: 9 - epoch}


def test_the_web_page_has_controls(browser: Any, home: Path, tmp_path: Path) -> None:
    name = "'><img src=x onerror=alert(1)>"
    with (
        Dispatch(":memory:") as plane,
        background(create_app(plane, Options())) as url,
        browser.new_context() as context,
    ):
        queue = SyncQueue("gpu", dispatch=plane)
        id = queue.submit(thunk(fit, name).with_options(transport="pickle"))
        run_worker(queue, once=True, allow_pickled=True, root=tmp_path)
        context.set_default_timeout(90_000)
        page, faults = context.new_page(), []
        page.on("pageerror", lambda error: faults.append(str(error)))
        page.on("console", lambda message: "Security Policy" in message.text and faults.append(message.text))
        page.goto(f"{url}/?job={id}")
        page.locator("#token").fill(Tokens(plane).create(ns=EVERYWHERE, role="admin")[0])
        page.keyboard.press("Enter")
        plot = Plot(page.locator("main"))
        plot.plot.get_by_role("button", name="Zoom").press("Enter")
        plot.plot.get_by_label("Smooth").press("End")
        assert plot.ticks("x") == [4, 5, 6, 7, 8] and len(plot.lines()) == 2
        plot.expect_value(f"epoch 8\n{name}: 1")
        assert not faults
