"""Members start workers for their own jobs, which then have the member's environment and files."""

import contextlib
import os
import random
import re
import subprocess
import sys
from collections import Counter

import psutil
import pytest
from support.gpu_jobs import PATIENCE, Jobs
from support.stored_texts import assert_not_stored
from support.waiting import wait_until

from lakeshore import Dispatch, SyncQueue, run_worker, thunk
from lakeshore.operations.mismatch import described_workers
from lakeshore.planes.own_jobs import Ties
from lakeshore.wire import Envelope

pytestmark = [pytest.mark.skipif(sys.platform != "linux", reason="needs Linux"), pytest.mark.timeout(600)]
SHARING = ("--gpus", "0,1")
TRAIN = """%%lakeshore submit gpu -q
def train():
    Path("model.txt").write_text(str(len(Path("data.bin").read_bytes())))
    return [os.getcwd(), os.environ["USER"], os.environ["CUDA_VISIBLE_DEVICES"]]
job = train()"""
HELD = """%%lakeshore submit gpu -q
def train():
    if not Path("held").exists():
        Path("held").touch()
        __import__("time").sleep(600)
    return Path("config.json").read_text()
job = train()"""
WITH_PACKAGE = """%%lakeshore submit gpu -q
def train():
    import only_alice
    return only_alice.NAME
job = train()"""


def owners_of_workers(plane):
    return Counter(row.get("owner") for row in plane.workers())


def bytes_in(folder):
    return sum(path.lstat().st_size for path in folder.rglob("*"))


@pytest.fixture
def stops(lab):
    """Stop the detached workers of alice, which are no children of the test."""
    yield
    lab.shell("alice", "worker", "stop", "--now")


def test_a_notebook_starts_workers_whose_jobs_run_in_place(lab, stops):
    lab.workers("--gpus", "0,1")
    wait_until(lambda: len(lab.plane("bob").workers()) == 2, PATIENCE)
    home = lab.home("alice")
    (home / "data.bin").write_bytes(os.urandom(20_000_000))
    (home / "patients.csv").write_text("made-up illness")
    alice = lab.notebook("alice")
    alice.ok("from pathlib import Path; import lakeshore; q = lakeshore.SyncQueue('gpu')")
    start = f"%lakeshore worker start gpu {' '.join(SHARING)}"
    assert "running" in alice.run(start).text
    assert "already" not in alice.run(start).text
    assert owners_of_workers(lab.plane("bob")) == {None: 2, "alice": 2}

    alice.ok(TRAIN)
    assert alice.literal("q.result(job, timeout=200)")[:2] == [str(home), "alice"]
    assert (home / "model.txt").read_text() == "20000000"
    alice.ok("%%lakeshore run gpu --allow-pickled\nwhere = os.getcwd()", "os.mkdir('part'); os.chdir('part')")
    assert alice.literal("where") == str(home)
    assert alice.literal("q.result(q.submit(lakeshore.thunk(lambda: os.getcwd())), timeout=200)").endswith(
        "/part"
    )
    assert bytes_in(lab.home("server")) < 10_000_000
    assert_not_stored(lab.home("server"), "made-up illness", control="def train")
    assert not [*home.rglob("*owners*"), *lab.home("service").rglob("*owners*")]
    assert "alice" in lab.shell("bob", "workers").stdout
    wait_until(lambda: re.search(r"running +3\b", alice.run("%lakeshore worker status").text), PATIENCE)

    alice.ok("os.chdir('..'); Path('config.json').write_text('1')")
    lab.queue("admin").pause()
    alice.ok(HELD, "Path('config.json').write_text('10')")
    lab.queue("admin").resume()
    wait_until((home / "held").exists, PATIENCE)
    job = alice.literal("str(job)")
    [busy] = [row["pid"] for row in lab.plane("bob").workers() if row["running"]]
    psutil.Process(busy).kill()
    assert lab.queue("alice").result(job, timeout=PATIENCE) == "1"
    assert "config.json has changed" in alice.run("%lakeshore logs job").text
    wait_until(lambda: job[-8:] not in alice.run("%lakeshore worker status").text, PATIENCE)

    alice.ok("%lakeshore worker stop gpu")
    later = lab.queue("alice").submit(thunk(lambda: os.environ["USER"]))
    assert lab.queue("alice").result(later, timeout=PATIENCE) == "service"
    assert "take turns" in alice.run("%lakeshore worker start gpu").text


def test_the_members_command_works_without_a_gpu_and_uploads_no_git_tree(lab, stops):
    (lab.root / "nvidia-smi").write_text("#!/bin/sh\nexit 9\n")
    home = lab.home("alice")
    (home / "fitting.py").write_text("def fit():\n    return open('config.json').read().split()[0]\n")
    (home / "config.json").write_text("made-up settings")
    subprocess.run(["git", "init", "-q"], cwd=home, check=True)
    alice = lab.notebook("alice")
    alice.ok(
        "import fitting, lakeshore; q = lakeshore.SyncQueue('gpu')", "%lakeshore worker start gpu --gpus all"
    )
    job = alice.literal("str(q.submit(lakeshore.thunk(fitting.fit)))")
    assert lab.queue("alice").result(job, timeout=PATIENCE) == "made-up"
    envelope = lab.plane("alice").envelope(job)
    assert "code" not in Envelope.from_bytes(envelope).cfg
    assert Ties.in_envelope(envelope).reason == "its files were not sent with it"
    assert_not_stored(lab.home("server"), "made-up settings", control="config.json")


def test_a_members_own_workers_get_credentials_without_the_server(lab, stops):
    key = "hf_" + "madeUpValue3" * 3
    lab.variables["alice"] = {"HF_TOKEN": key}
    alice, bob = lab.notebook("alice"), lab.notebook("bob")
    alice.ok("token = os.environ['HF_TOKEN']", "%lakeshore worker start gpu --gpus 0")
    define = "def check(given):\n    open('out.txt', 'w').close()\n"
    define += "    return given == token == os.environ['HF_TOKEN']\n"
    assert alice.ok(f"%%lakeshore submit gpu --wait -r same\n{define}check(token)", "same") == "True"
    job = alice.literal("str(_lakeshore)")
    assert Ties.in_envelope(lab.plane("alice").envelope(job)).reason
    failed = alice.run("%%lakeshore run gpu --allow-pickled\nn = len(token)\nraise OSError('?key=' + token)")
    assert (failed.error, alice.literal("n")) == ("OSError", len(key))
    assert alice.literal("__import__('sys').last_value.args") == ("?key=***",)
    assert_not_stored(lab.home("server"), key, control="out.txt")
    alice.ok(f"%lakeshore share {job}")
    assert "stayed with alice" in bob.run(f"%lakeshore fetch {job}").text


def test_a_member_locks_gpus_unless_they_are_to_be_shared(lab):
    lab.start("alice", "worker", "start", "locked", "--gpus", "0")
    lab.start("alice", "worker", "start", "shared", "--gpus", "1", "--share-gpus")
    plane = lab.plane("alice")
    for queue in ("locked", "shared"):
        wait_until(lambda queue=queue: described_workers(plane, queue), PATIENCE)
        assert described_workers(plane, queue)[0].inventory.is_exclusive == (queue == "locked")


@pytest.mark.parametrize("is_direct", [False, True], ids=["server", "store"])
def test_members_take_turns_without_a_flag(lab, is_direct):
    owners = {
        lab.queue(name).submit(thunk(pow, 2, n)): name
        for name, count in [("a", 20), ("b", 2)]
        for n in range(count)
    }
    with Dispatch(lab.home("server") / "dispatch.sqlite") as store:
        started = []

        def note(event):
            started.extend([owners[event.id]] if event.kind == "started" else [])

        queue = SyncQueue("gpu", dispatch=store if is_direct else lab.plane("service"))
        run_worker(queue, allow_pickled=True, on_event=note, stop=lambda: len(started) >= 5)
    assert started[:5].count("b") == 2


def test_whoever_lacks_a_package_is_told_a_command_that_works(lab, stops, tmp_path):
    packages = tmp_path / "site-packages"
    (packages / "only_alice-1.0.dist-info").mkdir(parents=True)
    (packages / "only_alice-1.0.dist-info/METADATA").write_text("Name: only_alice\nVersion: 1.0\n")
    (packages / "only_alice-1.0.dist-info/RECORD").write_text("only_alice.py,,\n")
    (packages / "only_alice.py").write_text("NAME = 'found'")
    lab.variables["alice"] = {"PYTHONPATH": str(packages)}
    lab.workers("--gpus", "0")
    wait_until(lambda: lab.plane("bob").workers(), PATIENCE)
    alice, q = lab.notebook("alice"), lab.queue("alice")

    warning = alice.run(WITH_PACKAGE).text
    failed = alice.literal("str(job)")
    wait_until(lambda: q.status(failed)["state"] == "failed", PATIENCE)
    [command] = {
        re.search("`lakeshore (worker start .*?)`", text)[1] for text in (warning, q.status(failed)["error"])
    }
    command = command.replace("all", "0").split()
    assert "401" in lab.shell("alice", *command, "--token", "lsk_wrong").stderr
    started = lab.shell("alice", *command, "--url", lab.url).stderr
    assert "already running" in lab.shell("alice", *command).stderr
    assert "worker stop gpu" in lab.shell("alice", *command, "--workers", "2").stderr
    assert "only_alice" not in alice.run(WITH_PACKAGE).text
    assert q.result(alice.literal("str(job)"), timeout=PATIENCE) == "found"

    stop = started.partition("To stop them: lakeshore ")[2].split()
    assert lab.url in stop
    lab.processes[0].kill()  # the server
    assert "stopped" in lab.shell("alice", *stop).stdout


@pytest.mark.parametrize(
    ("seed", "n_each"), [(0, 3), *(pytest.param(seed, 12, marks=pytest.mark.long) for seed in (1, 2, 3))]
)
def test_personal_and_shared_workers_take_turns_although_they_are_killed(lab, seed, n_each):
    chance, jobs = random.Random(seed), Jobs(lab)
    members = ["alice", "bob", "carol"]
    owners = [*members, "dave", "eve"]
    admin = lab.queue("admin")
    admin.pause()
    supervisors = [lab.workers("--gpus", "0,1")]
    supervisors += [lab.start(name, "worker", "start", "gpu", *SHARING, "--grace", "1") for name in members]
    wait_until(lambda: len(jobs.plane.workers()) == 8, PATIENCE)
    queues = {name: lab.queue(name) for name in owners}
    submitted = {
        jobs.submit(
            f"{name}-{n}", q=queues[name], ranks=chance.choice([None] * 5 + [2]), seconds=chance.random()
        ): name
        for name in chance.sample(owners, len(owners))
        for n in range(n_each)
    }
    admin.resume()
    for n in sorted(chance.sample(range(1, len(submitted) - 1), 2)):
        wait_until(lambda n=n: len(jobs.started()) >= n, PATIENCE)
        victims = {
            worker["pid"] for worker in jobs.plane.workers() if worker["running"] or chance.random() < 0.2
        }
        for worker in (each for one in supervisors for each in psutil.Process(one.pid).children()):
            with contextlib.suppress(psutil.NoSuchProcess):
                if worker.pid in victims:
                    worker.kill()

    assert all(jobs.gpus_of(job, queues[name]) for job, name in submitted.items())
    assert not list(lab.root.glob("overlap-*"))
    starters = {row["worker_id"]: row.get("owner") for row in jobs.plane.workers()}
    for job, name in submitted.items():  # shared workers step in while a killed worker restarts
        assert starters[jobs.plane.get(job)["worker_id"]] in (name, None)
    order = [name.partition("-")[0] for name in dict.fromkeys(jobs.started())]
    for n in range(len(order)):
        counts = Counter(order[:n])
        assert (
            max(counts[name] for name in owners) - min(counts[name] for name in owners) <= 2 + n_each // 4
        ), order
