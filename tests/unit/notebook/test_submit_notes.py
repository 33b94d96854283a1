"""The hints that `%%lakeshore submit` prints are accurate."""

from __future__ import annotations

import re

import pytest

SUBMIT = "%%lakeshore submit gpu --text"
DEFINE = (
    "from dataclasses import dataclass\n"
    "@dataclass\nclass Model:\n    size: int = 2\n    def fit(self):\n        print('fitting')\n"
    "model, scale = Model(), 2\n"
    "def train(x, model=None):\n    return x * scale"
)


@pytest.fixture
def nb(nb):
    nb(DEFINE)
    return nb


@pytest.mark.parametrize(
    "code",
    [
        "train(1)",
        "train(1, model)",
        "[train(1), train(2)]",
        "model.fit()\ny = scale",
        "def g():\n    return 1",
    ],
)
def test_a_duplicate_of_a_waiting_job_is_noted(nb, code):
    assert "duplicate" not in nb.run(f"{SUBMIT}\n{code}").out
    first = nb.plane.invocations()
    nb(DEFINE)
    out = nb.run(f"{SUBMIT}\n{code}").out
    assert f"duplicate of {first[-1]['id'][-8:]} (queued" in out
    assert "--key" in out
    assert len(nb.plane.invocations()) == 2 * len(first)


@pytest.mark.parametrize(
    "change",
    [
        "scale = 3",
        "model.size = 3",
        "def train(x, model):\n    return x + scale",
        "%lakeshore cancel _lakeshore",
    ],
)
@pytest.mark.parametrize("code", ["train(1, model)", "print(train(1, model))"])
def test_another_job_is_not_a_duplicate(nb, code, change):
    nb(f"{SUBMIT}\n{code}")
    nb(change)
    assert "duplicate" not in nb.run(f"{SUBMIT}\n{code}").out


def test_a_job_of_another_queue_is_not_a_duplicate(nb):
    nb(f"{SUBMIT}\ntrain(1)")
    assert "duplicate" not in nb.run("%%lakeshore submit cpu --text\ntrain(1)").out


@pytest.mark.parametrize(
    ("before", "what"),
    [
        ("for _ in [1]:\n    print('fitting')", "loop"),
        ("model.fit()\nx = 2", "fit(…)"),
    ],
)
def test_work_in_the_kernel_is_announced_before_it_runs(nb, before, what):
    note, after, *_ = nb.run(f"{SUBMIT}\nx = 1\n{before}\ntrain(x)").out.split("\n")
    assert all(term in note for term in ("lines 2-4", "kernel", what, "line 3", "train(x)")), note
    assert "%%lakeshore run" in note
    assert "--cell" in note
    assert after == "fitting"


def test_a_loop_in_a_function_is_not_announced(nb):
    cell = nb.run(
        f"{SUBMIT}\ndef g():\n    for _ in [1]:\n        model.fit()\nxs = [x for x in (1, 2)]\ng()"
    )
    assert "kernel" not in cell.out


def test_a_library_function_takes_objects(nb):
    nb(f"{SUBMIT}\nfrom dataclasses import asdict\nasdict(model)")
    assert nb.result(nb.names["_lakeshore"]) == {"size": 2}


def test_the_hint_on_variables(nb):
    nb("import os")
    out = nb.run(f"{SUBMIT}\nfor n in range(scale):\n    model.size += train(n)\nsep = os.sep").out
    assert "assigns `n`, `sep`" in out and "copy of `model`" in out
    assert f"%lakeshore load {nb.names['_lakeshore'][-8:]}" in out
    assert "lakeshore load" not in nb.run(f"{SUBMIT}\nprint(scale)").out


@pytest.mark.parametrize(
    "loop",
    [
        "for x in (1, 2):\n    model.size += 1\n    train(x)",
        "for x in (1, 2):\n    train(3)",
        "for x in (1, 2):\n    train(train(x))",
        "for epoch in (1, 2):\n    train(epoch, model)",
    ],
)
def test_a_loop_that_is_not_a_sweep_gets_no_advice(nb, loop):
    assert "the loop" not in nb.run(f"{SUBMIT}\n{loop}").out


@pytest.mark.slow
def test_the_proposed_size_is_enough(nb):
    nb("data = bytes(12 * 2**20)")
    text = nb.refused(f"{SUBMIT} --max-size 10M\nprint(len(data))")
    assert not re.search(r"cell-\d|function|'cell'", text)
    flag = re.search(r"--max-size \d+M", text)[0]
    for line in (f"{SUBMIT} {flag}", SUBMIT):  # there is no limit by default
        nb.run(f"{line}\nprint(len(data))")
    assert nb.plane.count("gpu") == 2


def test_the_limit_counts_arguments_too(nb):
    nb("table = bytes(3 * 2**20)\ndef fit(data): return len(data)")
    text = nb.refused(f"{SUBMIT} --max-size 2M\nfit(table)")
    assert re.search(r"3.0 MiB.*limit of 2.0 MiB.* --max-size 4M", text)


def test_no_size_is_proposed_over_the_limit_of_a_job(nb, monkeypatch):
    monkeypatch.setenv("LAKESHORE_MAX_PAYLOAD", "1M")
    nb("data = bytes(2 * 2**20)")
    text = nb.refused(f"{SUBMIT} --max-size 500M\nprint(len(data))")
    assert "LAKESHORE_MAX_PAYLOAD" in text and "1.0 MiB" in text
    assert not re.search(r"--max-size \d", text)


def test_a_rejection_refers_to_the_cell(nb):
    nb("import threading\nlock = threading.Lock()")
    text = nb.refused(f"{SUBMIT}\nprint(lock)")
    assert "`lock`" in text and "the cell" in text and "function" not in text


@pytest.mark.parametrize(
    "code",
    [
        "a, b = result_of(sweep)\na + b",
        "result_of(sweep[0]) + result_of(sweep[-1])",
        "import lakeshore\nsum(x for x in lakeshore.result_of(sweep))",
        "def total():\n    return sum(result_of(sweep))\n+total()",
    ],
)
def test_result_of_in_a_whole_cell_gives_the_result(nb, code):
    nb("from lakeshore import result_of")
    nb(f"{SUBMIT}\nsweep = [train(1), train(2)]")
    nb(f"{SUBMIT} -o id\n{code}")
    assert {need.id for need in nb.plane.needs(nb.names["id"])} == set(nb.names["sweep"])
    assert nb.result(nb.names["id"]) == 6
    assert not [name for name in nb.names if name.startswith("__lakeshore")]


def test_result_of_what_the_job_computes_is_refused(nb):
    nb("from lakeshore import result_of\nids = []")
    assert "line 3: result_of(id)" in nb.refused(f"{SUBMIT}\nfor id in ids:\n    result_of(id)")


def test_an_id_as_an_argument_gets_a_hint(nb):
    nb(f"{SUBMIT}\nfinal = train(1)")
    out = nb.run(f"{SUBMIT}\ntrain(final)").out
    assert f"job id {nb.names['final']!r}" in out and "result_of(ID)" in out
