"""What the copy of a client has, and what its pickle lacks. Requests go to the loopback interface."""

import base64
import gc
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from support.stored_texts import assert_not_stored

from lakeshore.base.integrations.imports import patched
from lakeshore.cells.clients import credentials, standard
from lakeshore.cells.parcel import Packer, unpack
from lakeshore.cells.pickling.input_digests import input_digest
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.settings.base import RECORDERS

pytest.importorskip("openai")
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::ResourceWarning")]

KEY = "key-0123456789abcdefgh"
IMPORTS = """
import asyncio, boto3, botocore.config, duckdb, http.client, httpx, openai, os, requests, sqlalchemy as sa
import sqlite3, ssl, threading, truststore, urllib3
class Sdk:
    def __init__(self, pool):
        self.api_key, self.pool = os.environ['TEAM_KEY'], pool
        self.parts = threading.Lock(), threading.local(), threading.Event()
"""
DB = "x = sqlite3.connect('a.db'); x.executescript('create table t (a); insert into t values (1), (2)'); "
DUCKS = "duckdb.connect('a.duckdb').close(); x = duckdb.connect('a.duckdb', read_only=True); "


class Echo(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        body = f"{self.path} {self.headers.get('Authorization', '')[:40]} {self.headers['X-Team']}".encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


@pytest.fixture(scope="module")
def port():
    with ThreadingHTTPServer(("127.0.0.1", 0), Echo) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server.server_port
        server.shutdown()


@pytest.fixture
def names(port, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, value in {"TEAM_KEY": KEY, "no_proxy": "*", "AWS_EC2_METADATA_DISABLED": "true"}.items():
        monkeypatch.setenv(name, value)
    names = {"__name__": "__main__", "PORT": port, "URL": f"http://127.0.0.1:{port}", "KEY": KEY}
    with patched(RECORDERS, standard.PATCHES):
        exec(IMPORTS, names)
        yield names
    names.clear()
    forget()
    gc.collect()


def forget():
    """Be like another process."""
    credentials.memory.__init__()


def send(names, *, shares_files=True):
    packer = Packer(Table(names, shares_files=shares_files))
    assert packer.add("x", names["x"]), packer.refused
    parcel = packer.pack()
    data = b"".join(map(bytes, parcel.parts))
    assert len(data) == parcel.size > 0
    forget()
    (loaded,) = unpack(parcel, Table(names))
    return loaded, data


@pytest.mark.parametrize(
    ("make", "use"),
    [
        ("x = openai.OpenAI(api_key=KEY, base_url=URL)", "x.chat.completions and x.get('/a', cast_to=str)"),
        ("x = openai.AsyncOpenAI(api_key=KEY, base_url=URL)", "asyncio.run(x.get('/a', cast_to=str))"),
        ("x = openai.OpenAI(api_key=KEY, base_url=URL); x.models.list = lambda: 1", "x.models.list()"),
        ("x = httpx.Client(auth=('me', KEY), cookies={'a': 'b'})", "x.get(URL).text, dict(x.cookies)"),
        ("x = httpx.Client(base_url=URL, params={'key': KEY}, verify=False)", "x.get('/a').text"),
        ("x = httpx.Client(proxy=URL)", "x.get(URL).text"),
        ("x = asyncio.Semaphore(2)", "asyncio.run(x.acquire()), x.locked(), x.release()"),
        ("from concurrent import futures\nwith futures.ThreadPoolExecutor() as x: pass", "x._shutdown"),
        ("x = httpx.Client(); x.close()", "x.is_closed"),
        ("x = requests.Session(); x.headers['Authorization'] = f'Bearer {KEY}'", "x.get(URL).text"),
        ("x = Sdk(httpx.Client())", "x.pool.get(URL).text, x.api_key"),
        ("x = Sdk(urllib3.PoolManager(headers={'X-Team': KEY}))", "x.pool.request('GET', URL).data"),
        ("x = urllib3.connection_from_url(URL)", "x.request('GET', '/').data"),
        (
            "x = http.client.HTTPConnection('127.0.0.1', PORT)",
            "x.request('GET', '/'), x.getresponse().read()",
        ),
        (
            "x = ssl.create_default_context(); x.set_ciphers('AES256'); x.minimum_version = 772",
            "x.get_ciphers(), x.minimum_version, x.check_hostname, x.verify_mode, x.cert_store_stats()",
        ),
        ("x = truststore.SSLContext(ssl.PROTOCOL_TLS_CLIENT)", "x.check_hostname, x.verify_mode"),
        (
            (
                "x = boto3.client('s3', 'us-east-1', endpoint_url=URL, aws_access_key_id='test', "
                "aws_secret_access_key=KEY, config=botocore.config.Config(retries={'max_attempts': 0}))\n"
                "x.meta.events.register('before-sign', "
                "lambda request, **_: request.headers.add_header('X-Team', 'a'))"
            ),
            "x.get_object(Bucket='b', Key='k')['Body'].read()",
        ),
        (
            DB + "x.executescript('pragma case_sensitive_like = on; pragma foreign_keys = on')\n"
            "x.create_collation('up', lambda a, b: (a < b) - (a > b)); x.text_factory = bytes",
            """[*x.execute("select 'a' like 'A', 'a' < 'b' collate up, '', * from pragma_foreign_keys")]""",
        ),
        (
            DB + "x = sqlite3.connect('file:a.db?mode=ro', uri=True)",
            "x.execute('select a from t').fetchall()",
        ),
        (DB + "x = x.execute('select count(*) as n from t'); x.fetchone()", "x.description, x.fetchall()"),
        (DB + "db = x; x = db.cursor(); db.close()", "x.rowcount"),
        (
            (
                "x = sa.create_engine('sqlite:///new.db')\n"
                "sa.event.listens_for(x, 'connect')(lambda db, _: db.execute('pragma foreign_keys = on'))"
            ),
            "x.connect().exec_driver_sql('pragma foreign_keys').all()",
        ),
        ("x = sa.create_engine(f'postgresql+psycopg://me:{KEY}@127.0.0.1:{PORT}/a')", "x.url"),
        ("with sa.create_engine('sqlite:///a.db').connect() as x: pass", "x.closed"),
        (DUCKS + "x.sql('set integer_division = true')", "x.sql('select 7 / 2').fetchall()"),
    ],
)
def test_a_copy_behaves_alike_and_has_the_same_digest(names, make, use):
    exec(make, names)
    unused = input_digest(names["x"], names)
    expected = eval(use, names)
    assert input_digest(names["x"], names) == unused
    loaded, data = send(names)
    assert loaded.error is None
    assert KEY.encode() not in data
    assert base64.b64encode(f"me:{KEY}".encode()) not in data
    assert input_digest(loaded.value, names) == unused
    assert eval(use, names | {"x": loaded.value}) == expected


@pytest.mark.parametrize(
    ("make", "named"),
    [
        (DB + "x.execute('insert into t values (3)')", "transaction"),
        (DB + "x.execute('create temp table scratch (a)')", "scratch"),
        (DB + "x.execute(\"attach ':memory:' as other\")", "other"),
        (DB + "x = x.execute('select a from t'); x.fetchone()", "not read"),
        (DB + "os.remove('a.db')", "deleted"),
        ("x = sqlite3.connect(':memory:')", "cannot be pickled"),
        ("x = sqlite3.Connection('a.db')", "%load_ext"),
        ("x = sa.create_engine('sqlite://')", "in memory"),
        (
            DB + "x = sa.create_engine('sqlite:///a.db').connect(); x.exec_driver_sql('delete from t')",
            "transaction",
        ),
        ("x = duckdb.connect('a.duckdb')", "read_only"),
        (DUCKS + "x.begin()", "transaction"),
        (DUCKS + "x.sql('create temp table scratch (a int)')", "scratch"),
        (DUCKS + "import pandas; x.register('frame', pandas.DataFrame({'a': [1]}))", "frame"),
        (DUCKS + "x.create_function('f', lambda a: a, ['INT'], 'INT')", "create_function"),
        (DUCKS + "x.execute('select 1')", "not read"),
    ],
)
def test_state_that_a_copy_would_lack_is_named(names, make, named):
    exec(make, names)
    packer = Packer(Table(names))
    packer.add("x", names["x"])
    assert named in packer.refused["x"]


@pytest.mark.parametrize(
    "make",
    [
        "openai.OpenAI(api_key='hunter2', base_url=URL)",
        "httpx.Client(headers={'Authorization': 'bearer hunter2'})",
        "httpx.Client(headers={'X-Custom': 'hunter2hunter2hunter2'})",
        "httpx.Client(auth=('me', 'hunter2'))",
        "httpx.Client(auth=httpx.DigestAuth('me', 'hunter2'))",
        "httpx.Client(proxy='http://me:hunter2@127.0.0.1')",
        "httpx.Client(base_url='http://me:hunter2@127.0.0.1')",
        "sa.create_engine('postgresql+psycopg://me:hunter2@127.0.0.1/a')",
    ],
)
def test_a_client_does_not_load_without_its_credential(names, make):
    names["x"] = eval(make, names)
    loaded, data = send(names)
    assert b"hunter2" not in data
    assert "credential" in str(loaded.error)


def test_another_machine_needs_neither_a_placeholder_nor_a_cookie(names, capsys):
    exec(
        "x = openai.OpenAI(api_key='EMPTY', base_url=URL), httpx.Client(cookies={'id': 'hunter2' * 2})", names
    )
    loaded, data = send(names, shares_files=False)
    assert loaded.value[0].api_key == "EMPTY"
    assert b"hunter2" not in data
    assert "cookie" in capsys.readouterr().err


@pytest.mark.parametrize("library", ["httpx", "requests"])
def test_a_response_is_stored_without_a_key_from_the_environment(names, library):
    exec(f"x = {library}.get(URL, headers={{'X-Api-Key': KEY}})", names)
    loaded, data = send(names)
    assert_not_stored(data, KEY, control="X-Api-Key")
    assert loaded.value.request.headers["X-Api-Key"] == KEY
