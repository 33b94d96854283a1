"""Under nbval, a tutorial fails if a panel ends in another state than the saved one."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import nbformat
import pytest

FOLDER = Path(__file__).parents[2] / "notebooks"
SUBMIT = "ids = [q.submit(thunk(pow, n, -1)) for n in {}]\n%lakeshore stream ids"
"""The job fails for 0."""
START = "%load_ext lakeshore\nfrom lakeshore import SyncQueue, thunk\nq = SyncQueue('work')"


def saved_panel(tutorial, state):
    """Return a tutorial's first panel in this state."""
    cells = nbformat.read(FOLDER / f"{tutorial}.ipynb", as_version=4).cells
    displays = [output for cell in cells for output in cell.get("outputs", ()) if "data" in output]
    return next(output for output in displays if f" · {state}" in output.data["text/plain"])


def cell(source, *outputs):
    return nbformat.v4.new_code_cell(source, outputs=list(outputs), execution_count=1)


@pytest.mark.slow
def test_only_the_panels_that_end_differently_are_reported(tmp_path, home, monkeypatch):
    succeeded = saved_panel("00_start", "succeeded")
    failed = saved_panel("03_failures", "failed")
    mixed = saved_panel("03_failures", "1 succeeded, 1 failed")
    cells = [
        cell(START),
        cell(SUBMIT.format([1]), succeeded),
        cell(SUBMIT.format([0]), failed),
        cell(SUBMIT.format([1, 0]), mixed),
        cell(SUBMIT.format([0]), succeeded),
        cell(SUBMIT.format([1]), failed),
        cell(SUBMIT.format([1, 2]), mixed),
        cell("worker = q.worker(retries=0)"),  # until now, all panels have shown "queued"
    ]
    kernelspec = {"name": "python3", "display_name": "Python 3"}
    notebook = nbformat.v4.new_notebook(cells=cells, metadata={"kernelspec": kernelspec})
    nbformat.write(notebook, tmp_path / "panels.ipynb")
    shutil.copy(FOLDER / "conftest.py", tmp_path)
    shutil.copy(FOLDER / "sanitize.cfg", tmp_path)
    (tmp_path / "pytest.ini").touch()

    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[1]), prepend=os.pathsep)
    command = [sys.executable, "-m", "pytest", "--color=no", "-rN", "panels.ipynb"]
    command += ["-p", "nbval.plugin", "-p", "support.kernel_sockets"]
    command += ["--nbval", "--nbval-current-env", "--nbval-sanitize-with", "sanitize.cfg"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)

    assert "1 failed, 7 passed" in done.stdout, done.stdout + done.stderr
    assert re.findall(r"Cell (\d): .*\['(.*)'\].*\['(.*)'\]", done.stdout) == [
        ("4", "succeeded", "failed"),
        ("5", "failed", "succeeded"),
        ("6", "1 succeeded, 1 failed", "2 succeeded"),
    ]
