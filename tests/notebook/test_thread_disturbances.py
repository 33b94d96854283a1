"""A job on a thread says when the kernel's process disturbs it, and its programs survive an interrupt."""

import textwrap

import psutil
import pytest
from support.cells import GATE
from support.projects import project
from support.waiting import wait_until

SET_UP = """
import multiprocessing, os, pathlib, random, subprocess, time
from random import shuffle
import lakeshore, numpy as np, pandas as pd
here = pathlib.Path.cwd()
df = pd.DataFrame({'a': range(9)})
def pause(step=int, name='paused'):
    (here / name).touch()
    while not (here / 'resume').exists():
        step()
        time.sleep(0.002)
class Dice:
    def roll(self):
        return random.random()
    def sides(self):
        return 6
dice = Dice()
"""
TORCH = """
import torch
from torch import nn
class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(2, 2), nn.Dropout())
    def forward(self, x):
        return self.layers(x)
net = Net()
loader = torch.utils.data.DataLoader(range(4), shuffle=True)
"""
SEEDED = "random.seed(0)\npause()\nreturn random.randrange(1000)"
BUSY = "pause(lambda: (random.random(), np.random.rand()))"
TRAINING = "pause(lambda: net(torch.ones(2)))"
WAIT = "touch {0}; until [ -e resume ]; do sleep 0.05; done"


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    root = tmp_path_factory.mktemp("threads")
    with project(root) as start:
        kernel = start()
        kernel.ok(SET_UP, "%lakeshore worker start gpu --threads 2")
        yield kernel


@pytest.fixture
def k(shared):
    shared.ok("os.chdir(here)\nfor each in filter(os.path.isfile, os.listdir()): os.remove(each)")
    return shared


def begin(k, body):
    k.ok(f"def work():\n{textwrap.indent(body, '    ')}", "%%lakeshore submit gpu\njob = work()")
    k.wait_for("paused")


def finish(k):
    """Let a job finish, and return its log."""
    k.ok("(here / 'resume').touch()\nvalue = %lakeshore result job --timeout 80")
    return k.ok("%lakeshore logs job")


def check(k, body, cells, subject):
    begin(k, f"print('began')\n{body}")
    k.ok(*cells)
    log = finish(k)
    assert "began" in log
    if subject is None:
        assert "lakeshore:" not in log
    else:
        assert (log.count(subject), log.count("--process")) == (1, 1)


@pytest.mark.quick
def test_a_seeded_job_is_reproducible_or_says_why_not(k):
    check(k, SEEDED, ["random.random()", "random.random(); (here / 'resume').touch()"], "`random`")


@pytest.mark.parametrize(
    ("body", "cell", "subject"),
    [
        (SEEDED, "shuffle([1, 2, 3])", "`random`"),
        (SEEDED, "%time print(dice.roll())", "`random`"),
        (SEEDED, "%%lakeshore submit unserved\nother = pause(random.random())", "`random`"),
        ("pause()\neval('__import__(\"random\").random()')", "random.seed(1)", "`random`"),
        ("import numpy\nnumpy.random.seed(0)\npause()", "df.a.sample(2)", "`numpy.random`"),
        (BUSY, "np.random.seed(1)", "`numpy.random`"),
        ("pause()", "import contextlib\nwith contextlib.chdir('..'): pass", "working directory"),
        ("pause()", "%cd ..", "working directory"),
        ("pause()\nos.chdir('..')", "pass", "working directory"),
        ("pause()\nos.getenv('DATASET')", "%env DATASET=full", "DATASET"),
    ],
)
def test_a_disturbed_job_says_so_once(k, body, cell, subject):
    check(k, body, [cell], subject)


@pytest.mark.parametrize(
    ("body", "cells"),
    [
        (SEEDED, ["np.random.rand()", "%env UNRELATED=1", "%cd ."]),
        ("pause(np.random.default_rng(0).normal)", ["np.random.seed(0)", "random.random()"]),
        (
            BUSY,
            [
                "time.sleep(0.1), dice.sides(), df.sample(2, random_state=0), random.Random(0).random()",
                "def later(): random.seed(0)",
                "%%lakeshore submit unserved\nother = later()",
                "q = lakeshore.SyncQueue('unserved')\ntime.sleep(0.1), q.submit(lakeshore.thunk(later))",
            ],
        ),
    ],
)
def test_an_undisturbed_job_has_no_note(k, body, cells):
    check(k, body, cells, None)


@pytest.mark.parametrize(
    ("cell", "subject"),
    [
        ("from torch import randn\nrandn(2)", "`torch`"),
        ("other = Net()", "`torch`"),
        ("for batch in loader: pass", "`torch`"),
        ("torch.set_float32_matmul_precision('high')", "PyTorch's settings"),
        ("time.sleep(0.1), print(net), len(loader), net.state_dict(), torch.ones(2)", None),
    ],
)
def test_training_beside_a_cell(k, cell, subject):
    pytest.importorskip("torch")
    k.ok(TORCH)
    check(k, TRAINING, [cell], subject)


def test_a_job_in_a_module_with_an_object_as_its_argument(k):
    source = "import random\ndef fit(dice, pause):\n    pause()\n    if dice is None: random.random()"
    k.ok(f"(here / 'fitting.py').write_text({source!r})\nimport fitting")
    k.ok("%%lakeshore submit gpu\njob = fitting.fit(dice, pause)")
    k.wait_for("paused")
    k.ok("random.seed(5)")
    assert "`random`" in finish(k)


def test_two_seeded_jobs_name_each_other(k):
    begin(k, SEEDED)
    k.ok("%%lakeshore submit gpu --cell\nrandom.seed(1)\npause(name='second')")
    k.wait_for("second")
    assert "another job" in finish(k)


def test_a_cancel_that_waits_for_a_blocking_call_says_so(k):
    k.ok("reading, writing = os.pipe()")
    begin(k, "(here / 'paused').touch()\nos.read(reading, 1)")
    assert "--process" in k.run("%lakeshore cancel job").text
    panels = "lakeshore.notebook.kernel_workers._panels.values()"
    wait_until(lambda: "blocking call" in k.ok(f"[panel.text() for panel in {panels}]"))
    k.ok("os.write(writing, b'x')")


def test_an_interrupt_spares_the_programs_of_a_job(k):
    methods = ("fork", "spawn", "forkserver")
    body = f"""
print('began')
wait = {WAIT!r}.format
programs = [
    subprocess.Popen(wait('popen'), shell=True),
    subprocess.Popen(wait('posix'), shell=True, close_fds=False),
    subprocess.Popen(wait('session'), shell=True, preexec_fn=os.setsid),
]
processes = [
    multiprocessing.get_context(name).Process(target=subprocess.check_call, args=[['sh', '-c', wait(name)]])
    for name in {methods}
]
for each in processes:
    each.start()
codes = [os.system(wait('paused'))] + [each.wait() for each in programs]
return codes + [each.join() or each.exitcode for each in processes]
"""
    begin(k, body)
    for name in ("popen", "posix", "session", *methods):
        k.wait_for(name)
    cell = k.send(GATE)
    k.wait_for("started")
    k.interrupt()
    assert k.wait(cell).status == "error"
    assert finish(k).count("began") == 1
    assert k.literal("value") == [0] * 7


def is_over(process):
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.parametrize("end", ["close", "shut_down"])
def test_programs_end_with_a_cancel_and_with_the_kernel(tmp_path, end):
    def start_program():
        begin(k, "(here / 'pid').write_text(str(subprocess.Popen(['sleep', '600']).pid))\npause()")
        (tmp_path / "project/paused").unlink()
        return psutil.Process(int((tmp_path / "project/pid").read_text()))

    with project(tmp_path) as start:
        k = start()
        k.ok(SET_UP, "%lakeshore worker start gpu")
        of_succeeded = start_program()
        finish(k)
        (tmp_path / "project/resume").unlink()
        of_cancelled = start_program()
        k.ok("%lakeshore cancel job")
        wait_until(lambda: is_over(of_cancelled))
        of_running = start_program()
        assert not is_over(of_succeeded)
        getattr(k, end)()
        wait_until(lambda: is_over(of_succeeded) and is_over(of_running))
