"""The kernel behaves like ipykernel."""

import itertools
import os
import unittest

import jupyter_kernel_test
import pytest
from support.cells import GATE
from support.kernel import SECONDS
from support.notebook import notebooks
from support.waiting import wait_until


@pytest.fixture(scope="module")
def nb(tmp_path_factory):
    folder, home = tmp_path_factory.mktemp("project"), tmp_path_factory.mktemp("home")
    with pytest.MonkeyPatch.context() as patch, notebooks(folder, home) as open_notebook:
        patch.setenv("LAKESHORE_HOME", str(home))
        yield open_notebook()


def test_a_short_cell_shows_nothing_of_ours(nb):
    kinds = [message["msg_type"] for message in nb.run("print(1)\n2").messages]
    assert list(dict.fromkeys(kinds)) == ["status", "execute_input", "stream", "execute_result"]


def test_completion_and_help_know_live_objects(nb):
    nb.ok("import sqlite3\ndb = sqlite3.connect(':memory:')")
    matches = nb.client.complete("db.executem", reply=True, timeout=SECONDS)["content"]["matches"]
    assert any(match.endswith("executemany") for match in matches)
    (page,) = nb.client.execute("db.execute?", reply=True, timeout=SECONDS)["content"]["payload"]
    assert "SQL" in page["data"]["text/plain"]


def test_input(nb):
    cell = nb.send("input('Name? ').upper()")
    assert nb.answer("run")["prompt"] == "Name? "
    assert nb.wait(cell).value == "'RUN'"


def test_debug(nb):
    failed = nb.run("def f(local):\n    for _ in range(2): 1 / 0\nf(6 * 7)", stop_on_error=False)
    assert failed.error == "ZeroDivisionError"
    cell = nb.send("%debug")
    nb.answer("p local")
    nb.answer("q")
    assert "42" in nb.wait(cell).stdout


def test_an_interrupt_stops_the_cell_and_aborts_the_queued_one(nb):
    cells = [nb.send("epochs = 3\n" + GATE), nb.send("epochs = 4")]
    wait_until(nb.path.with_name("started").exists)
    nb.interrupt()
    assert nb.wait(cells[0]).error == "KeyboardInterrupt"
    assert nb.wait(cells[1]).status == "aborted"
    assert nb.ok("epochs") == "3"


def test_an_interrupt_stops_a_cell_that_awaits(nb):
    code = "import asyncio\nasyncio.get_running_loop().call_later(0.5, print)\nawait asyncio.Event().wait()"
    cell = nb.send(code, stop_on_error=False)
    nb.read_until(cell, lambda seen: seen.stdout)
    nb.interrupt()
    assert nb.wait(cell).error == "CancelledError"


def test_a_slider_calls_back(nb):
    nb.ok("import ipywidgets\nseen = []\ns = ipywidgets.IntSlider()")
    comm = nb.ok("s.observe(lambda change: seen.append(change.new), 'value')\ns.model_id")
    moved = {"method": "update", "state": {"value": 7}, "buffer_paths": []}
    nb.client.shell_channel.send(
        nb.client.session.msg("comm_msg", {"comm_id": comm.strip("'"), "data": moved})
    )
    assert nb.ok("seen") == "[7]"


def test_threads_and_tasks_go_on_between_cells(nb):
    nb.ok(
        "import asyncio, threading\nitems, go = [], threading.Event()",
        "thread = threading.Thread(target=lambda: go.wait() and items.extend(range(10)))\nthread.start()",
        "task = asyncio.create_task(asyncio.to_thread(thread.join))",
    )
    assert nb.ok("go.set()\nawait task\nlen(items)") == "10"


@pytest.mark.long
def test_cells_end_although_no_socket_can_be_opened(notebook):
    nb = notebook()
    nb.ok("import resource, socket\nlimits = resource.getrlimit(resource.RLIMIT_NOFILE)\nprint(limits)")
    nb.wait_until_saved()
    nb.ok("socket.socket = type('Proxied', (socket.socket,), {'connect': None})")
    nb.ok("resource.setrlimit(resource.RLIMIT_NOFILE, (16, limits[1]))")
    assert nb.ok("resource.setrlimit(resource.RLIMIT_NOFILE, limits)", "6 * 7") == "42"


def test_stored_output_has_no_blank_errors(nb):
    nb.ok("import sys\ndef write(text): sys.stderr.write(text)")
    nb.ok("class Shown(Exception): _render_traceback_ = list")
    code = r"write('\r50%\r   \r'); display(1); write('kept\r'); display(2); raise Shown"
    nb.run(code, stop_on_error=False)
    shown = [each["content"] for each in nb.run("%lakeshore kernel output --last 1").messages]
    errors = [each["text"] for each in shown if each.get("name") == "stderr"]
    assert "kept\r" in errors and all(errors) and "50%" not in "".join(errors)


def test_a_flood_of_output_arrives_whole(nb):
    seen = nb.run("for n in range(300): print(n, 'x' * 9999, flush=True)")
    assert [int(line.split()[0]) for line in seen.stdout.splitlines()] == list(range(300))


def test_a_forged_request_is_ignored(nb):
    key, nb.client.session.key = nb.client.session.key, b"another"
    nb.client.execute("forged = True")
    nb.client.session.key = key
    assert nb.ok("'forged' in dir()") == "False"


def test_only_the_owner_can_reach_the_kernel(nb):
    assert nb.process().parent().net_connections("inet") == []
    modes = (
        "[oct(os.stat(os.path.dirname(sys.argv[-1])).st_mode)[-3:], get_ipython().kernel.parent.transport]"
    )
    assert nb.ok(f"import os, sys\n{modes}") == "['700', 'ipc']"
    assert os.stat(os.path.join(os.environ["LAKESHORE_HOME"], "kernels")).st_mode & 0o077 == 0


def passing_conformance_tests(name):
    class Messages(jupyter_kernel_test.KernelTests):
        kernel_name = name
        language_name = "python"
        file_extension = ".py"
        code_hello_world = "print('hello, world')"
        code_stderr = "import sys; print('oops', file=sys.stderr)"
        completion_samples = [{"text": "zi", "matches": {"zip"}}]
        complete_code_samples = ["1"]
        incomplete_code_samples = ["def f(x):"]
        invalid_code_samples = ["import = 7q"]
        code_page_something = "zip?"
        code_generate_error = "1 / 0"
        code_execute_result = [{"code": "1+2+3", "result": "6"}]
        code_display_data = [{"code": "display({'text/html': 'x'}, raw=True)", "mime": "text/html"}]
        code_history_pattern = "1?2*"
        supported_history_operations = ("tail", "search")
        code_inspect_sample = "zip"
        code_clear_output = "from IPython.display import clear_output; clear_output()"

    class Welcome(jupyter_kernel_test.IopubWelcomeTests):
        kernel_name = name
        support_iopub_welcome = True

    tests = [
        test for case in (Messages, Welcome) for test in unittest.TestLoader().loadTestsFromTestCase(case)
    ]
    result = unittest.TestSuite(tests).run(unittest.TestResult())
    assert result.testsRun == len(tests), result.errors
    failed = {
        getattr(test, "test_case", test)._testMethodName: why for test, why in result.errors + result.failures
    }
    print(name, *failed.values(), sep="\n")
    return {test._testMethodName for test in tests} - failed.keys()


@pytest.mark.filterwarnings("ignore")  # those of the test library
def test_the_messaging_protocol(notebook, monkeypatch):
    monkeypatch.setattr(jupyter_kernel_test, "TIMEOUT", 60)
    plain = passing_conformance_tests("python3")
    assert len(plain) > 8
    assert passing_conformance_tests("lakeshore") >= plain


def test_the_debugger_of_jupyterlab_stops_in_a_loop(notebook):
    nb = notebook()
    numbers = itertools.count(1)

    def ask(command, **arguments):
        content = {"type": "request", "seq": next(numbers), "command": command, "arguments": arguments}
        nb.client.control_channel.send(nb.client.session.msg("debug_request", content))
        reply = nb.client.get_control_msg(timeout=SECONDS)["content"]
        assert reply["success"], reply
        return reply.get("body")

    assert not ask("debugInfo")["isStarted"]
    nb.ok("total = 0")
    ask("initialize", clientID="test", adapterID="", pathFormat="path", linesStartAt1=True)
    ask("attach")
    code = "for n in range(1):\n    total += 1"
    ask(
        "setBreakpoints", source={"path": ask("dumpCell", code=code)["sourcePath"]}, breakpoints=[{"line": 2}]
    )
    ask("configurationDone")
    cell = nb.send(code)
    wait_until(lambda: ask("debugInfo")["stoppedThreads"])
    ask("disconnect", restart=False, terminateDebuggee=False)
    assert nb.wait(cell).status == "ok"
    nb.kill()
    assert nb.ok("total") == "1"
