"""`%%lakeshore run` and the button "Load variables" in JupyterLab, with real workers."""

from __future__ import annotations

import os
import re
import signal
import time
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from playwright.sync_api import expect
from support.processes import stop_workers

from tests.browser.conftest import KERNEL_READY, under_load, wait_for_text

if TYPE_CHECKING:
    from conftest import Front

pytestmark = [pytest.mark.browser, pytest.mark.slow]

STATUS = ".lakeshore-run"
RECORD = ".lk-record:visible"
JOB = re.compile(r"job (\w{8})\b")
WORKER = "%lakeshore worker start gpu --detach"
KERNEL = "window.jupyterapp.shell.currentWidget.sessionContext.session.kernel"

SETUP = """\
import os, time
os.environ["LAKESHORE_HOME"] = {home!r}
%load_ext lakeshore

def pause():
    os.mkdir({folder!r} + "/halfway")
    while not os.path.exists({folder!r} + "/go"):
        time.sleep(0.02)
"""
DATA = """\
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

X = torch.cartesian_prod(torch.linspace(-1, 1, 16), torch.linspace(-1, 1, 16))
y = (X[:, 0] > 0).long()
loader = DataLoader(TensorDataset(X, y), batch_size=32, shuffle=True)
"""
MODEL = """\
model = nn.Sequential(nn.Linear(2, 16), nn.ReLU(), nn.Linear(16, 2))
optimizer = torch.optim.Adam(model.parameters(), lr=0.05)
"""
TRAINING = """\
%%lakeshore run gpu
for epoch in range(6):
    if epoch == 3:
        pause()
    for inputs, labels in loader:
        optimizer.zero_grad()
        loss = nn.functional.cross_entropy(model(inputs), labels)
        loss.backward()
        optimizer.step()
    print(f"epoch {epoch}: loss {loss.item():.4f}")
"""
EVALUATION = """\
accuracy = (model(X).argmax(1) == y).float().mean().item()
steps = int(optimizer.state[model[0].weight]["step"])
print(f"trained: {accuracy > 0.95}, steps: {steps}")
"""


def answer(output: Any, text: str) -> str:
    """Answer the cell's question, and return it."""
    question = output.locator(".jp-Stdin-prompt").inner_text()
    output.locator(".jp-Stdin-input").fill(text)
    output.locator(".jp-Stdin-input").press("Enter")
    return str(question)


class Project:
    """A notebook with a store of its own, and the files by which its `pause()` waits for the test."""

    def __init__(self, front: Front, folder: Path, home: Path) -> None:
        self.front, self._folder, self._home = front, folder, home

    def open(self, *cells: str) -> None:
        """Open a notebook of the set-up and these cells."""
        name = f"{self._folder.name}.ipynb"
        self.front.write(name, SETUP.format(home=str(self._home), folder=str(self._folder)), *cells)
        self.front.open(name)

    def await_pause(self) -> None:
        """Wait until a job is in `pause()`; a second call of that fails."""
        deadline = time.monotonic() + under_load(60_000) / 1000
        while not (self._folder / "halfway").exists():
            assert time.monotonic() < deadline, self.front.page.locator(".jp-Notebook").inner_text()
            self.front.page.wait_for_timeout(50)  # another process: there is no event to wait for

    def go(self) -> None:
        """Let `pause()` return."""
        (self._folder / "go").touch()

    def kill_kernel(self, pid: int) -> None:
        """Kill the kernel, and confirm the dialog that says so."""
        os.kill(pid, signal.SIGKILL)
        self.front.page.locator(".jp-Dialog", has_text="Kernel Restarting").get_by_role("button").click()
        self.front.page.wait_for_function(KERNEL_READY)

    def restart_and_run_all(self) -> None:
        """Do what the menu item does, without waiting for the cells."""
        page = self.front.page
        page.evaluate("() => { window.jupyterapp.commands.execute('notebook:restart-run-all') }")
        page.locator(".jp-Dialog .jp-mod-accept").click()

    def states(self) -> list[str]:
        """Return the states of all jobs."""
        return self.front.execute(
            """
            from lakeshore import SyncQueue
            print(*(row["state"] for row in SyncQueue("gpu").invocations()))
            """
        ).split()


@pytest.fixture
def project(lab: Front, tmp_path: Path, home: Path) -> Iterator[Project]:
    lab.page.set_default_timeout(under_load(60_000))
    try:
        yield Project(lab, tmp_path, home)
        lab.page.evaluate("() => window.jupyterapp.shell.currentWidget.sessionContext.shutdown()")
    finally:
        stop_workers(home)


def job_in(output: Any) -> str:
    found = JOB.search(output.locator(STATUS).inner_text())
    assert found is not None
    return found[1]


def expect_buttons(output: Any, *labels: str) -> None:
    expect(output.locator(".jupyter-button:visible")).to_have_text(list(labels))


@pytest.mark.skipif(find_spec("torch") is None, reason="PyTorch is not installed")
@pytest.mark.long
def test_a_training_survives_its_kernel_and_runs_once(project: Project) -> None:
    lab = project.front
    project.open(DATA, MODEL, TRAINING, EVALUATION)
    training, evaluation = lab.output(3), lab.output(4)
    pid = int(lab.execute("import os; print(os.getpid())"))
    lab.run_all()
    project.await_pause()
    wait_for_text(training, "epoch 2: loss")
    training.locator(STATUS, has_text="running on this machine").wait_for()
    expect(training.get_by_alt_text("loss by epoch")).to_be_visible()
    job, before = job_in(training), re.findall(r"epoch \d.*", training.inner_text())

    project.kill_kernel(pid)
    project.restart_and_run_all()
    assert "differ now: `model`, `optimizer`" in answer(training, "y")
    training.locator(STATUS, has_text=f"attached to job {job} from").wait_for()
    wait_for_text(training, "epoch 2: loss")
    project.go()

    expect(evaluation).to_have_text("trained: True, steps: 48", use_inner_text=True)
    wait_for_text(training, "epoch 5: loss")
    lines = re.findall(r"epoch \d.*", training.inner_text())
    assert lines[:3] == before and [line[:7] for line in lines] == [f"epoch {n}" for n in range(6)]
    expect(training.locator(STATUS)).to_contain_text("succeeded on this machine")
    assert project.states() == ["succeeded"]
    saved = lab.save()["cells"][3]["outputs"]
    assert "Use that job" in "".join(saved.pop(0)["text"])
    assert [output["output_type"] for output in saved] == ["display_data", "display_data", "stream"]
    assert 'alt="loss by epoch' in "".join(saved[1]["data"]["text/html"])


@pytest.mark.long
def test_an_interrupt_detaches_and_the_button_cancels(project: Project) -> None:
    lab = project.front
    project.open("%%lakeshore run gpu\nprint('begun')\npause()")
    output = lab.output(1)
    lab.run_all()
    project.await_pause()
    wait_for_text(output, "begun")
    output.locator(STATUS, has_text="running on this machine").wait_for()  # read after a second
    lab.command("notebook:interrupt-kernel")
    output.locator(STATUS, has_text="run the cell again to attach").wait_for()
    lab.wait_idle()
    assert project.states() == ["running"]

    output.get_by_role("button", name="Cancel").click()
    output.locator(STATUS, has_text="cancelled on this machine").wait_for()
    expect_buttons(output, "Load variables")
    assert project.states() == ["cancelled"]


@pytest.mark.long
def test_the_buttons_of_a_detached_cell_and_of_its_panel_load_its_snapshot(project: Project) -> None:
    lab = project.front
    cell = "%%lakeshore run gpu\nlosses = []\nfor n in range(3):\n    losses.append(n)\npause()"
    project.open("%env LAKESHORE_SNAPSHOT_EVERY=0", cell)
    output = lab.output(2)
    lab.run_all()
    project.await_pause()
    output.locator(STATUS, has_text=re.compile(r"saved \d+ s ago")).wait_for()
    lab.command("notebook:interrupt-kernel")
    output.get_by_role("button", name="Load variables").click()
    output.locator(STATUS, has_text="as of its snapshot").wait_for()
    assert lab.execute("print(losses); del losses") == "[0, 1, 2]\n"

    panel = lab.cell("%lakeshore stream _lakeshore")
    panel.get_by_role("button", name="Load variables").click()
    wait_for_text(panel, "as of its snapshot")
    assert lab.execute("print(losses)") == "[0, 1, 2]\n"
    project.go()


@pytest.mark.long
def test_the_panel_of_a_cell_loads_its_variables_also_in_a_later_kernel(project: Project) -> None:
    lab = project.front
    project.open(WORKER, "%%lakeshore submit gpu -n cell\nx = 41\npause()\nx += 1")
    output = lab.output(2)
    lab.run_all()
    project.await_pause()
    expect_buttons(output, "Interrupt", "Cancel", "Run again", "Detach")
    project.go()
    output.get_by_role("button", name="Load variables").click()
    wait_for_text(output, "loaded x from job")
    expect_buttons(output, "Load variables")
    expect(output.locator(RECORD)).to_have_count(1)
    assert lab.execute("print(x)") == "42\n"

    saved = lab.save()["cells"][2]["outputs"]
    record = next(out["data"] for out in saved if "text/html" in out.get("data", {}))
    assert "succeeded" in "".join(record["text/plain"]) and "lk-record" in "".join(record["text/html"])
    lab.page.evaluate(f"() => {KERNEL}.restart()")
    lab.open(lab.name)
    output.locator(f"{RECORD}[data-state=succeeded]").wait_for()
    output.get_by_text(re.compile("not found|Loading widget")).wait_for(state="hidden")
    expect_buttons(output)

    lab.run(0)
    later = lab.cell("%lakeshore stream cell")
    later.get_by_role("button", name="Load variables").click()
    wait_for_text(later, "loaded x from job")
    assert lab.execute("print(x)") == "42\n"


@pytest.mark.long
def test_a_cancelled_and_a_failed_cell_offer_their_variables(project: Project) -> None:
    lab = project.front
    project.open(WORKER, "%%lakeshore submit gpu --cell\nx = 1\npause()\nx = 2")
    cancelled = lab.output(2)
    lab.run_all()
    project.await_pause()
    cancelled.get_by_role("button", name="Cancel").click()
    cancelled.get_by_role("button", name="Load variables").click()
    wait_for_text(cancelled, "loaded x from job")
    expect_buttons(cancelled, "Load variables")
    assert lab.execute("print(x)") == "1\n"

    failed = lab.cell("%%lakeshore submit gpu --cell --retries 0\nx = 3\n1 / 0")
    failed.get_by_role("button", name="Load variables").click()
    wait_for_text(failed, "loaded x from job")
    expect_buttons(failed, "Run again", "Load variables")
    assert lab.execute("print(x)") == "3\n"
    lab.execute("%lakeshore worker stop")
    failed.get_by_role("button", name="Run again").click()
    failed.get_by_role("button", name="Detach").wait_for()
    failed.get_by_text("loaded x from job").wait_for(state="hidden")
    expect(failed.get_by_role("button", name="Load variables")).to_have_count(0)
