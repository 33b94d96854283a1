"""A sweep of an unchanged PyTorch cell in JupyterLab."""

from __future__ import annotations

import re
from importlib.util import find_spec

import pytest
from playwright.sync_api import expect

from tests.browser.conftest import under_load
from tests.browser.test_run import Project, answer, project

__all__ = ["project"]
pytestmark = [pytest.mark.browser, pytest.mark.slow]

MODEL = """\
import dataclasses, torch
from torch import nn

@dataclasses.dataclass(frozen=True)
class Config:
    lr: float = 1.0
    epochs: int = 20

cfg = Config()
X = torch.cartesian_prod(torch.linspace(-1, 1, 16), torch.linspace(-1, 1, 16))
y = (X[:, 0] > 0).long()
model = nn.Linear(2, 2)
"""
SWEEP = """\
%%lakeshore run gpu --grid cfg.lr={rates}
cfg = Config()
optimizer = torch.optim.SGD(model.parameters(), lr=cfg.lr)
for epoch in range(cfg.epochs):
    if epoch == 10 and cfg.lr == 0.1:
        pause()
    optimizer.zero_grad()
    loss = nn.functional.cross_entropy(model(X), y)
    loss.backward()
    optimizer.step()
    print(f"epoch {{epoch}}: loss {{loss.item():.4f}}")
"""
ALIGNED = """() => {
    const tops = (selector) =>
        [...document.querySelectorAll(selector)].map((each) => each.getBoundingClientRect().top);
    const rows = tops(".lakeshore-rows tbody tr");
    return tops(".lakeshore-loads button").filter((top, n) => Math.abs(top - rows[n]) < 3).length === 3;
}"""


@pytest.mark.skipif(find_spec("torch") is None, reason="PyTorch is not installed")
@pytest.mark.long
def test_a_sweep_shows_its_live_table_is_extended_and_gives_its_best_model(project: Project) -> None:
    front = project.front
    patience = under_load(120_000)
    project.open(MODEL, SWEEP.format(rates="[0.5,0.1]"), SWEEP.format(rates="[0.5,0.1,0.01]"))
    front.run(0, 1, 2)
    project.await_pause()
    expect(front.output(2)).to_contain_text("1 of 2 finished", timeout=patience)
    assert front.execute("print(cfg.lr)").strip() == "1.0"
    project.go()
    expect(front.output(2)).to_contain_text(
        re.compile("2 of 2 finished|2 succeeded|succeeded 2"), timeout=patience
    )

    front.start(3)
    assert "2 combinations of this sweep ran before" in answer(front.output(3), "y")
    expect(front.output(3)).to_contain_text("2 of 3 combinations")
    expect(front.output(3)).to_contain_text(
        re.compile("3 of 3 finished|3 succeeded|succeeded 3"), timeout=patience
    )
    assert project.states() == ["succeeded"] * 3
    expect(front.cell("%lakeshore load")).to_contain_text("is the best of 3 jobs")
    assert front.execute("print(cfg.lr)").strip() == "0.5"
    assert front.execute("print(optimizer.param_groups[0]['params'][0] is model.weight)").strip() == "True"


@pytest.mark.long
def test_the_button_beside_a_row_loads_that_job_also_after_sorting(project: Project) -> None:
    front = project.front
    project.open(
        "lr = 0",
        "%%lakeshore run gpu --grid lr=[1,2,3]\n"
        "lr = 0\n"
        "weight = 10 * lr\n"
        "assert lr != 2, 'a message that needs several lines in the table, ' * 3\n"
        "for step in range(1000):\n"
        "    print(f'step {step} loss {4 - lr + (step % 50 == 25)}')",
    )
    front.run(0, 1, 2)
    view = front.output(2).locator(".lakeshore-view")
    expect(view).to_contain_text("3 of 3 finished", timeout=under_load(120_000))
    buttons = view.get_by_role("button", name="Load", exact=True)
    rows = view.locator("tbody tr")
    first = rows.first.locator(".lk-id").inner_text()
    buttons.first.click()
    expect(view).to_contain_text(re.compile(rf"from job \w*{first}"))
    assert front.execute("print(lr, weight)").strip() == "1 10"
    front.page.wait_for_function(ALIGNED)

    best = rows.last.locator(".lk-id").inner_text()
    view.get_by_role("button", name="loss", exact=True).click()
    expect(rows.first).to_contain_text(best)
    expect(buttons.first).to_have_attribute("title", f"Load job {best}")
    buttons.first.click()
    expect(view).to_contain_text(re.compile(rf"from job \w*{best}"))
    assert front.execute("print(lr, weight)").strip() == "3 30"
