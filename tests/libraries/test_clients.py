"""Clients in jobs and snapshots. All of them talk to the mock on the loopback interface."""

import os

import pytest
from support.cells import RUN
from support.long_cells import FRESH, long_cells
from support.projects import kernel_with_extension
from support.stored_texts import assert_not_stored

pytest.importorskip("openai")
pytestmark = pytest.mark.slow

KEY = "sk-inherited-0123456789abcdef"
LOOP = "result = []\nfor n in range(6):\n    work(n)\n    "
TABLE = (
    "import sqlite3\ndb = sqlite3.connect('rows.db')\n"
    "_ = db.executescript('create table t (a); insert into t values (7), (8)')"
)
ROWS = "db.execute('select a from t').fetchall()"
INSERTING = (
    "for n in range(8):\n    db.cursor().execute('insert into t values (?)', [n]); db.commit(); work(n)"
)
ASK = "chat.completions.create(model='mock', messages=[{'role': 'user', 'content': f'row {n}'}])"
CLIENTS = {
    "OpenAI": (
        "import openai\nclient, other = openai.OpenAI(), openai.AsyncOpenAI()",
        f"[each.choices[0].message.content for each in (client.{ASK}, await other.{ASK})]",
    ),
    "httpx": (
        (
            "import httpx\ndef make(url):\n    client = httpx.Client(base_url=url)\n"
            "    return {'client': client, 'get': lambda path: client.get(path).json()}\n"
            "api = make(URL)\napi['client'].headers['X-Team'] = 'vision'\napi['get']('/')"
        ),
        "api['get'](f'/rows/{n}')",
    ),
    "sqlite3": (
        (
            f"{TABLE}\ndb.row_factory = sqlite3.Row\ndb.create_function('twice', 1, lambda a: 2 * a)\n"
            "cursor = db.cursor()"
        ),
        "dict(cursor.execute('select twice(max(a)) + ? as b from t', [n]).fetchone())",
    ),
    "SQLAlchemy": (
        (
            "from sqlalchemy import create_engine\nimport pandas as pd\nengine = create_engine('sqlite:///e.db')\n"
            "with engine.begin() as connection:\n    pd.DataFrame({'a': [3]}).to_sql('t', connection)"
        ),
        "int(pd.read_sql('select a from t', engine).a.sum())",
    ),
    "DuckDB": (
        (
            "import duckdb\nwith duckdb.connect('d.duckdb') as first:\n"
            "    first.sql('create table t as select 7 a')\n"
            "db = duckdb.connect('d.duckdb', read_only=True)\ndb.sql('set integer_division = true')"
        ),
        "db.execute('select a / 2 from t').fetchall()",
    ),
}


@pytest.fixture(scope="module")
def long(tmp_path_factory):
    with long_cells(tmp_path_factory.mktemp("clients"), OPENAI_API_KEY=KEY) as long:
        yield long


@pytest.fixture(scope="module")
def light(tmp_path_factory):
    """A kernel with only sqlite3. After each crash, a job imports all libraries that its kernel has."""
    with long_cells(tmp_path_factory.mktemp("databases")) as long:
        yield long


@pytest.mark.variants("OpenAI")
@pytest.mark.parametrize("client", CLIENTS)
def test_a_cell_resumes_with_the_client_of_an_earlier_cell(long, client):
    make, use = CLIENTS[client]
    long(make, f"{LOOP}result.append({use})", check=f"result, {use}")
    assert_not_stored(long.kernel.home, KEY, control="result.append(")


@pytest.mark.long
def test_a_cell_resumes_within_the_blocks_of_its_own_clients(long):
    cell = f"""{TABLE}
import duckdb, httpx, openai, requests
ducks = duckdb.connect('d.duckdb')
result = []
with httpx.Client(base_url=URL) as client, db, requests.Session() as session, openai.OpenAI() as model:
    for n in range(6):
        work(n)
        result += [client.get('/a').json(), session.get(URL).json(), ducks.sql('select 1').fetchall()]
        result.append(model.{ASK}.choices[0].message.content)
        db.execute('insert into t values (?)', [n])
        db.commit()
ducks.close()
"""
    outcome = long(cell, check=f"result, client.is_closed, {ROWS}")
    assert "twice" not in outcome.text


def test_the_notebooks_clients_are_updated_in_place(long):
    long(
        f"{TABLE}\nimport httpx\nclient = httpx.Client()\ncursor = db.cursor()\nids = id(db), id(cursor)",
        "client.headers['X-Team'] = 'job'; client.cookies['a'] = 'b'; db.text_factory = bytes\n"
        "cursor.execute('pragma foreign_keys = on'); cursor.execute('insert into t values (9)'); db.commit()",
        check="ids == (id(db), id(cursor)), client.get(URL).json(), dict(client.cookies), db.text_factory, "
        f"cursor.lastrowid, cursor.execute('pragma foreign_keys').fetchall(), {ROWS}",
        crash=False,
    )


@pytest.mark.long
def test_rows_that_were_not_committed_are_inserted_once(light):
    light(TABLE, LOOP + "db.execute('insert into t values (?)', [n])\ndb.commit()", check=ROWS, resumes=False)


@pytest.mark.variants("wal")
@pytest.mark.parametrize("mode", ["delete", "wal"])
def test_commits_after_the_snapshot_are_undone(light, mode):
    start = f"{TABLE}\ndb.execute('pragma journal_mode = {mode}').fetchall()"
    outcome = light(start, INSERTING, check=ROWS, crash=[4, 8])
    assert "restored" not in outcome.text


@pytest.mark.long
def test_a_cell_that_connects_resumes_without_doubling_rows(light):
    light(f"{TABLE}\n{INSERTING}", check=ROWS)


@pytest.mark.long
def test_the_commits_of_short_connections_are_undone(light):
    add = (
        "def add(n):\n    with sqlite3.connect('rows.db') as own:\n"
        "        own.execute('insert into t values (?)', [n])\n    own.close()"
    )
    light(TABLE, add, "for n in range(8):\n    add(n), work(n)", check=ROWS)


@pytest.mark.long
def test_commits_before_the_first_snapshot_are_undone(light):
    light.kernel.ok("%env LAKESHORE_SNAPSHOT_EVERY=10m")
    try:
        light(TABLE, INSERTING, check=ROWS, resumes=False, victim="worker")
    finally:
        light.kernel.ok("%env LAKESHORE_SNAPSHOT_EVERY=0")


@pytest.mark.parametrize("is_own", [False, pytest.param(True, marks=pytest.mark.long)])
def test_the_commits_of_an_engine_are_undone(light, is_own):
    engine = "import sqlalchemy\nengine = sqlalchemy.create_engine('sqlite:///rows.db')\n"
    cell = (
        "def add(n):\n    with engine.begin() as connection:\n"
        "        connection.execute(sqlalchemy.text('insert into t values (:n)'), {'n': n})\n"
        "for n in range(8):\n    (lambda: add(n))(), work(n)"
    )
    cells = [engine + cell] if is_own else [engine, cell]
    assert "twice" not in light(TABLE, *cells, check=ROWS).text


def test_the_commits_of_others_are_never_undone(light):
    other = "sqlite3.Connection('rows.db').executescript('insert into t values (-1)'); work(n)"
    cell = INSERTING.replace("work(n)", other)
    light.prepare(TABLE)
    light.server.expect([6])
    assert "would insert rows into `rows.db` again" in light.kernel.run(FRESH + cell).text
    assert light.kernel.ok(f"{ROWS}.count((5,)), {ROWS}.count((-1,))") == "(1, 6)"
    light.kernel.ok("db.execute('delete from t where a = 5'); db.commit()")
    light.kernel.ok("%lakeshore requeue _lakeshore --resume", RUN + cell)
    assert light.kernel.ok(f"[a for a, in {ROWS}[2:] if a >= 0]") == str(list(range(8)))
    light(TABLE, cell.replace("insert into t values (?)", "insert or replace into t values (?)"), check="n")
    anew = TABLE.replace("create", "drop table if exists t; create")
    assert "started again" in light(f"{anew}\n{cell}", check=ROWS, resumes=False).text


@pytest.mark.long
def test_a_transaction_that_a_job_leaves_open_is_named_and_can_be_committed(light):
    light.prepare(TABLE, "cursor = db.cursor()")
    seen = light.kernel.run(FRESH + "db.execute('insert into t values (9)');")
    assert "transaction" in seen.text
    assert light.kernel.ok(FRESH + "db.commit()", ROWS) == "[(7,), (8,), (9,)]"
    assert light.kernel.ok("cursor.connection is db") == "True"


@pytest.mark.long
@pytest.mark.parametrize("mode", ["delete", "wal"])
def test_a_job_is_reused_until_its_database_changes(light, mode):
    light.prepare(TABLE, f"db.execute('pragma journal_mode = {mode}').fetchall(); db.close()")
    folder = light.kernel.ok("os.getcwd()")

    def run_all(change="pass"):
        kernel = kernel_with_extension(light.kernel.folder, light.kernel.home)
        kernel.reuses = True
        try:
            kernel.ok(f"import os, sqlite3; os.chdir({folder})", "db = sqlite3.connect('rows.db')", change)
            return kernel.ok(RUN + f"result = os.getpid(), {ROWS}", "result")
        finally:
            kernel.close()

    assert run_all() == run_all()
    assert "(9,)" in run_all("sqlite3.connect('rows.db').executescript('insert into t values (9)')")


def test_credentials_reach_the_job_but_not_the_store(long):
    literal, in_file = (f"key-{os.urandom(9).hex()}" for _ in range(2))
    long(
        f"import httpx, openai, pathlib, requests\npathlib.Path('k').write_text({in_file!r})",
        f"client = httpx.Client(headers={{'Authorization': 'Bearer {literal}'}})\n"
        f"model = openai.OpenAI(api_key={literal!r})\n"
        "def fail(client):\n    headers, key = client.headers, model.api_key\n    client.get('unknown://x')\n"
        "class Bot:\n    def __init__(self):\n"
        "        self.http, self.key = httpx.Client(), os.environ['OPENAI_API_KEY']\nbot = Bot()\n"
        "session = requests.Session(); session.headers['X-Api-Key'] = os.environ['OPENAI_API_KEY']",
        "own = openai.OpenAI(api_key=pathlib.Path('k').read_text())\n"
        "client.headers['X-Team'] = bot.name = 'a'\n"
        f"{LOOP}responses = client.get(URL), session.get(URL)\n"
        "result = [key[::-1] for key in (model.api_key, own.api_key, client.headers['Authorization'])]",
        check="result, client.headers['Authorization'], responses[0].request.headers['Authorization']",
    )
    assert long.kernel.ok(FRESH + "own.api_key[::-1]") == repr(in_file[::-1])
    failing = "fail(client)", "model.with_options(max_retries=0).post('/', cast_to=str, body=id)"
    assert all(long.kernel.run(FRESH + cell).error for cell in failing)
    assert_not_stored(long.kernel.home, literal, in_file, KEY, control=in_file[::-1])


@pytest.mark.long
@pytest.mark.parametrize("mode", ["delete", "wal"])
def test_each_job_of_a_sweep_has_its_own_database(light, mode):
    light.prepare(TABLE, f"db.execute('pragma journal_mode = {mode}').fetchall()")
    cell = f"added = 0\ndb.execute('insert into t values (?)', [added]); db.commit()\nrows = {ROWS}"
    light.kernel.ok(RUN.replace("\n", " --grid added=1,2\n") + cell)
    light.kernel.ok("jobs = list(_lakeshore)", "%lakeshore wait jobs")
    assert light.kernel.ok(ROWS) == "[(7,), (8,)]"
    for added in (2, 1):
        light.kernel.ok(f"%lakeshore load {{jobs[{added - 1}]}}")
        assert light.kernel.ok("rows") == light.kernel.ok(ROWS) == f"[(7,), (8,), ({added},)]"


@pytest.mark.long
def test_a_writer_continues_in_its_default_directory(long):
    """This is the last test with a crash, so that the others need not import PyTorch."""
    long(
        "from torch.utils.tensorboard import SummaryWriter\nwriter = SummaryWriter()\n"
        "writer.add_scalar('loss', 9, -1)",
        LOOP + "writer.add_scalar('loss', 6 - n, n)",
        check="from tensorboard.backend.event_processing.event_accumulator import EventAccumulator\n"
        "writer.add_scalar('loss', 0, 6); writer.close()\n"
        "sorted(event.step for event in EventAccumulator(writer.log_dir).Reload().Scalars('loss'))",
    )


@pytest.mark.long
def test_an_own_module_keeps_its_clients(long):
    source = "import openai, sqlite3\nclient = openai.OpenAI()\ndb = sqlite3.connect('own.db')"
    long.prepare(
        f"open('services.py', 'w').write({source!r})", "import services\nfrom services import client"
    )
    seen = long.kernel.run(
        FRESH + f"n = 1\nservices.client.{ASK}\nservices.db.execute('select 1').fetchall()"
    )
    assert seen.value == "[(1,)]", seen.text
    assert long.kernel.ok(FRESH + f"client.{ASK}.choices[0].message.content") == "'ROW 1'"
    assert_not_stored(long.kernel.home, KEY, control="ROW 1")
