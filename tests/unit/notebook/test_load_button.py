"""The button "Load variables": which panels offer it, and what a click does."""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from lakeshore import SyncQueue, wire
from lakeshore.cells.consent import give_consent
from lakeshore.cells.stored import STOPPING_SECONDS
from lakeshore.notebook.panels.job_feeds import Feed, JobFeed
from lakeshore.notebook.panels.live_panel import Panel
from lakeshore.notebook.panels.surface import Surface, shutdown
from lakeshore.notebook.render.panel import report_html

if TYPE_CHECKING:
    from conftest import Notebook


class Page(Surface):
    """A surface whose front end is the test."""

    live = True

    def __init__(self, nb: Notebook, id: str) -> None:
        self._reports: queue.SimpleQueue[tuple[str, Sequence[str]]] = queue.SimpleQueue()
        Panel(JobFeed(nb.plane, id, offers_load=True), self).show()

    def open_ended(self, feed: Feed, on_gesture: Callable[[str], None]) -> None:
        self._on_gesture = on_gesture

    def report(self, lines: Sequence[str]) -> None:
        self._reports.put((threading.current_thread().name, lines))

    def click(self) -> str:
        """Click the button; return what the panel says in the end."""
        self._on_gesture("load")
        while True:
            thread, lines = self._reports.get(timeout=60)
            assert thread == "lakeshore-panels"
            if lines != ["loading\u2026"]:
                return "\n".join(lines)


@pytest.fixture(autouse=True)
def _no_panels() -> Iterator[None]:
    yield
    shutdown()


def submit(nb: Notebook, body: str, flags: str = "--cell") -> str:
    nb(f"%%lakeshore submit gpu --quiet {flags}\n{body}")
    return str(nb.names["_lakeshore"])


def polled(nb: Notebook, id: str, clock: Callable[[], float] = time.time) -> JobFeed:
    feed = JobFeed(nb.plane, id, clock=clock, offers_load=True)
    feed.poll()
    return feed


@pytest.mark.parametrize(
    ("body", "flags", "is_offered"),
    [
        ("x = 1", "--cell", True),
        ("x = 1\n1 / 0", "--cell", True),
        ("x = 1", "--cell --keep none", False),
        ("x = 1\nif not x: y = 2", "--cell --keep y", False),
        ("print(1)", "--cell", False),
        ("x = (n for n in range(3))\nprint(1)", "--cell", False),
        ("def f():\n    return 1\nf()", "", False),
    ],
)
def test_it_is_offered_for_a_whole_cell_that_stored_a_variable(
    nb: Notebook, body: str, flags: str, is_offered: bool
) -> None:
    id = submit(nb, body, flags)
    assert not polled(nb, id).has_variables
    nb.drain()
    feed = polled(nb, id)
    assert feed.ended and feed.has_variables == is_offered
    assert feed.stays == (is_offered or feed.state == "failed")


def test_it_is_offered_for_a_cell_with_large_inputs(nb: Notebook) -> None:
    nb("data = bytes(8_000_000)")
    id = submit(nb, "n = len(data)")
    nb.drain()
    assert polled(nb, id).has_variables


def test_a_job_that_runs_again_has_nothing_to_load_until_it_stores_again(nb: Notebook) -> None:
    id = submit(nb, "x = 1\n1 / 0")
    nb.drain()
    feed = polled(nb, id)
    feed.requeue()
    assert not feed.has_variables
    nb.plane.claim("gpu", "w")
    nb.plane.nack(id, "w", error="MemoryError", retry=False)
    feed.poll()
    assert feed.ended and not feed.has_variables


def test_the_panel_of_a_cancelled_cell_waits_for_its_variables_but_not_for_ever(nb: Notebook) -> None:
    id = submit(nb, "x = 1")
    nb.plane.claim("gpu", "w")
    nb.plane.cancel(id)
    feed = polled(nb, id)
    assert not feed.ended and "store its variables" in feed.html()
    late = polled(nb, id, lambda: time.time() + STOPPING_SECONDS)
    assert late.ended and not late.has_variables and "store its variables" not in late.record()
    without_buttons = JobFeed(nb.plane, id)
    without_buttons.poll()
    assert without_buttons.ended


def test_it_waits_longer_for_a_cell_that_has_begun_to_store(nb: Notebook) -> None:
    id = submit(nb, "x = 1")
    nb.plane.claim("gpu", "w")
    nb.plane.cancel(id)
    nb.plane.journal_extend(f"{id}.variables", wire.value_frames({"storing": True}), worker_id="w")
    assert not polled(nb, id, lambda: time.time() + STOPPING_SECONDS).ended


def test_other_cancelled_jobs_end_at_once(nb: Notebook) -> None:
    call = SyncQueue("gpu", dispatch=nb.plane).submit({"x": 1})
    nb.plane.claim("gpu", "w")
    for id in (call, submit(nb, "x = 1")):
        nb.plane.cancel(id)
        assert polled(nb, id).ended


def test_a_click_loads_in_its_own_thread_and_names_what_is_missing(nb: Notebook) -> None:
    id = submit(
        nb,
        "import threading\n"
        "class Where:\n"
        "    def __reduce__(self):\n"
        "        return threading.get_ident, ()\n"
        "where, rows = Where(), (n for n in range(3))\n"
        "print()",
        "--cell --keep where,rows",
    )
    nb.drain()
    report = Page(nb, id).click()
    assert f"`where` from job {id}\n`rows` could not be returned" in report
    assert nb.names["where"] == threading.get_ident()


def test_a_click_shows_its_error(nb: Notebook) -> None:
    id = submit(nb, "x = 1")
    nb.drain()
    page = Page(nb, id)
    nb.plane.prune(older_than=0)
    assert page.click().startswith("not loaded: UnknownInvocation:")


def test_a_click_is_not_consent(nb: Notebook, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    id = submit(nb, "x = 1")
    nb.drain()
    monkeypatch.setattr(type(nb.plane), "trusted", False)
    page = Page(nb, id)
    assert f"`%lakeshore load {id[-8:]} --allow-pickled`" in page.click()
    assert "x" not in nb.names
    give_consent(nb.plane)
    assert page.click() == f"loaded `x` from job {id}"


def test_a_report_is_escaped() -> None:
    assert "<code>x</code>: &lt;img&gt;" in report_html(["`x`: <img>"])
