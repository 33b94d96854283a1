"""The clients of libraries in submitted calls, beyond what `support.same_inputs` covers."""

import pytest
from support.resuming import ALWAYS, CRASH, n_crashes, times_run
from support.same_inputs import TYPED, assert_no_key_is_stored, notebook_with_workers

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


@pytest.mark.long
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
