"""A call with ``--resume`` resumes after another job has used its files, or in another root."""

import contextlib
import random

import pytest
from support.long_form import LONG
from support.resumed_calls import assert_same_despite_kills, notes_of
from support.resuming import ALWAYS, CRASH, WAIT_UNSAVED, times_run
from support.submitting import Submitter
from support.waiting import wait_until

pytestmark = pytest.mark.slow

SET_UP = """
from pathlib import Path
from lakeshore import run
def step(name, number):
    reached(f"{name}{number}")
    if (name, number) == ("A", 2):
        wait_for("go")
"""


@pytest.fixture(scope="module")
def notebook(tmp_path_factory):
    root = tmp_path_factory.mktemp("files")
    with contextlib.closing(Submitter(root, "thread", one_folder=True, **ALWAYS)) as started:
        yield started


def interrupt(notebook, function):
    """Cancel ``train("A")`` in its step 2."""
    notebook.enter({}, CRASH, WAIT_UNSAVED, SET_UP, function)
    notebook.submit("train('A')", flags="-q --resume")
    wait_until(lambda: times_run(notebook, "A2"))
    notebook.ok("q.cancel(job)")


def resume(notebook):
    (notebook.folder / "go").touch()
    notebook.ok("q.requeue(job, resume=True)")
    return notebook.result()


def with_another_job_in_between(notebook, function):
    interrupt(notebook, function)
    notebook.submit("train('B')", "other", flags="-q --resume")
    notebook.result("other")
    return resume(notebook)


def test_a_shared_key_keeps_the_rows_of_both_jobs(notebook):
    function = """
def train(name):
    for number in range(4):
        with run.write("rows.csv").open("a") as file:
            print(f"{name}{number}", file=file)
        step(name, number)
    return "rows.csv"
"""
    with_another_job_in_between(notebook, function)
    assert notebook.kernel.value("q.fetch(job, 'rows.csv').read_text()") == "A0\nA1\nA2\nA3\n"
    assert notebook.kernel.value("q.fetch(other, 'rows.csv').read_text()").endswith("B0\nB1\nB2\nB3\n")
    assert (notebook.root / "rows.csv").read_text() == "A0\nA1\nA2\nA3\nB0\nB1\nB2\nB3\n"


@pytest.mark.parametrize("order", ["AB", "BA"])
@pytest.mark.parametrize("column", ["0", "time.time()"])
def test_two_interrupted_jobs_keep_the_rows_of_each_other(notebook, order, column):
    function = f"""
import time
def train(name):
    for number in range(4):
        with run.write("{order}{len(column)}.csv").open("a") as file:
            print(f"{{name}}{{number}}", {column}, file=file)
        reached(f"{{name}}{{number}}")
        if number == 2:
            wait_for("go")
    return "{order}{len(column)}.csv"
"""
    notebook.enter({}, CRASH, WAIT_UNSAVED, SET_UP, function)
    for name in "AB":
        notebook.submit(f"train({name!r})", name, flags="-q --resume")
        wait_until(lambda name=name: times_run(notebook, f"{name}2"))
        notebook.ok(f"q.cancel({name})")
    (notebook.folder / "go").touch()
    for name in order:
        notebook.ok(f"q.requeue({name}, resume=True)")
        key = notebook.result(name)
    rows = [line.split()[0] for line in (notebook.root / key).read_text().splitlines()]
    # B has begun with the row that A writes again, and only an equal row is known to be the same.
    repeated = ["A2"] if column != "0" and order == "AB" else []
    assert sorted(rows) == sorted([*(f"{name}{n}" for name in "AB" for n in range(4)), *repeated])


def test_the_version_of_a_later_job_does_not_replace_merged_rows(tmp_path):
    function = """
def train(name):
    if name == "A":
        wait_for("rows.csv")  # so that the later job holds the key
    for number in range(4):
        with run.write("rows.csv").open("a") as file:
            print(f"{name}{number}", file=file)
        if name == "A":
            step(name, number)
        elif number == 2 and run.fence == 1:  # the next attempt does nothing but append
            wait_for("cancelled")
            os.kill(os.getpid(), signal.SIGKILL)
    return "rows.csv"
"""
    with contextlib.closing(Submitter(tmp_path, "own", **ALWAYS)) as notebook:
        notebook.enter({}, CRASH, WAIT_UNSAVED, SET_UP, function, "%lakeshore worker start q --threads 2")
        notebook.submit("[train('A'), train('B')]", "jobs", flags="-q --resume")
        wait_until(lambda: times_run(notebook, "A2"))
        notebook.ok("job, later = jobs", "q.cancel(job)")
        (notebook.folder / "cancelled").touch()
        notebook.result("later")
        resume(notebook)
        assert (notebook.folder / "rows.csv").read_text() == "B0\nB1\nB2\nB3\nA0\nA1\nA2\nA3\n"


BEST = """
def train(name):
    Path("best.txt").write_text({})
    for number in range(4):
        step(name, number)
    return Path("best.txt").read_text()
"""


def test_a_job_does_not_load_the_file_of_another_job(notebook):
    assert with_another_job_in_between(notebook, BEST.format("name")) == "A"
    assert times_run(notebook, "A0") == 1


def test_a_job_of_the_api_starts_again_if_it_reads_a_replaced_file(tmp_path):
    # Such a job runs in its worker's directory, so it needs a new worker.
    with contextlib.closing(Submitter(tmp_path, "thread", **ALWAYS)) as notebook:
        notebook.enter({}, CRASH, WAIT_UNSAVED, SET_UP, BEST.format("name"), "from lakeshore import thunk")
        notebook.ok("job = q.submit(thunk(train, 'A').with_options(resume=True))")
        wait_until(lambda: times_run(notebook, "A2"))
        notebook.ok("q.cancel(job)")
        notebook.submit("train('B')", "other")
        notebook.result("other")
        assert resume(notebook) == "A"
        assert "started again from its first line, because it reads `best.txt`" in notes_of(notebook)


def test_a_job_continues_with_a_file_that_has_the_same_data(notebook):
    assert with_another_job_in_between(notebook, BEST.format("'vocabulary'")) == "vocabulary"
    assert times_run(notebook, "A0") == 1
    assert "replaced" not in notes_of(notebook)


@pytest.mark.parametrize("reads", [False, True], ids=["only writes", "reads"])
def test_a_job_continues_its_own_version_of_a_replaced_log(notebook, reads):
    function = f"""
def train(name):
    Path("log.csv").write_text("step\\n")
    for number in range(4):
        with open("log.csv", "a") as file:
            print(f"{{name}}{{number}}", file=file)
        step(name, number)
    return {reads} and Path("log.csv").read_text().split()
"""
    assert with_another_job_in_between(notebook, function) == (reads and ["step", "A0", "A1", "A2", "A3"])
    assert times_run(notebook, "A0") == 1
    assert notebook.kernel.value("q.fetch(job, 'log.csv').read_text()") == "step\nA0\nA1\nA2\nA3\n"
    assert (notebook.folder / "log.csv").read_text() == "step\nB0\nB1\nB2\nB3\n"


KEEPS_OPEN = """
def train(name):
    with open("log.csv", {mode!r}) as file:
        for number in range(6):
            print(f"{{name}}{{number}}", file=file, flush=True)
            step(name, number)
            reached(f"after {{name}}{{number}}", *{crashes})
    return Path("log.csv").read_text().split()
"""
ROWS = [f"A{number}" for number in range(6)]


@pytest.mark.parametrize("crashes", [[], ["after A4"]], ids=["once", "twice"])
def test_a_job_does_not_read_a_replaced_file_that_it_had_open(notebook, crashes):
    function = KEEPS_OPEN.format(mode="w", crashes=crashes)
    assert with_another_job_in_between(notebook, function) == ROWS, notes_of(notebook)
    assert times_run(notebook, "A0") == 1, notes_of(notebook)


@pytest.mark.parametrize("mode", ["w", "w+", "x", "a"])
def test_an_open_file_keeps_its_rows(notebook, mode):
    notebook.enter({}, CRASH, WAIT_UNSAVED, SET_UP, KEEPS_OPEN.format(mode=mode, crashes=["after A3"]))
    (notebook.folder / "go").touch()
    notebook.submit("train('A')", flags="-q --resume")
    assert notebook.result() == (notebook.folder / "log.csv").read_text().split() == ROWS
    assert (times_run(notebook, "A0"), times_run(notebook, "A3")) == (1, 2)


OPERATIONS = """
import random, shutil
def operate(draw, text, log):
    one, other = (Path("out", name) for name in draw.sample(["a.pt", "b.json", "c.csv", "d", "e.txt"], 2))
    kind = draw.choice(["write", "write", "draft", "append", "edit", "cut", "copy", "move", "remove", "log"])
    if kind == "log":
        print(text, file=log, flush=True)
    elif kind == "write" or not one.exists():
        one.write_text(text)
    elif kind == "draft":
        Path("out/draft").write_text(text)
        os.replace("out/draft", one)
    elif kind in ("append", "edit"):
        with one.open("a" if kind == "append" else "r+") as file:
            file.write(text[::-1])
    elif kind == "cut":
        os.truncate(one, 1)
    elif kind == "copy":
        shutil.copy(one, other)
    elif kind == "move":
        one.rename(other)
    else:
        one.unlink()
def files():
    return {path.name: path.read_text() for path in sorted(Path("out").iterdir())}
def train(seed, crashes=()):
    draw, seen = random.Random(seed), []
    os.mkdir("out")
    with open("out/log", "w") as log:
        for number in range(8):
            list(map(operate, [draw] * 3, [f"{number}{letter}" for letter in "xyz"], [log] * 3))
            seen.append(files())
            reached(number, *crashes)
    return seen
"""


@pytest.mark.parametrize("seed", range(12 if LONG else 2))
def test_a_killed_job_finds_the_files_of_a_plain_call(notebook, seed):
    notebook.enter({}, CRASH, SET_UP, OPERATIONS)
    notebook.ok(f"expected = train({seed})", "shutil.rmtree('out')")
    notebook.submit(f"train({seed}, {random.Random(seed).sample(range(1, 8), 2)})", flags="-q --resume")
    assert notebook.result() == notebook.kernel.value("expected"), notes_of(notebook)
    assert notebook.kernel.value("files()") == notebook.kernel.value("expected[-1]")
    assert times_run(notebook, 0) == 2, notes_of(notebook)


def test_jobs_can_share_a_database(notebook):
    function = """
import contextlib, sqlite3
def query(sql):
    with contextlib.closing(sqlite3.connect("study.db", isolation_level=None)) as db:
        return db.execute(sql).fetchall()
def train(name):
    query("create table if not exists trials (name)")
    for number in range(4):
        step(name, number)
        query(f"insert into trials values ('{name}{number}')")
    return len(query("select * from trials"))
"""
    assert with_another_job_in_between(notebook, function) == 8, notes_of(notebook)
    assert "replaced" not in notes_of(notebook)


def test_why_suggests_resuming_a_cancelled_job(notebook):
    interrupt(notebook, BEST.format("name"))
    assert "%lakeshore requeue --resume" in notebook.kernel.run("%lakeshore why job").text
    assert notebook.kernel.value("q.why(job).suggestion.for_python()").endswith(", resume=True)")


def test_a_key_is_not_split_between_two_roots(tmp_path):
    function = """
def train(name):
    path = run.write("rows.csv")
    for number in range(4):
        with path.open("a") as file:
            print(number, file=file)
        step(name, number)
    return "rows.csv"
"""
    with contextlib.closing(Submitter(tmp_path, "thread", **ALWAYS)) as notebook:
        interrupt(notebook, function)
        (tmp_path / "second").mkdir()
        notebook.ok("%lakeshore worker stop", f"%lakeshore worker start q --root {tmp_path / 'second'}")
        resume(notebook)
        assert "has another root directory" in notes_of(notebook)
        notebook.ok(f"os.chdir({str(tmp_path)!r})")  # the first root has the file of the first attempt
        assert notebook.kernel.value("q.fetch(job, 'rows.csv').read_text()") == "0\n1\n2\n3\n"


APPENDING = """
import time
from lakeshore import run

def train(name):
    for number in range(15):
        with run.write("rows.csv").open("a") as file:
            print(f"{name}{number}", file=file)
        time.sleep(0.05)
        yield number
    return "rows.csv"
"""


@pytest.mark.parametrize("seed", range(8 if LONG else 1))
def test_a_sweep_that_is_killed_at_random_appends_each_row_once(tmp_path, seed):
    with contextlib.closing(Submitter(tmp_path, "own", LAKESHORE_SNAPSHOT_EVERY="0.2")) as notebook:
        notebook.enter({})
        notebook.ok(f"%%lakeshore submit q --resume -q{APPENDING}jobs = [train(name) for name in 'ABCD']")
        expected = [(list(range(15)), "rows.csv")] * 4
        assert_same_despite_kills(notebook, notebook.kernel.value("jobs"), expected, seed)
        rows = (notebook.folder / "rows.csv").read_text().split()
        notes = [notes_of(notebook, job) for job in notebook.kernel.value("jobs")]
        assert sorted(rows) == sorted(f"{name}{n}" for name in "ABCD" for n in range(15)), (rows, notes)
