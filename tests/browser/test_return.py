"""Close the page of a `%%lakeshore run` cell and come back, and stop, edit and run such a cell."""

from __future__ import annotations

import re
from typing import Any

import pytest
from playwright.sync_api import expect

from tests.browser.conftest import wait_for_text
from tests.browser.test_run import STATUS, Project, answer, job_in, project

__all__ = ["project"]

pytestmark = [pytest.mark.browser, pytest.mark.slow]

MIRROR = ".lakeshore-cell"
WIDGET = "application/vnd.jupyter.widget-view+json"
SETUP = """\
from IPython.display import HTML
losses = []

def wait_for(name):
    while not os.path.exists(os.path.join({folder!r}, name)):
        time.sleep(0.02)
"""
TRAINING = """\
%%lakeshore run gpu
best = display(HTML("<b>no best yet</b>"), display_id=True)
for epoch in range(9):
    if epoch in (3, 6):
        wait_for(f"go-{epoch}")
    losses.append(1 / (epoch + 1))
    print(f"epoch {epoch}: loss {losses[-1]:.4f}")
best.update(HTML("<b>the best costs $5</b>"))
"""
IMPATIENT = """const wait = window.setTimeout
window.setTimeout = (call, delay, ...rest) => wait(call, delay === 4000 ? 0 : delay, ...rest)"""
"""Makes the page give up its first request for the widgets' state, as it does on a busy machine."""
EDIT = """([index, source]) => {
    window.jupyterapp.shell.currentWidget.content.model.cells.get(index).sharedModel.setSource(source) }"""


def save_with_widget(project: Project, index: int) -> None:
    """Save the notebook as its autosave would."""
    project.front.output(index).locator(".widget-vbox").wait_for(state="attached")
    assert WIDGET in project.front.save()["cells"][index]["outputs"][0]["data"]


def leave(project: Project) -> None:
    project.front.page.goto("about:blank")


def come_back(project: Project, index: int) -> Any:
    """Open the notebook again, and return the cell's output."""
    lab = project.front
    lab.open(lab.name, kernel=False)
    lab.output(index).locator(MIRROR).wait_for()
    return lab.output(index)


def epochs_in(output: Any) -> list[int]:
    return [int(n) for n in re.findall(r"epoch (\d): loss", output.inner_text())]


@pytest.mark.variants("lab")
@pytest.mark.parametrize("app", ["lab", "notebook"])
def test_a_reopened_page_shows_the_job_while_it_runs_and_after_its_end(
    project: Project, tmp_path, app
) -> None:
    lab = project.front
    lab.app = app
    lab.page.on("dialog", lambda dialog: dialog.accept())
    project.open(SETUP.format(folder=str(tmp_path)), TRAINING)
    lab.run_all()
    wait_for_text(lab.output(2), "epoch 2: loss")
    job = job_in(lab.output(2))
    save_with_widget(project, 2)
    leave(project)
    (tmp_path / "go-3").touch()
    if app == "notebook":
        lab.page.add_init_script(IMPATIENT)

    output = come_back(project, 2)
    mirror = output.locator(MIRROR)
    wait_for_text(mirror, "epoch 5: loss")
    expect(mirror.get_by_alt_text("loss by epoch")).to_be_visible()
    expect(output.locator(f"{STATUS}:visible")).to_contain_text(["running on this machine"])
    assert epochs_in(output) == list(range(6))
    if app == "lab":
        leave(project)
    (tmp_path / "go-6").touch()
    if app == "lab":
        come_back(project, 2)
    wait_for_text(mirror, "cannot save this output")
    wait_for_text(mirror, "the best costs $5")
    expect(output.locator(f"{STATUS}:visible").first).to_contain_text("succeeded on this machine")
    assert epochs_in(output) == list(range(9))

    lab.start(2)
    assert "has already run this code" in answer(output, "y")
    output.locator(STATUS, has_text=f"attached to job {job}").wait_for()
    wait_for_text(output, "the best costs $5")
    assert lab.execute("print(len(losses), epoch)") == "9 8\n"
    assert project.states() == ["succeeded"]
    assert "epoch 8: loss" in str(lab.save()["cells"][2]["outputs"])


@pytest.mark.long
def test_a_seen_end_is_not_offered_and_a_frozen_line_says_so(project: Project, tmp_path) -> None:
    lab = project.front
    lab.page.on("dialog", lambda dialog: dialog.accept())
    cell = "%%lakeshore run gpu\nprint('begun')\nwait_for('go')\nos.remove({!r})"
    project.open(SETUP.format(folder=str(tmp_path)), cell.format(str(tmp_path / "go")))
    output = lab.output(2)
    lab.run_all()
    save_with_widget(project, 2)
    first = job_in(output)
    project.go()
    output.locator(STATUS, has_text="succeeded").wait_for()
    output.locator(".widget-vbox").wait_for(state="detached")
    lab.execute("pass")
    assert WIDGET not in str(lab.save())

    lab.open(lab.name)
    lab.start(2)
    save_with_widget(project, 2)
    assert job_in(output) != first
    come_back(project, 2)
    lab.command("notebook:interrupt-kernel")
    output.locator(MIRROR).get_by_text("The job was not cancelled").wait_for()

    lab.page.evaluate("() => window.jupyterapp.shell.currentWidget.sessionContext.shutdown()")
    lab.open(lab.name)
    output.locator(".lk-stale").evaluate("note => note.getAnimations().forEach(each => each.finish())")
    expect(output.get_by_text("this line is out of date")).to_be_visible()
    assert re.search(r"updated \d{4}-", output.inner_text()) and "widget" not in output.inner_text()


@pytest.mark.long
def test_one_answer_or_one_click_replaces_the_previous_job(project: Project, tmp_path) -> None:
    lab = project.front
    cell = "%%lakeshore run gpu{}\nprint('rate', {})\nwait_for('go')"
    project.open(SETUP.format(folder=str(tmp_path)), cell.format("", 0.1))
    output = lab.output(2)
    lab.run_all()
    wait_for_text(output, "rate 0.1")
    first = job_in(output)
    lab.command("notebook:interrupt-kernel")
    wait_for_text(output, "run the cell again to attach")

    lab.page.evaluate(EDIT, [2, cell.format("", 0.2)])
    lab.start(2)
    assert first in answer(output, "y")
    wait_for_text(output, "rate 0.2")
    second = job_in(output)
    lab.command("notebook:interrupt-kernel")
    wait_for_text(output, "run the cell again to attach")

    lab.page.evaluate(EDIT, [2, cell.format(" --background", 0.3)])
    lab.run(2)
    output.locator(".lakeshore-view").get_by_text(f"%lakeshore cancel {second}").first.wait_for()
    output.get_by_role("button", name="Cancel the previous job").click()
    output.locator(".lakeshore-view").get_by_text("rate 0.3").wait_for()
    assert project.states() == ["running", "cancelled", "cancelled"]
