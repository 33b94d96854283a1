"""Several people share one control plane and four GPUs."""

import contextlib
import re
import time
from pathlib import Path

import pytest
from support.waiting import wait_until

from lakeshore import SyncQueue, run, thunk

pytestmark = pytest.mark.slow


def test_fetch_returns_the_file_that_this_job_wrote(lab):
    lab.workers("--gpus", "0,1")
    notebook = lab.notebook("a")
    notebook.ok(
        f"""%%lakeshore submit gpu -q
import pathlib, time
from lakeshore import SyncQueue, run
def train(lr):
    run.write("model.pt").write_text(str(lr))
    marks = pathlib.Path({str(lab.home("marks"))!r})
    (marks / str(lr)).touch()
    for _ in range(300):  # the evaluation after the last save
        if len(list(marks.iterdir())) < 2:
            time.sleep(0.1)
    return "model.pt"
sweep = [train(lr) for lr in (1, 2)]""",
        "q = SyncQueue('gpu')",
    )
    assert (
        notebook.ok("[q.fetch(job, q.result(job, timeout=240)).read_text() for job in sweep]") == "['1', '2']"
    )


def test_fetch_returns_each_jobs_file_from_a_local_store(tmp_path, home):
    def train(lr):
        run.write("model.pt").write_text(str(lr))
        return "model.pt"

    q = SyncQueue("gpu")
    with contextlib.chdir(tmp_path), q.worker():
        keys = {job: q.result(job) for job in q.submit_many([thunk(train, lr) for lr in (1, 2)])}
        assert [q.fetch(job, key).read_text() for job, key in keys.items()] == ["1", "2"]


def test_a_job_does_not_run_the_module_of_another_member(lab):
    jobs = {}
    for name in "ab":
        (lab.home(name) / "src").mkdir()
        (lab.home(name) / "src/model.py").write_text(f"AUTHOR = {name!r}")
        jobs[name] = lab.notebook(name).literal(
            """%%lakeshore submit gpu -q
def train():
    import sys
    sys.path.append("src")
    import model
    return model.AUTHOR
job = train()""",
            "job",
        )
    lab.workers("--gpus", "0")
    assert {name: lab.queue(name).result(job, timeout=240) for name, job in jobs.items()} == {
        "a": "a",
        "b": "b",
    }


def test_a_job_does_not_resume_from_the_checkpoint_of_another_member(lab):
    found = {}
    for name in "ab":
        notebook = lab.notebook(name)
        notebook.ok(
            "os.mkdir('project'); os.chdir('project')",
            f"""%%lakeshore submit gpu -q
from pathlib import Path
def train():
    if not Path("checkpoint.pt").exists():
        Path("checkpoint.pt").write_text({name!r})
    return Path("checkpoint.pt").read_text()
job = train()""",
        )
        found[name] = notebook.ok("job").strip("'")
        # To the worker, a private home looks the same.
        (lab.home(name) / "project").rename(lab.home(name) / "hidden")
    lab.workers()
    assert {name: lab.queue(name).result(job, timeout=240) for name, job in found.items()} == {
        "a": "a",
        "b": "b",
    }


def test_cancel_all_spares_the_jobs_of_other_members(lab):
    other = lab.queue("a").submit(thunk(pow, 2, 3))
    lab.queue("b").submit(thunk(pow, 2, 3))
    lab.notebook("b").ok("%lakeshore cancel --queue gpu --all")
    assert [row["id"] for row in lab.queue("a").invocations(state="queued")] == [other]


def test_a_key_does_not_give_a_cell_the_job_of_another_member(lab):
    cell = "%%lakeshore submit gpu -q --key baseline\ndef train():\n    return {!r}\njob = train()"
    first = lab.notebook("a").ok(cell.format("a"), "job")
    second = lab.notebook("b")
    assert second.ok(cell.format("b"), "job") != first


def test_show_says_whose_job_it_is(lab):
    job = lab.queue("member7").submit(thunk(pow, 2, 3))
    assert "member7" in lab.shell("b", "show", job).stdout


def test_one_job_does_not_wait_for_the_whole_sweep_of_another_member(lab):
    define = (
        "%%lakeshore submit gpu -q\nimport time\ndef train(n):\n    time.sleep(0.3)\n    return time.time()\n"
    )
    sweep = lab.notebook("a").literal(define + "jobs = [train(n) for n in range(20)]", "list(jobs)")
    single = lab.notebook("b").literal(define + "job = train(0)", "job")
    lab.workers("--gpus", "0")
    ended = lab.queue("b").result(single, timeout=240)
    assert sum(lab.queue("a").result(job, timeout=240) < ended for job in sweep) < 10


def test_a_job_with_two_gpus_does_not_share_them(lab):
    started = lab.root / "started"

    def hold(seconds):
        began = time.time()
        started.touch()
        time.sleep(seconds)
        return began, time.time()

    lab.workers("--gpus", "0")
    lab.workers("--gpus", "0,1", "--gpus-per-worker", "2", queue="big")
    small, big = lab.queue("a"), lab.queue("b", "big")
    big.result(big.submit(thunk(lambda: None)), timeout=240)
    first = small.submit(thunk(hold, 15))
    wait_until(started.exists, 120)
    second = big.submit(thunk(hold, 0))
    assert big.result(second, timeout=240)[0] >= small.result(first, timeout=240)[1]


def test_the_unit_of_the_workers_suits_training_jobs():
    file = Path(__file__).parents[2] / "deploy/systemd/lakeshore-worker@.service"
    unit = re.sub(r"(?m)^#.*", "", file.read_text())
    survives_a_killed_job = bool(re.search(r"OOMPolicy=continue|Delegate=yes", unit))
    has_a_home = bool(re.search(r"\bHOME=", unit)) or "DynamicUser=yes" not in unit
    assert (survives_a_killed_job, has_a_home) == (True, True)
