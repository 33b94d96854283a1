"""Jupyter's renderers draw the displays of the user's own job, and never the scripts of another member's."""

import os
from pathlib import Path

import pytest
from playwright.sync_api import expect
from support.team import Lab

pytestmark = [pytest.mark.browser, pytest.mark.slow]

THEME = "theme => window.jupyterapp.commands.execute('apputils:change-theme', {theme})"
REPORT = """
import os, time, pandas, PIL.Image, plotly.graph_objects as go
from IPython.display import Audio, Latex, display
def report(gate=""):
    go.Figure(go.Scatter(y=[1, 3, 2]), {"height": 200, "margin": dict(t=10, b=10)}).show()
    bars = {"data": {"values": [{"x": 1}, {"x": 3}]}, "mark": "bar", "encoding": {"x": {"field": "x"}}}
    display({"application/vnd.vegalite.v5+json": bars}, raw=True)
    display(Audio([0.0, 0.5, -0.5] * 1000, rate=8000))
    display(pandas.DataFrame({"loss": [0.5]}).style.set_properties(color="rgb(200, 0, 0)"))
    display(Latex("$x^2$"))
    for n in range(6):
        display(PIL.Image.new("RGB", (60 + n, 24), (40 * n, 90, 200)))
    while gate and not os.path.exists(gate):
        time.sleep(0.05)
"""
RENDERED = (
    ".js-plotly-plot .scatterlayer .trace",
    ".vega-embed :is(canvas, svg.marks)",
    "audio",
    "mjx-container",
)
SCRIPT = """
from lakeshore import HttpDispatch, SyncQueue, run, thunk
def shows_script(name):
    from IPython.display import HTML
    run.display(HTML(f"<script>window.ran{{name}} = true</script><b>from {{name}}</b>"))
planes = {{name: HttpDispatch({url!r}, token=token) for name, token in {tokens!r}.items()}}
queues = {{name: SyncQueue("gpu", dispatch=plane) for name, plane in planes.items()}}
jobs = {{name: queue.submit(thunk(shows_script, name)) for name, queue in queues.items()}}
for name, job in jobs.items():
    queues[name].result(job)
    queues[name].share(job)
"""


def expect_rendered(output):
    for selector in RENDERED:
        expect(output.locator(selector).first).to_be_visible()
    expect(output.get_by_role("cell", name="0.500000")).to_have_css("color", "rgb(200, 0, 0)")


def image_of(output):
    return output.locator("img[src^='data:image/png']:visible")


def take_screenshots(front, outputs):
    """Save pictures in the directory SCREENSHOTS, if that variable is set."""
    if "SCREENSHOTS" not in os.environ:
        return
    front.page.set_viewport_size({"width": 1100, "height": 2600})
    for theme in ("Dark", "Light"):
        front.page.evaluate(THEME, f"JupyterLab {theme}")
        front.page.wait_for_timeout(3000)
        for name, output in outputs.items():
            output.screenshot(path=Path(os.environ["SCREENSHOTS"]) / f"{name}-{theme.lower()}.png")


def test_a_job_looks_like_the_same_plain_cell(front, tmp_path):
    pytest.importorskip("plotly")
    gate = tmp_path / "go"
    front.cell(REPORT)
    front.cell("%load_ext lakeshore\n%lakeshore worker start rich")
    try:
        plain = front.cell("report()")
        expect_rendered(plain)
        expect(image_of(plain)).to_have_count(6)
        job = front.cell(f"%%lakeshore submit rich\njob = report({str(gate)!r})")
        expect_rendered(job)
        expect(image_of(job)).to_have_attribute("width", "65")
        expect(job.locator(".lakeshore-buttons button:visible")).to_have_text(
            ["Interrupt", "Cancel", "Run again", "Detach"]
        )
        job.locator(".lakeshore-slides").get_by_role("slider").press("Home")
        expect(image_of(job)).to_have_attribute("width", "60")
        take_screenshots(front, {"plain": plain, "live": job})
    finally:
        gate.touch()
    slider = job.locator("input[type=range]:visible")
    slider.fill("2")
    expect(image_of(job)).to_have_attribute("width", "62")
    expect_rendered(job)
    take_screenshots(front, {"finished": job})
    saved = [set(output["data"]) for output in front.save()["cells"][-1]["outputs"]]
    for mime in ("application/vnd.plotly.v1+json", "application/vnd.vegalite.v5+json", "text/latex"):
        assert sum(mime in output for output in saved) == 1
    front.execute("%lakeshore worker stop rich")


def test_a_script_runs_only_for_the_members_own_job(front, tmp_path, monkeypatch):
    lab = Lab(tmp_path, monkeypatch)
    try:
        tokens = {name: lab.token(name) for name in ("ann", "bob")}
        lab.serve()
        lab.workers()
        front.execute(SCRIPT.format(url=lab.url, tokens=tokens))

        def panel_for(name):
            output = front.cell(f"display(queues['ann'].stream(jobs[{name!r}]))")
            expect(output.get_by_text(f"from {name}")).to_be_visible()
            return output

        expect(panel_for("ann")).to_contain_text("--allow-pickled")
        assert not front.page.evaluate("window.ranann")
        front.execute("from lakeshore.cells.consent import give_consent; give_consent(planes['ann'])")
        others = panel_for("bob")
        expect(others).to_contain_text("removed: scripts")
        expect(others).to_contain_text("the job is not yours")
        panel_for("ann")
        front.page.wait_for_function("window.ranann")
        assert not front.page.evaluate("window.ranbob")
    finally:
        lab.close()
