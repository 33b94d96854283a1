"""The time until a reopened notebook has its missed output, beside the time to open a saved copy.

python benchmarks/reopen.py [images] [text] [--rounds N]

Each notebook has 200 cells with 50 MB of output. Both times run from the request for the page until all cells
have their output and their counts, and the browser has drawn a frame. The saved notebook has a plain kernel.
JupyterLab has its default settings. This needs Chromium.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import statistics
import sys
import tempfile
import time
from pathlib import Path

import httpx
from playwright.sync_api import expect, sync_playwright

ROOT = Path(__file__).parents[1]
sys.path[:0] = [str(ROOT), str(ROOT / "tests")]
from support.waiting import wait_until  # noqa: E402 - these need the path

from tests.browser.conftest import CHROMIUM_ARGS, SETTINGS, chromium  # noqa: E402
from tests.browser.reopening import Jupyter, Tab, gate  # noqa: E402

N_CELLS = 200
CELLS = {
    "images": "print('figure')\ndisplay(noise())",
    "text": "for step in range(2500): print(f'step {step:6}', os.urandom(39).hex(' ', 4))",
}
FIRST = f"""import io, os, time, IPython.display, PIL.Image
def noise():
    file = io.BytesIO()
    PIL.Image.frombytes('RGB', (250, 250), os.urandom(187_500)).save(file, 'png')
    return IPython.display.Image(file.getvalue())
{gate("go")}"""
LAST = """open('done', 'w').close()
while True:
    try: time.sleep(1000)
    except KeyboardInterrupt: open('interrupted', 'w').close()"""
IS_COMPLETE = f"""() => {{
    const cells = window.jupyterapp?.shell.currentWidget?.content?.widgets?.slice(1, -1) ?? [];
    return cells.length === {N_CELLS}
        && cells.every(({{model}}) => model.executionCount && model.outputs.length)
}}"""
FRAME = "new Promise(resolve => requestAnimationFrame(() => setTimeout(resolve)))"


def seconds_to_open(tab: Tab, name: str) -> float:
    started = time.monotonic()
    tab.open(name, kernel=False)
    tab.page.wait_for_function(IS_COMPLETE, polling=50, timeout=600_000)
    tab.page.evaluate(FRAME)
    return time.monotonic() - started


def seconds_to_interrupt(jupyter: Jupyter, path: Path) -> float:
    """Interrupt the kernel as soon as a page has asked for the output, and wait until the cell notices."""
    tab = jupyter.tab()
    asked: list[str] = []
    tab.page.on("websocket", lambda socket: socket.on("framesent", lambda data: asked.append(str(data))))
    tab.page.goto(f"{jupyter.url}/notebooks/{path.relative_to(jupyter.root)}", wait_until="commit")
    while not any('"recall"' in each for each in asked):
        tab.page.wait_for_timeout(5)
    started = time.time()
    with httpx.Client(base_url=jupyter.url, trust_env=False, timeout=60) as client:
        (kernel,) = [each for each in client.get("/api/kernels").json() if each["name"] == "lakeshore"]
        client.post(f"/api/kernels/{kernel['id']}/interrupt")
    wait_until(path.with_name("interrupted").exists)
    return path.with_name("interrupted").stat().st_mtime - started


def measure(jupyter: Jupyter, kind: str, n_rounds: int) -> None:
    path = jupyter.write(kind, FIRST, *[CELLS[kind]] * N_CELLS, LAST)
    tab = jupyter.open(path)
    tab.run_all()
    tab.save()
    jupyter.close_tabs()
    path.with_name("go").touch()
    wait_until(path.with_name("done").exists, timeout=600)

    tab = jupyter.tab()
    seconds_to_open(tab, f"{kind}/train.ipynb")
    notebook = json.loads(tab.page.evaluate("window.jupyterapp.shell.currentWidget.model.toString()"))
    notebook["metadata"]["kernelspec"]["name"] = "python3"
    size_bytes = path.with_name("saved.ipynb").write_text(json.dumps(notebook))
    seconds: dict[str, list[float]] = {"saved": [], "train": []}
    for _ in range(n_rounds):
        for name, times in seconds.items():
            jupyter.close_tabs()
            times.append(seconds_to_open(jupyter.tab(), f"{kind}/{name}.ipynb"))
    jupyter.close_tabs()
    saved, reopened = map(statistics.median, seconds.values())
    print(
        f"{kind}, {size_bytes / 1e6:.0f} MB: saved {saved:.1f} s, reopened {reopened:.1f} s, "
        f"ratio {reopened / saved:.2f}; an interrupt meanwhile {seconds_to_interrupt(jupyter, path):.2f} s"
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("kinds", nargs="*", default=list(CELLS))
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    del SETTINGS["@jupyterlab/notebook-extension:tracker"]
    expect.set_options(timeout=120_000)
    with sync_playwright() as driver:
        browser = driver.chromium.launch(executable_path=chromium(), args=CHROMIUM_ARGS)
        for kind in options.kinds:
            with (
                tempfile.TemporaryDirectory() as root,
                tempfile.TemporaryDirectory() as home,
                contextlib.closing(Jupyter(browser, Path(root), Path(home))) as jupyter,
            ):
                measure(jupyter, kind, options.rounds)


if __name__ == "__main__":
    main()
