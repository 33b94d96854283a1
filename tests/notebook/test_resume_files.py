"""The files of a cell that continues after its job is killed."""

import shutil
from pathlib import Path

import pytest
from support.projects import project
from support.resuming import ALWAYS, CRASH, RETRIED, forget_steps, n_crashes, same_as_plain, times_run


@pytest.fixture(scope="module")
def new_kernel(tmp_path_factory):
    with project(tmp_path_factory.mktemp("resume")) as start:
        yield lambda: start(**ALWAYS)


@pytest.fixture(scope="module")
def started(new_kernel):
    return new_kernel()


@pytest.fixture
def notebook(started):
    forget_steps(started)
    shutil.rmtree(started.folder / "out", ignore_errors=True)
    (started.folder / "out").mkdir()
    return started


START = """
import csv, gzip, json, logging, logging.handlers, pathlib, shutil, subprocess, tempfile
import numpy as np
for logger in map(logging.getLogger, ("earlier", "own")):
    for each in logger.handlers[:]:
        logger.removeHandler(each)
        each.close()
shutil.rmtree("out")
os.mkdir("out")
logging.getLogger("earlier").addHandler(logging.FileHandler("out/earlier.log"))
given_streams = [sys.stdout]
def files():
    paths = sorted(pathlib.Path("out").rglob("*"))
    return {str(path): path.is_file() and path.read_bytes() for path in paths}
"""


def test_each_line_is_written_once(notebook):
    cell = """
kept = open("out/kept.txt", "w", encoding="utf-16")
table = open("out/table.csv", "w", newline="")
rows = csv.DictWriter(table, ["n", "text"], delimiter=";")
rows.writeheader()
handler = logging.handlers.RotatingFileHandler("out/own.log", maxBytes=10, backupCount=1)
logging.getLogger("own").addHandler(handler)
streams = {"numbers": open("out/numbers.txt", "ab"), "screen": sys.stdout}
with open("out/block.txt", "a") as block:
    for n in range(6):
        print(n, file=kept, flush=n % 2)
        block.write(f"{n}\\n")
        rows.writerow({"n": n, "text": "a\\nb"})
        np.savetxt(streams["numbers"], [n])
        streams["numbers"].flush()
        logging.getLogger("earlier").warning("step %d", n)
        logging.getLogger("own").warning("step %d", n)
        !echo {n} >> out/shell.txt
        if n >= 2:
            is_new = not os.path.exists("out/late.csv")
            with open("out/late.csv", "a") as late:
                late.write("n\\n" * is_new + f"{n}\\n")
        print(n, file=given_streams[0])
        reached(n, 2, 4)
for file in (kept, table, streams["numbers"], handler):
    file.close()
logging.getLogger("own").removeHandler(handler)
is_removed = not logging.getLogger("own").handlers
del rows, streams, handler, file
"""
    seen = same_as_plain(notebook, START, cell, "files(), is_removed, given_streams == [sys.stdout]")
    assert [times_run(notebook, step) for step in range(6)] == [1, 1, 2, 1, 2, 1], seen.text
    assert "may " not in seen.text


def test_the_part_that_runs_twice_finds_the_files_of_the_snapshot(notebook):
    start = f"""{START}
pathlib.Path("out/lines.txt").write_text("".join(f"é{{n}}\\r\\n" for n in range(9000)))
given = np.lib.format.open_memmap("out/given.npy", "w+", int, (2,))
"""
    cell = """
pathlib.Path("out/history.json").write_text("[]")
np.save("out/weights.npy", np.zeros(600_000))
mapped = np.lib.format.open_memmap("out/mapped.npy", "w+", int, (2,))
scratch = tempfile.TemporaryDirectory()
lines = open("out/lines.txt")
counter = open("out/counter", "w+")
seen = []
for n in range(5):
    os.mkdir(f"out/epoch{n}")
    with open(f"out/epoch{n}/done", "x") as done:
        done.write("yes")
    np.save(f"out/model{n}.npy", [n])
    if n:
        os.remove(f"out/model{n - 1}.npy")
        os.rename("out/last", "out/previous")
        shutil.rmtree(f"out/epoch{n - 1}")
    pathlib.Path("out/last").write_text(str(n))
    history = json.loads(pathlib.Path("out/history.json").read_text())
    pathlib.Path("out/history.json").write_text(json.dumps([*history, n]))
    np.save("out/weights.npy", np.load("out/weights.npy") + 1)
    mapped += 1
    given += 2
    counter.seek(0)
    count = int(counter.read() or 0)
    counter.seek(0)
    print(count + 1, file=counter, flush=True)
    pathlib.Path(scratch.name, str(n)).touch()
    seen.append(next(lines))
    reached(n, 3)
seen += sorted(os.listdir(scratch.name))
scratch.cleanup()
lines.close()
counter.close()
"""
    result = "{name: hash(data) for name, data in files().items()}, seen, given.tolist(), mapped.tolist()"
    seen = same_as_plain(notebook, start, cell, result)
    assert [times_run(notebook, step) for step in range(5)] == [1, 1, 1, 2, 1]
    assert "may " not in seen.text


@pytest.mark.long
def test_a_cell_starts_again_if_the_next_attempt_lacks_its_files(notebook):
    cell = """
with open("out/best.txt", "w") as file:
    file.write("best")
for n in range(3):
    if n == 2 and not os.path.exists("steps/crashed at 2"):
        os.system("cd out; rm best.*")
    reached(n, 2)
best = open("out/best.txt").read()
"""
    notebook.ok(CRASH)
    seen = notebook.run(RETRIED + cell)
    assert notebook.ok("best") == "'best'"
    assert times_run(notebook, 0) == 2
    assert "started again" in seen.text and "best.txt" in seen.text


@pytest.mark.long
def test_a_resumed_job_is_reused_until_an_input_of_its_first_attempt_changes(notebook, new_kernel):
    source = Path(notebook.folder, "out", "rate1.txt")
    source.write_text("2")
    header = RETRIED.replace(" --fresh", "")
    cell = """
rate = int(open(f"out/rate{1}.txt").read())
total = 0
for n in range(3):
    total += rate
    reached(n, 1)
"""

    def restart_and_run():
        kernel = new_kernel()
        kernel.reuses = True
        return kernel.ok(CRASH, header + cell, "total")

    assert restart_and_run() == "6"
    assert n_crashes(notebook) == 1
    assert restart_and_run() == "6"
    assert times_run(notebook, 0) == 1
    source.write_text("3")
    assert restart_and_run() == "9"
