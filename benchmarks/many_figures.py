"""A job that displays 1,000 figures, beside the same plain cell: the page's delays and the notebook's size.

python benchmarks/many_figures.py [images] [charts] [--figures N]

The images are PNG files from matplotlib, and the charts are Plotly figures. The function displays one every
20 ms. A timer in the page fires every 20 ms too, and a delay is how late it fires. JupyterLab has its default
settings. This needs Chromium.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from pathlib import Path

from playwright.sync_api import sync_playwright

ROOT = Path(__file__).parents[1]
sys.path[:0] = [str(ROOT), str(ROOT / "tests")]
from tests.browser.conftest import (  # noqa: E402 - it needs the path
    CHROMIUM_ARGS,
    SETTINGS,
    Front,
    chromium,
    jupyter_server,
    open_front,
)

SET_UP = """
import io, time, numpy, plotly.graph_objects as go
from IPython.display import Image, display
from matplotlib.figure import Figure
%load_ext lakeshore
%lakeshore worker start figures --process
def png(seed):
    figure = Figure()
    figure.subplots().plot(numpy.random.default_rng(seed).normal(size=200).cumsum())
    figure.savefig(file := io.BytesIO(), format="png")
    return file.getvalue()
files = [png(seed) for seed in range(20)]
def images(n):
    for step in range(n):
        display(Image(files[step % 20]))
        time.sleep(0.02)
def charts(n):
    for step in range(n):
        go.Figure(go.Scatter(y=list(range(step, step + 200)))).show()
        time.sleep(0.02)
"""
START_TIMER = """() => {
    let last = performance.now();
    clearInterval(window.timer);
    window.delays = [];
    window.timer = setInterval(() => {
        const now = performance.now();
        window.delays.push(Math.max(0, now - last - 20));
        last = now;
    }, 20) }"""


def measure(front: Front, cell: str) -> tuple[float, float, int]:
    """Return the longest delay in seconds, the share of time in delays over 0.1 s, and the file's size."""
    front.clear()
    front.page.evaluate(START_TIMER)
    front.cell(cell)
    front.page.wait_for_timeout(3000)
    delays = front.page.evaluate("window.delays")
    front.save()
    blocked = sum(delay for delay in delays if delay > 100) / sum(delay + 20 for delay in delays)
    return max(delays) / 1000, blocked, (front.root / front.name).stat().st_size


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kinds", nargs="*", default=["images", "charts"])
    parser.add_argument("--figures", type=int, default=1000)
    options = parser.parse_args()
    del SETTINGS["@jupyterlab/notebook-extension:tracker"]
    with (
        sync_playwright() as driver,
        tempfile.TemporaryDirectory() as root,
        tempfile.TemporaryDirectory() as home,
        jupyter_server(Path(root), Path(home)) as url,
    ):
        browser = driver.chromium.launch(executable_path=chromium(), args=CHROMIUM_ARGS)
        front = open_front(browser, (url, Path(root)), "lab", "figures.ipynb")
        front.cell(SET_UP)
        for kind in options.kinds:
            call = f"{kind}({options.figures})"
            cells = {"job": f"%%lakeshore submit figures --wait\njob = {call}", "plain cell": call}
            for name, cell in cells.items():
                longest, blocked, n_bytes = measure(front, cell)
                print(
                    f"{options.figures} {kind}, {name}: longest delay {longest:.2f} s, "
                    f"blocked {blocked:.0%} of the time, saved notebook {n_bytes / 1e6:.2f} MB"
                )


if __name__ == "__main__":
    main()
