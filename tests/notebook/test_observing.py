"""A notebook that only submits is not observed for ``run``, and a later ``run`` cell is still right."""

import nbformat
import pytest
from nbformat.v4 import new_code_cell, new_notebook
from support.cells import RUN
from support.generated_notebooks import generate
from support.observing import HAS_HOOK
from support.projects import project
from support.sweeping import check_jobs, run_all, start_sweep, typed, write_inputs

pytestmark = pytest.mark.slow

SUBMIT = "%%lakeshore submit q -q -w 60 -r value\n"
NOTE = "may not be found again"


@pytest.fixture
def start(tmp_path):
    """Return a function that starts a kernel for a saved notebook which has only a `submit` cell."""
    with project(tmp_path) as start:
        file = tmp_path / "project/study.ipynb"
        file.write_text(nbformat.writes(new_notebook(cells=[new_code_cell(f"{SUBMIT}job = train()")])))
        yield lambda **env: start(JPY_SESSION_NAME=str(file), **env)


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    with project(tmp_path_factory.mktemp("plain")) as start:
        yield start()


@pytest.mark.quick
def test_a_notebook_that_only_submits_needs_no_audit_hook(start):
    k = start()
    (k.folder / "helper.py").write_text("from os import chdir\ndef stay():\n    return chdir('.') is None")
    k.ok("import csv, helper, os\nfrom os import putenv, replace\nfrom pathlib import Path")
    k.ok("csv.field_size_limit(999)", "%reload_ext lakeshore", "%lakeshore worker start q")
    k.ok("def train(n):\n    print(n, file=open('same.txt', 'w'), flush=True)\n    return helper.stay()")
    k.ok("def move(n):\n    Path(str(n)).write_text(str(n))\n    replace(str(n), 'moved.txt')")
    for function, file in (("train", "same.txt"), ("move", "moved.txt")):
        sweep = k.run(f"%%lakeshore submit q --wait\njobs = [{function}(n) for n in (1, 2)]")
        assert f"2 jobs wrote the same path, {file}" in str(sweep.messages)

    k.ok("def check():\n    return helper.stay(), putenv('A', 'a'), csv.field_size_limit()")
    assert k.literal("%%lakeshore submit -q -w 60 -r value\njob = check()", "value") == (True, None, 999)
    failed = k.run("os.chdir('missing')")
    assert (failed.error, "lakeshore" in failed.error_text) == ("FileNotFoundError", False)
    assert k.value(HAS_HOOK) is False

    assert k.ok("type(os.chdir) is type(len)") == "False"
    assert k.ok("%unload_ext lakeshore", "type(os.chdir) is type(len), helper.stay()") == "(True, True)"
    k.ok("%env LAKESHORE_OBSERVE=all", "%load_ext lakeshore", "pass")
    assert k.value(HAS_HOOK) is True


def test_a_late_run_is_found_again_unless_it_has_said_otherwise(start):
    set_up = "import random\nfactor = int(open('factor.txt').read())\nnoise = random.random()"
    steady = f"{RUN}scaled = factor * 10"
    noisy = f"{RUN}shifted = noise + factor"
    k = start()
    (k.folder / "factor.txt").write_text("2")
    k.ok(set_up)
    assert k.value(HAS_HOOK) is False
    texts = [k.run(steady).text]
    first = k.value("str(_lakeshore)")
    texts += [k.run(cell).text for cell in (noisy, f"{RUN}doubled = 2 * noise")]
    assert [NOTE in text for text in texts] == [False, True, False]
    assert "noise" in texts[1]
    assert k.value(f"(scaled, shifted == noise + 2, doubled == 2 * noise, {HAS_HOOK})") == (20, *[True] * 3)
    k.close()

    k = start()  # the saved notebook still has no `run`
    assert k.value(HAS_HOOK) is True
    k.ok(set_up, steady)
    assert k.value("(scaled, str(_lakeshore))") == (20, first)
    assert NOTE not in k.run(noisy).text
    assert k.value("shifted == noise + 2") is True
    k.close()

    k = start(LAKESHORE_OBSERVE="submit")
    (k.folder / "factor.txt").write_text("3")
    k.ok(set_up, steady, noisy)
    assert k.value("(scaled, shifted == noise + 3)") == (30, True)


def test_a_value_that_is_drawn_after_the_switch_may_depend_on_an_earlier_file(start):
    """The two kernels draw `value` with the same statement, but from a different file."""
    cells = [
        "import random\noffset = int(open('offset.txt').read())",
        "%lakeshore auto q\n%lakeshore auto off",
        "value = random.random() + offset",
        f"{RUN}result = int(value)",
    ]
    for offset in (1, 5):
        k = start(LAKESHORE_OBSERVE="submit")
        (k.folder / "offset.txt").write_text(str(offset))
        assert k.literal(*cells, "result") == offset
        k.close()


def test_auto_starts_the_full_observation(start):
    k = start()
    k.ok("import os, random\nrandom.seed(1)\nrows = [random.random()]", "%lakeshore auto q")
    k.ok("rows.append(random.random())\npid = os.getpid()", "%lakeshore auto off")
    k.ok("random.seed(1)\nexpected = [random.random(), random.random()]")
    assert k.value(f"(rows == expected, pid == os.getpid(), {HAS_HOOK})") == (True, False, True)


def check_late_sweep(kernel, plain, cells, history, name):
    """Run the `history` of a notebook, and then sweep its last cell as the first ``run``."""
    values = [3, 2]
    write_inputs(kernel.folder)
    expected = run_all(plain, kernel.folder, cells, values)
    kernel.ok(*typed(history, 2))
    assert kernel.value(HAS_HOOK) is False
    check_jobs(kernel, kernel.folder, start_sweep(kernel, cells[-1], name, values), expected)


def test_a_late_sweep_equals_run_all(start, plain):
    cells = [
        "import collections, random\nfrom pathlib import Path\nPath('unrelated.txt').write_text('x')",
        "width = VALUE\nrandom.seed(0)\ntarget = float(open('target.txt').read())",
        "weights = [random.random() for _ in range(width)]\noptimizer = {'weights': weights}",
        "seen = collections.defaultdict(list)\nlen(seen[width])",
        "optimizer['weights'][0] += target\nresult = weights, list(seen), random.random()",
    ]
    check_late_sweep(start(), plain, cells, cells[:-1], "width")


WITH_FILES = {
    "a function": (
        "def prepare(n):\n    for i in range(n): open(f'{i}.part', 'w').close()",
        "prepare(n)",
        "result = len(glob.glob('*.part'))",
    ),
    "a module": ("import preparing", "size = preparing.prepare(n)", "result = len(glob.glob('*.part'))"),
    "a cache": ("if not os.path.exists('c'): Path('c').write_text(str(n))", "result = int(open('c').read())"),
    "exec": ("exec('m = 2 * n')", "result = n, m"),
    "an output": ("2 * n", "m = _", "result = n, m"),
    "a script": ("Path('s.py').write_text('m = 2 * n')", "%run -i s.py", "result = n, m"),
    "a move": ("Path('a').touch()", "os.rename('a', f'{n}.part')", "result = int(glob.glob('*.part')[0][0])"),
}


@pytest.mark.variants("a module", "exec")
@pytest.mark.parametrize("case", WITH_FILES)
def test_a_late_sweep_that_depends_on_unseen_effects_asks_for_a_restart(start, case):
    *earlier, last = WITH_FILES[case]
    k = start()
    (k.folder / "preparing.py").write_text(WITH_FILES["a function"][0])
    k.ok("import glob, os\nfrom pathlib import Path\nn = 5", *earlier)
    seen = k.run(f"%%lakeshore run --grid n=[3]\n{last}")
    assert seen.error == "UsageError", seen.text
    assert "only for submit" in seen.text
    assert start().value(HAS_HOOK) is True


def test_a_late_sweep_names_the_calls_whose_effects_it_cannot_know(start):
    k = start()
    k.ok("import sys\nn = 5000", "nothing = sys.setrecursionlimit(n)", "other = len('unrelated')")
    seen = k.run("%%lakeshore run --grid n=[3000]\nresult = n")
    assert "do not repeat `nothing = sys.setrecursionlimit(n)` (cell" in seen.text
    assert "unrelated" not in seen.text


@pytest.mark.long
@pytest.mark.parametrize("seed", [4, 5, 7])  # most others change files, and must restart
def test_a_late_sweep_of_a_generated_notebook_equals_run_all(start, plain, seed):
    name, cells, history = generate(seed)
    print(*history, cells[-1], sep="\n# %%\n")
    if history.count(cells[0]) > 1:  # without cell ids, an earlier Run All is a part of the notebook
        cells = [*history, cells[-1]]
    check_late_sweep(start(), plain, cells, history, name)
