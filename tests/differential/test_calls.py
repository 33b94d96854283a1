"""Generated projects, edits and calls: the API on a thread, and the magic, give a direct call's result.

All jobs of a case wait until its last edit, so each must bring the code and the state of its submission.
"""

import contextlib
import random

import pytest
from support.long_form import LONG
from support.submitting import Submitter

N_CASES = 60 if LONG else 6
N_MODULES = 4
N_CALLS = 3
WAYS = ("api", "magic")
MODULE = """
{set_up}
{top_import}
RATE = {rate}
TABLE = {{'k': {rate}}}
class Net:
    width = {rate}
def value():
    {inner_import}
    return {version}, RATE, TABLE['k'], Net.width, {other}
"""
CALL = """
{top_import}
def call(rate):
    import pickle
    {inner_import}
    old = {place}
    {place} = rate or old
    try:
        return first.value(), second.value(), type(pickle.loads(pickle.dumps(net))) is first.Net
    finally:
        {place} = old
"""
PLACES = ["RATE", "TABLE['k']", "Net.width"]


class Project:
    """Modules that each use an earlier one. The first few belong to the editable package."""

    def __init__(self, seed):
        self.rng = rng = random.Random(seed)
        n_editable = rng.randrange(N_MODULES + 1)
        packages = ["lab." if n < n_editable else rng.choice(["", "pkg."]) for n in range(N_MODULES)]
        self.names = [f"{package}m{seed}_{n}" for n, package in enumerate(packages)]
        self._fields = {name: self._module(self.names[:n]) for n, name in enumerate(self.names)}

    def _module(self, earlier):
        rng = self.rng
        statement = f"import {rng.choice(earlier)} as other" if earlier else ""
        return {
            "set_up": rng.choice(["", "", "import os; os.getcwd()", "import os; SEPARATOR = os.sep.lower()"]),
            "other": "other.value()" if earlier else "None",
            **self._placed(statement),
        }

    def _placed(self, statement):
        places = self.rng.sample(["top_import", "inner_import"], 2)
        return dict(zip(places, [statement, ""], strict=True))

    def edit(self, name):
        numbers = {"rate": self.rng.randrange(100), "version": self.rng.randrange(100)}
        return {name.replace(".", "/") + ".py": MODULE.format(**self._fields[name], **numbers)}

    def call(self):
        first, second = self.rng.choices(self.names, k=2)
        placed = self._placed(f"import {first} as first, {second} as second")
        cell = CALL.format(place=f"first.{self.rng.choice(PLACES)}", **placed)
        return f"{cell}from {first} import Net\nnet = Net()", f"call({self.rng.choice([0, 777])})"


@pytest.fixture(scope="module")
def nb(tmp_path_factory):
    with contextlib.closing(Submitter(tmp_path_factory.mktemp("generated"), "both")) as submitter:
        submitter.ok("%lakeshore worker start api", "%lakeshore worker start magic")
        yield submitter


@pytest.mark.variants(first=2)
@pytest.mark.parametrize("seed", range(N_CASES))
def test_a_thread_and_a_process_agree_with_a_direct_call(nb, seed):
    project = Project(seed)
    rng = project.rng
    nb.enter({"pkg/__init__.py": ""})
    for name in project.names:
        nb.write(project.edit(name))
    expected = {}
    with contextlib.ExitStack() as gates:
        for way in WAYS:
            nb.worker = nb.queue = way
            gates.enter_context(nb.busy())
        for n in range(N_CALLS):
            cell, call = project.call()
            nb.ok("importlib.invalidate_caches()", cell)
            for way in WAYS:
                nb.worker = nb.queue = way
                nb.submit(call, f"{nb.queue}{n}")
            expected[f"api{n}"] = expected[f"magic{n}"] = nb.kernel.value(call)
            edited, changed = rng.choices(project.names, k=2)
            nb.write(project.edit(edited))
            if rng.random() < 0.5:
                nb.ok(f"importlib.reload(importlib.import_module({edited!r}))")
            nb.ok(f"import {changed} as module\nmodule.{rng.choice(PLACES)} = {rng.randrange(100, 200)}")
    assert {name: nb.result(name) for name in expected} == expected
