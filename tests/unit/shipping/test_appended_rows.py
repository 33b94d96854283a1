"""The rows of two jobs become the same file, whether they use `run.write` or belong to a sweep."""

import contextlib
import itertools
from pathlib import Path

import pytest
from unit.shipping.test_merged_rows import Stopped, stopping_before
from unit.shipping.test_own_folders import Sweep

from lakeshore.outputs.ending import Appends
from lakeshore.outputs.layout import Ledger
from lakeshore.outputs.records import Author
from lakeshore.outputs.writing import Writer, before_reading
from lakeshore.shipping.own_folders.publishing import publish_live
from lakeshore.shipping.own_folders.running import current

BOM = "\ufeff"
# The file's name, the preamble that must appear once, and the rows of each job.
CASES = {
    "digit first": ("r.csv", "lr,3d_iou\n", "0.1,0.5\n", "0.2,0.6\n"),
    "number in a name": ("r.csv", "lr,top 5 accuracy\n", "0.1,0.5\n", "0.2,0.6\n"),
    "one column": ("r.csv", "top 5 accuracy\n", "0.5\n", "0.6\n"),
    "quoted": ("r.csv", '"rate, 1","the ""2"" best"\n', '"0.1","0.5"\n', '"0.2","0.6"\n'),
    "quoted line break": ("r.csv", '"a\nb",c\n', "1,2\n", "3,4\n"),
    "tabs": ("r.tsv", "rate\trecall, 10\n", "0.1\t0.5\n", "0.2\t0.6\n"),
    "semicolons": ("R.CSV", "Größe;5%-Quantil\n", "0,1;0,5\n", "0,2;0,6\n"),
    "spaces": ("r.csv", "a b\n", "1 2\n", "3 4\n"),
    "BOM": ("r.csv", f"{BOM}a,b\n", "1,2\n", "3,4\n"),
    "BOM without a header": ("r.csv", BOM, "1,2\n", "1,2\n"),
    "CRLF": ("r.csv", "a,b\r\n", "1,2\r\n", "3,4\r\n"),
    "pandas": ("r.csv", ",a,b\n", "0,1,2\n", "0,1,2\n"),
    "pandas without names": ("r.csv", ",0,1\n", "0,1,2\n", "0,3,4\n"),
    "NumPy": ("r.csv", "# a,b\n", "1e-3,2\n", "3e-3,4\n"),
    "comments": ("r.csv", "# version 2\na,b\n", "1,2\n", "3,4\n"),
    "true as a name": ("r.csv", "true,predicted\n", "1,0\n", "0,0\n"),
    "only text": ("r.csv", "file,animal\n", "a.png,cat\n", "b.png,dog\n"),
    "a name as a value": ("r.csv", "word,count\n", "word,1\n", "the,2\n"),
    "no rows": ("r.csv", "lr,loss\n", "", ""),
    "rows of one job": ("r.csv", "a,b\n", "1,2\n", ""),
    "numbers": ("r.csv", "", "0,0.5\n1,0.4\n", "0,0.5\n1,0.3\n"),
    "quoted numbers": ("r.csv", "", '"a","0.5"\n', '"a","0.5"\n'),
    "dates": ("r.csv", "", "2026-01-02,a\nb,1\n", "2026-01-02,a\nb,2\n"),
    "words": ("r.csv", "", "adam,relu\n", "adam,relu\n"),
    "more words": ("r.csv", "", "adam,relu\nsgd,tanh\n", "adam,relu\nlion,gelu\n"),
    "missing values": ("r.csv", "", "a,nan,\nb,1,2\n", "a,nan,\nc,3,4\n"),
    "a value that recurs": ("r.csv", "", "adam,failed\nadam,1\n", "adam,failed\nsgd,2\n"),
    "JSON lines": ("r.jsonl", "", '{"a": "b"}\n{"a": 1}\n', '{"a": "b"}\n{"a": 2}\n'),
    "log": ("r.log", "", "started\n1\n", "started\n2\n"),
    "log without line breaks": ("r.log", "", "..", ".."),
    "binary": ("r.bin", "", "\0\1\n\2", "\0\1\n\3"),
}
# The file's name, the file of each job, and the result.
UNEVEN = {
    "no final newline": ("r.csv", "a,b\n1,2", "a,b\n3,4", "a,b\n1,2\n3,4"),
    "no final CRLF": ("r.csv", "a,b\r\n1,2", "a,b\r\n3,4", "a,b\r\n1,2\r\n3,4"),
    "leading newlines": ("r.csv", "\n1,2", "\n3,4", "\n1,2\n3,4"),
    "JSON without a newline": ("r.ndjson", "{}", "{}", "{}\n{}"),
    "other line ends": ("r.csv", "a,b\r\n1,2\r\n", f"{BOM}a,b\n3,4\n", "a,b\r\n1,2\r\n3,4\n"),
    "other columns": ("r.csv", "a,b\n1,2\n", "b,a\n3,4\n", "a,b\n1,2\nb,a\n3,4\n"),
}
FILES = UNEVEN | {
    title: (name, preamble + first, preamble + second, preamble + first + second)
    for title, (name, preamble, first, second) in CASES.items()
}


@pytest.fixture(autouse=True)
def project(tmp_path, home, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")


def append(path, data):
    with Path(path).open("ab") as file:
        file.write(data)


def writers(name, *files):
    """Return the writers of concurrent jobs, each of which has appended its data to a key."""
    started = []
    for number, data in enumerate(files):
        author = Author(f"job{number}", "store", 1)
        started.append(Writer(Path.cwd(), author, may_continue=False, is_pinned=False, note=str))
        path = started[-1].place(name)
        path.parent.mkdir(parents=True, exist_ok=True)
        append(path, data)
    return started


def with_run_write(name, *files):
    for writer in writers(name, *files):
        writer.close(has_succeeded=True, is_uploaded=False)


def with_sweep(name, *files):
    """Run jobs whose lines are merged one by one, as they are while a user watches the file."""

    def work(data):
        for line in data.splitlines(keepends=True):
            append(name, line)
            publish_live(current.get().tree, [name])

    sweep = Sweep("../sweeps")
    for number, data in enumerate(files):
        sweep.run(number, lambda data=data: work(data))


both = pytest.mark.parametrize("run_jobs", [with_run_write, with_sweep])


@both
@pytest.mark.parametrize("case", FILES)
def test_the_preamble_appears_once_and_every_row_stays(run_jobs, case):
    name, first, second, expected = FILES[case]
    run_jobs(name, first.encode(), second.encode())
    assert Path(name).read_bytes().decode() == expected


@both
def test_a_table_in_utf_16(run_jobs):
    run_jobs("r.csv", "a,b\n1,2\n".encode("utf-16"), "a,b\n3,4\n".encode("utf-16"))
    assert Path("r.csv").read_text("utf-16") == "a,b\n1,2\n3,4\n"


@pytest.mark.parametrize(
    ("name", "first", "row", "n_first"),
    [
        ("r.csv", "city,country\n", "Oslo,Norway\n", 1),
        ("r.txt", "a b\n", "1 2\n", 1),
        ("r.log", "started\n", "loss 1\n", 2),
        ("r.jsonl", '["a"]\n', "[1]\n", 2),
    ],
)
def test_a_job_of_a_sweep_that_looks_for_the_file_may_begin_it_with_a_header(name, first, row, n_first):
    sweep = Sweep("../sweeps")
    for number in range(2):
        sweep.run(
            number,
            lambda: (current.get().tree.appends.note("look", name), append(name, (first + row).encode())),
        )
    assert sorted(Path(name).read_text().splitlines(True)) == sorted([first] * n_first + [row] * 2)


def test_jobs_that_fail_before_their_first_row_do_not_repeat_the_header():
    def fail():
        append("r.csv", b"a,b\n")
        raise KeyError

    sweep = Sweep("../sweeps")
    for number in range(2):
        with pytest.raises(KeyError):
            sweep.run(number, fail)
    sweep.run(2, lambda: append("r.csv", b"a,b\n1,2\n"))
    assert Path("r.csv").read_text() == "a,b\n1,2\n"


def test_the_rows_of_a_key_are_added_once_wherever_their_merge_is_killed():

    for n_calls in itertools.count():
        name = f"{n_calls}.csv"
        first, second = writers(name, b"a,b\n1,2\n", b"a,b\n3,4\n")
        second.close(has_succeeded=True, is_uploaded=False)
        ledger = Ledger(Path.cwd())
        is_finished = False
        with ledger.locked(), contextlib.suppress(Stopped), stopping_before(n_calls):
            Appends(ledger, "job1").merge(name)
            is_finished = True
        first.close(has_succeeded=True, is_uploaded=False)
        assert before_reading(Path.cwd(), name).read_text() == "a,b\n1,2\n3,4\n"
        if is_finished:
            break
    assert n_calls > 5


def test_a_row_of_a_key_that_did_not_fit_is_not_left_in_part(caplog):
    resource = pytest.importorskip("resource")
    rows = b"0\n" * 2**19
    first, second = writers("r.csv", rows, b"12345\n")
    first.close(has_succeeded=True, is_uploaded=False)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (len(rows) + 2, limits[1]))
    try:
        second.close(has_succeeded=True, is_uploaded=False)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert (Path("r.csv").read_bytes().removeprefix(rows), "too large" in caplog.text) == (b"", True)
