"""Views of tables, and libraries that panic, in real kernels and jobs."""

import random
import re

import pandas as pd
import pytest
from support import table_views
from support.cells import RUN
from support.pythons import MINORS, mainly_on
from support.resuming import ALWAYS, same_as_plain
from support.table_views import SETUP, STATE

pytestmark = mainly_on(12, MINORS[-1])  # CI has the old libraries on 3.12
without_copy_on_write = pytest.mark.skipif(not pd.__version__.startswith("2."), reason="needs pandas 2")
SEEDS = range(2)
AGAIN = SETUP[SETUP.index("grid =") :]
JOB = RUN.replace("\n", " --fresh\n")
SHOWN = f"print({STATE})"


def notes_in(seen):
    lines = [line for line in seen.text.splitlines() if line.startswith("lakeshore:")]
    return [line for line in lines if not re.search(" · job |^lakeshore: (stored|fetch|load)", line)]


@without_copy_on_write
@pytest.mark.variants("32MiB")
@pytest.mark.parametrize("large_bytes", ["32MiB", "600"])
def test_views_follow_writes_in_and_after_jobs(kernel, large_bytes):
    k = kernel(LAKESHORE_LARGE_VARIABLE=large_bytes)
    k.ok(SETUP)
    for seed in SEEDS:
        draw = random.Random(seed)
        cells = table_views.cells(seed, 8)
        k.ok(AGAIN)
        for code, expected in zip(cells, table_views.plain_states(cells), strict=True):
            seen = k.run((JOB if draw.random() < 0.7 else "") + code)
            assert (seen.error, notes_in(seen)) == (None, []), (seed, code)
            if draw.random() < 0.3 or code is cells[-1]:  # in the kernel, this fetches all held variables
                assert str(expected) in k.run(draw.choice([JOB, ""]) + SHOWN).text, (seed, code)


def test_views_follow_writes_after_a_recovery_and_an_undo(notebook):
    nb = notebook()
    nb.ok(SETUP)
    for seed in SEEDS:
        cells = table_views.cells(seed, 6)
        undone = table_views.cells(-1 - seed, 6)
        nb.ok(AGAIN)
        for index, expected in enumerate(table_views.plain_states(cells)):
            if index == 2:
                nb.wait_until_saved()
                nb.kill()
                assert "could not" not in nb.run("pass").text
            if index % 2:
                nb.wait_until_saved()
                nb.run(undone[index] + "\nmark = object")
                nb.ok("%lakeshore undo")
            assert str(expected) in nb.run(f"{cells[index]}\n{SHOWN}").text, (seed, cells, undone, index)


@without_copy_on_write
def test_views_follow_writes_after_a_snapshot(kernel):
    k = kernel(**ALWAYS)
    k.ok(SETUP)
    for seed in SEEDS:
        first, second, third = table_views.cells(seed, 3)
        before, after = ("; ".join(code.splitlines()) for code in (first, second))
        body = ["reached(step, 1)", f"if step == 0: {before}", f"if step == 2: {after}"]
        loop = "\n    ".join(["for step in range(3):", *body])
        same_as_plain(k, AGAIN, loop, f"{third}\n{STATE}")


PANICKING = """
import polars as pl

class Panicking:
    shape = property(lambda self: self.__reduce__())

    def __reduce__(self):
        raise pl.exceptions.PanicException("no")

scores = [1]
table = pl.DataFrame({'a': [1]}).with_columns(b=pl.Series([object()]))
within = {'column': table['b'], 'groups': table.group_by('a')}
odd = [Panicking()]
"""


def test_a_panic_costs_a_save_only_its_variable(notebook):
    pytest.importorskip("polars")
    nb = notebook()
    assert "panicked" not in nb.run(PANICKING).text
    nb.wait_until_saved()
    nb.kill()
    text = nb.run("pass").text
    assert all(name in text for name in ("table", "within", "odd")), text
    assert nb.ok("scores") == "[1]"


def test_a_panic_costs_a_job_only_its_variable(kernel):
    pytest.importorskip("polars")
    k = kernel()
    k.ok(PANICKING, "n = table.height + len(within) + len(odd)")
    for name in ("table", "within", "odd"):
        assert k.run(f"{RUN}n = len({name})").error == "CaptureError"
    seen = k.run(RUN + PANICKING.replace("[1]\n", "[2]\n"))
    assert (seen.error, k.ok("scores")) == (None, "[2]")
    assert "panicked at" not in seen.text
    assert k.ok(RUN + "n = table.height + len(odd)", "n") == "2"
