"""Faults from a week in a lab with two GPUs, whose shared workers cannot enter the members' projects."""

import contextlib
import importlib.metadata
import os
import shutil
import subprocess
import sys

import pytest
from packaging.requirements import Requirement
from support.closed_lab import ClosedLab, needs_setpriv
from support.gpu_jobs import check_idle_gpu_goes_first
from support.team import CLI
from support.waiting import wait_until

from lakeshore import thunk

pytestmark = needs_setpriv

SWEEP = """%%lakeshore submit gpu -q
def train(name):
    model = Path(f"{name}.txt")
    if name == "big":
        wait_for("small started")
        model.write_text("first epoch")
        signal("big saved")
        wait_for("small ended")
    else:
        signal("small started")
        wait_for("big saved")
    model.write_text("last epoch")
jobs = [train("big"), train("small")]"""

LONG = """%%lakeshore submit gpu -q
def train():
    lr = Path("config.txt").read_text()
    Path("last.ckpt").write_text(lr)
    signal("saved")
    wait_for("never")
job = train()"""


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    """Start the workers as `sudo -i` does: with the system's PATH, and without root's access to any file."""
    with pytest.MonkeyPatch.context() as patch:
        with contextlib.closing(ClosedLab(tmp_path_factory.mktemp("lab"), patch)) as lab:
            lab.serve()
            start = "worker start gpu --gpus 0,1 --exclusive --fair --allow-pickled --grace 1".split()
            command = [shutil.which("setpriv"), "--bounding-set=-dac_override,-dac_read_search", *CLI, *start]
            own = {"HOME": str(lab.home("service")), "PATH": f"{lab.root}:/usr/bin:/bin"}
            env = os.environ | lab.env("service") | own
            with (lab.root / "service.log").open("wb") as log:
                lab.processes.append(subprocess.Popen(command, env=env, cwd=lab.home("service"), stderr=log))
            wait_until(lambda: len(lab.plane("alice").workers()) == 2, 120)
            yield lab


@pytest.fixture(scope="module")
def alice(lab):
    kernel = lab.notebook("alice")
    kernel.ok("import lakeshore; q = lakeshore.SyncQueue('gpu')")
    return kernel


@pytest.fixture
def project(lab, alice, request):
    yield lab.enter(alice, request.node.name, mode=0o700)
    for row in lab.plane("alice").invocations(state="running"):
        lab.plane("alice").cancel(row["id"])


def bytes_in(*folders):
    files = [path.lstat() for folder in folders for path in folder.rglob("*")]
    return sum({file.st_ino: file.st_size for file in files}.values())


def test_fetching_one_job_does_not_replace_the_model_of_another(alice, project):
    alice.ok(SWEEP, "q.result(jobs[1], timeout=120); signal('small ended')", "q.result(jobs[0], timeout=120)")
    alice.ok("%lakeshore fetch {jobs[0]}", "%lakeshore fetch {jobs[1]}")
    assert (project / "big.txt").read_text() == "last epoch"


def test_fetching_an_earlier_job_keeps_the_rows_of_later_ones(alice, project):
    cell = """%%lakeshore submit gpu --wait
def train(name):
    Path("last.txt").write_text(name)
    with open("results.csv", "a") as file:
        file.write(f"{name}\\n")
NAME = train("NAME")"""
    alice.ok(cell.replace("NAME", "first"), cell.replace("NAME", "second"))
    said = alice.run("%lakeshore fetch first").text
    assert "kept results.csv" in said and "last.txt had the version of a later job" in said
    alice.ok(cell.replace("NAME", "third"))
    assert (project / "results.csv").read_text().split() == ["first", "second", "third"]
    alice.ok("%lakeshore fetch first results.csv")
    assert (project / "results.csv").read_text().split() == ["first"]
    (project / "results.csv").write_text("first\nby hand\n")
    assert "may have rows that the other lacks" in alice.run("%lakeshore fetch second").text


def test_a_job_with_an_edited_file_does_not_wait_while_a_gpu_is_free(alice, project):
    (project / "config.txt").write_text("0.1")
    alice.ok(LONG, "wait_for('saved'); Path('config.txt').write_text('0.25')")
    alice.ok(
        "%%lakeshore submit gpu -q\ndef second():\n    return Path('config.txt').read_text()\njob = second()"
    )
    assert alice.literal("q.result(job, timeout=120)") == "0.25"


def test_a_member_can_fetch_the_checkpoint_of_a_running_job(alice, project):
    (project / "config.txt").write_text("0.1")
    alice.ok(LONG, "wait_for('saved')", "%lakeshore fetch {job} last.ckpt")
    assert (project / "last.ckpt").read_text() == "0.1"


def test_python_in_a_job_is_that_of_the_worker(alice, project):
    (project / "train.py").write_text("import sys; print('prefix', sys.prefix)")
    assert f"prefix {sys.prefix}" in alice.run("%%lakeshore run gpu --allow-pickled\n!python train.py").text


def test_a_link_to_a_data_set_that_the_worker_can_read_is_not_copied(lab, alice, project):
    before = bytes_in(lab.home("server"), lab.home("service"))
    (lab.home("datasets") / "train.bin").write_bytes(os.urandom(30_000_000))
    (project / "data").symlink_to(lab.home("datasets"))
    read = "return len(Path('data/train.bin').read_bytes())"
    alice.ok(f"%%lakeshore submit gpu -q\ndef train():\n    {read}\njob = train()")
    assert alice.literal("q.result(job, timeout=120)") == 30_000_000
    assert bytes_in(lab.home("server"), lab.home("service")) - before < 45_000_000


def test_pruning_does_not_take_a_model_out_of_a_members_project(lab, alice, project):
    write = "Path('final.pt').write_bytes(os.urandom(30_000_000))"
    alice.ok(f"%%lakeshore submit gpu --wait\ndef train():\n    {write}\njob = train()")
    assert lab.shell("admin", "prune", "--older-than", "0s", "--yes").returncode == 0
    assert alice.literal("len(open('final.pt', 'rb').read())") == 30_000_000


@contextlib.contextmanager
def noticed_fault(lab, fault, logged):
    log = lab.root / "service.log"
    start = len(log.read_text())
    (lab.root / fault).touch()
    try:
        wait_until(lambda: logged in log.read_text()[start:], 120)
        yield
    finally:
        (lab.root / fault).unlink()


def test_a_job_gets_the_idle_gpu_instead_of_a_used_one(lab, project):
    with noticed_fault(lab, "used0", "program uses GPU 0"):
        check_idle_gpu_goes_first(lab.queue("alice"), 4)


def test_a_lost_gpu_gets_no_job(lab, project):
    q = lab.queue("alice")
    with noticed_fault(lab, "lost0", "GPU 0 is"):
        calls = (q.submit(thunk(lambda: os.environ["CUDA_VISIBLE_DEVICES"])) for _ in range(4))
        assert {q.result(job, timeout=120) for job in calls} == {"1"}


def test_the_requirements_exclude_an_httpx_without_the_names_that_we_use():
    requirements = list(map(Requirement, importlib.metadata.requires("jupyter-lakeshore")))
    [httpx] = [each for each in requirements if each.name == "httpx"]
    assert not httpx.specifier.contains("1.0")
