"""What a submitted call does with the notebook's clients. `support.same_inputs` lists their kinds."""

import contextlib

import pytest
from support.resuming import ALWAYS, CRASH, n_crashes, times_run
from support.same_inputs import TABLE, TEXT, TYPED, TYPED_KEY, assert_no_key_is_stored, notebook_with_workers
from support.stored_texts import assert_not_stored
from support.submitting import through_api
from support.team import Lab

pytestmark = pytest.mark.slow

CLIENT = f"""
import httpx, os
client = httpx.Client(base_url=os.environ['MOCK_URL'], headers={{'Authorization': 'Bearer ' + {TYPED}}})
def ask(path, client=client):
    return client.get(path).json()
"""
ANSWER = ["/rows", TYPED_KEY[-8:]]
ROWS = "[a for (a,) in x.execute('select a from t')]"


@pytest.fixture(scope="module")
def started(tmp_path_factory):
    with notebook_with_workers(tmp_path_factory.mktemp("clients"), **ALWAYS) as notebook:
        yield notebook


@pytest.fixture
def notebook(started):
    started.queue = "p"
    yield started
    assert_no_key_is_stored(started)


def test_a_client_from_an_earlier_cell_reaches_the_automatic_worker(notebook):
    notebook.enter({}, CLIENT)
    notebook.queue = ""
    assert notebook.call("ask('/rows')") == ANSWER


@pytest.mark.parametrize("arguments", ["path", "path, client"])
def test_each_job_of_a_sweep_gets_the_client(notebook, arguments):
    notebook.enter({}, CLIENT)
    answers = notebook.call(f"[ask({arguments}) for path in ('/rows', '/rows')]")
    assert answers == [ANSWER, ANSWER]


def test_a_retry_and_a_requeue_get_the_key(notebook):
    flaky = """
def flaky(client):
    os.makedirs('tries', exist_ok=True)
    os.mkdir(f"tries/{len(os.listdir('tries'))}")
    assert len(os.listdir('tries')) > 2
    return ask('/rows', client)
"""
    notebook.enter({}, CLIENT, flaky)
    assert notebook.kernel.run("%%lakeshore submit p --retries 1 -q -w 60\njob = flaky(client)").error
    assert_no_key_is_stored(notebook)  # a failed job has the frames of its error
    notebook.ok("%lakeshore requeue job")
    assert notebook.result() == ANSWER


def test_the_listing_of_an_argument_lacks_the_key(notebook):
    settings = """
import dataclasses
@dataclasses.dataclass
class Settings:
    api_key: str
    client: object
def ask_with(settings, key):
    return ask('/rows', settings.client), key == settings.api_key
"""
    notebook.enter({}, CLIENT, settings, f"key = {TYPED}")
    assert notebook.call("ask_with(Settings(key, client), key)") == (ANSWER, True)
    assert TYPED_KEY[:12] not in notebook.kernel.run("%lakeshore show job").text


def test_a_client_returns_from_a_call_and_from_a_whole_cell(notebook):
    notebook.enter({}, CLIENT, "def same(client): return client")
    notebook.submit("same(client)")
    notebook.ok("copy = %lakeshore result job")
    assert notebook.kernel.value("ask('/rows', copy)") == ANSWER
    notebook.ok("%%lakeshore submit p -q\nother = client\nrows = other.get('/rows').json()")
    notebook.ok("%lakeshore load rows")
    assert notebook.kernel.value("(rows, ask('/rows', other))") == (ANSWER, ANSWER)


def test_a_module_keeps_the_client_that_the_notebook_gave_it(notebook):
    work = "client = None\ndef ask(): return client.get('/rows').json()"
    notebook.enter({"work.py": work}, CLIENT, "import work\nwork.client = client")
    assert notebook.call("work.ask()") == ANSWER


@pytest.mark.parametrize("queue", ["q", "p"])
def test_rows_without_a_commit_fail_the_job_and_leave_no_lock(notebook, queue):
    add = "def add(a, commits):\n    x.execute('insert into t values (?)', [a])\n    commits and x.commit()"
    notebook.enter({}, TABLE, "x.execute('pragma busy_timeout = 0')", add)
    notebook.queue = queue
    seen = notebook.kernel.run(f"%%lakeshore submit {queue} --retries 0 -q -w 60\nadd(1, False)")
    assert "has not committed" in seen.text
    notebook.ok("add(2, True)")
    notebook.call("add(3, True)")
    assert "commit()" not in notebook.log()
    assert sorted(notebook.kernel.value(ROWS)) == [2, 3, 7, 8]


def test_a_job_opens_the_notebooks_database_after_a_change_of_directory(notebook):
    notebook.enter({"other/notes.txt": ""}, TABLE, f"def rows(): return {ROWS}")
    notebook.queue = "q"
    with notebook.busy():
        notebook.submit("rows()")
        notebook.ok("%cd other")
    assert notebook.result() == [7, 8]


def test_a_worker_in_another_directory_opens_the_notebooks_database(notebook):
    notebook.enter({}, TABLE, f"def rows(): return {ROWS}", "from lakeshore import SyncQueue, thunk")
    notebook.ok(f"job = {through_api('rows()', 'p')}")
    assert notebook.result() == [7, 8]


def test_a_call_resumes_with_its_clients_and_commits_each_row_once(notebook):
    ingest = """
def ingest(n):
    answers = []
    for step in range(n):
        x.execute('insert into t values (?)', [step])
        x.commit()
        reached(step, 3)
        answers.append(ask('/rows'))
    return answers
"""
    notebook.enter({}, CRASH, CLIENT, TABLE, ingest)
    assert notebook.call("ingest(5)", flags="-q --resume") == [ANSWER] * 5
    assert (n_crashes(notebook), times_run(notebook, 0)) == (1, 1)
    assert sorted(notebook.kernel.value(ROWS)) == [0, 1, 2, 3, 4, 7, 8]


@pytest.mark.parametrize("place", ["notebook", "work", "lab.ingesting"])
def test_a_call_resumes_with_a_connection_from_an_imported_function(notebook, place):
    ingest = f"""{CRASH}
from sqlite3 import connect
def ingest(n):
    db = connect('rows.db')
    for step in range(n):
        reached(step, 3)
    return db.execute('select 1').fetchall()
"""
    file = f"{place.replace('.', '/')}.py"
    notebook.enter({file: ingest}, ingest if place == "notebook" else f"from {place} import ingest")
    notebook.call("ingest(0)")  # the process has now imported the module without the recorders
    assert notebook.call("ingest(5)", flags="-q --resume") == [(1,)]
    assert (n_crashes(notebook), times_run(notebook, 0)) == (1, 1)


def test_a_worker_without_the_notebooks_disk_gets_its_files_but_no_key(tmp_path, monkeypatch):
    set_up = f"""
os.mkdir('project'), os.chdir('project')
{TABLE}{TEXT}
import httpx
lines = open('rows.txt')
client = httpx.Client(headers={{'Authorization': 'Bearer ' + os.environ['TEAM_KEY']}})
def read():
    return {ROWS}, lines.readline(), client.headers['Authorization'][-4:]
"""
    monkeypatch.setenv("TEAM_KEY", TYPED_KEY)
    with contextlib.closing(Lab(tmp_path, monkeypatch)) as lab:
        lab.serve()
        kernel = lab.notebook("ana")
        kernel.ok(set_up, "%%lakeshore submit gpu -q\njob = read()")
        kernel.ok("import lakeshore\nq = lakeshore.SyncQueue('gpu')\nother = q.submit(lakeshore.thunk(read))")
        (lab.home("ana") / "project").rename(lab.home("ana") / "hidden")
        lab.workers()
        for name in ("job", "other"):
            assert kernel.value(f"tuple(q.result({name}, timeout=120))") == ([7, 8], "a\n", TYPED_KEY[-4:])
        assert_not_stored(lab.home("server"), TYPED_KEY, control="%%lakeshore")
