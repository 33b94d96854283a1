"""Cells that wait for a program: they are saved meanwhile, and cross the ends of SLURM's allocations."""

import ast
import contextlib

import pytest
from support.kernel import SECONDS
from support.lab_machine import SYSTEM_PYTHON
from support.notebook import notebooks
from support.slurm_cluster import Cluster, needs_slurm
from support.waiting import wait_until

from lakeshore.agent.slurm import commands
from lakeshore.kernel.client.specs import Spec
from lakeshore.kernel.saving.waiting import _only_starts

pytestmark = pytest.mark.slow
SOON = "import lakeshore.kernel.saving.cell_session as session\nsession._FIRST_SECONDS = 0.3\ndel session"
"""It shortens the wait for the first snapshot."""
UNSAVED = """
import os, subprocess
get_ipython().kernel._saver._budget.allowance = lambda *args, **options: 0
get_ipython().kernel._saver._budget.may_wait = lambda **options: False
while not os.path.exists('queued'): pass
"""
ENDS_THE_SCRIPT = """
import psutil, time
class Slow:
    def __reduce__(self):
        for script in psutil.Process().children():
            if script.status() != 'zombie' and 'accuracy' in str(script.cmdline()):
                os.mkdir('saving')
                while script.status() != 'zombie': time.sleep(0.1)
        return int, ()
slow = Slow()
"""
"""Defines a variable whose save lets a script end, and waits for that."""
TRAIN = """\
import os, signal, sys, time
def save(*_):
    time.sleep(float(sys.argv[3]))
    print(os.environ['SLURM_JOB_ID'], file=open(sys.argv[1] + '.saved', 'a'), flush=True)
    sys.exit()
signal.signal(signal.SIGTERM, save)
print(os.environ['SLURM_JOB_ID'], file=open(sys.argv[1], 'a'), flush=True)
if len(open(sys.argv[1]).readlines()) < int(sys.argv[2]):
    time.sleep(600)
"""


@pytest.mark.variants(first=1)
@pytest.mark.parametrize(
    "cell",
    [
        "!{}",
        "%%bash\n{}",
        "os.system('{}')",
        "program = subprocess.Popen('{}', shell=True, stdout=-1)\nfor line in program.stdout: pass",
    ],
)
def test_the_cells_before_a_long_script_are_saved_and_a_crash_does_not_repeat_it(notebook, folder, cell):
    nb = notebook()
    process = nb.process()
    nb.ok(SOON)
    nb.send(f"{UNSAVED}data = [1, 2]")
    script = nb.send(cell.format("echo x >> started; sleep 600"))
    (folder / "queued").touch()
    wait_until(lambda: (folder / "started").exists() and not nb.survey().n_unsaved, SECONDS)
    process.kill()
    assert nb.wait(script).error == "KernelDied"
    assert nb.ok("data") == "[1, 2]"
    assert (folder / "started").read_text() == "x\n"


def test_a_script_that_ends_during_a_save_keeps_its_output(notebook, folder):
    nb = notebook()
    nb.ok(SOON)
    nb.send(UNSAVED + ENDS_THE_SCRIPT)
    script = nb.send("!until [ -e saving ]; do sleep 0.05; done; echo accuracy 0.9")
    (folder / "queued").touch()
    assert "accuracy 0.9" in nb.wait(script).stdout


@pytest.mark.long
def test_os_system_behaves_as_usual(notebook):
    nb = notebook()
    nb.ok("import os\nfrom os import system\nos.putenv('CODE', '3')")
    assert nb.ok("system('exit $CODE'), system(b'kill $$'), system('true')") == "(768, 15, 0)"
    process = nb.process()
    cell = nb.send("system('exec sleep 600')")
    wait_until(lambda: any(each.name() == "sleep" for each in process.children()), SECONDS)
    nb.interrupt()
    assert nb.wait(cell).value == "2"


@pytest.mark.parametrize(
    ("statement", "expected"),
    [
        ("out = subprocess.check_output(['train', str(seed)]).decode()", True),
        ("if os.system(f'train {seed}'): notify()", True),
        ("subprocess.run(todo.pop())", False),
        ("get_ipython().system('train {next(seeds)}')", False),
        ("os.system('prepare') or os.system('train')", False),
        ("[os.system(each) for each in commands]", False),
        ("subprocess.run('train', stdin=rows)", False),
    ],
)
def test_only_a_statement_without_other_effects_is_repeated(statement, expected):
    assert _only_starts(ast.parse(statement).body[0]) == expected


@pytest.mark.parametrize(
    ("ending", "expected"),
    [
        ("DUE TO PREEMPTION ***", "preempted"),
        ("DUE TO TIME LIMIT ***", "time limit"),
        ("DUE TO NODE FAILURE, SEE SLURMCTLD LOG FOR DETAILS ***", "node failure"),
        ("***\nslurmstepd: error: Exceeded job memory limit", "None"),
    ],
)
def test_slurms_reason_is_read_from_the_log(tmp_path, monkeypatch, ending, expected):
    monkeypatch.setenv("LAKESHORE_ALLOCATION_LOGS", str(tmp_path))
    (tmp_path / "slurm-7.log").write_text(f"*** JOB 7 ON n1 CANCELLED AT 2026-01-01T10:00:00 {ending}")
    assert expected in str(commands.reason_of("7"))


@pytest.fixture
def lab(lab_machine, monkeypatch):
    with contextlib.closing(Cluster()) as cluster:
        cluster.reuse_packages()
        monkeypatch.setenv("LAKESHORE_SSH", cluster.ssh)
        yield cluster


@pytest.fixture
def on_cluster(lab, folder, home):
    with notebooks(folder, home, "lakeshore-cluster") as open_notebook:

        def on_cluster(slurm):
            Spec("lakeshore-cluster", "cluster", python=SYSTEM_PYTHON, slurm=slurm).install()
            return open_notebook()

        yield on_cluster


def allocation_of(file, attempt):
    """Wait until the script has started this often."""
    return wait_until(lambda: file.exists() and file.read_text().split()[attempt - 1 :], SECONDS)[0]


@pytest.mark.long
@needs_slurm
@pytest.mark.timeout(900)
def test_only_the_stopped_script_runs_again(lab, on_cluster, folder, far_folder):
    (folder / "train.py").write_text(TRAIN)
    nb = on_cluster("--gres=gpu:1")
    cell = nb.send(
        "import subprocess\nruns = []\n"
        "for name, attempts in ('a', 1), ('b', 3):\n"
        "    runs.append(name)\n"
        "    !python train.py {name} {attempts} 0\n"
        "    !echo {name} >> done\n"
        "with subprocess.Popen('python train.py c 2 0'.split(), stdout=-1) as program:\n"
        "    for line in program.stdout: pass"
    )
    for name, attempt in ("b", 1), ("b", 2), ("c", 1):
        lab.admin(f"scancel {allocation_of(far_folder / name, attempt)}")
    seen = nb.wait(cell)
    assert seen.status == "ok", seen.text
    assert "scancel" in seen.text
    assert nb.ok("runs") == "['a', 'b']"
    assert [len((far_folder / name).read_text().split()) for name in ("a", "b", "c", "done")] == [1, 3, 2, 2]


@needs_slurm
@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_script_crosses_time_limits_and_a_node_failure(lab, on_cluster, folder, far_folder):
    (folder / "train.py").write_text(TRAIN)
    nb = on_cluster("--gres=gpu:1 --time=1")
    nb.send("data = [1, 2]")
    script = nb.send("!python train.py a 3 1 && echo a >> done")
    bash = nb.send("%%bash\npython train.py b 3 1\necho b >> done")
    for attempt in (1, 2, 3):
        allocation_of(far_folder / "a", attempt)
    node = lab.admin(f"squeue -h -o %N -j {allocation_of(far_folder / 'b', 2)}").strip()
    for process in lab.processes_on(node):
        if process.uids().real:
            process.suspend()
    lab.admin(f"scontrol update NodeName={node} State=DOWN Reason=test")
    assert "time limit" in nb.wait(script).text
    assert "must write its own checkpoints" in nb.wait(script).text
    assert "Split its work" not in nb.wait(script).text
    assert "node failure" in nb.wait(bash).text
    assert nb.ok("data") == "[1, 2]"
    assert (far_folder / "done").read_text().split() == ["a", "b"]
    assert len((far_folder / "a.saved").read_text().split()) == 2
