"""A cell's panel is current again after a reload of the page or a restart of the kernel."""

import contextlib
import json

import nbformat
import pytest
from playwright.sync_api import expect
from support.waiting import wait_until

from lakeshore import Dispatch, SyncQueue, wire
from tests.browser.conftest import KERNEL_READY, POLLING_MS, wait_for_text
from tests.browser.reopening import PANEL, WIDGET, Jupyter, gate

pytestmark = [pytest.mark.browser, pytest.mark.slow, pytest.mark.timeout(600)]

LOAD = "%load_ext lakeshore"
LIVE = ".lakeshore-view:not(.jupyter-widgets-disconnected) .lk-live[role=status]"
SUCCEEDED = ".lk-record[data-state=succeeded]:visible"
GATED = f"""%%lakeshore submit
import os, time
def train():
    yield {{"step": 1, "loss": 0.625}}
    {gate("go")}
    return "fini" + "shed-42"
job = train()"""
NOTE_ANSWERS = f"""() => {{
    const {{ kernel }} = {PANEL}.sessionContext.session;
    window.answers = [];
    kernel.iopubMessage.connect((_, {{ header, parent_header }}) => {{
        if (parent_header.msg_id?.startsWith(kernel.clientId)) answers.push(header.msg_type) }}) }}"""
"""Records the type of each message with which the kernel answers the extension."""
N_PANELS = "from lakeshore.notebook.panels.surface import UI_THREAD; print(UI_THREAD.n_panels)"


@pytest.fixture(scope="module")
def shared_jupyter(browser, tmp_path_factory):
    with contextlib.closing(Jupyter(browser, *map(tmp_path_factory.mktemp, ("root", "home")))) as jupyter:
        yield jupyter


@pytest.fixture
def jupyter(shared_jupyter):
    yield shared_jupyter
    shared_jupyter.close_tabs()
    shared_jupyter.shut_down_kernels()


class Jobs:
    """Jobs that the test runs itself, one step at a time."""

    def __init__(self, plane):
        self.plane = plane

    def start(self, loss):
        id = str(SyncQueue("manual", dispatch=self.plane).submit({"loss": loss}))
        self.plane.claim("manual", "w", lease=600)
        self.report(id, loss)
        return id

    def report(self, id, loss):
        self.plane.journal_extend(id, wire.value_frames({"loss": loss}))

    def display(self, id, html):
        bundle = {"text/html": html, "text/plain": "a display"}
        self.plane.journal_extend(f"{id}.log", wire.value_frames({"display": bundle}))

    def finish(self, *ids):
        for id in ids:
            self.plane.ack(id, "w", frame=wire.end_frame(0))


@pytest.fixture
def jobs(jupyter):
    with contextlib.closing(Dispatch(jupyter.home / "lakeshore_home" / "dispatch.sqlite")) as plane:
        yield Jobs(plane)


def open_plain(jupyter, path, app="lab"):
    tab = jupyter.tab(app)
    tab.open(str(path.relative_to(jupyter.root)))
    return tab


def restart(tab):
    tab.page.evaluate(f"{PANEL}.sessionContext.restartKernel()")
    tab.page.wait_for_function(KERNEL_READY, polling=POLLING_MS)


def outputs(tab):
    return [cell["outputs"] for cell in tab.save()["cells"]]


def texts(saved):
    """Return the plain text of a cell's outputs."""
    return "\n".join("".join(each.get("text") or each["data"].get("text/plain", "")) for each in saved)


def test_the_finished_panel_of_a_submitted_cell_is_saved_after_a_reload(jupyter):
    path = jupyter.write("submitted", LOAD, GATED, kernel="python3")
    tab = open_plain(jupyter, path)
    tab.run_all()
    expect(tab.output(1).locator(".lk-stand-in")).to_contain_text("0.625")
    assert "was running" in json.dumps(outputs(tab)[1])

    tab.open(tab.name)
    expect(tab.output(1).locator(LIVE)).to_contain_text("0.625")
    assert tab.execute(N_PANELS) == "1\n"
    assert not tab.is_modified()
    path.with_name("go").touch()
    expect(tab.output(1).locator(SUCCEEDED)).to_contain_text("finished-42")
    wait_until(tab.is_modified)  # so autosave writes it
    saved = outputs(tab)[1]
    assert "finished-42" in texts(saved)
    assert "running" not in texts(saved) and WIDGET not in json.dumps(saved)


@pytest.mark.parametrize("app", ["lab", pytest.param("notebook", marks=pytest.mark.long)])
def test_a_new_kernel_renews_the_panels_that_it_can_find(jupyter, jobs, tmp_path, app):
    elsewhere = Jobs(Dispatch(tmp_path / "secret-place.sqlite"))
    ended, running, detached, deleted, *sweep = (jobs.start(n + 0.5) for n in range(6))
    far = elsewhere.start(7.5)
    choose = f"from lakeshore import Dispatch\nother = Dispatch({str(tmp_path / 'secret-place.sqlite')!r})"
    cells = (
        f"{LOAD}\nfrom lakeshore import SyncQueue\nq = SyncQueue('manual')\nsweep = {sweep}",
        f"print('above')\n%lakeshore stream {ended}\nprint('amid')\ndisplay(q.stream({running!r}))\n'below'",
        "%lakeshore stream sweep",
        f"%lakeshore stream {running} --text",
        f"one = %lakeshore stream {detached}\nmany = %lakeshore stream sweep\none.detach()\nmany.detach()",
        f"%lakeshore stream {deleted}",
        f"{choose}\nSyncQueue('manual', dispatch=other).stream({far!r})",
    )
    tab = open_plain(jupyter, jupyter.write(f"restarted-{app}", *cells, kernel="python3"), app)
    tab.run_all()
    expect(tab.output(6).locator(".lk-stand-in")).to_contain_text("7.5")
    expect(tab.output(5).locator(".lk-stand-in")).to_contain_text("3.5")
    expect(tab.output(4)).to_contain_text("detached; the jobs continue")

    restart(tab)
    jobs.finish(ended, detached)
    jobs.display(running, "<p>while away</p>")
    jobs.plane.cancel(deleted)
    jobs.plane.delete([deleted])
    wait_for_text(tab.output(5), "was running")
    before = outputs(tab)
    assert far in json.dumps(before[6]) and "secret-place" not in json.dumps(before[6])

    tab.execute(LOAD)
    expect(tab.output(1).locator(SUCCEEDED)).to_contain_text("0.5")
    jobs.report(running, 0.125)
    jobs.display(running, "<p>after the restart</p>")
    expect(tab.output(1).locator(LIVE)).to_contain_text("0.125")
    expect(tab.output(3)).to_contain_text("0.125")
    expect(tab.output(2).locator(LIVE)).to_contain_text("0 of 2 finished")
    jobs.finish(running, *sweep)
    expect(tab.output(1).locator(SUCCEEDED)).to_have_count(2)
    expect(tab.output(2).locator(".lk-stand-in")).to_contain_text("2 of 2 finished")
    expect(tab.output(3)).to_contain_text("succeeded")
    for text in ("while away", "after the restart"):
        expect(tab.output(1).get_by_text(text).locator("visible=true")).to_have_count(1)
    after = outputs(tab)
    assert [each for each in after[1] if each["output_type"] != "display_data"] == [
        each for each in before[1] if each["output_type"] != "display_data"
    ]
    order = [texts(after[1]).index(text) for text in ("above", ended, "amid", running, "below")]
    assert order == sorted(order)
    assert all("as of" not in texts(cell) for cell in after[:4])
    assert after[4:] == before[4:]

    tab.execute(choose)
    expect(tab.output(6).locator(LIVE)).to_contain_text("7.5")
    tab.output(6).get_by_role("button", name="Cancel").click()
    expect(tab.output(6).locator(".lk-record[data-state=cancelled]:visible")).to_have_count(1)
    assert outputs(tab)[4:6] == before[4:6]
    assert tab.execute("print(In)") == "['']\n"
    elsewhere.plane.close()


def test_a_page_that_opens_during_a_cell_gets_the_live_panel(jupyter, jobs):
    id = jobs.start(0.5)
    path = jupyter.write("busy", LOAD, f"%lakeshore stream {id} --wait\n{gate('go')}", kernel="python3")
    tab = open_plain(jupyter, path)
    tab.execute("import os, time")
    tab.run_all()
    expect(tab.output(1).locator(".lk-stand-in")).to_contain_text("0.5")
    tab.page.evaluate(f"{PANEL}.context.save()")
    tab.page.goto("about:blank")
    jobs.display(id, "<p>while away</p>")
    jobs.report(id, 0.125)

    tab.open(tab.name, kernel=False)
    expect(tab.output(1).locator(LIVE)).to_contain_text("0.125")
    wait_for_text(tab.output(1), "while away")
    tab.page.goto("about:blank")
    jobs.finish(id)

    tab.open(tab.name, kernel=False)
    wait_until(lambda: tab.output(1).locator(SUCCEEDED).count() and tab.is_modified())
    path.with_name("go").touch()
    assert "succeeded" in texts(outputs(tab)[1])


def saved_by_0_5(id):
    """Return the outputs that release 0.5.0 saves for a running job."""
    start = (
        f'<div class="lakeshore-panel mathjax_ignore tex2jax_ignore%s data-id="{id}" data-state="running">'
    )
    text = f"train · running\nas of 2026-01-01 10:00:00 UTC; follow it with `%lakeshore stream {id[-8:]}`"
    view = {"model_id": "0" * 32, "version_major": 2, "version_minor": 0}
    record = start % ' lk-record" role="status"' + "running</div>"
    bundles = (
        {WIDGET: view, "text/html": start % '"' + "running</div>", "text/plain": text},
        {"text/html": f'<style></style><div class="lk-s-1a lk-stand-in">{record}</div>', "text/plain": text},
    )
    return [nbformat.v4.new_output("display_data", bundle) for bundle in bundles]


def test_an_untrusted_file_of_an_earlier_release_is_renewed_without_trusting_its_scripts(jupyter, jobs):
    id = jobs.start(0.5)
    path = jupyter.write("released", "pass", "pass", "pass", kernel="python3")
    notebook = nbformat.read(path, 4)
    script = {"text/html": "<b>kept</b><script>window.hasRun = true</script>"}
    mark = {"panel": "forged", "output": 0, "subject": {"jobs": [id], "plane": str(path.with_name("store"))}}
    forged = nbformat.v4.new_output("display_data", saved_by_0_5(id)[0].data, metadata={"lakeshore": mark})
    notebook.cells[0].outputs = saved_by_0_5(id)
    notebook.cells[1].outputs = [*saved_by_0_5(id), nbformat.v4.new_output("display_data", script)]
    notebook.cells[2].outputs = [forged]
    nbformat.write(notebook, path)
    tab = open_plain(jupyter, path)
    tab.page.evaluate(NOTE_ANSWERS)
    tab.page.evaluate(f"{PANEL}.sessionContext.session.kernel.reconnect()")  # the page asks again
    assert tab.execute("import sys; print('lakeshore' in sys.modules, In)") == "False ['']\n"
    wait_until(lambda: tab.page.evaluate("answers.length") >= 2)
    assert set(tab.page.evaluate("answers")) == {"status"}

    tab.execute(LOAD)
    expect(tab.output(0).locator(LIVE)).to_contain_text("0.5")
    jobs.finish(id)
    for index in (0, 1):
        wait_for_text(tab.output(index), "succeeded")
    expect(tab.output(1)).to_contain_text("kept")
    assert tab.page.evaluate("window.hasRun") is None
    assert not {"stream", "error"} & set(tab.page.evaluate("answers"))
    assert texts(outputs(tab)[2]) == forged.data["text/plain"]
    assert not path.with_name("store").exists()


def test_the_durable_kernel_shows_each_output_once(jupyter, jobs):
    id = jobs.start(0.5)
    path = jupyter.write("durable", f"{LOAD}\nprint('above')\n%lakeshore stream {id}")
    tab = jupyter.open(path)
    tab.run_all()
    expect(tab.output(0).locator(".lk-stand-in")).to_contain_text("0.5")
    tab.save()
    tab.page.goto("about:blank")
    jobs.display(id, "<p>while away</p>")

    tab.reload()
    jobs.display(id, "<p>after the reload</p>")
    wait_for_text(tab.output(0), "after the reload")
    restart(tab)
    tab.execute(LOAD)
    jobs.report(id, 0.125)
    expect(tab.output(0).locator(LIVE)).to_contain_text("0.125")

    tab.reload()
    jobs.finish(id)
    expect(tab.output(0).locator(SUCCEEDED)).to_contain_text("0.125")
    for text in ("above", "while away", "after the reload"):
        expect(tab.output(0).get_by_text(text).locator("visible=true")).to_have_count(1)
    wait_until(lambda: "as of" not in texts(outputs(tab)[0]))
