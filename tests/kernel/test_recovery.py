"""A kernel outlives its processes, and reports what it has lost."""

import signal
import time

import ipykernel
import psutil
import pytest
from support.cells import GATE
from support.kernel import SECONDS
from support.notebook import notebooks
from support.small_disk import mounted
from support.stored_texts import CONTROL, SET_CONTROL, assert_not_stored
from support.waiting import wait_until

from lakeshore.kernel.client.sites import site_of
from lakeshore.kernel.client.specs import Spec

SHORT_LEASE = "import sys\nif '--detached' in sys.argv: sys.argv.append('--lease=6')"
NEVER_SAVED = """
import time
class Slow:
    def __reduce__(self):
        while True: time.sleep(0.01)
slow = Slow()
open('mails', 'a').write('x')
"""


@pytest.mark.quick
def test_variables_survive_the_process(notebook):
    nb = notebook()
    nb.ok("import numpy as np\nw = np.zeros(3)\nmodel = {'w': w}", "w += 2")
    nb.kill()
    seen = nb.run("model['w'] is w, w.tolist()")
    assert seen.value == "(True, [2.0, 2.0, 2.0])"
    assert "SIGKILL" in seen.text


@pytest.mark.long
def test_earlier_directories_survive_the_process(notebook, folder):
    (folder / "a/b").mkdir(parents=True)
    nb = notebook()
    nb.ok("from pathlib import Path", "%pushd a", "%cd b")
    nb.kill()
    assert nb.ok("%cd -", "Path.cwd().name") == "'a'"
    assert nb.ok("%popd", "Path.cwd().name") == "'project'"


@pytest.mark.long
@pytest.mark.skipif(ipykernel.version_info < (7,), reason="subshells need ipykernel 7")
def test_what_a_widget_changes_in_a_subshell_is_saved(notebook):
    nb = notebook()
    nb.ok("import ipywidgets\nlabels = []\nbutton = ipywidgets.Button()")
    comm = nb.ok("button.on_click(lambda _: labels.append('cat'))\nbutton.model_id").strip("'")
    process = psutil.Process(int(nb.ok("import os\nos.getpid()")))
    nb.wait_until_saved()
    nb.client.control_channel.send(nb.client.session.msg("create_subshell_request"))
    data = {"method": "custom", "content": {"event": "click"}}
    click = nb.client.session.msg("comm_msg", {"comm_id": comm, "data": data})
    click["header"]["subshell_id"] = nb.client.get_control_msg(timeout=SECONDS)["content"]["subshell_id"]
    before = nb.survey().saved_at
    nb.client.shell_channel.send(click)
    wait_until(lambda: nb.survey().saved_at > before)
    process.kill()
    wait_until(lambda: not process.is_running())
    assert nb.ok("labels") == "['cat']"


def test_a_cell_that_crashes_again_fails_and_the_earlier_work_stays(notebook):
    nb = notebook()
    nb.ok("import os\nscores = [0.9]")
    nb.wait_until_saved()
    cells = [nb.send("os.abort()"), nb.send("scores.clear()")]
    assert nb.wait(cells[0]).error == "KernelDied"
    assert "SIGABRT" in nb.wait(cells[0]).text
    assert nb.wait(cells[1]).status == "aborted"
    assert nb.ok("scores") == "[0.9]"


def test_a_long_cell_resumes_and_the_queued_cell_follows(notebook, monkeypatch):
    monkeypatch.setenv("LAKESHORE_SNAPSHOT_EVERY", "0")
    nb = notebook()
    nb.ok("import os\nunused = 'kept'")
    nb.send(
        "by = []\nfor n in range(6):\n    if n == 4 and not os.path.exists('crashed'):\n"
        "        open('crashed', 'w').close(); os.abort()\n    by.append(os.getpid())"
    )
    assert nb.ok("len(by), len(set(by)), unused") == "(6, 2, 'kept')"


@pytest.mark.long
def test_an_interrupt_during_a_recovery_keeps_the_variables(notebook, folder, monkeypatch):
    monkeypatch.setenv("LAKESHORE_SNAPSHOT_EVERY", "0")
    nb = notebook()
    nb.ok("model = 1")
    process = nb.process()
    cell = nb.send(GATE)
    wait_until((folder / "started").exists)
    process.kill()
    wait_until(lambda: not process.is_running())
    nb.interrupt()
    assert nb.wait(cell).status != "ok"
    assert nb.ok("model") == "1"


@pytest.mark.long
def test_unsaved_cells_are_listed_once_and_do_not_run_again(notebook, folder):
    nb = notebook()
    nb.ok("kept = 1")
    process = nb.process()
    nb.wait_until_saved()
    nb.ok(NEVER_SAVED)
    process.kill()
    wait_until(lambda: not process.is_running())
    seen = nb.run("ran = True")
    assert seen.error == "KernelDied"
    assert "[2] import time" in seen.text
    assert nb.ok("kept, 'slow' in dir(), 'ran' in dir()") == "(1, False, False)"
    assert (folder / "mails").read_text() == "x"


def test_queued_cells_survive_a_reboot(notebook, folder):
    nb = notebook()
    nb.ok("done = []")
    process = nb.process()
    nb.wait_until_saved()
    nb.send(GATE)
    nb.send("done.append(1)")
    wait_until(lambda: (folder / "started").exists() and nb.survey().n_cells == 2)
    nb.signal(signal.SIGKILL)
    process.parent().parent().kill()
    wait_until(lambda: not process.is_running() or process.status() == "zombie")
    nb.close()
    (folder / "go").touch()
    assert notebook().ok("done") == "[1]"


@pytest.mark.long
def test_exit_gives_an_empty_kernel(notebook):
    nb = notebook()
    process = nb.process()
    nb.ok("model = 1", "exit()")
    wait_until(lambda: not process.is_running())
    assert nb.ok("'model' in dir()") == "False"


STUCK_AT_EXIT = """
import time
class Stuck:
    def __reduce__(self):
        time.sleep(600 * get_ipython().exit_now)
        return int, ()
stuck, x = Stuck(), 5
"""


@pytest.mark.variants("with_work")
@pytest.mark.parametrize(
    ("first", "last"), [("x = 4", "x += 1\nquit()"), (STUCK_AT_EXIT, "exit()")], ids=["with_work", "unsaved"]
)
def test_the_first_cell_after_exit_and_a_restore_runs(first, last, notebook):
    nb = notebook()
    nb.ok(first)
    nb.wait_until_saved()
    nb.ok(last)
    wait_until(lambda: nb.survey().has_earlier)
    assert nb.ok("%lakeshore kernel restore", "x") == "5"


def test_a_password_is_not_stored(notebook, home):
    nb = notebook()
    cell = nb.send("import getpass, os\nos.environ['HF_TOKEN'] = token = getpass.getpass()")
    nb.answer("dummy-of-this-test")
    nb.wait(cell)
    assert nb.ok(SET_CONTROL, "len(os.environ['HF_TOKEN'])") == "18"
    nb.wait_until_saved()
    nb.process().suspend()
    assert_not_stored(home, "dummy-of", control=CONTROL)


def test_a_full_disk_stops_the_saving_and_not_the_kernel(folder, tmp_path, monkeypatch):
    (tmp_path / "sitecustomize.py").write_text(SHORT_LEASE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    with mounted(tmp_path / "disk", 60) as disk, notebooks(folder, tmp_path / "disk") as open_notebook:
        monkeypatch.setenv("LAKESHORE_HOME", str(tmp_path / "disk"))
        nb = open_notebook()
        nb.ok("import os, time\nsteps = []")
        process = nb.process()
        nb.wait_until_saved()
        with site_of(Spec(nb.record.spec, None)) as site:
            assert site.plane.get(nb.record.job)["lease_expires_at"] < time.time() + 7
        disk.fill(0)
        texts = []
        while not any("not being saved" in text for text in texts[:-2]):  # two pauses outlast the lease
            time.sleep(3.5 if texts else 0)  # a failed save is repeated after three seconds
            seen = nb.run("steps.append(os.urandom(99999)); print('x' * 9999)")
            assert seen.status == "ok", seen.text
            texts.append(seen.text)
        assert sum("not being saved" in text for text in texts) == 1
        assert nb.process() == process
        disk.free()
        wait_until((tmp_path / "disk" / "kernels" / nb.record.id / "ledger").exists)
        nb.kill()
        assert nb.ok("len(steps)") == str(len(texts))
