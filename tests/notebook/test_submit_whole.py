"""A submitted whole cell is a background job of `run`, also on a worker in the kernel."""

from __future__ import annotations

import re

import psutil
import pytest
from support.projects import project

SUBMIT = "%%lakeshore submit gpu --text"
START = """
import os, random
import numpy as np
from lakeshore import SyncQueue, result_of, run

class Model:
    weight = 0

class Trainer:
    def __init__(self, model):
        self.model = model

    def fit(self, steps=3):
        self.model.weight += steps
        return self.model.weight

q = SyncQueue("gpu")
"""


@pytest.fixture(scope="module")
def kernel(tmp_path_factory):
    with project(tmp_path_factory.mktemp("whole")) as start:
        kernel = start()
        kernel.ok(START, "%lakeshore worker start gpu")
        yield kernel


def test_load_updates_the_model_beside_its_trainer(kernel):
    kernel.ok("model = Model()\ntrainer = Trainer(model)\nmodels = [model]")
    kernel.ok(f"{SUBMIT} --wait -r value\ntrainer.fit()")
    assert kernel.ok("value, model.weight") == "(3, 0)"
    assert kernel.ok("%lakeshore load", "model.weight, trainer.model is model is models[0]") == "(3, True)"
    assert re.findall("thread|automatic", kernel.ok("%lakeshore worker status")) == ["thread"]


def test_an_assigned_method_call_gives_the_id(kernel):
    kernel.ok("trainer = Trainer(Model())", f"{SUBMIT}\njob = trainer.fit(2)")
    assert kernel.ok("q.result(job), job == _lakeshore") == "(2, True)"
    kernel.ok(f"{SUBMIT} --cell\nweight = trainer.fit(5)", "%lakeshore load weight")
    assert kernel.ok("weight, trainer.model.weight") == "(5, 5)"


def test_each_submission_has_a_process_that_ends_and_other_random_numbers(kernel):
    kernel.ok("random.seed(1)\nrng = np.random.default_rng(1)\nseen = []")
    for _ in range(2):
        kernel.ok(
            f"{SUBMIT} --wait -r value\nos.getpid(), random.random(), rng.random()", "seen.append(value)"
        )
    first, second = eval(kernel.ok("seen"))
    assert all(one != other for one, other in zip(first, second, strict=True)), (first, second)
    assert not any(psutil.pid_exists(pid) for pid, *_ in (first, second))
    assert (
        kernel.ok("seen[0][1:] == (random.Random(1).random(), np.random.default_rng(1).random())") == "True"
    )
    assert len(kernel.run("%lakeshore load").text.splitlines()) == 1


def test_load_updates_a_trainer_that_has_a_generator(kernel):
    kernel.ok(
        "model = Model()\ntrainer = Trainer(model)\ntrainer.rng = np.random.default_rng(1)\nold = trainer"
    )
    kernel.ok(f"{SUBMIT}\ntrainer.fit(trainer.rng.integers(5, 9))", "%lakeshore load")
    assert kernel.ok("5 <= model.weight < 9 and trainer is old and trainer.model is model") == "True"


def test_a_cell_may_await_and_use_the_results_of_other_jobs(kernel):
    kernel.ok(f"{SUBMIT} -o first --delay 1\nTrainer(Model())", "both = result_of([first, first[-8:]])")
    cell = (
        "import asyncio\nawait asyncio.sleep(0)\nrun.log(loss=0.5)\nscores = {}\n"
        "scores['all'] = result_of(first).fit(), [isinstance(each, Trainer) for each in both]"
    )
    kernel.ok(f"{SUBMIT} --wait --resume --keep scores -r value\n{cell}", "%lakeshore load")
    assert kernel.ok("value, scores == {'all': value}") == "((3, [True, True]), True)"


def test_a_queued_cell_imports_modules_as_they_were(kernel):
    (kernel.folder / "outer.py").write_text("from inner import RATE")
    (kernel.folder / "inner.py").write_text("RATE = 1")
    kernel.ok("q.pause()", f"{SUBMIT} -o job\nimport outer\nouter.RATE")
    (kernel.folder / "inner.py").write_text("RATE = 20")
    assert kernel.ok("q.resume()", "q.result(job)") == "1"


def test_a_dry_run_names_the_variables_and_a_size_limit_holds(kernel):
    kernel.ok("table = np.ones(100_000)\nlast = _lakeshore")
    assert re.search(r"table +captured", kernel.run(f"{SUBMIT} --dry-run\ntable.sum()").text)
    assert "--max-size 1M" in kernel.run(f"{SUBMIT} --max-size 10k\ntable.sum()").text
    assert kernel.ok("last == _lakeshore") == "True"


@pytest.mark.parametrize("cell", ["\nyield 1", " --ranks 2\n1 + 1", " --cron '0 3 * * *' --name n\n1 + 1"])
def test_what_needs_a_function_is_refused_with_an_example(kernel, cell):
    seen = kernel.run(SUBMIT + cell)
    assert seen.error == "UsageError"
    assert "def work():" in seen.text
