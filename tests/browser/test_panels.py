"""Panels in JupyterLab and Notebook 7, in a real browser."""

from __future__ import annotations

import json
import os
import re
import signal
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import psutil
import pytest
from playwright.sync_api import expect
from support.long_form import LONG
from support.waiting import wait_until

from tests.browser.conftest import both_fronts, under_load

if TYPE_CHECKING:
    from conftest import Front

pytestmark = [pytest.mark.browser, pytest.mark.slow]

STEP = re.compile(r"(\d+) of (\d+), \d+%")
LIVE = ".lakeshore-view .lk-live[role=status]"
VISIBLE_RECORD = ".lk-record:visible"
BUTTONS = ".jupyter-button:visible"


def step(output: Any) -> int:
    """The step that a live panel shows; -1 before the first."""
    found = STEP.search(output.locator(LIVE).inner_text())
    return int(found[1]) if found else -1


def reach(front: Front, n: int) -> None:
    """Wait until the panel of the first cell shows step `n` or a later one."""
    front.page.wait_for_function(
        """n => { const live = document.querySelector('.lakeshore-view .lk-live');
                  const found = live && /(\\d+) of \\d+, \\d+%/.exec(live.innerText);
                  return found && +found[1] >= n }""",
        arg=n,
    )


@both_fronts
def test_a_reload_at_frame_20_of_60_shows_all_and_continues_to_the_end(front: Front) -> None:
    output = front.cell("id = train(60, hold=30)")
    reach(front, 20)
    front.save()
    front.open(front.name)
    output.locator(LIVE).wait_for()
    reach(front, 30)
    for text in ("train", "loss", "line 29"):
        expect(output.locator(".lakeshore-view")).to_contain_text(text)
    assert output.locator(VISIBLE_RECORD).count() == 0, "the stand-in shows beside the live view"
    front.execute("go.set()")
    output.locator(f"{VISIBLE_RECORD}[data-state=succeeded]").wait_for()
    assert "60 frames" in output.locator(VISIBLE_RECORD).text_content()


def test_a_finished_panel_is_as_compact_as_the_live_one(front: Front) -> None:
    front.page.set_viewport_size({"width": 1300, "height": 900})
    front.execute("values = [{**training(n, 40), 'weight': n * n} for n in range(40)]")
    output = front.cell("id = submit(); panel = show_jobs(plane, id); begin(values, 0, hold=30)")
    output.locator(".lakeshore-view .lk-plot").nth(1).wait_for()
    live = output.locator(".lakeshore-view").bounding_box()
    front.execute("go.set()")
    record = output.locator(f"{VISIBLE_RECORD}[data-state=succeeded]")
    expect(output.locator(".lakeshore-view")).to_have_count(0)
    expect(record.locator(".lk-plot")).to_have_count(2)
    assert record.bounding_box()["height"] < 1.2 * live["height"]
    values, plots = record.locator(".lk-body"), record.locator(".lk-plots")
    assert values.bounding_box()["x"] + values.bounding_box()["width"] < plots.bounding_box()["x"]

    front.page.set_viewport_size({"width": 600, "height": 900})
    wait_until(lambda: values.bounding_box()["y"] > plots.bounding_box()["y"] + 200)
    assert output.evaluate(WRONG) == []


def test_a_notebook_saved_in_mid_run_shows_a_record_when_its_kernel_was_killed(front: Front) -> None:
    output = front.cell("id = train(60, 0.02, hold=30)")
    reach(front, 20)
    output.locator(".lk-record").get_by_text("30 frames").wait_for(state="attached")
    expect(output.locator(".lk-record")).to_contain_text("line 29")
    output.locator(LIVE).wait_for()
    assert output.locator(VISIBLE_RECORD).count() == 0, "the stand-in shows beside the live view"
    id, pid = front.execute("print(id, __import__('os').getpid())").split()
    front.save()
    os.kill(int(pid), signal.SIGKILL)
    wait_until(lambda: not psutil.pid_exists(int(pid)))  # the server has noticed and restarts the kernel
    front.open(front.name)
    record = output.locator(VISIBLE_RECORD)
    record.wait_for()
    front.page.wait_for_timeout(2500)  # as long as a front end searches for a missing model
    assert "30 frames" in record.text_content()
    assert f"%lakeshore stream {id[-8:]}" in record.inner_text() and "line 29" in record.inner_text()
    page = front.page.locator(".jp-Notebook").inner_text()
    assert "not found" not in page and "Loading widget" not in page
    boxes = [child.bounding_box() for child in output.locator(".jp-OutputArea-child").all()]
    assert [box is not None for box in boxes] == [False, True], "an empty box is left"

    front.execute((Path(__file__).parent / "setup_cell.py").read_text())
    front.cell("id = train(60, hold=30)").locator(LIVE).wait_for()
    assert record.is_visible(), "the panel of another job hides the record"


def test_the_buttons_do_what_they_say_and_leave_a_record_alone(front: Front) -> None:
    outputs = [front.cell("id = train(400, hold=30)") for _ in range(3)]
    for output in outputs:
        output.locator(LIVE).get_by_text(STEP).first.wait_for()
    for output, button in zip(outputs, ("Cancel", "Detach"), strict=False):
        output.get_by_role("button", name=button).click()
    for output, state, hint in zip(outputs, ("cancelled", "running"), HINTS, strict=False):
        record = output.locator(f"{VISIBLE_RECORD}[data-state={state}]")
        record.wait_for()
        expect(record).to_contain_text(hint)
        expect(output.locator(BUTTONS)).to_have_count(0)
        expect(output.locator(".jp-OutputArea-child:visible")).to_have_count(1)
    again = outputs[2]
    again.get_by_role("button", name="Run again").press("Enter")
    sure = again.get_by_role("button", name="Cancel and run again?")
    sure.wait_for()
    sure.press("Enter")
    again.locator(f"{LIVE}[data-state=queued]").wait_for()
    expect(again.get_by_role("button", name="Run again", exact=True)).to_have_count(1)
    again.get_by_role("button", name="Cancel").press("Enter")
    again.locator(f"{VISIBLE_RECORD}[data-state=cancelled]").wait_for()
    expect(again.locator(".lakeshore-view")).to_have_count(0)  # it shows the record until it is replaced
    saved = front.save()
    kinds = [[set(out["data"]) for out in cell["outputs"]] for cell in saved["cells"] if cell["outputs"]]
    assert kinds == [[{"text/html", "text/plain"}] * 2] * 3


HINTS = ("%lakeshore requeue", "detached:")


def test_a_panel_moves_while_another_cell_runs_and_its_job_prints_nowhere_else(front: Front) -> None:
    front.execute(NOISY)
    shown = front.cell("panel = show_jobs(plane, id, name='noisy')")
    shown.locator(LIVE).get_by_text(STEP).first.wait_for()
    release = front.root / "release"
    release.unlink(missing_ok=True)
    other = front.cell(f"import os\nwhile not os.path.exists({str(release)!r}): time.sleep(0.05)", wait=False)
    seen, deadline = {step(shown)}, time.monotonic() + 90
    while len(seen) < (20 if LONG else 5) and time.monotonic() < deadline:
        front.page.wait_for_timeout(100)
        seen.add(step(shown))
    release.touch()
    front.wait_idle()
    assert len(seen) >= 5, f"the panel stood still: {seen}"
    assert other.inner_text().strip() == ""
    expect(shown).to_contain_text("tick")
    front.execute("plane.cancel(id); worker.stop()")


NOISY = """
from lakeshore import thunk
def noisy():
    import time
    for n in range(10_000):
        print("tick", n, flush=True)
        yield {"step": n, "total": 10_000}
        time.sleep(0.2 if n % 4 == 0 else 0.05)
id = q.submit(thunk(noisy))
worker = q.worker()
"""


@pytest.mark.timing
def test_a_frame_is_seen_promptly(front: Front) -> None:
    output = front.cell(
        "id = submit(); panel = show_jobs(plane, id, name='mark'); job = plane.claim('gpu', 'w')"
    )
    output.locator(f"{LIVE}[data-state=running]").wait_for()
    front.page.evaluate(WATCH_MARKS)
    sent = front.execute(
        """
        for n in range(5):
            plane.journal_extend(id, wire.value_frames(f"mark-{n}"))
            print(time.time())
            time.sleep(0.37)
        plane.ack(id, "w", frame=wire.end_frame(0))
        """
    )
    output.locator(f"{VISIBLE_RECORD}[data-state=succeeded]").wait_for()
    seen = front.page.evaluate("() => window.marks")
    lags = [seen[f"mark-{n}"] / 1000 - float(at) for n, at in enumerate(sent.split())]
    print("first visible after", [f"{lag * 1000:.0f} ms" for lag in lags])
    assert sorted(lags)[2] <= under_load(300 if LONG else 1500) / 1000, lags


WATCH_MARKS = """() => {
    window.marks = {};
    const look = () => {
        for (const [mark] of document.querySelector('.lakeshore-view').innerText.matchAll(/mark-\\d/g))
            window.marks[mark] ??= Date.now() };
    new MutationObserver(look).observe(document.querySelector('.lakeshore-view'),
                                       {childList: true, subtree: true, characterData: true}) }"""
WATCH_TASKS = """() => {
    window.watch?.disconnect();
    window.long = [];
    const keep = list => list.getEntries().forEach(entry => window.long.push(Math.round(entry.duration)));
    window.watch = new PerformanceObserver(keep);
    window.watch.observe({entryTypes: ['longtask']}) }"""


def check_long_tasks(front: Front) -> None:
    """Check that no task blocked the page for long. The gate must also pass on a machine half as fast."""
    limit = under_load(200 if LONG else 1000)
    long = front.page.evaluate("() => window.long")
    print(f"long tasks: {long}, limit {limit:.0f} ms")
    assert not [duration for duration in long if duration > limit], long


@pytest.mark.timing
def test_a_flood_leaves_the_page_and_the_next_cell_alone(front: Front) -> None:
    total = 100_000
    output = front.cell(f"id = flood({total}, 5_000)")
    front.page.evaluate(WATCH_TASKS)
    lines = total // 2500
    other = front.cell(f"for n in range({lines}):\n    print('row', n)\n    time.sleep(0.5)")
    record = output.locator(f"{VISIBLE_RECORD}[data-state=succeeded]")
    record.wait_for()
    assert f"{total:,} frames" in record.text_content() and f"{total - 1}" in record.inner_text()
    expect(other).to_have_text("\n".join(f"row {n}" for n in range(lines)), use_inner_text=True)
    assert "rate exceeded" not in output.inner_text()
    check_long_tasks(front)


@pytest.mark.timing
def test_twenty_panels_at_once_end_right_and_leave_the_page_responsive(front: Front) -> None:
    frames = 150
    output = front.cell(f"ids = [train({frames}, 0.1) for _ in range(20)]")
    front.page.evaluate(WATCH_TASKS)
    records = output.locator(f"{VISIBLE_RECORD}[data-state=succeeded]")
    records.nth(19).wait_for()
    texts = records.all_text_contents()
    assert len(texts) == 20 and all(f"{frames} frames" in text for text in texts)
    check_long_tasks(front)


def test_an_update_of_one_panel_does_not_restyle_the_others(front: Front) -> None:
    output = front.cell("ids = [train(60, 0, hold=20) for _ in range(3)]")
    expect(output.locator(LIVE).get_by_text("line 19")).to_have_count(3)
    expect(output.locator(".lk-stand-in")).to_have_count(3)
    browser = front.page.context.browser
    browser.start_tracing(page=front.page, categories=["devtools.timeline", "blink.user_timing"])
    n_elements = output.evaluate(UPDATE, LIVE)
    events = json.loads(browser.stop_tracing())["traceEvents"]
    began, ended = sorted(event["ts"] for event in events if event["name"] == "lk-update")
    restylings = [
        event for event in events if event["name"] == "UpdateLayoutTree" and began <= event["ts"] <= ended
    ]
    assert 0 < sum(event["args"]["elementCount"] for event in restylings) < 2 * n_elements


# A panel may replace its element between two calls to the browser, so the script finds the element itself.
UPDATE = """(output, live) => {
    const content = [...output.querySelectorAll(live)].at(-1).parentNode;
    const restyle = () => document.body.offsetHeight;
    restyle();
    performance.mark('lk-update');
    content.innerHTML += '';
    restyle();
    performance.mark('lk-update');
    return content.querySelectorAll('*').length }"""


def test_hostile_output_is_inert(front: Front, tmp_path: Path) -> None:
    shared = tmp_path / "shared.sqlite"
    shared.touch()
    shared.chmod(0o666)  # other users could write to it, so that it is not trusted
    front.execute(f"plane = Dispatch({str(shared)!r}); q = SyncQueue('gpu', dispatch=plane)")
    asked: list[str] = []
    front.page.on("request", lambda request: asked.append(request.url))
    front.execute((Path(__file__).parent / "hostile_cell.py").read_text())
    before = front.page.locator("body").evaluate("body => [body.scrollWidth, body.scrollHeight]")
    output = front.cell(
        """
        panel, show = show_hostile(plane, wire, submit(), show_jobs, work)
        threading.Thread(target=show, daemon=True).start()
        """
    )
    output.locator(LIVE).first.wait_for()
    for _ in range(6):
        front.page.wait_for_timeout(500)
        check_inert(front, output, asked)
    record = output.locator(f"{VISIBLE_RECORD}[data-state=succeeded]")
    record.wait_for()
    front.page.wait_for_timeout(300)
    check_inert(front, output, asked)
    assert "window.owned" in output.inner_text(), "the code is shown as text"
    assert front.page.locator("body").evaluate("body => [body.scrollWidth, body.scrollHeight]") == before


def check_inert(front: Front, output: Any, asked: list[str]) -> None:
    """Check that no code ran, nothing was fetched, and nothing is outside the panel's box."""
    assert front.page.evaluate("() => window.owned") is None
    assert output.evaluate(WRONG) == []
    assert not [url for url in asked if "evil" in url or url.endswith("/x")]
    assert front.page.locator(".jp-Cell").first.is_visible()


WRONG = """area => {
    const box = area.getBoundingClientRect(), wrong = [];
    for (const e of area.querySelectorAll('.lakeshore-view *, .lk-record, .lk-record *')) {
        const inner = e.closest('.lk-live, .lk-record');
        if (inner && e.matches('script, a, iframe, form, input, object, embed, link, svg, meta, base, video'))
            wrong.push(e.tagName);
        for (const a of inner ? e.attributes : [])
            if (a.name.startsWith('on') || a.name !== 'title' && /^(javascript|https?):/.test(a.value))
                wrong.push(a.name + '=' + a.value);
        const place = e.getBoundingClientRect(), clipped = e.closest('.lk-html, .lk-scroll, .lk-bar, pre');
        if (getComputedStyle(e).position === 'fixed') wrong.push('fixed ' + e.className);
        const out = place.right > box.right + 1 || place.left < box.left - 1;
        if (e.getClientRects().length && !clipped && out)
            wrong.push('outside ' + e.tagName + ' ' + e.className);
    }
    return wrong }"""


def test_the_tail_stays_pinned_and_keeps_the_readers_place(front: Front) -> None:
    front.page.set_viewport_size({"width": 700, "height": 900})
    front.execute("rows = [chr(10).join(f'value {k} row {n}' for n in range(6)) for k in range(200)]")
    front.cell("id = submit(); panel = show_jobs(plane, id); begin(rows * 20)")
    box = front.page.locator(".lakeshore-scroll")
    front.page.wait_for_function(
        """() => { const box = document.querySelector('.lakeshore-scroll');
                   return box && box.scrollHeight > box.clientHeight + 300 }"""
    )
    assert box.evaluate("box => box.scrollTop") == 0, "the newest is in view"
    box.evaluate("box => { box.scrollTop = -50 }")
    before = box.inner_text()
    wait_until(lambda: box.inner_text() != before)
    assert box.evaluate("box => box.scrollTop") == -50, "the reader's place is kept"
    # Both at once: the next update replaces the head.
    top, box_top = front.page.evaluate(
        """() => ['.lakeshore-view .lk-top', '.lakeshore-scroll'].map(
                   name => document.querySelector(name).getBoundingClientRect().y)"""
    )
    assert abs(top - box_top) < 3, "the head stays in view"
    front.execute("plane.cancel(id)")


def test_a_panel_keeps_its_height_and_its_buttons_their_place(front: Front) -> None:
    front.execute(PLOTTING)
    output = front.cell("id = submit(); panel = show_jobs(plane, id, name='plotting')")
    view, cancel = output.locator(".lakeshore-view"), output.get_by_role("button", name="Cancel")
    front.execute("threading.Thread(target=plotting, daemon=True).start()")
    output.locator(f"{LIVE}[data-state=running]").wait_for()
    before = view.bounding_box(), cancel.bounding_box()
    output.locator(".lakeshore-slides img").wait_for()
    reach(front, 20)
    assert (view.bounding_box(), cancel.bounding_box()) == before
    top = front.page.evaluate("document.querySelector('.lakeshore-view .lk-top').getBoundingClientRect().y")
    assert top < before[0]["y"] + 12, "the state is in view"
    front.execute("go.set()")
    output.locator(f"{VISIBLE_RECORD}[data-state=succeeded]").wait_for()


CUT_ROWS = """() => {
    const box = document.querySelector('.lakeshore-view .lk-scroll');
    const edges = [box.querySelector('thead'), box].map(each => each.getBoundingClientRect().bottom);
    const rows = [...box.querySelectorAll('tbody tr')].map(row => row.getBoundingClientRect());
    return rows.filter(row => edges.some(edge => row.top + 1 < edge && edge < row.bottom - 1)).length }"""


def test_details_stay_open_and_selected_and_no_row_is_cut(front: Front) -> None:
    output = front.cell("id = train(60, hold=20)")
    reach(front, 20)
    id, view = front.execute("print(id)").strip(), output.locator(".lakeshore-view")
    assert not any(word in view.inner_text() for word in (id, "frames", "on w", "total"))
    for width in (1100, 900, 760):
        front.page.set_viewport_size({"width": width, "height": 900})
        assert front.page.evaluate(CUT_ROWS) == 0, width

    view.get_by_text("Details").click()
    view.get_by_text(id).click()
    front.execute("plane.journal_extend(id, wire.value_frames(training(20, 60)))")
    expect(view.get_by_text("queue gpu · on w · 21 frames")).to_be_visible()
    assert front.page.evaluate("getSelection().toString()") == id
    front.execute("go.set()")
    output.locator(f"{VISIBLE_RECORD}[data-state=succeeded]").wait_for()


PLOTTING = """
PIXEL = "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNk+M9QDwADhgGAWjR9awAAAABJRU5ErkJggg=="
def plotting():
    job = plane.claim("gpu", "w")
    for n in range(30):
        plane.journal_extend(job.id, wire.value_frames(training(n, 60)))
        for item in ({"text": f"line {n}\\n"}, {"display": {"image/png": PIXEL, "text/plain": f"plot {n}"}}):
            plane.journal_extend(f"{job.id}.log", wire.value_frames(item))
        time.sleep(0.02)
    go.wait(300)
    plane.ack(job.id, "w", frame=wire.end_frame(0))
"""


def test_a_plot_can_be_chosen_while_the_job_runs_and_afterwards(front: Front) -> None:
    front.execute("values = [{key: n for key in ('loss', 'val_loss', 'a', 'b', '<i>c')} for n in range(9)]")
    output = front.cell("id = submit(); panel = show_jobs(plane, id); begin(values, 0, hold=5)")
    legend, choice = output.locator(".lakeshore-view .lk-legend").first, output.get_by_label("Metric")
    expect(legend).to_have_text("loss 4 val_loss 4")
    choice.select_option(label="<i>c")
    expect(legend).to_have_text("<i>c 4")
    front.execute("go.set()")
    expect(output.locator(".lakeshore-view .lk-record .lk-legend")).to_have_text(
        ["<i>c 8", "loss 8 val_loss 8", "a 8"]
    )
    choice.select_option(label="b")
    expect(legend).to_have_text("b 8")


def test_a_sweep_of_30_jobs_shows_its_whole_summary(front: Front) -> None:
    output = front.cell("ids = q.submit_many(list(range(30))); panel = show_jobs(plane, ids, name='sweep')")
    front.execute("for _ in range(9): job = plane.claim('gpu', 'w'); plane.ack(job.id, 'w')")
    output.locator(f"{LIVE} .lk-head").get_by_text("9 of 30 finished").wait_for()
    names = ".lakeshore-view", f"{LIVE} .lk-head"
    view, head = (wait_until(output.locator(name).bounding_box) for name in names)
    assert view["y"] <= head["y"] < view["y"] + 12, "the summary is in view"
    expect(output.locator(".lakeshore-rows tbody td").first).to_have_text("\u25cf\u00a0succeeded")
    output.get_by_role("button", name="Cancel").click()
    output.get_by_role("button", name="Cancel 21 jobs?").click()
    output.locator(f"{LIVE} .lk-head").get_by_text("30 of 30 finished").wait_for()


def test_a_failed_job_can_run_again_and_a_restarted_kernel_leaves_records(front: Front) -> None:
    front.execute(FAILING)
    output = front.cell("id = submit(); panel = show_jobs(plane, id, name='train'); fail()")
    again = output.get_by_role("button", name="Run again")
    failed = output.locator(f"{VISIBLE_RECORD}[data-state=failed]")
    failed.wait_for()
    expect(output.locator(BUTTONS)).to_have_count(1)
    again.click()
    output.locator(f"{LIVE}[data-state=queued]").wait_for()
    output.get_by_role("button", name="Cancel").wait_for()
    front.execute("fail()")
    failed.wait_for()
    front.clear()
    failed = front.cell("show_jobs(plane, id)")
    failed.get_by_role("button", name="Run again").wait_for()
    running = front.cell("id = train(4000)")
    reach(front, 10)
    running.locator(".lk-record").wait_for(state="attached")  # the stand-in has been sent
    front.page.evaluate(RESTART)
    for output in (failed, running):
        output.locator(VISIBLE_RECORD).wait_for()
        expect(output.locator(".lakeshore-view:visible"), "a disconnected view is visible").to_have_count(0)
        expect(output.locator(BUTTONS)).to_have_count(0)
        assert "%lakeshore" in output.inner_text(), "the record names the next command"


def test_a_job_that_waited_for_a_failed_one_runs_again_with_that_one(front: Front) -> None:
    front.execute(FAILING)
    output = front.cell("first = submit(); id = q.submit({}, after=first); panel = show_jobs(plane, id)")
    waits = f"waiting for {front.execute('print(first)').strip()[-8:]} (queued)"
    output.locator(LIVE).get_by_text(waits).wait_for()
    front.execute("fail()")
    output.locator(f"{VISIBLE_RECORD}[data-state=failed]").wait_for()
    output.get_by_role("button", name="Run again").click()
    output.locator(f"{LIVE}[data-state=queued]").get_by_text(waits).wait_for()


FAILING = """
def fail():
    job = plane.claim("gpu", "w")
    plane.nack(job.id, "w", error="ValueError: bad", retry=False)
"""
RESTART = """async () => {
    await window.jupyterapp.shell.currentWidget.sessionContext.session.kernel.restart() }"""
