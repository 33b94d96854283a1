"""A submitted job shows what the same code shows in a plain cell."""

import json
import re
import sqlite3
from contextlib import closing

import pytest
from support.submitting import Submitter

pytestmark = pytest.mark.slow
WORKERS = ["thread", "process", pytest.param("detached", marks=pytest.mark.long)]
SET_UP = """
from IPython.display import HTML, Audio, Image, Javascript, Latex, Markdown, clear_output, display
from IPython.display import publish_display_data
import io, pandas, PIL.Image
import plotly.graph_objects as go
def picture(n):
    return PIL.Image.new('L', (8, 8), n)
def png(n):
    picture(n).save(file := io.BytesIO(), 'png')
    return file.getvalue()
def drawing():
    from matplotlib.figure import Figure
    figure = Figure(figsize=(1, 1))
    figure.subplots().plot([1, 2])
    return figure
class Report:
    def _ipython_display_(self):
        display(Markdown('**made by the object**'))
"""
DISPLAYS = {
    "plotly": "go.Figure(go.Scatter(y=[1, 2], name='trace-7')).show()",
    "returned plotly": "return go.Figure(go.Scatter(y=[1, 2], name='trace-7'))",
    "vega": "display({'application/vnd.vegalite.v5+json': {'mark': 'bar'}}, raw=True)",
    "long audio": "display(Audio([0.0, 0.5, -0.5] * 400_000, rate=8000))",
    "returned styler": "return pandas.DataFrame({'x': [1]}).style.set_uuid('u').set_properties(color='red')",
    "formula and link": "display(Latex('$x^2$'), HTML('<a href=\"page\">link</a>'))",
    "script": "display(Javascript('console.log(1)'))",
    "published": "publish_display_data({'text/html': '<i>raw</i>'}, metadata={'isolated': True})",
    "own display": "display(Report())",
    "returned own display": "return Report()",
    "report": "display(Markdown('# One'), Image(png(1), width=40), Markdown('# Two'), Image(png(2)))",
    "update": "handle = display(HTML('1'), display_id=True); display(HTML('-')); handle.update(HTML('2'))",
    "clear": "[(clear_output(wait=True), display(HTML(f'{n}'), HTML('-'))) for n in range(30)]",
    "burst": "[display(HTML(f'{n}')) for n in range(40)]",
}


@pytest.fixture(scope="module", params=WORKERS)
def nb(request, tmp_path_factory):
    for library in ("plotly", "pandas", "matplotlib"):
        pytest.importorskip(library)
    submitter = Submitter(tmp_path_factory.mktemp("rich"), request.param)
    submitter.enter({}, SET_UP)
    yield submitter
    submitter.close()


def outputs_of(seen):
    """Return the displays that a front end has after these messages, with their metadata."""
    outputs, clears_next = [], False
    for message in seen.messages:
        kind, content = message["msg_type"], message["content"]
        id = content.get("transient", {}).get("display_id")
        if kind == "update_display_data":
            outputs = [(id, content) if old_id == id else (old_id, old) for old_id, old in outputs]
        elif kind == "clear_output":
            clears_next = True
        elif kind in ("display_data", "execute_result"):
            outputs = [*([] if clears_next else outputs), (id, content)]
            clears_next = False
    return [content for _, content in outputs]


def rich_forms(seen):
    """Return the bundles without their plain text, and without the outputs of a panel."""
    forms = []
    for output in outputs_of(seen):
        data = {mime: value for mime, value in output["data"].items() if mime != "text/plain"}
        if not re.search("lakeshore-panel|lk-blank|widget-view", str(data)):
            forms.append(
                (data, {key: value for key, value in output["metadata"].items() if key != "lakeshore"})
            )
    return forms


def pictures(seen):
    return set(re.findall(r"iVBORw0KGgo[A-Za-z0-9+/]+", json.dumps(outputs_of(seen))))


def submit(nb, body, flags="--wait", **options):
    nb.ok(f"def work():\n    {body}")
    seen = nb.kernel.run(f"%%lakeshore submit q {flags}\njob = work()", **{"allow_stdin": True, **options})
    assert seen.status == "ok", seen.text
    return seen


def test_displays_are_those_of_a_plain_cell(nb):
    for name, body in DISPLAYS.items():
        submitted = rich_forms(submit(nb, body))
        plain = rich_forms(nb.kernel.run("work()"))
        assert plain and submitted == plain, name


def test_a_runner_and_a_later_stream_get_them_too(nb):
    plain = rich_forms(submit(nb, DISPLAYS["plotly"], allow_stdin=False))
    assert "trace-7" in str(plain)
    assert rich_forms(nb.kernel.run("%lakeshore stream job")) == plain
    assert rich_forms(nb.kernel.run("%lakeshore logs job")) == plain
    assert "removed: application/vnd.plotly.v1+json" in nb.kernel.run("%lakeshore stream job --text").text


def test_a_display_reaches_its_cell_while_the_job_runs(nb):
    gate = nb.folder / "go"
    body = f"display(HTML('<i>early</i>')); wait_for({str(gate)!r}); display(HTML('<i>late</i>'))"
    nb.ok(f"def work():\n    {body}")
    request = nb.kernel.send("%%lakeshore submit q\njob = work()", allow_stdin=True)
    nb.kernel.wait(request)
    nb.kernel.read_until(request, lambda seen: len(rich_forms(seen)) == 1)
    nb.ok("'another cell'")
    gate.touch()
    seen = nb.kernel.read_until(request, lambda seen: len(rich_forms(seen)) == 2)
    assert [data["text/html"] for data, _ in rich_forms(seen)] == ["<i>early</i>", "<i>late</i>"]


@pytest.mark.parametrize(
    ("body", "n"),
    [
        ("return drawing()", 1),
        ("return picture(1)", 1),
        ("yield {'step': 1, 'loss': 0.5, 'sample': picture(1)}", 1),
        ("yield from ({'epoch': n, 'sample': picture(n), 'model': Report} for n in range(5))", 5),
        ("yield {'loss': 0.5, 'plot': drawing()}", 1),
        ("[display(picture(n)) for n in range(12)]", 12),
    ],
)
def test_images_are_in_the_saved_panel(nb, body, n):
    seen = submit(nb, body)
    assert len(pictures(seen)) == n
    assert (
        "<Figure size" not in outputs_of(seen)[0]["data"]["text/plain"].partition("figure:")[0]
        or "yield" in body
    )
    assert ('type=\\"range\\"' in json.dumps(outputs_of(seen))) == (n > 1)


def test_the_log_has_the_images_that_the_notebook_does_not_save(nb):
    seen = submit(nb, "[display(picture(n)) for n in range(150)]")
    assert 32 <= len(pictures(seen)) <= 65
    (command,) = set(re.findall(r"earlier images[^%]*(%lakeshore logs \w+)", json.dumps(outputs_of(seen))))
    assert len(pictures(nb.kernel.run(command))) == 150
    assert len(pictures(nb.kernel.run(f"{command} --tail 2"))) == 2


def test_only_the_latest_version_of_a_yielded_chart_is_shown(nb):
    seen = submit(nb, "yield from ({'n': n, 'chart': go.Figure(go.Bar(name=f'bar-{n}'))} for n in range(20))")
    ((data, _),) = rich_forms(seen)
    assert "bar-19" in str(data)
    assert nb.kernel.value("[sorted(value) for value in q.stream(job)]") == [["chart", "n"]] * 20


def test_stream_with_allow_pickled_trusts_a_shared_store_from_then_on(nb):
    submit(nb, "display(HTML('<audio>own</audio>'))")
    store = nb.root / "home" / "dispatch.sqlite"
    shared = nb.folder / "shared.sqlite"
    with closing(sqlite3.connect(store)) as source, closing(sqlite3.connect(shared)) as copy:
        source.backup(copy)
    shared.chmod(0o666)
    nb.ok(f"%lakeshore plane {shared}", "job = str(job)")
    try:
        seen = nb.kernel.run("%lakeshore stream job")
        assert rich_forms(seen) == [] and "--allow-pickled" in seen.text
        for flags in ("--allow-pickled", ""):
            seen = nb.kernel.run(f"%lakeshore stream job {flags}")
            assert rich_forms(seen) == [({"text/html": "<audio>own</audio>"}, {})]
    finally:
        nb.ok("%lakeshore plane default")
