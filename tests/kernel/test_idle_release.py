"""An idle kernel ends only if everything can come back, and otherwise says why it stays."""

import asyncio
import os
import signal
import time

import pytest
from support.kernel import SECONDS
from support.waiting import disappearing, wait_until

from lakeshore.cli import app
from lakeshore.kernel.client.specs import Spec
from lakeshore.kernel.host import keeper
from lakeshore.kernel.options import KernelOptions
from lakeshore.kernel.packets import Start

UNLOADABLE = """
open('results.txt', 'w').write('paid')
class Unloadable:
    def __reduce__(self): return int, ('x',)
class Overwriting:
    def __reduce__(self): return open, ('results.txt', 'w')
broken, overwriting = Unloadable(), Overwriting()
"""
HARMLESS = """
import duckdb, joblib, logging, networkx as nx, psutil, sqlite3, subprocess, tempfile
from getpass import getpass
logging.basicConfig(filename='log.txt', filemode='w', format='%(message)s', force=True)
logging.warning('before')
graph = nx.path_graph(3)
nx.shortest_path(graph, 0, 2)
psutil.virtual_memory()
sizes = joblib.Parallel(2)(joblib.delayed(abs)(n) for n in (-1, -2))
subprocess.run('true')
rows, columns = sqlite3.connect('rows.db'), duckdb.connect('columns.db')
scratch = tempfile.TemporaryDirectory(dir='.')
del server
"""


@pytest.fixture
def brief(notebook, tmp_path, monkeypatch):
    """A kernel with a short idle time. Its socket keeps it running until a test deletes that."""
    (tmp_path / "node").mkdir()
    monkeypatch.setenv("SLURM_TMPDIR", str(tmp_path / "node"))
    Spec("lakeshore-brief", idle=1).install()
    nb = notebook(kernel="lakeshore-brief")
    nb.ok("import os, socket\nserver = socket.socket()")
    return nb


def stays_for(nb, *texts):
    """Wait until the kernel has decided to stay, for reasons that have these texts."""
    wait_until(lambda: time.sleep(0.1) or all(t in str(nb.survey().stays_for) for t in texts), SECONDS)


def test_it_stays_for_programs_and_scratch_files_until_they_are_gone(brief, folder, capsys):
    (folder / "train.sh").write_text("while [ ! -e go ]; do sleep 0.1; done; rm -rf $SLURM_TMPDIR/data")
    process = brief.process()
    brief.ok(
        "os.system('mkdir $SLURM_TMPDIR/data; touch $SLURM_TMPDIR/data/a; nohup sh train.sh >log 2>&1 &')\n"
        "del server"
    )
    stays_for(brief, "train.sh", "node/data")
    assert len(brief.survey().stays_for) == 2
    assert app.run(["kernel", "list"]) == 0
    for text in (capsys.readouterr().out, brief.run("score = 1").text):
        assert "train.sh" in text
        assert "kernel stop" in text
    brief.ok("import atexit\natexit.register(os.remove, 'train.sh')\natexit.register(os.mkdir, 'exited')")
    (folder / "go").touch()
    wait_until(lambda: not process.is_running(), SECONDS)
    assert (folder / "exited").exists()
    assert (folder / "train.sh").exists()
    seen = brief.run("score")
    assert seen.value == "1"
    assert "train.sh" not in seen.text


@pytest.mark.long
def test_it_stays_for_what_does_not_load_and_the_check_destroys_nothing(brief, folder):
    process = brief.process()
    brief.ok(UNLOADABLE, "del server")
    stays_for(brief, "broken", "overwriting")
    assert (folder / "results.txt").read_text() == "paid"
    brief.ok("del overwriting\nUnloadable.__reduce__ = lambda self: (os._exit, (3,))")
    stays_for(brief, "loading their save")
    assert brief.process() == process


@pytest.mark.long
def test_without_its_notebook_it_stays_for_a_failed_save_and_for_a_prompt(brief, notebook):
    process = brief.process()
    cell = brief.send("input()")
    brief.client.get_stdin_msg(timeout=SECONDS)
    stays_for(brief, "input")
    brief.client.input("yes")
    assert brief.wait(cell).value == "'yes'"
    brief.ok(
        "import resource\nresource.setrlimit(resource.RLIMIT_FSIZE, (2 << 20, 2 << 20))\n"
        "weights = os.urandom(20 << 20)\ndel server"
    )
    brief.signal(signal.SIGKILL)
    stays_for(brief, "too large")
    brief.close()
    assert notebook(kernel="lakeshore-brief").process() == process


@pytest.mark.long
def test_ordinary_state_is_no_loss_but_a_temporary_table_is(brief, folder):
    pytest.importorskip("duckdb")
    pytest.importorskip("networkx")
    process = brief.process()
    brief.ok(HARMLESS)
    brief.wait_until_saved()
    assert brief.survey().missing == {}
    wait_until(lambda: not process.is_running(), SECONDS)
    seen = brief.run(
        "logging.warning('after')\ndone = duckdb.sql('create temp table trips as from range(5)')"
    )
    assert "could not" not in seen.text
    assert (folder / "log.txt").read_text().split() == ["before", "after"]
    stays_for(brief, "trips")
    brief.ok("assert os.path.isdir(scratch.name)\nduckdb.sql('create table stops as from range(5)')")
    brief.kill()
    text = brief.run("print(duckdb.sql('from stops').shape)").text
    assert "(5, 1)" in text
    assert "trips" in text
    assert "duckdb.sql" in text
    assert "could not be copied" not in text
    brief.wait_until_saved()
    assert brief.survey().missing == {}


@pytest.mark.long
def test_it_does_not_stay_for_what_a_crash_has_already_taken(brief, home):
    with disappearing(lambda: home.glob("kernels/*/address"), SECONDS):
        brief.kill()
    assert "server" in brief.run("pass").text


@pytest.mark.long
def test_the_check_ends_before_the_memory_does(tmp_path_factory, monkeypatch):
    folder = tmp_path_factory.mktemp("t")
    monkeypatch.setattr(keeper, "_SPARE_BYTES", 1 << 60)
    options = KernelOptions("1", str(folder), str(folder))
    failures = asyncio.run(
        keeper.failures_of_trial(options, dict(os.environ), Start(str(folder), True, 1), folder / "s")
    )
    assert "memory" in failures["the variables"]
