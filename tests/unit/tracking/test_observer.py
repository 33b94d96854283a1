"""What is recorded about the programs and the databases of a job."""

import contextlib
import os
import sqlite3
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from lakeshore.cell_jobs.reuse.stale_files import LocalFiles, stale_files
from lakeshore.tracking.observer import observing
from lakeshore.tracking.patches import reporting_looks
from lakeshore.tracking.places import Places
from lakeshore.tracking.reads import Reads
from lakeshore.tracking.stamps import FileUse

pytestmark = pytest.mark.skipif(os.name != "posix", reason="uses a shell")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    sh("mkdir data ../far; touch plots.py; echo 1 | tee data/a.csv top.csv ../far/f log.txt")


def sh(script):
    """Run a script that the observer cannot see, as it cannot see the paths that C code computes."""
    subprocess.run(["sh"], input=script, text=True, check=True, stdout=subprocess.DEVNULL)


def python(code):
    subprocess.run([sys.executable, "-c", code], check=True)


def recorded(job, *texts):
    uses = {}
    places = Places(str(Path.cwd()))
    places.add(texts)
    reads = Reads(uses.update, places.files | places.missing)
    with reporting_looks(), observing(reads, places):
        job()
    return {path: FileUse.from_stored(use.to_stored()) for path, use in (uses | reads.rest()).items()}


def differences(uses, *, is_finished=True):
    return " ".join(stale_files(uses, LocalFiles(), is_finished=is_finished))


@pytest.mark.parametrize(
    ("job", "named", "edit", "expected"),
    [
        ("cat data/a.csv", "data/a.csv", "echo 2 >data/a.csv", "a.csv"),
        ("cat extra.cfg 2>&1 || true", "extra.cfg", "touch extra.cfg", "extra.cfg"),
        ("echo 2 >top.csv", "top.csv", "echo 1 >top.csv", "top.csv"),
        ("echo 1 >../made.bin", "../made.bin", "rm ../made.bin", "made.bin"),
    ],
)
def test_a_file_of_a_program_is_compared_if_the_cell_names_it(job, named, edit, expected):
    uses = recorded(lambda: sh(job), named)
    sh("touch figure.png notebook.ipynb; cp data/a.csv .copy; cp .copy data/a.csv")
    assert differences(uses) == ""
    sh(edit)
    assert expected in differences(uses)


def test_a_command_may_overwrite_a_file_that_it_names():
    uses = recorded(lambda: os.system("cp data/a.csv top.csv; echo 2 >log.txt"))
    assert differences(uses) == ""
    assert uses[str(Path("log.txt").absolute())].kind == "output"


def test_a_module_that_is_edited_meanwhile_is_no_input():
    def job():
        python("pass")
        sh("cat plots.py; echo x = 1 >plots.py")

    uses = recorded(job)
    sh("echo x = 2 >plots.py")
    assert differences(uses) == ""


def test_an_input_that_another_program_edits_meanwhile_is_no_output():
    def job():
        Path("top.csv").read_text()
        sh("echo 22 >top.csv")

    assert "top.csv" in differences(recorded(job))


@pytest.mark.slow
@pytest.mark.parametrize("start", ["program", "fork"])
@pytest.mark.parametrize("edit", ["echo 2 >../far/f", "touch ../far/optional"])
def test_python_processes_report_files_anywhere(start, edit):
    code = "import os; open('../far/f').close(); os.path.exists('../far/optional')"

    def job():
        if start == "program":
            python(code)
            return
        child = os.fork()
        if child == 0:
            exec(code, {})
            os._exit(0)
        os.waitpid(child, 0)

    uses = recorded(job)
    assert differences(uses) == ""
    sh(edit)
    assert "far/" in differences(uses)


@pytest.mark.slow
def test_a_program_keeps_its_own_start_up_module_and_path(monkeypatch):
    sh("mkdir ../site; echo MARK = 7 >../site/sitecustomize.py")
    monkeypatch.setenv("PYTHONPATH", str(Path("../site").resolve()))
    check = "import sitecustomize, sys; assert sitecustomize.MARK == 7; assert 'startup' not in str(sys.path)"
    assert differences(recorded(lambda: python(check))) == ""
    assert subprocess.getoutput("printenv PYTHONPATH") == os.environ["PYTHONPATH"]


@pytest.mark.timeout(60)
def test_a_job_may_be_the_first_to_look_for_the_temporary_directory(monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", None)
    assert differences(recorded(tempfile.gettempdir)) == ""


@pytest.mark.parametrize("journal", ["delete", "wal"])
@pytest.mark.parametrize("is_during_job", [False, True])
def test_a_change_to_a_database_that_was_opened_read_only_is_noticed(journal, is_during_job):
    def change(script):  # the program reports nothing, like one that the job has not started
        code = (
            f"import sqlite3; db = sqlite3.connect('../far/a.db'); db.executescript('{script}'); db.close()"
        )
        sh(f'"{sys.executable}" -I -c "{code}"')

    def job():
        db = sqlite3.connect("file:../far/a.db?mode=ro", uri=True)
        db.execute("select * from t").fetchall()
        db.close()
        if is_during_job:
            change("insert into t values (1)")

    change(f"pragma journal_mode={journal}; create table t (x)")
    uses = recorded(job)
    if not is_during_job:
        uses = recorded(job)  # the first reader creates the write-ahead log, which may count as a change
        assert differences(uses) == ""
        change("insert into t values (1)")
    assert "a.db" in differences(uses)


def test_a_database_that_the_job_changes_is_its_output():
    def job():
        with contextlib.closing(sqlite3.connect("a.db")) as db:
            db.execute("create table t (x)")

    uses = recorded(job)
    assert differences(uses) == ""
    sh("echo 1 >>a.db")
    assert differences(uses) == "a.db"
