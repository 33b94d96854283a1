"""The notebook's clients in jobs on a host."""

import pytest
from support.cells import RUN
from support.kernel import Kernel
from support.lab_machine import SYSTEM_PYTHON

SERVICES = """
import httpx, sqlite3
client = httpx.Client(headers={'X-Api-Key': 'in-file'})
db = sqlite3.connect('own.db')
def one():
    return db.execute('select 1').fetchone()[0]
"""
START = """
import httpx, os, services, sqlite3
db = sqlite3.connect('rows.db')
cursor = db.executescript('create table t (a)')
def add(a):
    cursor.execute('insert into t values (?)', [a])
    db.commit()
os.environ['TEAM_TOKEN'] = 'abc123' * 4
client = httpx.Client(headers={'Authorization': 'Bearer ' + os.environ['TEAM_TOKEN']})
literal = httpx.Client(auth=('me', 'hunter2'))
"""


@pytest.mark.long
def test_a_database_goes_there_and_back_and_credentials_need_the_environment(lab, home, tmp_path):
    folder = tmp_path / "project"
    folder.mkdir()
    (folder / "services.py").write_text(SERVICES)
    start = ["%load_ext lakeshore", f"%lakeshore connect gpubox --python {SYSTEM_PYTHON}", START]
    with Kernel(folder, home) as kernel:
        for cell in [*start, RUN + "add(1)", "add(2)", RUN + "add(3)", RUN + "add(4)"]:
            reply = kernel.run(cell)
            assert reply.status == "ok", reply.text
        assert kernel.value("[a for (a,) in db.execute('select a from t')]") == [1, 2, 3, 4]
        assert "CaptureError" in kernel.run(RUN + "literal.auth").static_text
        cell = "n = len(client.headers['Authorization'])"
        assert "TEAM_TOKEN is not set" in kernel.run(RUN + cell).static_text
        reply = kernel.run(RUN.replace("\n", " --env TEAM_TOKEN\n") + cell)
        assert kernel.value("n") == 31, reply.text
        reply = kernel.run(RUN + "n = len(services.client.headers['X-Api-Key']), services.one()")
        assert kernel.value("list(n)") == [7, 1], reply.text
        reply = kernel.run(RUN + "own = httpx.Client(auth=('me', 'in-the-job'))")
        assert kernel.run(RUN + "own.auth").status == "ok", reply.text
