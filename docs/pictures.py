"""Take the screenshots of the README and the guide, from real jobs in JupyterLab.

The pictures show the cells of their pages. Some of those train on scikit-learn's copy of "Optical Recognition
of Handwritten Digits" by E. Alpaydin and C. Kaynak (https://doi.org/10.24432/C50P49, CC BY 4.0). The picture
of a reopened notebook needs root and sshd, like the tests of `connect`.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
import tempfile
from functools import partial
from pathlib import Path

from playwright.sync_api import Browser, expect, sync_playwright

DOCS = Path(__file__).parent
GUIDE = DOCS / "guide"
sys.path[:0] = [str(DOCS.parent), str(DOCS.parent / "tests")]

from support.lab_machine import SYSTEM_PYTHON, LabMachine  # noqa: E402 - these need the path

from lakeshore.kernel.client.specs import Spec  # noqa: E402
from tests.browser.conftest import CHROMIUM_ARGS, Front, chromium, jupyter_server  # noqa: E402
from tests.browser.reopening import Jupyter  # noqa: E402

REOPENED = (
    "import random, time\n\nweight = 0.0",
    """\
for epoch in range(1, 11):
    error = weight - random.gauss(3.0, 0.1)
    weight -= 0.3 * error
    time.sleep(8)
    print(f"epoch {epoch}/10  loss={error**2:.3f}  val_loss={(weight - 3) ** 2:.3f}")""",
    "round(weight, 1)",
)
HOLD = """output => {
    if (!(output.querySelector('[role=progressbar]')?.ariaValueNow >= 50)) return false;
    output.after(output.cloneNode(true));
    output.style.display = 'none';
    return true }"""
"""Replaces a cell's output with a copy once its job is well under way, since a screenshot takes time."""
STYLE = """
.jp-cell-toolbar, .jp-Collapser, .jp-InputPrompt, .jp-OutputPrompt { display: none !important }
.jp-Cell { outline: none !important; box-shadow: none !important; padding: 10px !important }
.jp-InputArea-editor { border-color: var(--jp-border-color2) !important; box-shadow: none !important }
.jp-OutputArea-output .lakeshore-view.lakeshore-view { margin-right: 0 !important }
.lakeshore-view:not(.lakeshore-ended) > .lakeshore-content { height: 248px !important }
.lakeshore-side > .lakeshore-choice { display: none !important }
.jp-InputArea-editor .cm-line { line-height: 17px }
.jp-OutputArea * { animation-play-state: paused !important }
.jp-RenderedText pre { max-height: 3lh; overflow: hidden }"""
"""Hides JupyterLab's controls, the choice of a metric and most printed lines, to keep the pictures low.

It also keeps a copied status from showing that it is old.
"""
FINAL = ":is(.lakeshore-ended, .lk-record[data-state=succeeded], .lk-record[data-state=failed]):visible"
OUTPUT_ONLY = ".jp-Cell-inputWrapper { display: none !important }"
"""For a picture that stands directly below its code."""


def cells_of(page: Path) -> list[str]:
    """Return the notebook cells that a page shows."""
    return re.findall(r"```ipython\n(.*?)```", page.read_text("utf-8"), re.DOTALL)


def take_cell(front: Front, name: str) -> None:
    """Save the picture of the last cell with its output."""
    front.page.wait_for_timeout(1000)  # plots and images are drawn after their text
    front.page.locator(".jp-Notebook .jp-Cell").last.screenshot(path=DOCS / f"{name}.png")


def take_running(front: Front, name: str, source: str) -> None:
    """Run a cell, and save its picture from the middle of its job."""
    output = front.cell(source, wait=False)
    front.page.wait_for_function(HOLD, arg=output.element_handle())
    front.wait_idle(600)
    take_cell(front, name)


def run_to_end(front: Front, source: str) -> None:
    """Run a cell that submits, and wait until its panel is final."""
    front.cell(source).locator(FINAL).first.wait_for()


def take_submit(front: Front) -> None:
    """Take the picture of the README."""
    start, submit, *_ = cells_of(DOCS.parent / "README.md")
    front.cell(start)
    take_running(front, "submit", submit)
    front.execute("%lakeshore wait inv")


def take_first_panel(front: Front, name: str) -> None:
    """Take the final panel of the first example on a page of the guide."""
    start, submit, *_ = cells_of(GUIDE / f"{name}.md")
    front.cell(start)
    run_to_end(front, submit)
    front.page.add_style_tag(content=OUTPUT_ONLY)
    take_cell(front, name)


def take_stop(front: Front) -> None:
    """Take the panel of an interrupted job."""
    start, submit, *_ = cells_of(GUIDE / "stop.md")
    front.cell(start)
    output = front.cell(submit)
    front.page.wait_for_timeout(5000)
    front.execute("%lakeshore interrupt job")
    output.locator(FINAL).first.wait_for()
    front.page.add_style_tag(content=OUTPUT_ONLY)
    take_cell(front, "stop")


def take_sweep(front: Front) -> None:
    """Take a sweep, a comparison, and then the notebook's list and the web page with these jobs."""
    start, sweep, *later = cells_of(GUIDE / "sweep.md")
    front.cell(start)
    run_to_end(front, sweep)
    take_cell(front, "sweep")
    for source in later:
        if re.search("--name|%lakeshore compare", source):
            front.cell(source)
    take_cell(front, "compare")
    front.cell("%lakeshore")
    take_cell(front, "recent")
    take_page(front)


def take_status(front: Front) -> None:
    """Take the overview of a store with two large jobs."""
    for source in cells_of(GUIDE / "clean-up.md")[:4]:
        front.cell(source)
    take_cell(front, "status")


def take_page(front: Front) -> None:
    """Take the overview of the web page."""
    link = front.cell("%lakeshore open").get_by_role("link").first.get_attribute("href")
    tab = front.page.context.new_page()
    tab.set_viewport_size({"width": 1100, "height": 720})
    tab.goto(link)
    tab.get_by_text("digits").first.wait_for()
    tab.screenshot(path=DOCS / "page.png")
    tab.close()


def take_run(front: Front) -> None:
    """Take a `run` cell while it trains."""
    start, setup, training, *_ = cells_of(GUIDE / "run.md")
    front.cell(start)
    front.cell(setup)
    take_running(front, "panel", training)


def take(front: Front) -> None:
    """Take the pictures of the plain kernel, each with a new notebook and an empty store."""
    steps = {
        "submit": take_submit,
        "watch": partial(take_first_panel, name="watch"),
        "debug": partial(take_first_panel, name="debug"),
        "stop": take_stop,
        "sweep": take_sweep,
        "status": take_status,
        "run": take_run,
    }
    for name, step in steps.items():
        front.write(f"{name}.ipynb", "")
        front.open(f"{name}.ipynb")
        front.execute(f"import os; os.environ['LAKESHORE_HOME'] += '/{name}'")
        front.page.add_style_tag(content=STYLE)
        try:
            step(front)
        finally:
            front.execute("%lakeshore worker stop")


def take_reopened(browser: Browser, root: Path, home: Path) -> None:
    """Run a notebook on another machine, quit Jupyter, and take a picture after returning."""
    with contextlib.closing(LabMachine()) as machine:
        os.environ.update(LAKESHORE_SSH=machine.ssh, JUPYTER_DATA_DIR=str(home / "jupyter"))
        Spec("lakeshore-gpubox", "gpubox", python=SYSTEM_PYTHON).install()
        with contextlib.closing(Jupyter(browser, root, home)) as jupyter:
            path = jupyter.write("project", *REOPENED, kernel="lakeshore-gpubox")
            tab = jupyter.open(path)
            tab.run_all()
            expect(tab.output(1)).to_contain_text("epoch")
            jupyter.close_tabs()
            jupyter.quit()
            jupyter.start()
            tab = jupyter.open(path)
            tab.page.set_viewport_size({"width": 1300, "height": 770})
            expect(tab.output(1)).to_contain_text("epoch 6")
            expect(tab.output(1)).to_contain_text("6 of 10")
            tab.page.locator(".jp-NotebookPanel").screenshot(path=DOCS / "reopened.png")


def main() -> None:
    """Start JupyterLab and a browser, and take the pictures."""
    os.environ["OMP_NUM_THREADS"] = "1"  # the small models train faster and more evenly with one thread
    with (
        tempfile.TemporaryDirectory() as root,
        tempfile.TemporaryDirectory() as home,
        sync_playwright() as driver,
    ):
        browser = driver.chromium.launch(executable_path=chromium(), args=CHROMIUM_ARGS)
        context = browser.new_context(viewport={"width": 996, "height": 1400}, device_scale_factor=2)
        page = context.new_page()
        page.set_default_timeout(120_000)
        expect.set_options(timeout=120_000)
        with jupyter_server(Path(root), Path(home)) as url:
            take(Front(page, url, Path(root)))
        context.close()
        take_reopened(browser, Path(root), Path(home))
        browser.close()


if __name__ == "__main__":
    main()
