"""What is recorded about C code, programs and the network, with inotify and without it."""

import http.server
import os
import sqlite3
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import pytest

from lakeshore.cell_jobs.reuse.stale_files import Differences, LocalFiles, stale_files
from lakeshore.tracking import compared_folders, network, watched_folders
from lakeshore.tracking.observer import observing
from lakeshore.tracking.patches import reporting_looks
from lakeshore.tracking.places import Places
from lakeshore.tracking.reads import Reads
from lakeshore.tracking.stamps import FileUse

pytestmark = pytest.mark.skipif(os.name != "posix", reason="uses a shell")
with_inotify = pytest.mark.skipif(sys.platform != "linux", reason="needs inotify")


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    sh("mkdir data ../far; touch plots.py; echo 1 | tee data/a.csv top.csv ../far/f log.txt")


@pytest.fixture(params=[pytest.param("inotify", marks=with_inotify), "comparison"])
def method(request, monkeypatch):
    monkeypatch.setenv("LAKESHORE_NO_INOTIFY", "" if request.param == "inotify" else "1")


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
    found = stale_files(uses, LocalFiles(), is_finished=is_finished)
    return " ".join([*found.changed, *found.unsure, *found.unverified])


@pytest.mark.parametrize(
    ("job", "named", "edit", "expected"),
    [
        ("cat data/a.csv", "", "echo 2 >data/a.csv", "a.csv"),
        ("cat data/*", "data", "echo 2 >data/b.csv", "data"),
        ("cat *.csv", "*.csv", "echo 2 >new.csv", "*.csv"),
        ("cat ../far/f", "../far", "echo 2 >../far/f", "far/f"),
        ("cat extra.cfg 2>&1 || true", "extra.cfg", "touch extra.cfg", "extra.cfg"),
        ("echo 1 >model.bin", "", "echo 5 >model.bin", "model.bin"),
        ("echo 2 >top.csv", "top.csv", "echo 1 >top.csv", "top.csv"),
        ("echo 2 >>log.txt", "", "echo 1 >log.txt", "log.txt"),
        ("mkdir -p out/a/b; echo 1 >out/a/b/w", "", "rm out/a/b/w", "out/a/b/w"),
        ("mkdir new; echo 1 >new/w; mv new out", "", "echo 2 >out/w", "out/w"),
        ("mkdir out", "", "rmdir out", "out"),
        ("rm top.csv", "", "echo 1 >top.csv", "top.csv"),
        ("echo 1 >../made.bin", "../made.bin", "rm ../made.bin", "made.bin"),
    ],
)
def test_a_program_is_verified_until_something_is_edited(method, job, named, edit, expected):
    uses = recorded(lambda: sh(job), named)
    sh("touch figure.png notebook.ipynb; cp data/a.csv .copy; cp .copy data/a.csv")
    assert differences(uses) == ""
    sh(edit)
    assert expected in differences(uses)


def test_a_command_may_overwrite_a_file_that_it_names(method):
    uses = recorded(lambda: os.system("cp data/a.csv top.csv; echo 2 >log.txt"))
    assert differences(uses) == ""
    assert uses[str(Path("log.txt").absolute())].kind == "output"


@pytest.mark.parametrize("link", ["ln -s ../../far data/link", "ln -s ../../far/f data/link"])
def test_symbolic_links_are_followed(method, link):
    sh(link)
    uses = recorded(lambda: sh("cat data/link/f data/link 2>&1 || true"))
    assert differences(uses) == ""
    sh("echo 22 >../far/f")
    assert "data/link" in differences(uses)


def test_a_module_that_is_edited_meanwhile_is_no_input(method):
    def job():
        python("pass")
        sh("cat plots.py; echo x = 1 >plots.py")

    uses = recorded(job)
    sh("echo x = 2 >plots.py")
    assert differences(uses) == ""


def test_an_input_that_another_program_edits_meanwhile_is_no_output(method):
    def job():
        Path("top.csv").read_text()
        sh("echo 22 >top.csv")

    assert "top.csv" in differences(recorded(job))


@with_inotify
def test_the_same_holds_if_a_program_has_read_it():
    assert "top.csv" in differences(recorded(lambda: sh("cat top.csv; echo 22 >top.csv")))


@with_inotify
def test_files_that_nobody_opens_are_no_inputs():
    with Path("log.txt").open("a") as log:
        server = subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=log)
    uses = recorded(lambda: server.communicate(b"a line"))
    sh("echo 2 >data/a.csv; echo 2 >>log.txt")
    assert differences(uses) == ""


@pytest.mark.slow
@pytest.mark.parametrize("start", ["program", "fork"])
@pytest.mark.parametrize("edit", ["echo 2 >../far/f", "touch ../far/optional"])
def test_python_processes_report_files_anywhere(method, start, edit):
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


@pytest.mark.parametrize(
    ("module", "limit"), [(watched_folders, "MOST_FOLDERS"), (compared_folders, "MOST_FILES")]
)
def test_directories_beyond_the_limit_are_checked_by_their_times(monkeypatch, module, limit):
    monkeypatch.setenv("LAKESHORE_NO_INOTIFY", "" if module is watched_folders else "1")
    monkeypatch.setattr(module, limit, 1 if module is watched_folders else 4)
    uses = recorded(lambda: sh("cat data/a.csv"))
    assert uses[f"{Path('data').absolute()}/"].kind == "tree"
    assert differences(uses) == ""
    sh("sleep 0.02; echo 2 >data/a.csv")
    assert "data" in differences(uses)


@pytest.mark.slow
@pytest.mark.parametrize("client", ["python", "program", "command", "c"])
def test_the_network_is_named(client):
    server = http.server.HTTPServer(("127.0.0.1", 0), http.server.SimpleHTTPRequestHandler)
    serving = os.fork()
    if serving == 0:
        threading.Timer(30, os._exit, [0]).start()
        server.serve_forever()
    server.socket.close()
    port = server.server_address[1]
    code = f"import socket; socket.create_connection(('127.0.0.1', {port})).close()"
    jobs = {
        "python": lambda: exec(code, {}),
        "program": lambda: python(code),
        "command": lambda: os.system(f"true http://user:secret@127.0.0.1:{port}/data"),
        "c": lambda: opened.append(_connected_in_c(port)),
    }
    opened = []
    try:
        uses = recorded(jobs[client])
    finally:
        os.kill(serving, 9)
        os.waitpid(serving, 0)
        for connection in opened:
            connection.close()
    assert stale_files(uses, LocalFiles(), is_finished=True) == Differences(
        unverified=["the network (127.0.0.1)"]
    )


def _connected_in_c(port):
    import ctypes
    import socket

    connection = socket.socket()
    family = (
        socket.AF_INET.to_bytes(2, sys.byteorder) if sys.platform == "linux" else bytes([16, socket.AF_INET])
    )
    address = family + port.to_bytes(2, "big") + socket.inet_aton("127.0.0.1") + bytes(8)
    assert ctypes.CDLL(None).connect(connection.fileno(), address, len(address)) == 0
    return connection


@pytest.mark.parametrize(
    ("text", "hosts"),
    [
        ("s3://bucket/data.parquet", {"bucket"}),
        ("postgresql://me:p@ss@db.example.org:5432/x", {"db.example.org"}),
        ("select * from 'https://example.org/a.csv'", {"example.org"}),
        ("See https://example.org/paper for the method.", set()),
        ("sqlite:///runs.db", set()),
    ],
)
def test_urls_that_c_code_may_read(text, hosts):
    assert network.data_hosts_in([text]) == hosts


@pytest.mark.timeout(60)
def test_a_job_may_be_the_first_to_look_for_the_temporary_directory(method, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", None)
    assert differences(recorded(tempfile.gettempdir)) == ""


@pytest.mark.parametrize("scheme", ["sqlitecloud", "sqlite+libsql"])
def test_a_sqlite_database_on_a_server_counts_as_the_network(scheme):
    assert network.data_hosts_in([f"{scheme}://db.example/runs", f"{scheme}:///runs.db"]) == {"db.example"}


@pytest.mark.parametrize("journal", ["delete", "wal"])
@pytest.mark.parametrize("is_during_job", [False, True])
def test_a_change_to_a_database_that_was_opened_read_only_is_noticed(method, journal, is_during_job):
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
