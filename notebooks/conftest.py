"""Adapt nbval to the tutorials: their kernels, their optional libraries and their live panels.

nbval compares the first version of each display, whereas a saved notebook has the last. The states of the
panels are therefore compared separately, after the last cell.
"""

import contextlib
import importlib.util
import queue
import re
import time

import pytest

from lakeshore.notebook.render.panel import BLANK

PANEL = re.compile(r"\APANEL\((.*)\)\Z")
"""What sanitize.cfg leaves of a panel's text: the state of its job, or the number of jobs in each state."""
WAIT_TAG = "wait-for-panels"
"""After a cell with this tag, all panels must finish. Use it before a job is requeued or deleted."""
WAIT_SECONDS = 120


class Panels:
    """Follows the states of a notebook's panels in the messages that nbval reads from its kernel."""

    def __init__(self, kernel, sanitize):
        self._get_message = kernel.get_message
        kernel.get_message = self._read
        self._sanitize = sanitize
        self._cell = None
        self._saved = {}
        self._displays = {}
        self._states = {}

    def begin(self, item):
        """Attribute new panels to this cell, and leave their states out of nbval's own comparison."""
        self._cell = item.name
        self._saved[item.name] = list(filter(None, map(self._state_of, item.cell.outputs)))
        self._displays[item.name] = []
        item.sanitize = self._without_state

    def wait(self):
        """Read messages until no panel has an unfinished job, or the time is up."""
        deadline = time.monotonic() + WAIT_SECONDS
        while re.search("queued|running", " ".join(self._states.values())) and time.monotonic() < deadline:
            with contextlib.suppress(queue.Empty):
                self._read("iopub", timeout=1)

    def differences(self):
        """Yield a line for each cell whose panels are not in their saved states."""
        for cell, saved in self._saved.items():
            states = [self._states[id] for id in self._displays[cell] if id in self._states]
            if states != saved:
                yield f"{cell}: the saved panels show {saved}, but the new ones show {states}"

    def _read(self, stream, timeout=None):
        message = self._get_message(stream, timeout=timeout)
        content = message["content"]
        id = content.get("transient", {}).get("display_id", message["msg_id"])
        if message["msg_type"] in ("display_data", "execute_result"):
            self._displays[self._cell].append(id)
        if state := self._state_of(content):
            self._states[id] = state
        return message

    def _state_of(self, output):
        text = output.get("data", {}).get("text/plain", "")
        match = PANEL.match(self._sanitize(text))
        return match[1] if match else None

    def _without_state(self, value):
        return PANEL.sub("PANEL", self._sanitize(value)) if isinstance(value, str) else value


PANELS = pytest.StashKey[Panels]()


def pytest_collection_modifyitems(items):
    """Skip the tutorial on ranks in an environment without PyTorch."""
    if importlib.util.find_spec("torch") is None:
        for item in items:
            if item.path.name == "15_ranks.ipynb":
                item.add_marker(pytest.mark.skip("needs torch, which `python3 tasks.py test all` installs"))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_setup(item):
    """Start the notebook's own kernel, even with ``--nbval-current-env``. It is of this environment too."""
    # A tutorial that was saved in JupyterLab has a blank output beside each panel, and nbval gets none.
    item.cell.outputs = [output for output in item.cell.outputs if output.get("data") != BLANK]
    with pytest.MonkeyPatch.context() as patch:
        if item.parent.nb.metadata.kernelspec.name == "lakeshore":
            patch.setattr(item.config.option, "nbval_current_env", False)
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item):
    """Run a cell. After the last one, compare the final state of each panel with the saved one."""
    notebook = item.parent
    if PANELS not in notebook.stash:
        notebook.stash[PANELS] = Panels(notebook.kernel, item.sanitize)
    panels = notebook.stash[PANELS]
    panels.begin(item)
    yield
    code_cells = [cell for cell in notebook.nb.cells if cell.cell_type == "code"]
    if item.cell is code_cells[-1] or WAIT_TAG in item.cell.metadata.get("tags", ()):
        panels.wait()
        if differences := list(panels.differences()):
            item.raise_cell_error("Panels differ", "\n".join(differences))
