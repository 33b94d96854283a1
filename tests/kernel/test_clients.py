"""The clients of a kernel whose process has died."""

import pytest
from support.stored_texts import CONTROL, SET_CONTROL, assert_not_stored

CLIENTS = """
import getpass, httpx, os, sqlite3
def client_with(key):
    return httpx.Client(headers={'Authorization': f'Bearer {key}'})
inherited, literal, typed = map(client_with, [os.environ['TEAM_TOKEN'], 'in-the-cell', getpass.getpass()])
db, writing = sqlite3.connect('rows.db'), sqlite3.connect('rows.db')
cursor = db.executescript('create table t (a); insert into t values (1)')
writing.execute('insert into t values (2)');
"""


def test_clients_are_created_again_or_named(notebook, home, monkeypatch):
    monkeypatch.setenv("TEAM_TOKEN", "abc123" * 4)
    nb = notebook()
    nb.ok(SET_CONTROL)
    cell = nb.send(CLIENTS)
    nb.answer("correct horse")
    nb.wait(cell)
    nb.wait_until_saved()
    nb.kill()
    seen = nb.run("cursor.execute('select a from t').fetchall(), literal.headers['Authorization']")
    assert seen.value == "([(1,)], 'Bearer in-the-cell')"
    named = dict(line.strip().split(": ", 1) for line in seen.text.splitlines() if line.startswith("  "))
    assert named.keys() == {"typed", "writing"}
    assert "transaction" in named["writing"]
    nb.ok("assert inherited.headers['Authorization'] == 'Bearer ' + os.environ['TEAM_TOKEN']")
    assert_not_stored(home, "correct horse", "abc123abc123", control=CONTROL)


@pytest.mark.long
def test_a_resumed_cell_does_not_double_rows(notebook):
    nb = notebook()
    nb.ok("%env LAKESHORE_SNAPSHOT_EVERY=0")
    nb.ok("import os, sqlite3\ndb = sqlite3.connect('rows.db')\ndb.execute('create table t (a)');")
    nb.ok(
        "first = os.getpid()\nfor n in range(4):\n"
        "    db.execute('insert into t values (?)', [n]); db.commit()\n"
        "    if n == 2 and os.getpid() == first: os.kill(first, 9)"
    )
    assert nb.ok("[a for (a,) in db.execute('select a from t')]") == "[0, 1, 2, 3]"
