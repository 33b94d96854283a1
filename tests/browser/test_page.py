"""The control plane's web page in a real browser: the token, a job as it streams, its buttons, the keys."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from support.long_form import LONG

from lakeshore import Dispatch, SyncQueue, WorkerThread, run, run_worker, thunk, wire
from lakeshore.operations.rewinds import rewind_item
from lakeshore.server import Options, create_app
from lakeshore.server.run import background
from lakeshore.server.tokens import EVERYWHERE, Tokens

pytestmark = pytest.mark.browser

EVIL = "<img src=x onerror=alert(1)>"


class Steps:
    """Lets a job that is sent by reference continue after the test has seen what it yielded."""

    go = threading.Event()


def told(evil: str) -> Iterator[Any]:
    run.progress(1, 4, evil)
    print("\x1b[31mred\x1b[0m", "bar 1\rbar 2", evil)
    yield {"loss": 0.5, "pair": (1, 2), "big": 2**60, "note": evil}
    Steps.go.wait(120)
    yield {"rate": np.float64(0.25), "n": np.int32(-3), "half": np.float16(1.5), "row": np.zeros(2)}
    yield "the last"
    return {"done": True}


def flood(count: int) -> Iterator[Any]:
    for n in range(count):
        yield {"n": n}
    yield bytes(3_000_000)


def fail() -> None:
    raise ValueError(EVIL)


@pytest.fixture
def plane(tmp_path: Path) -> Iterator[Dispatch]:
    Steps.go.clear()
    with Dispatch(tmp_path / "plane.sqlite") as plane:
        yield plane


@pytest.fixture
def page(browser: Any) -> Iterator[Any]:
    context = browser.new_context(viewport={"width": 1000, "height": 800}, color_scheme="dark")
    context.set_default_timeout(60_000)
    page = context.new_page()
    page.faults = []
    page.on("pageerror", lambda error: page.faults.append(str(error)))
    page.on("dialog", lambda dialog: (page.faults.append(dialog.message), dialog.accept()))
    yield page
    context.close()


@pytest.mark.quick
def test_a_job_is_watched_from_its_first_value_to_its_result(plane: Dispatch, page: Any) -> None:
    token = Tokens(plane).create(ns=EVERYWHERE, role="admin")[0]
    queue = SyncQueue("gpu", dispatch=plane)
    with background(create_app(plane, Options())) as url, WorkerThread(queue, allow_pickled=True):
        page.goto(url)
        page.locator("#token").fill("wrong")
        page.keyboard.press("Enter")
        page.locator("#status").get_by_text("unknown").wait_for()
        page.locator("#token").fill(token)
        page.keyboard.press("Enter")
        page.get_by_text("%%lakeshore run").wait_for()
        id = queue.submit(thunk(told, EVIL).with_options(log=True, transport="ref"))
        page.locator(f"#j-{id}").click()  # the page found it by itself
        values = page.locator(".values li")
        values.first.wait_for()
        assert values.all_inner_texts() == [f'{{loss: 0.5, pair: (1, 2), big: {2**60}, note: "{EVIL}"}}']
        page.locator(".log").get_by_text(f"bar 2 {EVIL}").wait_for()
        assert "red" not in page.locator(".log").inner_text()  # the carriage return wrote over it
        page.locator("#progress", has_text="1 of 4").get_by_text(EVIL).wait_for()
        focused = page.locator("#to-queue")
        focused.focus()
        Steps.go.set()
        page.locator("section[aria-label=Result] pre").wait_for()
        assert page.locator("section[aria-label=Result] pre").inner_text() == "{done: True}"
        values.get_by_text("the last").wait_for()
        assert values.all_inner_texts()[-2:] == [
            "{rate: 0.25, n: -3, half: 1.5, row: array f8 (2)}",
            "the last",
        ]
        assert page.evaluate("document.activeElement.id") == "to-queue"  # what changed left the focus alone
        assert token not in page.content() + page.url
        page.reload()
        values.nth(1).wait_for()  # the tab keeps its token
        assert page.locator("img").count() == 0
        assert page.faults == []


def test_buttons_and_the_search_work_by_keyboard(plane: Dispatch, page: Any) -> None:
    queue = SyncQueue("gpu", dispatch=plane)
    with background(create_app(plane, Options(auth=False))) as url:
        id = queue.submit(thunk(fail), key="the/key")
        page.goto(f"{url}/?jobs=1")
        page.locator("#find").focus()
        page.keyboard.type("the/key")
        page.keyboard.press("Enter")
        page.wait_for_url("**find=the%2Fkey**")
        page.locator(f"#j-{id}").focus()
        page.keyboard.press("Enter")
        page.locator("#cancel").focus()
        page.keyboard.press("Enter")
        page.locator("h1 .cancelled").wait_for()
        assert page.locator("#status").inner_text() == "Cancelled."
        page.locator("#requeue").focus()
        page.keyboard.press("Enter")
        page.locator("h1 .queued").wait_for()
        assert plane.get(id)["state"] == "queued"
        assert page.faults == ["Cancel this job?"]
        page.go_back()
        page.locator("#find").wait_for()
        assert page.locator("#find").input_value() == "the/key"


@pytest.mark.long
def test_jobs_are_tagged_and_found_by_keyboard(plane: Dispatch, page: Any) -> None:
    queue = SyncQueue("gpu", dispatch=plane)
    first, second = (queue.submit(thunk(pow, 2, exp=n)) for n in (3, 4))
    with background(create_app(plane, Options(auth=False))) as url:
        page.goto(f"{url}/?job={first}")
        for tag in (EVIL, "a & b"):
            page.locator("#add").focus()
            page.keyboard.type(tag)
            page.keyboard.press("Enter")
            page.locator(".tag", has_text=tag).wait_for()
        assert plane.get(first)["tags"] == sorted([EVIL, "a & b"])
        page.get_by_role("button", name=f"Remove tag {EVIL}").press("Enter")
        page.locator(".tag", has_text=EVIL).wait_for(state="detached")
        assert page.evaluate("document.activeElement !== document.body")
        page.locator(".tag a").press("Enter")
        page.locator(f"#j-{first}").wait_for()
        assert page.locator("#tag").input_value() == "a & b"
        assert page.locator(f"#j-{second}").count() == 0
        page.locator("#tag").fill("")
        page.locator("#arg").fill("exp=4")
        page.keyboard.press("Enter")
        page.locator(f"#j-{second}").wait_for()
        assert page.locator(f"#j-{first}").count() == 0
        assert page.faults == []


def test_a_table_shows_the_newest_value_of_each_job(plane: Dispatch, page: Any) -> None:
    queue = SyncQueue("gpu", dispatch=plane)
    with background(create_app(plane, Options(auth=False))) as url, WorkerThread(queue, allow_pickled=True):
        id = queue.submit(thunk(told, EVIL).with_options(transport="ref"))
        page.goto(url)
        cell = page.locator(f"td[data-job='{id}']")
        cell.get_by_text(f'1 of 4, 25% · loss: 0.5, pair: (1, 2), big: {2**60}, note: "{EVIL}"').wait_for()
        Steps.go.set()
        cell.get_by_text("the last").wait_for()
        failed = queue.submit(thunk(fail).with_options(retries=0))
        page.locator(f"td.error[data-job='{failed}']", has_text=f"ValueError: {EVIL}").wait_for()
        assert page.faults == []


@pytest.mark.long
def test_only_the_end_of_a_flood_is_rendered(plane: Dispatch, page: Any) -> None:
    count = 20_000 if LONG else 5000
    page.add_init_script(
        "window.items = 0; const create = document.createElement.bind(document); "
        "document.createElement = (tag) => { window.items += tag === 'li'; return create(tag); }"
    )
    queue = SyncQueue("gpu", dispatch=plane)
    id = queue.submit(thunk(flood, count))
    run_worker(queue, once=True, allow_pickled=True)
    with background(create_app(plane, Options(auth=False))) as url:
        page.goto(f"{url}/?job={id}")
        values = page.locator(".values li")
        values.get_by_text("a value of 2.9 MiB").wait_for()
        assert values.all_inner_texts()[-2] == f"{{n: {count - 1}}}"
        assert values.count() <= 300
        assert 300 <= page.evaluate("window.items") < count
        assert page.faults == []


def test_queues_and_schedules_are_changed_by_their_buttons(plane: Dispatch, page: Any) -> None:
    queue = SyncQueue("a/b & c", dispatch=plane)
    queue.schedule(thunk(fail), "0 3 * * *", name="each/night")
    job = queue.submit(thunk(fail))
    with background(create_app(plane, Options(auth=False))) as url:
        page.goto(url)
        status = page.locator("#status")
        for button, answer in (
            ("Pause queue a/b & c", "Paused."),
            ("Resume queue a/b & c", "Resumed."),
            ("Pause queue a/b & c", "Paused."),
            ("Run now: each/night", "Submitted."),
            ("Pause each/night", "Paused."),
            ("Resume each/night", "Resumed."),
        ):
            page.get_by_role("button", name=button, exact=True).click()
            status.get_by_text(answer).wait_for()
        page.get_by_role("button", name="Pause each/night", exact=True).wait_for()
        assert queue.limits().paused
        assert queue.count() == 2
        page.get_by_role("button", name="Remove each/night", exact=True).click()
        status.get_by_text("Removed.").wait_for()
        assert queue.schedules() == []
        page.goto(f"{url}/?job={job}")
        page.get_by_text("is paused").wait_for()
        page.locator("#resume").click()
        page.get_by_text("lakeshore worker start").wait_for()
        assert not queue.limits().paused
        assert [question.partition("?")[0] for question in page.faults] == [
            "Pause this queue",
            "Pause this queue",
            "Remove this schedule",
        ]


@pytest.mark.long
def test_the_log_of_a_job_that_resumes_is_drawn_again(plane: Dispatch, page: Any) -> None:
    plane.submit("gpu", b"e", id="job")
    plane.claim("gpu", "w", lease=600)

    def append(*items: dict[str, Any]) -> None:
        plane.journal_extend("job.log", [frame for item in items for frame in wire.value_frames(item)])

    append({"stream": "stdout", "text": "kept "}, {"stream": "stdout", "text": "lost\n"})
    with background(create_app(plane, Options(auth=False))) as url:
        page.goto(f"{url}/?job=job")
        page.locator(".log").get_by_text("lost").wait_for()
        append(rewind_item(0), {"stream": "stdout", "text": "again\n"})
        page.locator(".log").get_by_text("again").wait_for()
        assert page.locator(".log").inner_text() == "kept again\n"
        assert page.faults == []
