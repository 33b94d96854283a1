"""Each job of `%%lakeshore run --grid` has its own files."""

import ast

import pytest
from support.projects import project
from support.stored_texts import assert_not_stored
from support.sweeping import check_collected
from support.waiting import disappearing, wait_until

pytestmark = pytest.mark.slow

LARGE = b"old\n" * 1000


@pytest.fixture(scope="module")
def shared_kernel(tmp_path_factory):
    with project(tmp_path_factory.mktemp("sweeps"), reuses=True) as start:
        yield start()


@pytest.fixture
def here(tmp_path):
    (tmp_path / "project").mkdir()
    return tmp_path / "project"


@pytest.fixture
def kernel(shared_kernel, here):
    shared_kernel.ok("%reset -f", f"%cd {here}", "import os, shutil, time\nfrom pathlib import Path")
    return shared_kernel


def sweep(kernel, cell, values="[1,2]", *, wait=True):
    seen = kernel.run(f"%%lakeshore run --grid n={values}\nn = 0\n{cell.strip()}")
    assert seen.error is None, seen.text
    kernel.ok("ids = _lakeshore")
    if wait:
        kernel.ok("%lakeshore wait ids")
    return seen.text


def results(kernel):
    ids = ast.literal_eval(kernel.ok("ids"))
    return [ast.literal_eval(kernel.ok(f"%lakeshore load {id} result", "result")) for id in ids]


WRITERS = """
names = ['python', 'shell', 'mapped']
before = {open(name).read(3) for name in names}
open('python', 'w').write(str(n))
!echo {n} > shell
mapped[0] = ord(str(n))
result = before, ''.join(open(name).read(1) for name in names)
"""


def test_no_job_reads_what_another_has_written(kernel, here):
    names = ["python", "shell", "mapped"]
    for name in names:
        (here / name).write_bytes(LARGE)
    kernel.ok("import numpy\nmapped = numpy.memmap('mapped', mode='r+')")
    sweep(kernel, WRITERS)
    assert results(kernel) == [({"old"}, "111"), ({"old"}, "222")]
    kernel.ok("%lakeshore load {ids[0]}")
    assert [(here / name).read_text()[0] for name in names] == ["1"] * 3
    assert kernel.ok("chr(mapped[0])") == "'1'"


PATHS = """
import late
result = sorted(os.listdir(OUT)), open('../data/x').read(), os.path.exists('late.txt')
shutil.rmtree(OUT)
OUT.mkdir()
best = OUT / 'best'
best.write_text(str(n))
Path(f'own-{n}').write_text('new')
Path(f'../beside-{n}').touch()
early.save(n)
late.FILE.write_text(str(n))
if n == 1:
    os.remove('notes')
"""


def test_load_switches_between_jobs_and_keeps_the_users_changes(kernel, here):
    for name in ("out/stale", "../data/x", "notes", "own-1"):
        (here / name).parent.mkdir(exist_ok=True)
        (here / name).write_text("old")
    start = "from pathlib import Path\n"
    (here / "early.py").write_text(
        start + "def save(n): Path(__file__).with_suffix('.txt').write_text(str(n))"
    )
    (here / "late.py").write_text(start + "FILE = Path(__file__).resolve().with_suffix('.txt')")
    kernel.ok("import early\nOUT = Path.cwd() / 'out'")
    sweep(kernel, PATHS)
    assert results(kernel) == [(["stale"], "old", False)] * 2
    assert [(here / name).read_text() for name in ("own-1", "own-2", "../beside-2")] == ["new", "new", ""]

    for number in (0, 1):
        kernel.ok(f"%lakeshore load {{ids[{number}]}}")
        assert {(here / name).read_text() for name in ("out/best", "early.txt", "late.txt")} == {
            str(number + 1)
        }
        assert (here / "notes").exists() == bool(number)
    assert not (here / "out/stale").exists()
    assert kernel.ok("str(best)") == repr(str(here / "out/best"))

    (here / "out/best").write_text("mine")
    assert "kept your version of out/best" in kernel.run("%lakeshore load {ids[0]}").text
    assert [(here / name).read_text() for name in ("out/best", "early.txt")] == ["mine", "1"]


ROWS = r"""
def write(name, mode, text):
    with open(name, mode) as file:
        file.write(text)
if not os.path.exists('header.csv'):
    write('header.csv', 'w', 'n\n')
write('header.csv', 'a', f'{n}\n')
exists = Path('mode.csv').exists()
write('mode.csv', 'a' if exists else 'w', ('' if exists else 'n\n') + f'{n}\n')
![ -f shell.csv ] || echo n > shell.csv; echo {n} >> shell.csv
write('whole.csv', 'w', open('whole.csv').read() + f'{n}\n')
if os.path.exists('own.csv'):
    os.remove('own.csv')
write('own.csv', 'a', f'n\n{n}\n')
result = open('own.csv').read()
assert n != 3
"""


def test_the_rows_of_all_jobs_are_merged_even_if_one_fails(kernel, here):
    (here / "whole.csv").write_text("n\n")
    sweep(kernel, ROWS, "[1,2,3]", wait=False)
    assert results(kernel) == ["n\n1\n", "n\n2\n", "n\n3\n"]
    kernel.ok("%lakeshore load {ids[1]}")
    found = {file.stem: "".join(file.read_text().split()) for file in here.iterdir()}
    assert found == {"header": "n123", "mode": "n123", "shell": "n123", "whole": "n123", "own": "n2"}


@pytest.mark.long
def test_the_jobs_collect_their_results_and_number_their_runs(tmp_path):
    with project(tmp_path) as start:
        kernel = start()
        check_collected(kernel, kernel.folder, "q")


@pytest.mark.long
def test_an_extended_sweep_adds_only_its_new_results(kernel, here):
    kernel.ok("import json")
    cell = "rows = json.load(open('r.json')) if os.path.exists('r.json') else []\n"
    cell += "Path('r.json').write_text(json.dumps(rows + [n]))"
    sweep(kernel, cell)
    assert "2 of 3" in sweep(kernel, cell, "[1,2,3]")
    assert (here / "r.json").read_text() == "[1, 2, 3]"


PROGRESS = """
state = json.load(open('state.json')) if os.path.exists('state.json') else []
for epoch in range(len(state), 2):
    state.append(n)
    Path('state.json').write_text(json.dumps(state))
result = state
"""


@pytest.mark.long
def test_a_file_from_which_the_cell_continues_is_only_shared_on_request(kernel, here):
    kernel.ok("import json")
    sweep(kernel, PROGRESS)
    assert results(kernel) == [[1, 1], [2, 2]]
    (here / "state.json").unlink()
    sweep(kernel, PROGRESS, "[1,2] --share-files")
    assert results(kernel) == [[1, 1], [1, 1]]


@pytest.mark.long
def test_load_brings_a_huge_file_that_a_program_has_overwritten(kernel, here):
    (here / "model").write_bytes(LARGE * 6)
    sweep(kernel, "Path('draft').write_text(str(n))\n!cp draft model")
    for number in (0, 1):
        kernel.ok(f"%lakeshore load {{ids[{number}]}}")
        assert (here / "model").read_text() == str(number + 1)


def test_jobs_read_credentials_of_which_the_store_gets_no_copy(kernel, here):
    names = [".env", ".env.local", "openai_key.txt", "kaggle.json"]
    for name in names:
        (here / name).write_text("sk-private")
    (here / "notes.txt").write_text("an ordinary file")
    sweep(kernel, f"result = [len(open(name).read()) for name in {names}]\nassert n == 1", wait=False)
    assert results(kernel) == [[10] * 4] * 2
    assert_not_stored(kernel.home, "sk-private", control="an ordinary file")


LIVE = """
with open(f'log-{n}', 'w', buffering=1) as log:
    for step in 'ab':
        print(step, file=log)
        while not os.path.exists(f'../flags/{step}'):
            time.sleep(0.02)
result = open('small.txt').read(), len(os.listdir())
"""


@pytest.mark.long
def test_logs_can_be_watched_and_inputs_can_be_edited_during_a_sweep(kernel, here):
    (here / "small.txt").write_text("old")
    (here / "../flags").mkdir()
    sweep(kernel, LIVE, wait=False)
    (here / "small.txt").write_text("new")
    wait_until(lambda: (here / "log-1").exists() and (here / "log-1").read_text() == "a\n")
    with (here / "log-1").open() as viewer:
        viewer.read()
        (here / "../flags/a").touch()
        wait_until(lambda: viewer.read() == "b\n")
    (here / "../flags/b").touch()
    assert results(kernel) == [("old", 2)] * 2


@pytest.mark.long
def test_the_processes_of_a_pool_use_the_files_of_their_job(kernel):
    pytest.importorskip("joblib")
    kernel.ok("from joblib import Parallel, delayed")
    sweep(kernel, "Path('x').write_text(str(n))\nresult = Parallel(2)([delayed(Path('x').read_text)()])")
    assert results(kernel) == [["1"], ["2"]]


@pytest.mark.long
def test_an_extended_sweep_starts_alike_and_pruning_frees_the_space(kernel, here):
    cell = "result = os.path.exists('out/best'), open('x').read()\n"
    cell += "os.mkdir('out')\nopen('out/best', 'w').write(str(n))"
    (here / "x").write_text("old")
    sweep(kernel, cell)
    assert "2 of 3" in sweep(kernel, cell, "[1,2,3]")
    assert results(kernel) == [(False, "old")] * 3
    kernel.ok("%lakeshore load {ids[1]}")
    (here / "x").write_text("new")
    assert "differ now: x" in sweep(kernel, cell, wait=False)
    kernel.run("%lakeshore wait ids")

    with disappearing(lambda: kernel.home.glob("job-files/jobs/*"), timeout=0):
        kernel.ok("%lakeshore prune --older-than 0s --yes")
    assert (here / "out/best").read_text() == "2"
