"""The worker in a real kernel: restarts, kills, job output, progress bars, and unloading the extension."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from support.kernel import Kernel
from support.processes import alive
from support.waiting import wait_until

from lakeshore import Dispatch, SyncQueue

FRAMES = """%%lakeshore submit gpu -o slow --retries 2
import os, time
def frames():
    for n in range(40):
        yield {"n": n}
        time.sleep(0.02)
        while n == 2 and not os.path.exists("proceed"):
            time.sleep(0.05)
"""
"""A job that pauses after three frames until the file `proceed` exists in the kernel's directory."""


def running(plane: Dispatch, id: str) -> bool:
    return (plane.get(id) or {})["state"] == "running"


def test_a_restart_in_mid_job_loses_no_frame(
    kernels: Callable[[], Kernel], plane: Dispatch, tmp_path: Path
) -> None:
    first, queue = kernels(), SyncQueue("gpu", dispatch=plane)
    first.run("%lakeshore worker start gpu --process")
    first.run(FRAMES)
    id = first.value("slow")
    seen = queue.stream(id, timeout=60)
    assert [next(seen)["n"] for _ in range(3)] == [0, 1, 2]
    first.close()
    (tmp_path / "proceed").touch()
    second = kernels()
    second.run("%lakeshore worker start gpu")
    shown = second.run(f"%lakeshore stream {id} --wait")
    assert shown.status == "ok", shown.text
    assert second.value(f"[v['n'] for v in __import__('lakeshore').SyncQueue('gpu').stream({id!r})]") == list(
        range(40)
    )
    assert (plane.get(id) or {})["state"] == "succeeded"


@pytest.mark.timing
@pytest.mark.parametrize("how", ["", "--process"])
def test_a_restart_with_a_worker_and_three_panels_is_quick_and_gives_the_job_back(
    kernels: Callable[[], Kernel], plane: Dispatch, how: str
) -> None:
    kernel = kernels()
    kernel.run(f"%lakeshore worker start gpu {how}")
    for _ in range(3):
        assert kernel.run(FRAMES).status == "ok"
    id = next(row["id"] for row in reversed(plane.invocations()))
    wait_until(lambda: running(plane, id))
    kernel.manager.shutdown_wait_time = 120  # so that the kernel exits by itself, not through a signal
    began = time.monotonic()
    kernel.manager.shutdown_kernel(restart=True)  # a restart waits for this before it starts a new kernel
    assert time.monotonic() - began < 15, "the kernel waited for the job's grace period"
    assert not kernel.manager.is_alive()
    if not how:  # a process keeps running the job during its grace period
        wait_until(lambda: not running(plane, id), 15)
        assert (plane.get(id) or {})["state"] == "queued"
    for row in plane.invocations():
        plane.cancel(row["id"])


def test_a_process_drains_when_its_kernel_is_killed(
    kernels: Callable[[], Kernel], plane: Dispatch, tmp_path: Path
) -> None:
    kernel = kernels()
    kernel.run("w = %lakeshore worker start gpu --process")
    pid = int(kernel.value("w._runner.pid"))
    kernel.run(FRAMES)
    kernel.run(FRAMES)
    first = min(row["id"] for row in plane.invocations())
    wait_until(lambda: running(plane, first))
    kernel_pid = kernel.process().pid
    os.kill(kernel_pid, signal.SIGKILL)
    wait_until(lambda: not alive(kernel_pid))  # the worker's stdin is closed now
    (tmp_path / "proceed").touch()
    wait_until(lambda: not alive(pid))
    assert sorted(row["state"] for row in plane.invocations()) == ["queued", "succeeded"]


def test_job_output_and_progress_bars_appear_in_no_cell(kernels: Callable[[], Kernel]) -> None:
    kernel = kernels()
    kernel.run("%lakeshore worker start gpu")
    began = time.monotonic()
    kernel.run(
        "%%lakeshore submit gpu -q -o job\nimport sys, time, threading\nfrom lakeshore import track\n"
        "from tqdm import tqdm\nfrom rich.progress import track as rich_track\n"
        "for _ in range(10):\n  print('BODY'); sys.stderr.write('BODY'); display('BODY'); time.sleep(.02)\n"
        "threading.Thread(target=print, args=('BODY',)).start()\n"
        "for n in tqdm(range(2000)): time.sleep(0.0002)\n"
        "for n in rich_track(range(200)): time.sleep(0.001)\n"
        "for n in track(range(300), description='steps'): pass\n'done'"
    )
    said = ""
    while kernel.run("%lakeshore wait job --timeout 0.01").status != "ok":
        said += kernel.run("import time; time.sleep(0.05); print('cell')").static_text
    assert "BODY" not in said
    assert "%|" not in said
    kernel.run("from lakeshore import SyncQueue\nq = SyncQueue('gpu')")
    logs = kernel.run("%lakeshore logs job").static_text
    assert logs.count("BODY") >= 21
    assert len(logs.splitlines()) < 200
    progress = kernel.value("[v for v in q.topic(f'{job}.progress').listen(timeout=0.2)]")
    assert progress[-1]["done"] == 300
    assert len(progress) < 20 + 10 * (time.monotonic() - began), "progress reports are rate-limited"


def test_a_job_cannot_prompt_in_a_cell(kernels: Callable[[], Kernel]) -> None:
    kernel = kernels()
    kernel.run(
        "import builtins, getpass, time\nbefore = input.__name__, type(get_ipython().kernel.raw_input)"
    )
    kernel.run("%load_ext lakeshore\n%lakeshore worker start gpu")
    ask = "%%lakeshore submit gpu -q --retries 0 -o {} {}\ninput('BODY')"
    assert kernel.run(ask.format("in_a_cell", "--wait")).error == "InvocationFailed"
    kernel.run(ask.format("between", ""))
    for job in ("in_a_cell", "between"):
        said = kernel.run(f"%lakeshore result {job} --timeout 60").static_text
        assert "InputRefused: input('BODY')" in said
    kernel.run("%lakeshore worker stop gpu")
    assert kernel.value("(input.__name__, type(get_ipython().kernel.raw_input)) == before")
    assert "raw_input" not in kernel.value("list(vars(get_ipython().kernel))")


def test_the_workers_line_is_kept_up(kernels: Callable[[], Kernel]) -> None:
    kernel = kernels()
    first = kernel.run("%lakeshore worker start gpu")
    assert "running, 0 executed" in first.static_text
    came = kernel.run("%%lakeshore submit gpu -q\n1 + 1").messages.copy()
    said = ""
    while "running, 1 executed" not in said:  # the update may belong to any request
        message = came.pop(0) if came else kernel.receive()
        if message["msg_type"] == "update_display_data":
            said = message["content"]["data"]["text/plain"]
    again = kernel.run("%lakeshore worker start gpu")
    places = [
        message["content"]["transient"]["display_id"]
        for reply in (first, again)
        for message in reply.messages
        if message["msg_type"] == "display_data"
    ]
    assert len(places) == 2
    assert len(set(places)) == 1, "one panel, shown twice"
    stopped = kernel.run("%lakeshore worker stop")
    assert stopped.status == "ok"


def test_unloading_leaves_nothing(kernels: Callable[[], Kernel]) -> None:
    kernel = kernels()
    look = (
        "[sorted(t.name for t in threading.enumerate() if 'lakeshore' in t.name), "
        "'lakeshore' in ip.magics_manager.magics['line'], 'lakeshore' in ip.magics_manager.magics['cell'], "
        "len(ip.Completer.custom_matchers), sorted(map(str, formatter.deferred_printers)), "
        "type(sys.stdout).__module__, type(sys.stderr).__module__, len(ip.events.callbacks['pre_run_cell'])]"
    )
    kernel.run(
        "import sys, threading\nip = get_ipython()\n"
        "formatter = ip.display_formatter.ipython_display_formatter"
    )
    kernel.run("%unload_ext lakeshore")
    before = kernel.value(look)
    kernel.run("%load_ext lakeshore\n%reload_ext lakeshore")
    assert kernel.value(look)[1:3] == [True, True]
    kernel.run(
        "%lakeshore worker start gpu\nfrom lakeshore import SyncQueue\nw = SyncQueue('other').worker()\nw"
    )
    kernel.run("%%lakeshore submit gpu\nimport time\ntime.sleep(0.1)")
    kernel.run("%%lakeshore submit nobody\n1")
    kernel.run("w.stop()\n%unload_ext lakeshore")
    wait_until(lambda: kernel.value(look) == before)


def test_two_kernels_share_the_work(kernels: Callable[[], Kernel]) -> None:
    client, server = kernels(), kernels()
    server.run("%lakeshore worker start gpu")
    client.run("rate = 3")
    reply = client.run("%%lakeshore submit gpu --wait 60 -r value\nprint('there')\nrate * 14")
    assert reply.status == "ok", reply.text
    assert client.value("value") == 42
    assert "rate" not in server.value("[n for n in globals() if n == 'rate']")
    assert "there" not in server.run("1").static_text
