"""The README's examples in JupyterLab, and a panel while the user works on."""

import re
from pathlib import Path

import pytest
from playwright.sync_api import expect
from support.guide import RUN_CELL
from support.waiting import wait_until

pytestmark = [pytest.mark.browser, pytest.mark.slow]

README = Path(__file__).parents[2] / "README.md"
BUSY = "import os\nprint('busy')\nwhile not os.path.exists({path!r}):\n    time.sleep(0.05)"
IS_UNCOVERED = """() => {
    const view = document.querySelector('.lakeshore-view');
    const labels = [...view.querySelectorAll('lakeshore-plot-v2')]
        .map(plot => plot.shadowRoot?.querySelector('label'));
    const shown = [view.querySelector('th'), view.querySelector('tr:last-child td'), ...labels];
    return labels.length && shown.every(element => {
        if (!element) return false;
        const box = element.getBoundingClientRect(), root = element.getRootNode();
        return !box.width || root.elementFromPoint(box.left + 1, box.top + box.height / 2) === element }) }"""


def test_the_examples_of_the_readme_and_a_run_cell(lab):
    cells = re.findall(r"```ipython\n(.*?)```", README.read_text("utf-8"), re.DOTALL)
    lab.write("readme.ipynb", *cells[:-1], RUN_CELL, "round(weight, 1)", cells[-1])
    lab.open("readme.ipynb")
    lab.run_all()
    for index in (1, 2):
        expect(lab.output(index).locator(".lk-record:visible")).to_have_attribute("data-state", "succeeded")
    expect(lab.output(2).locator(".jp-OutputArea-executeResult pre")).to_have_text("3.0")
    expect(lab.output(3)).to_contain_text("epoch 20/20")
    expect(lab.output(4).locator("pre")).to_have_text("3.0")
    expect(lab.output(5)).to_contain_text("stopped")


def test_buttons_act_once_while_another_cell_runs(front, tmp_path):
    output = front.cell("id = submit(); panel = show_jobs(plane, id)")
    sweep = front.cell("ids = [submit(), submit()]; panel = show_jobs(plane, ids)")
    try:
        expect(front.cell(BUSY.format(path=str(tmp_path / "go")), wait=False)).to_contain_text("busy")
        sweep.get_by_role("button", name="Cancel").click()
        expect(sweep.get_by_role("button", name="Cancel 2 jobs?")).to_be_visible()
        output.get_by_role("button", name="Cancel").click()
        expect(output.locator(".lk-record:visible")).to_have_attribute("data-state", "cancelled")
    finally:
        (tmp_path / "go").touch()
    # The kernel now delivers the clicks too. A second click would confirm the cancellation of the sweep.
    assert front.execute("time.sleep(1); print(q.count('queued'))") == "2\n"


def test_a_panel_says_that_clicks_wait_in_a_kernel_without_a_thread_for_them(front, tmp_path):
    front.execute("from lakeshore.notebook.panels import busy_kernel as b\nreal = b._has_thread")
    waiting = front.cell("panel = show_jobs(plane, submit())").locator(".lakeshore-waiting")
    try:
        front.execute("b._has_thread = lambda kernel: False")  # as in ipykernel 6
        front.cell(BUSY.format(path=str(tmp_path / "go")), wait=False)
        assert "running cell" in waiting.evaluate("view => getComputedStyle(view, '::after').content")
        (tmp_path / "go").touch()
        expect(waiting).to_have_count(0)
    finally:
        (tmp_path / "go").touch()
        front.execute("b._has_thread = real")


def test_the_names_of_columns_and_controls_stay_in_view(front):
    front.execute("values = [{**training(n, 50), 'accuracy': n / 50} for n in range(50)]")
    output = front.cell("panel = show_jobs(plane, submit()); begin(values, pause=0, hold=40)")
    expect(output.locator(".lakeshore-view")).to_contain_text("40 of 50")
    for width in (1600, 1200, 1010, 910, 750):  # 910 leaves as much room as 1,200 with the sidebar
        front.page.set_viewport_size({"width": width, "height": 900})
        front.page.wait_for_function(IS_UNCOVERED)
    front.execute("go.set()")


TRAINING = """
def fit(n):
    try:
        open(f"{FOLDER}/began-{n}", "w").close()
        for epoch in range(100):
            yield {"epoch": epoch, "sample": PIL.Image.new("L", (epoch + 1, 8))}
        while True:
            time.sleep(0.01)
    except KeyboardInterrupt:
        return f"kept model {n}"
"""


def test_the_interrupt_buttons_keep_the_results_of_a_job_and_of_one_row(front, tmp_path):
    front.execute(f"%load_ext lakeshore\nimport PIL.Image\nFOLDER = {str(tmp_path)!r}\n{TRAINING}")
    job = front.cell("%%lakeshore submit fits\njob = fit(0)")
    waiting = job.locator(".lakeshore-view:has(.lk-unstarted)")
    assert wait_until(waiting.bounding_box)["height"] < 150, "a queued job reserves an empty box"
    front.execute("%lakeshore worker start fits --threads 2")
    try:
        expect(job.locator(".lakeshore-slides")).to_contain_text("100 of 100")
        job.get_by_role("button", name="Interrupt").click()
        expect(job.locator(".lk-record:visible")).to_contain_text("kept model 0")
        # The notebook saves only every second image, but the slider still reaches the others.
        job.locator(".lakeshore-slides").get_by_role("slider").press("Home")
        job.locator(".lakeshore-slides").get_by_role("slider").press("ArrowRight")
        expect(job.locator(".lakeshore-slides img")).to_have_attribute("width", "2")

        sweep = front.cell("%%lakeshore submit fits\nsweep = [fit(n) for n in (1, 2)]")
        stops = sweep.get_by_role("button", name="Interrupt", exact=True)
        expect(stops).to_have_count(2)
        rows = sweep.locator(".lakeshore-rows tbody tr")
        # A live panel replaces its rows, and an element that has just been replaced has no box.
        stop, row = (wait_until(each.last.bounding_box) for each in (stops, rows))
        assert abs(stop["y"] - row["y"]) < 8
        wait_until(lambda: (tmp_path / "began-1").exists() and (tmp_path / "began-2").exists())
        stops.last.click()
        expect(rows.last).to_contain_text("kept model 2")
        expect(rows.first).to_contain_text("running")
        sweep.get_by_role("button", name="Interrupt all").click()
        expect(rows.first).to_contain_text("kept model 1")
    finally:
        front.execute("%lakeshore cancel --queue fits --all\n%lakeshore worker stop fits")
