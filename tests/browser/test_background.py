"""`%%lakeshore run --background` and `--notify` in JupyterLab, with PyTorch and a real worker."""

from __future__ import annotations

from importlib.util import find_spec

import pytest
from playwright.sync_api import expect

from tests.browser.conftest import wait_for_text
from tests.browser.test_notices import RECORD, shown
from tests.browser.test_run import DATA, EVALUATION, MODEL, TRAINING, Project, answer, project  # noqa: F401 - a fixture

# ruff: noqa: F811 - as above

pytestmark = [pytest.mark.browser, pytest.mark.slow]


@pytest.fixture
def browser(complete_browser):
    return complete_browser


@pytest.mark.skipif(find_spec("torch") is None, reason="PyTorch is not installed")
@pytest.mark.long
def test_a_training_runs_in_the_background_through_a_restart_and_a_click_loads_it(project: Project) -> None:
    lab = project.front
    training_cell = TRAINING.replace("run gpu", "run gpu --background --notify")
    project.open(DATA, MODEL + "first = model[0]", training_cell, "len(model)")
    lab.page.context.grant_permissions(["notifications"])
    lab.page.evaluate(RECORD)
    training, reader = lab.output(3), lab.output(4)
    lab.run_all()
    project.await_pause()
    expect(training.get_by_text("epoch 2: loss")).to_have_count(2)  # the panel, and its hidden copy
    wait_for_text(training, "epoch 2: loss")
    expect(training.get_by_text("epoch 2: loss").last).to_be_hidden()
    wait_for_text(reader, "a background job that may change `model`")

    project.restart_and_run_all()
    answer(training, "y")
    wait_for_text(training, "attached to job")
    wait_for_text(training, "epoch 2: loss")
    lab.wait_idle()
    project.go()
    assert "succeeded after" in shown(lab, 1)[0][1]
    training.locator(".lakeshore-ended").get_by_role("button", name="Load variables").click()
    wait_for_text(training, "from job")
    expect(lab.cell(EVALUATION)).to_have_text("trained: True, steps: 48", use_inner_text=True)
    assert lab.execute("print(first is model[0])").strip() == "True"

    lab.cell("%%lakeshore run gpu --notify --name check\nx = 1")
    assert shown(lab, 2)[1][1].startswith("Job check: succeeded after")
    lab.page.context.clear_permissions()
