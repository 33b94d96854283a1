"""The magics in real kernels, with workers in the kernel, in a child process, and in separate processes."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from pathlib import Path

import pytest
from support.kernel import Kernel
from support.processes import alive
from support.waiting import wait_until

from lakeshore import Dispatch, SyncQueue
from tests.notebook.conftest import daemon_once


def test_names_both_ways_and_a_daemon_elsewhere(
    shared_kernel: Kernel, shared_plane: Dispatch, tmp_path_factory: pytest.TempPathFactory
) -> None:
    kernel, plane, home = shared_kernel, shared_plane, shared_kernel.home
    kernel.run("import math\ndef helper(x):\n    return math.floor(x) + K\nK = 10")
    reply = kernel.run("%%lakeshore submit gpu\ndef crunch():\n    return helper(2.5)")
    assert reply.status == "ok"
    id = kernel.value("_lakeshore")
    assert id in reply.static_text
    assert kernel.value("crunch()") == 12
    kernel.run("%%lakeshore submit gpu\nK = 1\nclass Local:\n    y = helper(1.5)\n[Local.y, __name__]")
    whole = kernel.value("_lakeshore")
    for _ in range(2):
        daemon_once(home, tmp_path_factory.mktemp("elsewhere"))
    queue = SyncQueue("gpu", dispatch=plane)
    assert queue.result(id, timeout=0) == 12
    assert queue.result(whole, timeout=0) == [2, "__main__"]


def test_every_rejection_is_an_error_of_one_line(shared_kernel: Kernel, shared_plane: Dispatch) -> None:
    kernel, before = shared_kernel, shared_plane.queues()
    for code, ename, says in [
        ("%%lakeshore submit gpu\n\n# nothing", "UsageError", "empty"),
        ("%%lakeshore submit $nope\n1", "UsageError", "nope"),
        ("%%lakeshore submit gpu\ndef job():\n    !echo hi\n    return 1", "UsageError", "line 3"),
        ("%%lakeshore submit gpu\ndef job():\n    a = 1\n    return a +* 2", "SyntaxError", "a +* 2"),
        ("%lakeshore show 01NOSUCHJOB", "UnknownInvocation", "01NOSUCHJOB"),
        ("%lakeshore submt gpu", "UsageError", "submit"),
        ("f = open('/dev/null')\n", "", ""),
        ("%%lakeshore submit gpu\nx = f.read()\nx", "CaptureError", "`f`"),
    ]:
        reply = kernel.run(code)
        assert (reply.status, reply.error) == (("error", ename) if ename else ("ok", None)), reply.text
        assert says in reply.static_text
        if ename not in ("", "SyntaxError"):
            assert len(reply.static_text.strip().splitlines()) == 1, reply.text
    assert shared_plane.queues() == before


def test_tab_and_question_mark(shared_kernel: Kernel) -> None:
    kernel = shared_kernel
    for text, matches in [
        ("%lakeshore st", ["stack", "status", "stream"]),
        ("%%lakeshore submit --dr", ["--dry-run"]),
    ]:
        reply = kernel.client.complete(text, len(text), reply=True, timeout=60)["content"]
        assert reply["matches"] == matches
        assert text[: reply["cursor_start"]] + matches[0] == text[: text.rindex(" ") + 1] + matches[0]
    (page,) = kernel.run("%lakeshore?").reply["payload"]
    assert all(word in page["data"]["text/plain"] for word in ("%%lakeshore submit gpu", "doctor"))


@pytest.mark.quick
def test_reattach_after_a_kernel_restart(
    kernels: Callable[[], Kernel], home: Path, plane: Dispatch, tmp_path: Path
) -> None:
    first = kernels()
    first.run("%%lakeshore submit gpu -k train\ndef train():\n    yield {'i': 0}\n    return 'done'")
    id = first.value("_lakeshore")
    first.close()
    daemon_once(home, tmp_path)
    second = kernels()
    for ref in (id, id[:20], "train"):
        assert second.value(f"get_ipython().run_line_magic('lakeshore', 'result {ref}')") == "done"
    shown = second.run(f"%lakeshore stream {id}")
    assert shown.status == "ok"
    assert id in shown.static_text
    assert "succeeded" in shown.static_text
    reply = second.run("%%lakeshore submit gpu -k train --text\n1")
    assert "exists (succeeded" in reply.static_text


def test_worker_in_the_kernel_prints_into_no_cell(kernels: Callable[[], Kernel]) -> None:
    kernel = kernels()
    kernel.run("%lakeshore worker start gpu")
    reply = kernel.run(
        "%%lakeshore submit gpu -w 60 -q -r value\nimport sys\nprint('from the body')\n"
        "print('and its stderr', file=sys.stderr)\ndisplay('shown')\n6 * 7"
    )
    assert reply.status == "ok", reply.text
    assert "from the body" not in reply.static_text
    assert kernel.value("value") == 42
    logs = kernel.run("%lakeshore logs _lakeshore").static_text
    assert all(word in logs for word in ("from the body", "and its stderr", "shown"))
    pid = kernel.process().pid
    kernel.client.shutdown()
    wait_until(lambda: not alive(pid))


def test_interrupt_ends_the_wait_and_not_the_worker(kernels: Callable[[], Kernel], plane: Dispatch) -> None:
    kernel = kernels()
    kernel.run("%lakeshore worker start gpu --process")
    kernel.run("import threading, os, signal, time")
    kernel.run(
        "%%lakeshore submit gpu -q -o slow\nimport time\nfrom lakeshore import run\nrun.progress(1)\n"
        "while True: time.sleep(0.2)"
    )
    slow = kernel.value("slow")
    wait_until(lambda: (plane.get(slow) or {})["state"] == "running")
    request = kernel.begin("%lakeshore wait slow")
    kernel.wait_until_blocked()
    kernel.interrupt()
    reply = kernel.wait(request)
    assert (reply.status, reply.error) == ("error", "Detached")
    assert f"%lakeshore cancel {slow[-8:]}" in reply.error_text
    assert kernel.value("1 + 1") == 2
    assert (plane.get(slow) or {})["state"] == "running"
    (row,) = plane.workers("gpu")
    assert row["running"] == 1
    kernel.run("%lakeshore cancel slow")
    kernel.run("%%lakeshore submit gpu -q -w 60 -r value\n'still works'")
    assert kernel.value("value") == "still works"
    kernel.run("%lakeshore worker stop")
    wait_until(lambda: kernel.run("%lakeshore worker status").static_text.startswith("no worker"))


@pytest.mark.parametrize("end", ["shutdown", "kill"])
def test_a_process_ends_with_its_kernel(kernels: Callable[[], Kernel], plane: Dispatch, end: str) -> None:
    kernel = kernels()
    kernel.run("from lakeshore.notebook import kernel_workers\nkernel_workers.START_SECONDS = 60")
    kernel.run("w = %lakeshore worker start gpu --process")
    assert [row["pid"] for row in plane.workers("gpu")] == [kernel.value("w._runner.pid")]
    pid = int(kernel.value("w._runner.pid"))
    kernel.run("%%lakeshore submit gpu -q -w 60\n1")
    assert alive(pid)
    if end == "kill":
        os.kill(kernel.process().pid, signal.SIGKILL)
    kernel.close()
    wait_until(lambda: not alive(pid))


def test_a_remote_error_shows_the_users_lines(shared_kernel: Kernel, tmp_path: Path) -> None:
    kernel, home = shared_kernel, shared_kernel.home
    kernel.run("%%lakeshore submit gpu -q\ndef ratio(d):\n    return 10 / d\ndef job():\n    return ratio(0)")
    daemon_once(home, tmp_path)
    reply = kernel.run("%lakeshore result _lakeshore")
    assert (reply.status, reply.error) == ("error", "InvocationFailed")
    assert all(
        text in reply.static_text for text in ("ZeroDivisionError", "ratio", "return 10 / d", "line 3")
    ), reply.text
    assert "lakeshore/notebook" not in reply.static_text and "lakeshore/magics" not in reply.static_text
