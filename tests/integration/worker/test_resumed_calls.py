"""``resume=True`` from a program: on each plane, from an installed package, and where it cannot work."""

import pickle
import subprocess
import sys
from pathlib import Path

import pytest
from support.job_logs import joined

from lakeshore import Dispatch, SyncQueue, TransportError, run_worker, thunk, udf, wire
from lakeshore.functions.options import Options
from lakeshore.notebook.panels.job_feeds import GroupFeed
from lakeshore.operations.saving import saving_of
from lakeshore.operations.stored import SavingReport, saving_frames
from lakeshore.planes.contract import VARIABLES_SUFFIX
from lakeshore.worker import lost_work

pytestmark = pytest.mark.slow

MODULE = """
import os, signal
from lakeshore import udf

SEEN = []

def note(step):
    SEEN.append(step)
    os.mkdir(f"{os.environ['STEPS']}/{step}-{os.getpid()}")
    if step == 2 and len(os.listdir(os.environ["STEPS"])) == 3:
        os.kill(os.getpid(), signal.SIGKILL)

@udf(resume=True)
def count(n):
    for step in range(n):
        note(step)
        yield step
    return SEEN
"""
PROGRAM = """
import sys
from lakeshore import SyncQueue, thunk
{definition}
q = SyncQueue("q")
job = q.submit(thunk(count, 5))
with q.worker():
    print(list(q.stream(job, timeout=120)), q.result(job, timeout=120))
"""


@pytest.mark.parametrize("place", ["script", "installed package"])
def test_a_udf_resumes_with_the_globals_of_its_module(tmp_path, monkeypatch, place):
    packages = tmp_path / "site-packages"
    (packages / "counting").mkdir(parents=True)
    (packages / "counting" / "__init__.py").write_text(MODULE)
    (tmp_path / "steps").mkdir()
    definition = MODULE if place == "script" else "from counting import count"
    (tmp_path / "program.py").write_text(PROGRAM.format(definition=definition))
    monkeypatch.setenv("PYTHONPATH", str(packages), prepend=":")
    monkeypatch.setenv("STEPS", str(tmp_path / "steps"))
    monkeypatch.setenv("LAKESHORE_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("LAKESHORE_SNAPSHOT_EVERY", "0")
    printed = subprocess.check_output([sys.executable, "program.py"], cwd=tmp_path, text=True, timeout=300)
    assert printed == "[0, 1, 2, 3, 4] [0, 1, 2, 3, 4]\n"
    assert sorted(path.name[0] for path in (tmp_path / "steps").iterdir()) == list("012234")


@pytest.fixture
def q():
    with Dispatch(":memory:") as plane:
        yield SyncQueue("q", dispatch=plane)


def warnings_of(q, id):
    return saving_of(q.plane, q.status(id), is_resumable_call=True).warnings()


def test_a_worker_that_loads_no_pickles_runs_the_job_and_says_that_it_is_not_saved(q):
    id = q.submit(thunk(pow, 2, 3).with_options(resume=True))
    run_worker(q, once=True, allow_pickled=False)
    assert q.result(id) == 8
    assert "--allow-pickled" in warnings_of(q, id)[0]


def test_a_function_without_source_is_named_at_once(q):
    names = {"__name__": "__main__"}
    exec("def total():\n return sum(range(4))", names)
    id = q.submit(thunk(names["total"]).with_options(resume=True))
    run_worker(q, once=True)
    assert q.result(id) == 6
    assert "`total` cannot be saved while it runs, because its source is missing" in warnings_of(q, id)[0]


def test_invalid_options_are_refused(q):
    async def wait():
        pass

    with pytest.raises(ValueError, match="resume must be True or False"):
        udf(resume="yes")
    with pytest.raises(ValueError, match="ranks cannot resume"):
        thunk(pow, 2, 3).with_options(ranks=2).with_options(resume=True)
    with pytest.raises(TransportError, match="is async"):
        q.submit(thunk(wait).with_options(resume=True))
    assert q.count() == 0


@pytest.mark.parametrize("options", [Options(retries=2), Options(ranks=2), Options(resume=True)])
def test_options_survive_a_pickle(options):
    assert pickle.loads(pickle.dumps(options)) == options


@pytest.mark.parametrize(
    ("seconds", "error", "options", "is_named"),
    [
        (75, None, {}, True),
        (30, None, {}, False),
        (75, "ValueError: bad", {}, False),
        (75, None, {"resume": True}, False),
        (75, "requeue", {}, False),
    ],
    ids=["lost", "short", "raised", "resumes", "requeued"],
)
def test_a_job_that_has_lost_over_a_minute_names_the_option(q, seconds, error, options, is_named):
    id = q.submit(thunk(pow, 2, 3).with_options(**options))
    job = q.claim()
    status = {"done": None, "total": None, "note": None, "usage": [1.0, 1, 1, *[None] * 6, seconds]}
    q.plane.journal_extend(f"{id}.progress", wire.value_frames(status) * 2)
    if error is None:
        job.release()
    elif error == "requeue":
        q.cancel(id)
        q.requeue(id)
    else:
        job.nack(error)
    run_worker(q, once=True)
    assert q.result(id) == 8
    text = "".join(item.get("text", "") for item in joined(q.logs(id)))
    assert ("--resume" in text) == is_named, text


def test_a_worker_records_how_long_an_attempt_has_run(tmp_path, monkeypatch):
    def work(marker):
        import os, signal, time  # noqa: E401, I001

        if not os.path.exists(marker):
            Path(marker).touch()
            time.sleep(4)
            os.kill(os.getpid(), signal.SIGKILL)

    monkeypatch.setattr(lost_work, "LEAST_SECONDS", 1)
    with Dispatch(tmp_path / "store.sqlite") as plane:
        q = SyncQueue("q", dispatch=plane)
        id = q.submit(thunk(work, str(tmp_path / "marker")))
        with q.worker(isolation="process"):
            q.result(id, timeout=120)
        assert "submit it with --resume" in "".join(item.get("text", "") for item in q.logs(id))


def test_the_panel_of_a_finished_sweep_reads_the_notes_of_all_jobs(q):
    ids = [q.submit(thunk(pow, 2, n).with_options(resume=True)) for n in range(20)]
    for job in [q.claim() for _ in ids]:
        job.release()
    for job in [q.claim() for _ in ids]:
        notes = ["a file was kept"] if job.id == ids[-1] else []
        report = SavingReport(saved_at=None, line=None, obstacle=None, notes=notes, remarks=[])
        q.plane.journal_extend(job.id + VARIABLES_SUFFIX, saving_frames(report))
        job.ack(1)
    feed = GroupFeed(q.plane, ids)
    while not feed.ended:
        feed.poll()
        assert feed.ended or feed.backlog
    assert f"job {ids[-1][-8:]}: a file was kept" in feed.panel.notes
