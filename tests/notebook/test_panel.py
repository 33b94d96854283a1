"""Panels in real kernels: which messages they send, how many, and what a saved notebook keeps."""

from __future__ import annotations

import base64
import json
import subprocess
import sys
import textwrap
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from support.cell_result import CellResult, Message
from support.kernel import Kernel
from support.long_form import LONG

from lakeshore.notebook.panels.surface import HTML_SECONDS
from lakeshore.notebook.render.panel import BLANK

SETUP = """
import threading, time
from lakeshore import Dispatch, SyncQueue, wire
from lakeshore.notebook.panels.live_panel import show_jobs
from lakeshore.notebook.panels.surface import UI_THREAD, shutdown

def fresh():
    global plane, q
    shutdown()
    plane = Dispatch(":memory:")
    q = SyncQueue("gpu", dispatch=plane)

fresh()

def work(total, rate, block=50):
    id = plane.claim("gpu", "w").id
    began = time.monotonic()
    for n in range(0, total, block):
        values = [{"epoch": k, "loss": 1 / (k + 1), "accuracy": k / total} for k in range(n, n + block)]
        plane.journal_extend(id, [wire.value_frames(v)[0] for v in values])
        time.sleep(max(0.0, began + (n + block) / rate - time.monotonic()))
    plane.ack(id, "w", frame=wire.end_frame(0))

def start(total, rate, block=50):
    threading.Thread(target=work, args=(total, rate, block), daemon=True).start()
"""


class Recording:
    """A kernel, and the messages that it has published for the cells of a test."""

    def __init__(self, kernel: Kernel) -> None:
        self._kernel = kernel
        self.messages: list[Message] = []

    def run(self, code: str) -> CellResult:
        seen = self._kernel.run(textwrap.dedent(code), allow_stdin=True)
        self.messages += seen.messages
        return seen

    def ok(self, code: str) -> str:
        """Run a cell that must succeed, and return what it has written to both streams."""
        seen = self.run(code)
        assert seen.status == "ok", seen.reply
        return "".join(content["text"] for kind, content in seen.outputs if kind == "stream")

    def listen(self, is_wanted: Callable[[Message], bool]) -> Message:
        """Return the first message that is wanted, waiting for it if necessary."""
        for message in self.messages:
            if is_wanted(message):
                return message
        while True:
            self.messages.append(self._kernel.receive())
            if is_wanted(self.messages[-1]):
                return self.messages[-1]

    def of(self, *kinds: str) -> list[Message]:
        """Return the messages of these types."""
        return [message for message in self.messages if message["msg_type"] in kinds]


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kernel]:
    with Kernel(tmp_path_factory.mktemp("panels")) as kernel:
        kernel.ok(SETUP)
        yield kernel


@pytest.fixture
def kernel(shared: Kernel) -> Recording:
    shared.ok("fresh()")
    return Recording(shared)


def html_in(message: dict[str, Any]) -> str:
    return str(message["content"].get("data", {}).get("text/html", ""))


def is_stand_in(message: dict[str, Any]) -> bool:
    return message["msg_type"] == "update_display_data" and '<div class="lk-s-' in html_in(message)


def is_record(message: dict[str, Any]) -> bool:
    is_update = message["msg_type"] == "update_display_data"
    return is_update and "lk-record" in html_in(message) and not is_stand_in(message)


def test_ten_thousand_frames_cost_few_messages_and_few_bytes(kernel: Recording) -> None:
    began = time.monotonic()
    kernel.ok("id = q.submit({'x': 1}); panel = show_jobs(plane, id, name='train'); start(10_000, 5_000)")
    record = kernel.listen(is_record)["content"]["data"]
    seconds = time.monotonic() - began
    panel = kernel.of("comm_open", "comm_msg", "display_data", "update_display_data")
    size = sum(len(json.dumps(m["content"])) for m in panel)
    assert len(panel) <= 80 + 24 * seconds, Counter(m["msg_type"] for m in panel)
    assert size <= 100_000 + 180_000 * seconds
    assert len(json.dumps(record)) <= 44_000  # with 14,000 for the script of the plots
    assert "10,000 frames" in record["text/html"] and "epoch=9999" in record["text/plain"]
    assert "application/vnd.jupyter.widget-view+json" not in record


def test_the_first_bundle_serves_every_reader(kernel: Recording) -> None:
    id = kernel.ok("id = q.submit({'x': 1}); panel = show_jobs(plane, id, name='train'); print(id)").split()[
        -1
    ]
    message, stand_in, *rest = kernel.of("display_data")
    data = message["content"]["data"]
    assert not rest and message["content"]["transient"]["display_id"]
    assert stand_in["content"]["data"] == BLANK
    assert data["application/vnd.jupyter.widget-view+json"]["model_id"]
    assert data["text/html"].startswith('<div class="lakeshore-panel ') and "\n" not in data["text/html"]
    assert id in data["text/plain"] and "queued" in data["text/plain"]
    assert "%lakeshore worker start gpu" in data["text/plain"]
    kernel.ok("plane.cancel(id)")
    update = kernel.listen(is_record)
    assert update["content"]["transient"] == message["content"]["transient"]


def test_a_live_panel_has_a_record_to_be_saved_with(kernel: Recording) -> None:
    id = kernel.ok("id = q.submit({'x': 1}); panel = show_jobs(plane, id, name='train'); print(id)").split()[
        -1
    ]
    (opened,) = [m for m in kernel.of("display_data") if m["content"]["data"] == BLANK]
    began = time.monotonic()
    kernel.ok("plane.claim('gpu', 'w')")
    stand_in = kernel.listen(lambda m: is_stand_in(m) and "running" in m["content"]["data"]["text/plain"])
    data = stand_in["content"]["data"]
    assert f"`%lakeshore stream {id[-8:]}`" in data["text/plain"] and "as of 2" in data["text/plain"]
    assert 'data-state="running"' in data["text/html"]
    kernel.ok("plane.ack(id, 'w', frame=wire.end_frame(0))")
    kernel.listen(is_record)
    last = kernel.listen(lambda m: m["content"].get("data") == BLANK and m != opened)
    assert last["content"]["transient"] == stand_in["content"]["transient"]
    n_stand_ins = len([m for m in kernel.of("update_display_data") if is_stand_in(m)])
    assert n_stand_ins <= 3 + (time.monotonic() - began) / HTML_SECONDS


def test_a_finished_job_is_a_record_without_a_widget(kernel: Recording) -> None:
    kernel.ok("id = q.submit({'x': 1}); work(50, 1e6); q.stream(id)")
    kernel.messages.clear()
    kernel.ok("q.stream(id)")
    message, *rest = kernel.of("comm_open", "comm_msg", "display_data", "update_display_data")
    assert not rest and set(message["content"]["data"]) == {"text/html", "text/plain"}
    assert "succeeded" in message["content"]["data"]["text/plain"]


def test_a_failed_job_keeps_its_view_beside_one_record(kernel: Recording) -> None:
    kernel.ok("id = q.submit({'x': 1}); plane.claim('gpu', 'w')")
    kernel.ok("plane.nack(id, 'w', error='ValueError: bad', retry=False); panel = show_jobs(plane, id)")
    view, stand_in = (m["content"]["data"] for m in kernel.of("update_display_data"))
    assert "application/vnd.jupyter.widget-view+json" in view and view["text/plain"] == ""
    assert "lk-record" in stand_in["text/html"] and "ValueError: bad" in stand_in["text/plain"]
    assert kernel.ok("print(panel.state)").strip() == "failed"


def test_a_panel_that_a_job_displays_is_one_display_of_its_log(kernel: Recording) -> None:
    shown = kernel.ok(
        """
        from lakeshore import run_worker, thunk
        def show(id):
            display(SyncQueue("gpu").stream(id))
        other = SyncQueue("other")
        job = other.submit(thunk(show, SyncQueue("gpu").submit(1)))
        run_worker(other, once=True)
        print([sorted(item["display"]) for item in other.logs(job)])
        """
    )
    assert shown.splitlines()[-1] == "[['text/html', 'text/plain']]"


@pytest.mark.quick
def test_the_panel_advances_while_the_main_thread_is_busy(kernel: Recording) -> None:
    kernel.ok("id = q.submit({'x': 1}); panel = show_jobs(plane, id); plane.claim('gpu', 'w')")
    kernel.ok(
        """
        for n in range(5):
            plane.journal_extend(id, wire.value_frames(f"mark-{n}"))
            while f"mark-{n}" not in panel._surface._view.html: sum(range(1000))
        """
    )
    kernel.listen(lambda m: m["msg_type"] == "comm_msg" and "mark-4" in str(m["content"]))


def test_an_idle_panel_sends_next_to_nothing(kernel: Recording) -> None:
    kernel.ok("id = q.submit({'x': 1}); panel = show_jobs(plane, id)")
    kernel.messages.clear()
    began = time.monotonic()
    kernel.ok("time.sleep(1.5)")
    assert len(kernel.of("comm_msg")) <= 2 + (time.monotonic() - began)
    kernel.ok("panel.freeze(); plane.cancel(id)")


def test_twenty_panels_at_once_share_the_budget(kernel: Recording) -> None:
    kernel.ok(
        """
        ids = [q.submit({'n': n}) for n in range(20)]
        panels = [show_jobs(plane, id) for id in ids]
        for id in ids: start(200, 100, block=10)
        time.sleep(0.3)
        """
    )
    kernel.messages.clear()
    began = time.monotonic()
    kernel.ok("states = [panel.wait(60) for panel in panels]")
    spent = time.monotonic() - began
    assert len(kernel.of("comm_msg", "update_display_data")) <= 220 * spent + 150
    assert kernel.ok("print(states.count('succeeded'))").strip() == "20"


def test_an_interrupt_ends_a_wait_and_the_next_cell_runs(kernel: Recording) -> None:
    kernel.ok("id = q.submit({'x': 1}); panel = show_jobs(plane, id)")
    seen = kernel.run(
        """
        import signal
        def interrupt_once(deadline):
            signal.raise_signal(signal.SIGINT)
        panel._check = interrupt_once  # called inside the loop of `wait`
        panel.wait()
        """
    )
    assert seen.error == "Detached"
    assert "lakeshore cancel" in "".join(seen.reply["traceback"])
    assert kernel.ok("print(plane.get(id)['state'])").strip() == "queued"
    kernel.ok("plane.cancel(id)")
    kernel.listen(is_record)


def test_updates_carry_the_request_that_is_current(kernel: Recording) -> None:
    kernel.ok("id = q.submit({'x': 1}); panel = show_jobs(plane, id)")
    kernel.ok("plane.cancel(id); print(panel.wait(60))")
    update = kernel.listen(is_record)
    shown = next(m for m in kernel.of("display_data"))
    assert update["parent_header"]["msg_id"] != shown["parent_header"]["msg_id"]


def test_views_of_ended_jobs_do_not_pile_up(kernel: Recording) -> None:
    kernel.ok(
        """
        from lakeshore.notebook.panels import surface
        surface.ENDED_VIEWS = len(surface._ENDED) + 2
        for n in range(5):
            id = q.submit(n); panel = show_jobs(plane, id); plane.cancel(id); panel.wait(60)
        """
    )
    closed = {m["content"]["comm_id"] for m in kernel.of("comm_close")}
    opened = {m["content"]["comm_id"] for m in kernel.of("comm_open")}
    assert len(closed) >= 3 * 10 and len(opened) > len(closed)


def test_a_fan_out_is_one_panel(kernel: Recording) -> None:
    kernel.ok("ids = q.submit_many([1, 2, 3]); group = show_jobs(plane, ids, name='grid')")
    kernel.ok("c = plane.claim('gpu', 'w'); plane.ack(c.id, 'w'); [plane.cancel(i) for i in ids]")
    assert kernel.ok("print(group.wait(60))").strip() == "cancelled"
    record = kernel.listen(lambda message: "3 of 3 finished" in html_in(message))["content"]["data"]
    assert "lk-record" in record["text/html"] and "grid · 1 succeeded" in record["text/plain"]


@pytest.mark.slow
@pytest.mark.parametrize("how", ["text=True", "widget"])
def test_without_ipywidgets_the_display_is_replaced_once_a_second(how: str, tmp_path: Path) -> None:
    with Kernel(tmp_path) as started:
        kernel = Recording(started)
        option = "" if how == "widget" else how
        if how == "widget":
            kernel.ok("import sys; sys.modules['ipywidgets'] = None")
        kernel.ok(SETUP)
        began = time.monotonic()
        kernel.ok(f"id = q.submit(1); panel = show_jobs(plane, id, {option})")
        kernel.listen(lambda m: m["msg_type"] == "update_display_data")
        kernel.ok("start(300, 200, block=10); print(panel.wait(60))")
        updates = kernel.of("update_display_data")
        # The final record is sent for two cells.
        assert 2 <= len(updates) <= 2 + (time.monotonic() - began) / HTML_SECONDS
        assert not kernel.of("comm_open")
        assert not [m for m in updates if is_stand_in(m)], "a replaced display needs no stand-in"
        last = updates[-1]["content"]["data"]
        assert "epoch=299" in last["text/plain"]
        assert ("text/html" in last) == (how == "widget")


@pytest.mark.slow
def test_a_kernel_with_live_panels_exits_by_itself(tmp_path: Path) -> None:
    with Kernel(tmp_path) as kernel:
        kernel.ok(SETUP)
        kernel.ok("ids = [q.submit(n) for n in range(3)]\npanels = [show_jobs(plane, id) for id in ids]")
        assert kernel.shut_down() == 0


SUBMIT = """
import threading, time
from lakeshore import Dispatch, SyncQueue, thunk, run_worker
from lakeshore.notebook.panels import surface
surface.CATCH_UP_SECONDS = 60
q = SyncQueue('gpu', dispatch=Dispatch(':memory:'))
threading.Thread(target=lambda: run_worker(q, poll=0.02), daemon=True).start()
"""
JOB = """
def job():
    import time
    for i in range(5):
        time.sleep(.1)
        yield f'step-{i}'
inv = q.submit(thunk(job))
"""


PIXEL = base64.b64decode(
    "iVBORw0KGgoAAAANSUhEUgAAAAEAAAABCAYAAAAfFcSJAAAADUlEQVR42mNk+M9QDwADhgGAWjR9awAAAABJRU5ErkJggg=="
)


def executed(tmp_path: Path, *cells: str) -> Any:
    import nbclient
    import nbformat

    nb = nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(cell) for cell in cells])
    where = {"metadata": {"path": str(tmp_path)}}
    nbclient.NotebookClient(nb, timeout=120, kernel_name="python3", resources=where).execute()
    return nb


@pytest.mark.slow
def test_headless_execution_keeps_the_values(tmp_path: Path) -> None:
    import nbconvert

    job = JOB.replace("inv =", f"    display(__import__('IPython').display.Image({PIXEL!r}))\ninv =")
    nb = executed(tmp_path, SUBMIT, job, "q.stream(inv)", "q.result(inv)")
    (output,) = nb.cells[2].outputs
    assert set(output["data"]) == {"text/html", "text/plain"}
    assert "step-4" in output["data"]["text/plain"] and "succeeded" in output["data"]["text/plain"]
    page, _ = nbconvert.HTMLExporter().from_notebook_node(nb)
    shown = page[page.index("lk-record") :]
    assert "succeeded" in shown and "step-4" in shown and 'src="data:image/png;base64,' in shown
    kept = json.dumps(nb.cells[2].outputs)
    assert "model_id" not in kept and "lk-s-" not in kept


@pytest.mark.slow
def test_a_job_that_ends_between_two_cells_keeps_its_record(tmp_path: Path) -> None:
    nb = executed(tmp_path, SUBMIT, JOB, "q.stream(inv)", "print(list(q.stream(inv))[-1])", "pass")
    assert "step-4" in nb.cells[2].outputs[0]["data"]["text/plain"]


@pytest.mark.slow
def test_the_last_cell_of_a_runner_keeps_the_record(tmp_path: Path) -> None:
    """`test_headless_execution_keeps_the_values` covers a last cell that waits for the result."""
    nb = executed(tmp_path, SUBMIT, JOB, "q.stream(inv)", "list(q.stream(inv))")
    (output,) = nb.cells[2].outputs
    assert "succeeded" in output["data"]["text/plain"]


SHELL = """
import contextlib, io, json, sys
from traitlets.config import Config
from IPython.core.interactiveshell import InteractiveShell
config = Config(); config.HistoryManager.enabled = False; config.InteractiveShell.colors = "nocolor"
ip = InteractiveShell.instance(config=config)
out = io.StringIO()
with contextlib.redirect_stdout(out):
    for cell in json.loads(sys.stdin.read()):
        ip.run_cell(cell).raise_error()
sys.stdout.write(json.dumps({"OUT": ip.user_ns.get("OUT"), "text": out.getvalue()}))
"""


def in_shell(home: Path, *cells: str) -> dict[str, Any]:
    """Run cells in a shell that has no kernel and no front end."""
    run = subprocess.run(
        [sys.executable, "-c", SHELL],
        input=json.dumps([textwrap.dedent(cell) for cell in cells]),
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert run.returncode == 0, run.stderr[-3000:]
    answer: dict[str, Any] = json.loads(run.stdout)
    return answer


def test_a_shell_without_a_front_end_reads_text(home: Path) -> None:
    answer = in_shell(
        home,
        """
        from lakeshore import SyncQueue, thunk, run_worker
        q = SyncQueue('gpu')
        def job():
            yield from ['alpha-1', 'beta-2', 'gamma-3']
        inv = q.submit(thunk(job)); run_worker(q, once=True)
        """,
        """
        import threading
        before = threading.enumerate()
        display(q.stream(inv))
        OUT = [inv, [t.name for t in threading.enumerate() if t not in before]]
        """,
    )
    inv, threads = answer["OUT"]
    assert inv in answer["text"] and "gamma-3" in answer["text"] and "succeeded" in answer["text"]
    assert threads == []


def test_a_flood_of_finished_frames_is_bounded_in_a_shell(home: Path) -> None:
    answer = in_shell(
        home,
        """
        from lakeshore import SyncQueue, Dispatch, thunk, run_worker
        q = SyncQueue('gpu', dispatch=Dispatch(':memory:'))
        def job():
            for i in range(2000): yield f'line {i} ' + 'x' * 60
        inv = q.submit(thunk(job)); run_worker(q, once=True)
        """,
        "display(q.stream(inv))",
    )
    assert "line 1999" in answer["text"] and "2,000 frames" in answer["text"]
    assert len(answer["text"]) < 20_000


def test_after_many_submits_all_widgets_are_closed_and_the_ui_thread_is_gone(kernel: Recording) -> None:
    kernel.ok(
        """
        from ipywidgets.widgets import widget
        registry = getattr(widget, "_instances", widget.Widget.widgets)  # ipywidgets 8, else 7
        base = len(registry)
        """
    )
    # Use several cells, since a slow machine would lose messages from one long cell.
    for _ in range(10 if LONG else 2):
        kernel.ok(
            """
            for n in range(20):
                panel = show_jobs(plane, q.submit(n))
                plane.cancel(panel.id)
            """
        )
    kernel.ok("panel = show_jobs(plane, q.submit(0))")
    assert "lakeshore-panels" in kernel.ok("print([t.name for t in threading.enumerate()])")
    kernel.ok("plane.cancel(panel.id); print(panel.wait(60)); UI_THREAD.shutdown(60); shutdown()")
    said = kernel.ok("print(len(registry) - base, [t.name for t in threading.enumerate()])")
    assert said.startswith("0 ") and "lakeshore-panels" not in said, said
