"""Take the screenshots of the README and the guide, from real jobs in JupyterLab.

The README's first picture shows its own cell. Others train on scikit-learn's copy of "Optical Recognition
of Handwritten Digits" by E. Alpaydin and C. Kaynak (https://doi.org/10.24432/C50P49, CC BY 4.0). The picture
of a reopened notebook needs root and sshd, like the tests of `connect`.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
import tempfile
from pathlib import Path

from playwright.sync_api import Browser, expect, sync_playwright

DOCS = Path(__file__).parent
sys.path[:0] = [str(DOCS.parent), str(DOCS.parent / "tests")]

from support.lab_machine import SYSTEM_PYTHON, LabMachine  # noqa: E402 - these need the path

from lakeshore.kernel.client.specs import Spec  # noqa: E402
from tests.browser.conftest import CHROMIUM_ARGS, Front, chromium, jupyter_server  # noqa: E402
from tests.browser.reopening import Jupyter  # noqa: E402

TRAIN = """\
def train(lr, width):
    model = MLPClassifier([width], learning_rate_init=lr, random_state=0)
    for epoch in range(1, 31):
        model.partial_fit(X, y, classes=range(10))
        val_loss, val_acc = log_loss(y_val, model.predict_proba(X_val)), model.score(X_val, y_val)
        print(f"epoch {epoch}: loss={model.loss_:.4f} val_loss={val_loss:.4f} val_acc={val_acc:.4f}")
"""
SWEEP = """\
%%lakeshore submit gpu --name digits
sweep = [train(lr, width) for lr in (0.001, 0.003, 0.01, 0.03) for width in (16, 128)]
"""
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


def cells_of(page: Path) -> list[str]:
    """Return the notebook cells that a page shows."""
    return re.findall(r"```ipython\n(.*?)```", page.read_text("utf-8"), re.DOTALL)


def take(front: Front) -> None:
    """Run the cells, and save their pictures."""
    start, submit, *_ = cells_of(DOCS.parent / "README.md")
    _, setup, training, *_ = cells_of(DOCS / "run.md")
    page = front.page
    cell = page.locator(".jp-Notebook .jp-Cell").last
    front.write("digits.ipynb", start)
    front.open("digits.ipynb")
    page.add_style_tag(content=STYLE)
    front.run(0)
    try:
        output = front.cell(submit, wait=False)
        page.wait_for_function(HOLD, arg=output.element_handle())
        cell.screenshot(path=DOCS / "submit.png")
        front.execute(f"%lakeshore wait inv\n%lakeshore worker stop\n{setup}")
        front.clear()
        output = front.cell(training, wait=False)
        page.wait_for_function(HOLD, arg=output.element_handle())
        front.wait_idle(600)
        cell.screenshot(path=DOCS / "panel.png")
        front.clear()
        front.execute(TRAIN)
        front.cell(SWEEP).locator(".lk-live").get_by_text("8 of 8 finished").wait_for()
        page.locator(".lakeshore-ended").wait_for()
        cell.screenshot(path=DOCS / "sweep.png")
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
        page = browser.new_page(viewport={"width": 996, "height": 1000}, device_scale_factor=2)
        page.set_default_timeout(120_000)
        expect.set_options(timeout=120_000)
        with jupyter_server(Path(root), Path(home)) as url:
            take(Front(page, url, Path(root)))
        page.close()
        take_reopened(browser, Path(root), Path(home))
        browser.close()


if __name__ == "__main__":
    main()
