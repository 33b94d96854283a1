"""`%%lakeshore submit --ranks`. tests/integration/worker/test_ranks.py has the worker's side."""

import json
import os
import random
import subprocess
import sys

import pytest
from support.projects import project

SET_UP = """
import dataclasses, os
from lakeshore import SyncQueue

@dataclasses.dataclass
class Config:
    lr: float

def train(lr, fails=False):
    yield {"loss": Config(lr).lr}
    if fails and os.environ["RANK"] == "1":
        {"image": 0}["label"]
    return f"{Config(lr)} on {os.environ['RANK']} of {os.environ['WORLD_SIZE']}"
"""


@pytest.fixture
def kernel(tmp_path):
    with project(tmp_path) as start:
        kernel = start()
        kernel.ok(SET_UP)
        yield kernel


@pytest.mark.quick
def test_a_call_of_the_notebook_runs_on_the_ranks_of_a_thread_worker(kernel):
    kernel.ok("%lakeshore worker start gpu", "%%lakeshore submit gpu --ranks 2 -w -r value\ntrain(0.1)")
    assert kernel.ok("value") == "'Config(lr=0.1) on 0 of 2'"
    assert kernel.ok("'RANK' in os.environ") == "False"


def test_grids_and_errors_on_the_automatic_worker(kernel):
    grid = "%%lakeshore submit --ranks 3 --fn train --grid lr=[1,2] -w -r values\npass"
    assert kernel.ok(grid, "values") == str([f"Config(lr={lr}) on 0 of 3" for lr in (1, 2)])
    kernel.ok("%%lakeshore submit --ranks 2 -w -o job\ndef show(): print(Config(os.environ['RANK']))")
    assert "[rank 1] Config(lr='1')" in kernel.run("%lakeshore logs job").text
    seen = kernel.run("%%lakeshore submit --ranks 2 --retries 0 -w --text\ntrain(0.1, fails=True)")
    assert "KeyError: [rank 1] 'label'" in seen.text
    assert '{"image": 0}["label"]' in seen.text


def test_mistakes_get_one_sentence_and_store_nothing(kernel):
    notebook = {"cells": [], "metadata": {}, "nbformat": 4, "nbformat_minor": 5}
    (kernel.folder / "whole.ipynb").write_text(json.dumps(notebook))
    mistakes = {
        "%%lakeshore submit --ranks 0\ntrain(1)": "--ranks must be a number of processes from 1 to 256",
        "%%lakeshore run --ranks 2\nx = 1": "use %%lakeshore submit --ranks N",
        "%%lakeshore run gpu --ranks=2\nx = 1": "use %%lakeshore submit --ranks N",
        "%%lakeshore submit --ranks 2\n!ls": "--ranks needs a call",
        "%lakeshore submit whole.ipynb --ranks 2": "whole notebook, which cannot run on several ranks",
    }
    for cell, message in mistakes.items():
        seen = kernel.run(cell)
        assert message in seen.text, cell
        assert "Traceback" not in seen.text, cell
    assert kernel.ok("SyncQueue('default').invocations()") == "[]"


def test_the_command_line_has_the_option(kernel):
    def submit(*words):
        command = [sys.executable, "-m", "lakeshore.cli", "submit", "--queue", "gpu", "--plane", kernel.home]
        return subprocess.run([*command, *words], capture_output=True, text=True, timeout=120)

    kernel.ok("%lakeshore worker start gpu")
    call = "os:getenv", "-a", "key=WORLD_SIZE", "--wait"
    assert submit(*call, "--ranks", "2").stdout.strip(" '\"\n") == "2"
    refused = submit(*call, "--ranks", "0")
    assert refused.returncode == 2
    assert "ranks must be a number of processes from 1 to 256, got 0." in refused.stderr


def test_a_rank_that_was_read_before_the_job_is_refused(kernel):
    module = "import os\nDDP = 'RANK' in os.environ\nLR = 1\ndef main(): return DDP\ndef lr(): return LR"
    (kernel.folder / "script.py").write_text(module)
    (kernel.folder / "late.py").write_text("import os\nSIZE = os.environ['WORLD_SIZE']")
    kernel.ok(
        "import script\nrank = int(os.environ.get('RANK', 0))",
        "is_main = rank == 0\nrow = {'RANK': 1}['RANK']",
        "@dataclasses.dataclass\nclass Setup:\n    size: str = os.getenv('WORLD_SIZE', '1')",
        "class Late:\n    def rank(self): return os.environ['RANK']\nlate = Late()",
    )
    refused = {
        "def f(): return is_main\nf()": "is_main",
        "def f(): return Setup(), row\nf()": "Setup",
        "local = os.getenv('LOCAL_RANK')\ndef f(): return local\nf()": "local",
        "train(rank)": "rank",
        "script.main()": "DDP",
        "def f(): return script.DDP\nf()": "DDP",
    }
    for cell, name in refused.items():
        assert f"`{name}` depends on RANK" in kernel.run(f"%%lakeshore submit --ranks 2\n{cell}").text, cell
    assert kernel.ok("SyncQueue('default').invocations()") == "[]"
    accepted = {
        "def f():\n    import late as module\n    return module.SIZE, late.rank(), row, script.lr()\nf()": (
            "('2', '0', 1, 1)"
        ),
    }
    for cell, value in accepted.items():
        assert kernel.ok(f"%%lakeshore submit --ranks 2 -w -r value\n{cell}", "value") == value


DRAW = """\
import os, random, numpy
from lakeshore import SyncQueue, run, thunk

def numbers():
    import numpy, random
    return [random.random(), numpy.random.permutation(20).tolist()]

def draw(name, n_attempts=1):
    with open(f"{name}-{os.environ['RANK']}.json", "w") as file:
        print(numbers(), file=file)
    assert run.attempt >= n_attempts
"""
SEED = "random.seed(1); numpy.random.seed(2)\n"
SUBMIT = "%%lakeshore submit --ranks 2 -w"


def drawn(kernel, name):
    return [json.loads((kernel.folder / f"{name}-{rank}.json").read_text()) for rank in range(2)]


def test_ranks_start_from_the_generators_that_the_notebook_has_seeded(kernel):
    kernel.ok(DRAW, "random.seed(0)", "random.random()")
    plain = random.Random(0)
    seen = kernel.run(f"{SUBMIT}\ndraw('call')")
    assert "succeeded" in seen.text and "does not apply" not in seen.text
    (first, first_order), (second, second_order) = drawn(kernel, "call")
    assert first == second == [plain.random(), plain.random()][1]
    assert first_order != second_order


def test_every_way_to_start_ranks_has_the_seeded_state(kernel):
    kernel.ok(DRAW, "%lakeshore worker start default")
    cells = {
        "local": f"{SUBMIT}\n{SEED}def f(): draw('local')\nf()",
        "swept": f"{SUBMIT}\n[draw(name) for name in ('first', 'swept')]",
        "retried": f"{SUBMIT} --retries 1\ndraw('retried', 2)",
        "python": "q = SyncQueue('default')\nq.result(q.submit(thunk(draw, 'python').with_options(ranks=2)))",
    }
    expected = kernel.literal(SEED, "numbers()")
    for name, cell in cells.items():
        kernel.ok(SEED, cell)
        first, second = drawn(kernel, name)
        assert first == second, name
        assert (first == expected) is (name != "swept"), name


def test_a_script_seeds_its_ranks_unless_their_module_does(kernel):
    def python(*words):
        env = {**os.environ, "LAKESHORE_HOME": str(kernel.home)}
        return subprocess.check_output([sys.executable, *words], cwd=kernel.folder, env=env, timeout=120)

    kernel.ok("%lakeshore worker start gpu")
    submit = "q = SyncQueue('gpu')\nq.result(q.submit(thunk(draw, 'script').with_options(ranks=2)))\n"
    expected = json.loads(python("-c", f"{DRAW}{SEED}numbers()\nprint(numbers())"))
    python("-c", f"{DRAW}{SEED}numbers()\n{submit}")
    assert drawn(kernel, "script") == [expected] * 2
    (kernel.folder / "own.py").write_text(DRAW + "random.seed(int(os.getenv('RANK', 0)))")
    python(
        "-m", "lakeshore.cli", "submit", "own:draw", "--queue=gpu", "--ranks=2", "--arg=name=own", "--wait"
    )
    first, second = (number for number, _ in drawn(kernel, "own"))
    assert first != second
    python("-c", f"from own import *\n{submit}".replace("ranks=2", "ranks=2, transport='ref'"))
    assert [number for number, _ in drawn(kernel, "script")] == [random.Random(n).random() for n in range(2)]
