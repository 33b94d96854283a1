"""A job with two ranks on a lab machine: its modules, its files, its end and its GPUs."""

import pytest
from support.started_programs import Programs

import lakeshore
from tests.integration.connect.test_files import SECONDS, notebook  # noqa: F401 - a fixture

# ruff: noqa: F811 - as above

pytestmark = pytest.mark.slow
SUBMIT = "%%lakeshore submit ranks --ranks 2"
FILES = {
    "tools/__init__.py": "",
    "tools/text.py": "def shout(text):\n    return text.upper()\n",
    "data/0.txt": "zero",
    "data/1.txt": "one",
}
START = """\
import os, pathlib, shutil, time
from lakeshore import run
from tools import text

def rank():
    return int(os.environ["RANK"])

def wait_for(path):
    while not os.path.exists(path):
        time.sleep(0.02)

def convert(name):
    word = text.shout(open(f"data/{rank()}.txt").read())
    for folder in ("out", "../beside"):
        os.makedirs(folder, exist_ok=True)
        time.sleep(0.2 * rank())  # rank 0 returns first
        with open(f"{folder}/{name}-{rank()}.txt", "a") as file:
            file.write(word)
    return word

def shards():
    saved = run.resume()
    if saved is None:
        folder = run.write("shards", dir=True)
        (folder / f"{rank()}.txt").write_text(f"shard {rank()}")
        if rank() == 0:
            wait_for(folder / "1.txt")
            while not (folder / "1.txt").read_text():
                time.sleep(0.02)
            run.checkpoint("shards")
            shutil.rmtree(folder)  # as if the next attempt ran on another machine
            raise ValueError("the first attempt")
        return None
    shard = (run.read(saved) / f"{rank()}.txt").read_text()
    (run.write("final", dir=True) / f"{rank()}.txt").write_text(shard.upper())
    return "final"
"""


@pytest.fixture
def connected(notebook):
    notebook.write(FILES)
    notebook.ok(START)
    notebook.connect("--queue ranks --gpus-per-worker 2")
    return notebook


def files_in(folder):
    return {path.name: path.read_text() for path in folder.iterdir()}


def test_ranks_get_the_project_and_the_files_of_all_come_back(connected, lab):
    output = connected.ok(f"{SUBMIT} -w -r word\nconvert('a')")
    assert connected.value("word") == "ZERO"
    assert "another job" not in output.lower()
    expected = {"a-0.txt": "ZERO", "a-1.txt": "ONE"}
    assert files_in(connected.folder / "out") == expected
    connected.ok("%lakeshore fetch _lakeshore ../beside")
    assert files_in(connected.folder.parent / "beside") == expected

    lab.run("mkdir -p ranks/given")
    connected.connect("--queue ranks --gpus-per-worker 2 --cd ~/ranks/given")
    connected.ok(f"{SUBMIT} -w --grid name=['b','c']\ndef each(name):\n    return convert(name)")
    expected |= {f"{name}-{n}.txt": word for name in "bc" for n, word in enumerate(("ZERO", "ONE"))}
    assert files_in(connected.folder / "out") == expected
    assert lab.run("ls ranks/given").split() == ["out"]


@pytest.mark.long
def test_a_sharded_checkpoint_reaches_all_ranks(connected, connect, tmp_path):
    connected.ok(f"{SUBMIT} --retries 1 -w --out job\nshards()")
    q = lakeshore.SyncQueue("ranks", dispatch=connect(queue="ranks", gpus_per_worker=2))
    job = connected.value("str(job)")
    assert q.status(job)["attempt"] == 2
    assert files_in(q.fetch(job, "final", tmp_path / "got")) == {"0.txt": "SHARD 0", "1.txt": "SHARD 1"}


HOLD = """\
def hold():
    pathlib.Path.home().joinpath(f"held-{rank()}.pid").write_text(str(os.getpid()))
    yield os.environ["CUDA_VISIBLE_DEVICES"]
    time.sleep(600)
hold()
"""


@pytest.mark.long
def test_the_advice_for_too_few_gpus_works_and_cancel_ends_all_ranks(connected, lab, connect):
    def refusal(code):
        reply = connected.kernel.run(code)
        assert reply.error == "InvocationFailed" and "TooFewGPUs" in reply.static_text
        return connected.ok("%lakeshore stream few")

    connected.connect("--queue ranks --gpus-per-worker 1")
    panel = refusal(f"{SUBMIT} -w --out few\n{HOLD}")
    assert "--gpus-per-worker 2" in panel and "CUDA_VISIBLE_DEVICES" in panel

    q = lakeshore.SyncQueue("ranks", dispatch=connect(queue="ranks", gpus_per_worker=2))
    connected.connect("--queue ranks --gpus-per-worker 2")
    connected.ok(f"{SUBMIT} --out held\n{HOLD}")
    assert next(q.stream(connected.value("str(held)"), timeout=SECONDS)) == "0,1"
    programs = Programs(lab.home)
    programs.started("held", 2)
    # The old job must not wait for a worker that will never take it.
    refusal("%lakeshore requeue few\n__import__('lakeshore').SyncQueue('ranks').result(few, timeout=120)")
    assert len(programs.running("held")) == 2
    connected.ok("%lakeshore cancel held")
    programs.ended("held")


@pytest.mark.long
def test_each_job_has_its_files_on_the_host_until_they_are_pruned(connected, lab):
    each = "def each(name):\n    run.write(f'part-{rank()}').write_text(name)\n    return 'part-0'\n"
    connected.ok(f"{SUBMIT} -w\n{each}jobs = [each(name) for name in 'xy']")
    connected.ok("from lakeshore import SyncQueue")
    assert connected.value("[SyncQueue('ranks').fetch(job, 'part-1').read_text() for job in jobs]") == [
        "x",
        "y",
    ]
    assert "part-1" in lab.run("find . -name 'part-?'")
    connected.ok("%lakeshore prune --files --older-than 0s --yes")
    assert not lab.run("find . -name 'part-?'")
