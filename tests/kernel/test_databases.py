"""Databases in memory are saved by their content, and a lost variable is named with its statement."""

import pickle
import re
import tempfile

import pytest

from lakeshore.cells.pickling import passes
from lakeshore.integrations.duckdb import memory

SQLITE = """
import sqlite3
db = sqlite3.connect(':memory:', detect_types=sqlite3.PARSE_COLNAMES)
db.executescript('''
    pragma page_size = 1024; pragma foreign_keys = on;
    create table city (id integer primary key, name text);
    create table trip (city references city);
    create view names as select shout(name) as name from city;
    insert into city values (1, 'Oslo');
''')
db.create_function('shout', 1, lambda text: text.upper())
db.row_factory = sqlite3.Row
cursor, store, empty = db.cursor(), {'db': db}, sqlite3.connect('')
file, backup = sqlite3.connect('file.db'), sqlite3.connect(':memory:')
file.executescript('pragma journal_mode = wal; create table t (x)')
file.backup(backup)
"""
DUCKDB = """
import duckdb
db, other = duckdb.connect(), duckdb.connect()
db.execute('''
    create type mood as enum ('calm', 'wild'); create sequence ids; create schema "odd "" one";
    create table sea (id int primary key default nextval('ids'), mood mood, depth double, span interval);
    insert into sea (mood, depth, span) values ('calm', 0, '30 days');
    create view calm as from sea where mood = 'calm'; create macro twice(x) as 2 * x;
    create table "odd "" one"."it's" as select 7 as "$ {}";
    attach ':memory:' as more; create table more.t as from range(3);
    set integer_division = true; set variable note = 'it''s';
''')
cursor = db.cursor()
duckdb.sql("create schema trips; use trips; create table stop as from range(5)")
duckdb.sql("set default_order = 'desc'")
"""


def recovered(nb):
    """Kill the kernel, and return what the next cell says about its losses."""
    nb.kill()
    return nb.run("pass").text.partition("\n")[2]


def undone(nb, cell):
    """Run a cell, and return what its undo says."""
    nb.wait_until_saved()
    nb.ok(cell)
    seen = nb.run("%lakeshore undo")
    assert seen.status == "ok", seen.text
    return seen.text


@pytest.mark.quick
def test_sqlite_keeps_its_rows_and_its_set_up(notebook):
    nb = notebook()
    nb.ok(SQLITE)
    assert recovered(nb) == ""
    assert (
        nb.ok("cursor.execute('select * from names').fetchall()[0][0], store['db'] is db") == "('OSLO', True)"
    )
    assert nb.run("db.execute('insert into trip values (9)')").error == "IntegrityError"
    nb.ok("db.rollback()\nempty.execute('create table t (x)');")

    undone(nb, "db.executescript('drop view names; delete from city');")
    assert (
        nb.ok("db.execute('select * from names').fetchone()['name'], cursor.connection is db")
        == "('OSLO', True)"
    )
    assert "Restored" not in undone(nb, "n = len(db.execute('select * from city').fetchall())")

    nb.ok(
        """db.execute("attach ':memory:' as more").execute("insert into city values (2, 'Bern')");""",
        "empty.execute('create temp table s (x)');",
    )
    text = recovered(nb)
    assert re.search("a part of db: .*attached database `more`.*open transaction", text)
    assert "a part of empty: its connection has the temporary table `s`" in text
    assert nb.ok("db.execute('commit')\ndb.execute('select count(*) from city').fetchone()[0]") == "2"


@pytest.mark.long
def test_duckdb_keeps_its_data_and_its_set_up(notebook):
    pytest.importorskip("duckdb")
    nb = notebook()
    nb.ok(DUCKDB)
    assert recovered(nb) == ""
    nb.ok("cursor.execute(\"insert into sea (mood) values ('calm')\").close()")
    for query, rows in {
        """db.sql("select twice(id), 7 / 2, getvariable('note') from calm")""": [
            (2, 3, "it's"),
            (4, 3, "it's"),
        ],
        """db.sql('select count(*), max("$ {}") from more.t, "odd "" one"."it\\'s"')""": [(3, 7)],
        "other.sql('show all tables')": [],
        "duckdb.sql('from stop order by 1 limit 2')": [(4,), (3,)],
    }.items():
        assert nb.ok(f"{query}.fetchall()") == str(rows)

    assert "Restored" not in undone(nb, "n = db.sql('select count(*) from sea').fetchall()")
    look = "db.sql('select depth::text, span::text, twice(1) from sea').fetchall()"
    look += ", duckdb.sql('from stop').shape"
    before = nb.ok(look)
    for change in (
        "db.sql(\"update sea set depth = '-0.0' where id = 1\")",
        "db.sql(\"update sea set span = '1 month' where id = 1\")",
        "db.sql('create or replace macro twice(x) as 3 * x')",
        "duckdb.sql('drop table stop')",
    ):
        undone(nb, change)
        assert nb.ok(look) == before

    nb.ok(
        "db.execute('create temp table draft as select 1; create temp view sketch as from draft')",
        "other.execute('create table t as select 1; from t')",
        "named = duckdb.connect(':memory:named')\nnamed.execute('create table t as select 2')",
        "duckdb.sql(\"attach 'file.duckdb'; use file\")",
        "from duckdb import create_function\ncreate_function('more', lambda n: n + 1, ['INT'], 'INT');",
    )
    text = recovered(nb)
    for loss in ("`draft`", "`sketch`", "other: it may have rows", ":memory:named", "attached file `file`"):
        assert loss in text
    assert "`create_function`" in next(line for line in text.splitlines() if "`duckdb.sql`" in line)
    assert "create_function:" not in text
    tables = "[each.sql('from t').fetchall() for each in (other, named)], duckdb.sql('from trips.stop').shape"
    assert nb.ok(tables) == "([[(1,)], [(2,)]], (5, 1))"


@pytest.mark.long
def test_the_copy_of_a_large_database_gives_way_and_leaves_nothing_behind(tmp_path, monkeypatch):
    db = pytest.importorskip("duckdb").connect()
    db.execute("create table t as select range::text from range(3e6::int)")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))

    def step(_):
        if any(tmp_path.iterdir()):
            raise KeyboardInterrupt

    with passes.one_pass():
        passes.current().on_step = step
        with pytest.raises(KeyboardInterrupt):
            pickle.dumps(memory.instance_of(db), 5)
    assert db.sql("show databases").fetchall() == [("memory",)]
    assert not any(tmp_path.iterdir())
    copy = pickle.loads(pickle.dumps(memory.instance_of(db), 5)).connect()
    assert copy.sql("from t").shape == (3_000_000, 1)


@pytest.mark.long
@pytest.mark.parametrize("every", ["0", "1h"])
def test_a_resumed_cell_inserts_each_row_once(notebook, every):
    pytest.importorskip("duckdb")
    nb = notebook()
    nb.ok(
        f"%env LAKESHORE_SNAPSHOT_EVERY={every}",
        "import duckdb, os, sqlite3, time\n"
        "db = sqlite3.connect(':memory:', isolation_level=None)\n"
        "for each in (duckdb, db): each.execute('create table t (n int)')\n"
        "def add(n):\n"
        "    duckdb.cursor().sql(f'from range({n}, {n + 1})').insert_into('t')\n"
        "    time.sleep(1.5 if n < 5 else 0.5)\n"
        "    if n == 5 and not os.path.exists('crashed'):\n"
        "        os.mkdir('crashed')\n"
        "        os.kill(os.getpid(), 9)\n"
        "    return n",
    )
    nb.wait_until_saved()
    # The journal would skip the finished calls of a pool, although their rows are gone.
    cell = "from concurrent.futures import ThreadPoolExecutor\nlist(ThreadPoolExecutor(2).map(add, range(7)))"
    if every == "0":
        cell = "for n in range(7):\n    db.execute('insert into t values (?)', [n])\n    add(n)"
    nb.ok(cell)
    rows = str([(n,) for n in range(7)])
    assert nb.ok("duckdb.sql('from t order by n').fetchall()") == rows
    assert every != "0" or nb.ok("db.execute('select * from t').fetchall()") == rows


@pytest.mark.long
def test_a_lost_variable_is_named_with_the_statement_that_made_it(notebook, folder):
    nb = notebook()
    nb.ok(
        "import socket\nclass Unloadable:\n    def __reduce__(self): return int, ('x',)\n"
        "def connect():\n    global inner\n    inner = socket.socket()\n"
        "    print(end='x', file=open('ran', 'a'))",
        "n = 1; first = socket.socket(); n = 2\nconnect()\n"
        "long = [\n    socket.socket(),\n]\nbroken = Unloadable()",
        "late = [1]",
    )
    undone(nb, "late = [2]")
    nb.ok("late = [*late, 3]", "late.append(socket.socket())")
    nb.ok("import functools\n@functools.cache\ndef load(): return []\nload().append(1)")
    assert nb.run("if n == 0: first = None\n1 / 0\nfirst = socket.socket(socket.AF_UNIX)").error
    text = recovered(nb)
    made = dict(re.findall(r"(?m)^  (\w+): .*?\. (Cell .*)", text))
    assert made["first"] == "Cell [2] made it with `first = socket.socket()`"
    assert made["inner"].endswith("`connect()`")
    assert made["broken"].endswith("`broken = Unloadable()`")
    assert "Cell [3] made it with `late = [1]`. Cell [6] made it with `late = [*late, 3]`" in text
    assert "a part of load: the results that `lru_cache` keeps" in text
    assert "long = [\n          socket.socket(),\n      ]" in text
    assert (folder / "ran").read_text() == "x"
    assert "`broken = Unloadable()`" in recovered(nb)
