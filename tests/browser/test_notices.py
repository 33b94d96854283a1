"""`%%lakeshore submit --notify` shows one browser notification, or a message if they are blocked."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

from tests.browser.conftest import FRONT_ENDS, open_front, reset, wait_for_text

if TYPE_CHECKING:
    from conftest import Front

pytestmark = [pytest.mark.browser, pytest.mark.slow]
RECORD = """() => {
    const Real = window.Real ??= window.Notification;
    window.shown = [];
    window.Notification = class extends Real {
        constructor(title, options) { super(title, options); window.shown.push([title, options.body]) } } }"""


@pytest.fixture(scope="module", params=FRONT_ENDS)
def front(request, complete_browser, lab_server) -> Front:
    return open_front(complete_browser, lab_server, request.param, f"notices-{request.param}.ipynb")


@pytest.fixture
def noticed(front: Front) -> Iterator[Front]:
    """A notebook with the magics, whose page records the notifications that the browser shows."""
    reset(front)
    front.execute("from lakeshore.planes.default import set_default_plane\nset_default_plane(plane)")
    front.execute("%load_ext lakeshore\nfrom lakeshore import run_worker")
    front.page.context.grant_permissions(["notifications"])
    front.page.evaluate(RECORD)
    yield front
    front.page.context.clear_permissions()
    front.execute("set_default_plane(None)")


def shown(front: Front, n: int) -> list[list[str]]:
    front.page.wait_for_function("n => window.shown.length >= n", arg=n)
    return front.page.evaluate("window.shown")


def test_the_browser_notifies_once_when_a_sweep_finishes(noticed: Front) -> None:
    output = noticed.cell("def f(x): return 1 / x\n%lakeshore submit gpu --fn f --grid x=[0,1,2] --notify")
    output.locator(".lakeshore-view").wait_for()
    noticed.execute("run_worker(q, once=True)\nrun_worker(q, once=True)")
    assert noticed.page.evaluate("window.shown") == []
    noticed.execute("run_worker(q, once=True)\nrun_worker(q, once=True)")
    [[title, text]] = shown(noticed, 1)
    assert title == "lakeshore"
    assert text.startswith("3 jobs of f: 2 succeeded, 1 failed after ")
    assert noticed.execute("print(q.count('failed'))").strip() == "1"  # f(0), and not the worker's notice
    saved = json.dumps(noticed.save())
    assert "javascript" not in saved and "LAKESHORE_NOTIFY" not in saved


def test_a_job_that_ends_at_once_is_notified_as_plain_text(noticed: Front) -> None:
    noticed.execute("worker = q.worker()\nworker.__enter__()")
    noticed.cell("%%lakeshore submit gpu --notify --name '</script><b>'\n1")
    [[_, text]] = shown(noticed, 1)
    assert text.startswith("Job </script><b>: succeeded after ")
    noticed.execute("worker.__exit__(None, None, None)")


def test_a_page_that_blocks_notifications_shows_a_message(noticed: Front) -> None:
    noticed.page.context.clear_permissions()
    noticed.page.evaluate("() => { window.Notification = undefined }")
    output = noticed.cell("%%lakeshore submit gpu --notify\n1")
    wait_for_text(output, "Notifications are blocked")
    noticed.execute("run_worker(q, once=True)")
    wait_for_text(output, "succeeded")
