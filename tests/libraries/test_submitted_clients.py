"""The clients of libraries in submitted calls, beyond what `support.same_inputs` covers."""

import pytest
from support.resuming import ALWAYS, CRASH, n_crashes, times_run
from support.same_inputs import (
    ENGINE,
    TABLE,
    TYPED,
    TYPED_KEY,
    assert_no_key_is_stored,
    notebook_with_workers,
)

pytest.importorskip("sqlalchemy")
pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def notebook(tmp_path_factory):
    with notebook_with_workers(tmp_path_factory.mktemp("clients"), **ALWAYS) as started:
        started.queue = "p"
        yield started


def test_a_job_that_creates_an_engine_resumes(notebook):
    ingest = """
from sqlalchemy import create_engine
def ingest(n):
    engine = create_engine('sqlite:///rows.db')
    for step in range(n):
        reached(step, 4)
    return engine.name
"""
    notebook.enter({}, CRASH, ingest)
    assert notebook.call("ingest(6)", flags="-q --resume") == "sqlite"
    assert (n_crashes(notebook), times_run(notebook, 0)) == (1, 1)


def test_a_connection_without_a_commit_fails_the_job_and_leaves_no_lock(notebook):
    add = "x = x.connect()\ndef add(a): x.exec_driver_sql(f'insert into t values ({a})')"
    notebook.enter({}, TABLE + ENGINE + add)
    failed = notebook.kernel.run("%%lakeshore submit p --retries 0 -q -w 60\nadd(1)")
    assert "Call `commit()` in the job" in failed.text
    notebook.ok("add(2)", "x.commit()")
    assert notebook.kernel.value("sorted(x.exec_driver_sql('select a from t').scalars())") == [2, 7, 8]


def test_a_sweep_stores_no_key_of_a_session_within_large_data(notebook):
    pytest.importorskip("requests")
    set_up = f"""
import requests
session = requests.Session()
session.headers['Authorization'] = 'Bearer ' + {TYPED}
rows = [session, *map(str, range(300_000))]
def size(rows, n):
    return len(rows[0].headers['Authorization']) + n
"""
    notebook.enter({}, set_up)
    assert notebook.call("[size(rows, n) for n in range(2)]") == notebook.kernel.value(
        "[size(rows, n) for n in range(2)]"
    )
    assert_no_key_is_stored(notebook)


def test_a_session_of_an_editable_package_gets_its_key_without_storing_it(notebook):
    pytest.importorskip("requests")
    api = "import os\nsession = None\n"
    api += "def ask(): return session.get(os.environ['MOCK_URL']).json()"
    log_in = "import requests\nfrom lab import api\napi.session = requests.Session()\n"
    log_in += f"api.session.headers['Authorization'] = 'Bearer ' + {TYPED}"
    notebook.enter({"lab/api.py": api}, log_in)
    assert notebook.call("api.ask()") == ["/", TYPED_KEY[-8:]]
    assert_no_key_is_stored(notebook)


def test_a_job_completes_the_events_of_a_summary_writer(notebook):
    pytest.importorskip("tensorboard")
    set_up = """
from torch.utils.tensorboard import SummaryWriter
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
writer = SummaryWriter('runs')
def train():
    writer.add_scalar('loss', 0.5, 1)
"""
    notebook.enter({}, set_up)
    notebook.call("train()")
    assert notebook.kernel.value(
        "[each.value for each in EventAccumulator('runs').Reload().Scalars('loss')]"
    ) == [0.5]
