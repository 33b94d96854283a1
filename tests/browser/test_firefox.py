"""The README's examples in Firefox, and a live panel in JupyterLab and in Voila.

`.ci/run long` installs Firefox, geckodriver and Voila.
"""

import re
import time
from pathlib import Path

import nbformat
import pytest
from support.firefox import firefox, free_port, program, serving
from support.guide import RUN_CELL
from support.processes import processes_of, stop_workers
from support.waiting import wait_until

from tests.browser.conftest import KERNEL_READY, jupyter_server

pytestmark = [pytest.mark.long, pytest.mark.slow]

README = Path(__file__).parents[2] / "README.md"
RUN_ALL = "() => window.jupyterapp.commands.execute('notebook:run-all-cells').then(() => 0)"
START_ALL = "() => { window.jupyterapp.commands.execute('notebook:run-all-cells') }"
SAVE = "() => window.jupyterapp.commands.execute('docmanager:save').then(() => 0)"
START = "%load_ext lakeshore\n%lakeshore worker start gpu"
TRAINING = """%%lakeshore submit gpu
import os, time

def train(name):
    for step in range(1, 31):
        while step % 10 == 1 and step > 1 and not os.path.exists(f"{name}-{step}"):
            time.sleep(0.05)
        yield {"step": step, "total": 30, "loss": 1 / step}
    return f"{name} is trained"

job = train(NAME)"""
LONG_CELL = """import os, time
print("started", flush=True)
for name in ("closed", "reopened"):
    while not os.path.exists(name):
        time.sleep(0.05)
    print("page", name, flush=True)
    open(f"{name}-printed", "w").close()"""


@pytest.fixture
def page(tmp_path_factory, absent_port):
    with firefox(tmp_path_factory.mktemp("firefox"), absent_port) as window:
        yield window


@pytest.fixture
def project(tmp_path):
    (tmp_path / "project").mkdir()
    return tmp_path / "project"


def write(project, cells, kernel="python3"):
    notebook = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(cell) for cell in cells])
    notebook.metadata["kernelspec"] = {"name": kernel, "display_name": kernel, "language": "python"}
    nbformat.write(notebook, project / "a.ipynb")


def output(index):
    """Return the selector of a cell's output in JupyterLab."""
    return f".jp-Cell[data-windowed-list-index='{index}'] .jp-Cell-outputArea"


@pytest.fixture
def lab(page, project, tmp_path):
    """Return a function that opens the notebook in JupyterLab."""

    def open_notebook(*, until=KERNEL_READY):
        page.open(f"{url}/doc/workspaces/t{time.time_ns()}/tree/a.ipynb?reset")
        page.wait_for(until)

    home = tmp_path / "lakeshore_home"
    try:
        with jupyter_server(project, tmp_path) as url:
            yield open_notebook
    finally:
        stop_workers(home)
        wait_until(lambda: not processes_of(home))


@pytest.fixture
def voila(page, project, tmp_path, home):
    """Return a function that opens the notebook in Voila, which runs it."""
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    command = [program("VOILA", "voila"), project, "--no-browser", "--Voila.ip=127.0.0.1", f"--port={port}"]
    with serving(command, url, tmp_path / "voila.log", cwd=project):
        yield lambda: page.open(f"{url}/voila/render/a.ipynb")


def test_the_examples_of_the_readme(page, lab, project):
    cells = re.findall(r"```ipython\n(.*?)```", README.read_text("utf-8"), re.DOTALL)
    cells.insert(-1, RUN_CELL)
    promised = {n: match[1] for n, cell in enumerate(cells) if (match := re.search(r"# → (.+)", cell))}
    with_panels = [n for n, cell in enumerate(cells) if re.search(r"%%lakeshore submit|q\.stream", cell)]
    (durable,) = [n for n, cell in enumerate(cells) if cell.startswith("%%lakeshore run")]
    assert promised and with_panels
    write(project, cells)
    lab()
    page.evaluate(RUN_ALL)

    for index in with_panels:
        page.find(f"{output(index)} .lk-record[data-state=succeeded] .lk-plot")
    for index, value in promised.items():
        page.find(f"{output(index)} .jp-OutputArea-executeResult", value)
    page.find(output(durable), "epoch 20/20")
    page.find(f"{output(durable)} .lk-plot")
    page.find(output(len(cells) - 1), "stopped")


@pytest.mark.parametrize("front_end", ["lab", "voila"])
def test_a_panel_is_live_and_its_button_cancels(page, project, request, front_end):
    write(project, [START, *(TRAINING.replace("NAME", repr(name)) for name in ("first", "second"))])
    request.getfixturevalue(front_end)()
    if front_end == "lab":
        page.evaluate(RUN_ALL)

    page.find(".lakeshore-view", "10 of 30")
    page.find(".lakeshore-view .lk-plot")
    (project / "first-11").touch()
    page.find(".lakeshore-view", "20 of 30")
    (project / "first-21").touch()
    page.find(".lk-record[data-state=succeeded]", "first is trained")

    page.find(".lakeshore-view", "10 of 30")
    page.click(".lakeshore-view button", "Cancel")
    page.find(".lk-record[data-state=cancelled]", "second")


def test_a_reopened_durable_kernel_shows_the_missed_output(page, lab, project):
    write(project, [LONG_CELL, "6 * 7"], kernel="lakeshore")
    lab()
    page.evaluate(START_ALL)
    page.find(output(0), "started")
    page.evaluate(SAVE)
    page.open("about:blank")
    (project / "closed").touch()
    wait_until((project / "closed-printed").exists)

    lab(until="() => window.jupyterapp?.shell.currentWidget?.context?.isReady")
    page.find(output(0), "page closed")
    (project / "reopened").touch()
    page.find(output(0), "page reopened")
    page.find(output(1), "42")
