"""Cells that are saved while they run."""

import importlib.util
import re

import pytest
from support.standins import STANDINS
from support.waiting import wait_until

from lakeshore.kernel.saving.head import latest

COLOR = re.compile(r"\x1b\[[\d;]*m")
CRASH = """
import os, random, sqlite3, time
from tqdm.auto import trange
def crash_once(name):
    if not os.path.exists(name):
        os.mkdir(name)
        os.kill(os.getpid(), 9)
"""
TRAINER = """
import torch, transformers
class Crash(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **others):
        steps.append(os.getpid())
        if state.global_step == crash_at: crash_once('trainer')
def make():
    transformers.set_seed(0)
    config = transformers.GPT2Config(n_layer=1, n_head=1, n_embd=8, vocab_size=20)
    data = [{'input_ids': x, 'labels': x} for x in torch.randint(20, (16, 5))]
    args = transformers.TrainingArguments('out', num_train_epochs=3, save_strategy='no', report_to=[])
    model = transformers.GPT2LMHeadModel(config)
    return transformers.Trainer(model, args, train_dataset=data, callbacks=[Crash])
steps, crash_at = [], None
plain = make()
transformers.Trainer.train.__wrapped__(plain)
steps, crash_at = [], 4
trainer = make()
"""


def needs(library):
    return pytest.mark.skipif(importlib.util.find_spec(library) is None, reason=f"needs {library}")


@pytest.fixture
def nb(notebook, monkeypatch):
    monkeypatch.setenv("LAKESHORE_SNAPSHOT_EVERY", "0")
    monkeypatch.setenv("STANDIN_EVERYWHERE", "1")
    opened = notebook()
    opened.ok(CRASH)
    return opened


@pytest.mark.long
@pytest.mark.parametrize(
    "items", ["[ask(n) for n in range(5)]", "list(ThreadPoolExecutor(1).map(ask, range(5)))"]
)
def test_a_long_statement_keeps_its_finished_items(nb, items):
    nb.ok(
        "from concurrent.futures import ThreadPoolExecutor\n"
        "def ask(n):\n    time.sleep(0.05)\n    if n == 3: crash_once('ask')\n    return os.getpid()"
    )
    seen = nb.run(f"pids = {items}")
    assert seen.status == "ok", seen.text
    assert nb.ok("pids.index(os.getpid())") == "3"


def test_a_script_resumes_within_its_command(nb, folder):
    (folder / "train.py").write_text(f"""{CRASH}
import click
class Step(int): pass
pids = []
@click.command()
@click.option("--n", default=1)
def main(n):
    for step in range(n):
        if step == 2: crash_once("script")
        pids.append((Step(step), os.getpid()))
    return n
result = main(standalone_mode=False) + 1
""")
    seen = nb.run("%run train.py --n 4")
    assert seen.status == "ok", seen.text
    assert nb.ok("result, [step for step, pid in pids if pid == os.getpid()]") == "(5, [2, 3])"
    assert (
        nb.ok("import sys\n{type(step) for step, _ in pids} == {Step}, '--n' in sys.argv") == "(True, False)"
    )


def test_a_function_resumes_with_its_files_beside_an_unsaved_variable(nb, folder):
    nb.ok(
        "db = sqlite3.Connection(':memory:')\nrandom.seed(0)\n"
        "def fit():\n    draws = []\n    with open('log', 'a') as log:\n        for n in trange(4):\n"
        "            print(n, file=log, flush=True)\n            if n == 2: crash_once('fit')\n"
        "            draws.append((random.random(), os.getpid()))\n    return draws"
    )
    seen = nb.run("%%time\ndraws = fit()")
    assert seen.status == "ok", seen.text
    assert "db: " in seen.text
    assert (folder / "log").read_text().split() == list("0123")
    nb.ok("random.seed(0)\nassert all(x == random.random() for x, _ in draws)")
    assert nb.ok("len({pid for _, pid in draws})") == "2"

    seen = nb.run(
        "db = sqlite3.Connection(':memory:')\nfor n in range(3):\n    db.execute(f'create table t{n} (x)')\n"
        "    with open('log', 'a') as log: print(n, file=log)\n    if n == 1: crash_once('db')"
    )
    assert seen.error == "KernelDied"
    assert (folder / "log").read_text().split() == list("012301")


@pytest.mark.long
def test_a_cell_that_cannot_resume_fails_and_leaves_its_variables(nb):
    nb.ok("class Unloadable:\n    def __reduce__(self): return int, ('x',)\nbroken = Unloadable()")
    seen = nb.run("for n in range(4):\n    str(broken)\n    if n == 2: crash_once('loop')")
    assert seen.status == "error"
    assert "made it with `broken = Unloadable()`" in seen.text
    assert nb.ok("n") == "2"


@pytest.mark.long
def test_cells_behave_as_in_a_plain_kernel(nb, notebook, folder):
    def outcome(kernel, code):
        seen = kernel.run(code, stop_on_error=False)
        return (
            seen.value,
            seen.stdout,
            [
                COLOR.sub("", "".join(each["content"]["traceback"]))
                for each in seen.messages
                if each["msg_type"] == "error"
            ],
        )

    plain = notebook("plain.ipynb", "python3")
    plain.ok(CRASH)
    for code in (
        "def f():\n    for n in (1, 0):\n        print(1 / n, sorted(locals()))\nfor _ in 'a':\n    f()",
        "import sys, traceback\n[each.f_locals for each, _ in traceback.walk_tb(sys.last_traceback)][-1]",
        "import asyncio\nfor n in range(2):\n    await asyncio.sleep(0.3)\nn",
        "%%capture out\nfor n in range(2): print(n)",
        "'A docstring.'\nprint(out.stdout); len('a');",
        "for n in 3: pass",
        "print(1)\nreturn 2",
        "import pathlib\npathlib.Path('x' * 300).exists()",
        "import subprocess\nsubprocess.run(['no such program'])",
        (
            "import gc, weakref\ngc.disable()\nclass A: pass\na = A(); r = weakref.ref(a)\n"
            "for n in 'ab': str(a)\ndel a\nprint(r())"
        ),
        "dir()",
    ):
        assert outcome(nb, code) == outcome(plain, code)

    cell = nb.send(
        "class Slow:\n    def __reduce__(self): os.mkdir('saving'); time.sleep(3600)\n"
        "try:\n    for slow in [Slow()]: pass\nexcept KeyboardInterrupt:\n    del slow\n    print('caught')"
    )
    wait_until((folder / "saving").exists)
    nb.interrupt()
    assert nb.wait(cell).stdout == "caught\n"


def test_a_stopping_worker_gets_a_snapshot(notebook, folder, monkeypatch):
    monkeypatch.setenv("LAKESHORE_SNAPSHOT_EVERY", "1h")
    nb = notebook()
    worker = nb.process().parent().parent()
    cell = nb.send(
        "import os, time\nos.mkdir('started')\nfirst = os.getpid()\n"
        "while os.getpid() == first: time.sleep(0.05)"
    )
    wait_until((folder / "started").exists)
    worker.terminate()
    assert nb.wait(cell).status == "ok"


@pytest.mark.long
@needs("torch")
def test_tensors_return_to_their_device(nb, home):
    nb.ok(
        f"import sys\nsys.path.append({str(STANDINS)!r})\nimport standin, torch",
        "model = torch.nn.Linear(3, 1).to('gpu'); row = model.weight.data[0]\n"
        "optimizer = torch.optim.SGD(model.parameters(), 0.5); before = row.cpu().clone()",
        "for n in range(3):\n    optimizer.zero_grad(); loss = model(torch.ones(3).to('gpu')).sum()\n"
        "    loss.backward(); optimizer.step()\n    if n == 1: crash_once('step')",
    )
    assert nb.run("with torch.no_grad():\n    for n in range(2): os._exit(1)").error
    assert (
        nb.ok("row.device.type, torch.allclose(row.cpu(), before - 1.5), torch.is_grad_enabled()")
        == "('gpu', True, True)"
    )
    assert latest(next(home.rglob("*.save")).parent).missing == {}


@pytest.mark.long
@needs("torch")
def test_the_last_good_save_survives_a_device_side_assert(nb):
    nb.ok(
        f"import sys\nsys.path.append({str(STANDINS)!r})\nimport standin, torch",
        "model = torch.nn.Embedding(3, 2).to('gpu')\nmodel.weight.data.fill_(2.0);",
    )
    nb.wait_until_saved()
    assert "%lakeshore kernel restore" in nb.run("model(torch.tensor([3]).to('gpu'))").text
    nb.ok("for n in range(3):\n    later = abs(n)")
    nb.restart()
    nb.ok("%lakeshore kernel restore")
    assert "for n in range(3)" in nb.run("pass").text  # the list of the cells that were not saved
    assert nb.ok("model(torch.tensor([2]).to('gpu')).sum().item(), 'later' in dir()") == "(4.0, False)"


@pytest.mark.long
@needs("transformers")
def test_a_trainer_continues_exactly(nb, home):
    nb.ok(f"exec({TRAINER!r})", "trainer.train()")
    assert nb.ok("len(steps), len(set(steps))") == "(6, 2)"
    nb.ok("assert all(map(torch.equal, plain.model.parameters(), trainer.model.parameters()))")
    nb.wait_until_saved()
    assert latest(next(home.rglob("*.save")).parent).missing == {}
