"""A job's record explains it, and `rerun` repeats it."""

import asyncio
import json
import os
import subprocess
import sys

import pytest
from support.kernel import Kernel
from support.processes import stop_workers
from support.submitting import Submitter

from lakeshore import Dispatch, Queue, SyncQueue, thunk
from lakeshore.worker.loop import run_worker

pytestmark = pytest.mark.slow

MODEL = """
import asyncio
import json, random
def fit(lr):
    import numpy
    return lr * {factor}, json.load(open("configs/a.json"))["seed"], random.random()
"""
RESUMING = """
def train():
    epoch = 1 + (int(open("last.ckpt").read()) if os.path.exists("last.ckpt") else 0)
    for name in ("last.ckpt", "metrics.json"):
        with open(name, "w") as file:
            file.write(str(epoch))
    return epoch
"""


@pytest.fixture(scope="module")
def notebook(tmp_path_factory):
    notebook = Submitter(tmp_path_factory.mktemp("rerun"), "thread")
    yield notebook
    notebook.close()


def project(factor, seed):
    config = json.dumps({"seed": seed, "password": f"swordfish{seed}"}, indent=1)
    return {"lab/model.py": MODEL.format(factor=factor), "configs/a.json": config}


def shown(notebook, line):
    return notebook.kernel.run(f"%lakeshore {line}").text


def test_an_edit_is_explained_and_a_sweep_is_repeated(notebook):
    numpy = pytest.importorskip("numpy")
    notebook.enter(project(2, 0), "from lab import model; importlib.reload(model)")
    notebook.submit("[model.fit(1), model.fit(2)]", "before", "-q --key first --name paper")
    results = notebook.result("before")
    notebook.write(project(31337, 7))
    notebook.submit("model.fit(2)", "unreloaded")
    notebook.ok("importlib.reload(model)", "old = before[1]")
    notebook.submit("model.fit(2)", "after")
    assert notebook.result("after")[:2] == (62674, 7)

    compared = shown(notebook, "compare old after --text")
    assert "lr * 31337" in compared and '+  "seed": 7' in compared and "swordfish" not in compared
    assert "31337" not in shown(notebook, "compare old unreloaded --text").partition("changed from")[2]
    details = shown(notebook, "show old")
    assert f"numpy {numpy.__version__}" in details and "random state of" in details

    notebook.ok("again = %lakeshore rerun paper --text", "one = q.rerun(again[1])")
    assert notebook.result("again") == results and notebook.result("one") == results[1]
    assert f"rerun of {notebook.kernel.value('old')}" in shown(notebook, "show one")

    notebook.ok("%lakeshore fetch old --project ../copy")
    copy = notebook.folder.parent / "copy"
    assert (copy / "configs/a.json").read_text() == project(2, 0)["configs/a.json"]
    assert [each.read_text() for each in copy.rglob("model.py")] == [MODEL.format(factor=2)]
    assert "another version of configs/a.json" in shown(notebook, "fetch old --project .")


@pytest.mark.parametrize("magic", ["submit q --cell -q --wait", "run q"])
def test_a_cell_is_repeated_with_its_variables_and_credentials(notebook, magic):
    notebook.enter({}, "import random\nrows = [1]\nos.environ['MY_TOKEN'] = 'a1b2c3d4e5f6'")
    notebook.ok(
        f"%%lakeshore {magic}\nrows.append(random.random())\nprint(rows, len(os.environ['MY_TOKEN']))",
        "job = _lakeshore\nrows = None",
        "again = %lakeshore rerun job --wait --text",
    )
    assert "] 12" in notebook.log("again") and notebook.log("again") == notebook.log("job")
    notebook.ok("%lakeshore load again", "del os.environ['MY_TOKEN']")
    assert str(notebook.kernel.value("rows")) in notebook.log("job")
    assert "Set the environment variable MY_TOKEN" in shown(notebook, "rerun job")


def test_the_command_repeats_a_job_unless_something_is_gone(notebook):
    def command(*words):
        env = os.environ | {"LAKESHORE_HOME": str(notebook.root / "home")}
        words = [sys.executable, "-m", "lakeshore.cli", *words]
        return subprocess.run(words, env=env, cwd=notebook.folder, capture_output=True, text=True)

    notebook.enter(
        {"a.yaml": "only here"},
        "import random\nfrom lakeshore import result_of\ndef f(x): return random.random()",
    )
    notebook.submit("f(0)", "first")
    value = notebook.call("f(result_of(first))")
    id = notebook.kernel.value("job")
    assert notebook.result(command("rerun", id).stdout.strip()) == value
    assert command("fetch", id, "--project", "../by-command").returncode == 0
    notebook.ok("%lakeshore delete first")
    assert "needs the result of" in shown(notebook, "rerun job")
    for each in (notebook.root / "home/records/files").iterdir():
        if each.read_text() == "only here":
            each.unlink()
    assert "recorded with job" in shown(notebook, "rerun job")


def test_a_changed_record_is_no_duplicate(notebook):
    notebook.enter({"a.yaml": "1"}, "def f(): pass")
    cell = "%%lakeshore submit unserved --text\nf()"
    notes = [notebook.kernel.run(cell).text for _ in range(2)]
    notebook.write({"a.yaml": "2"})
    notes.append(notebook.kernel.run(cell).text)
    assert ["duplicate" in each for each in notes] == [False, True, False]


def test_a_new_kernel_repeats_jobs_with_their_environment(tmp_path, home):
    (tmp_path / "stage.py").write_text("import os\ndef read():\n    return os.environ.get('STAGE')")
    try:
        with Kernel(tmp_path, home, env={"STAGE": "first"}) as kernel:
            kernel.ok("%load_ext lakeshore", "import stage")
            for name, flag in (("call", ""), ("cell", "--cell")):
                kernel.ok(f"%%lakeshore submit -q --wait --name {name} {flag}\nstage.read()")
            kernel.shut_down()
        (tmp_path / "stage.py").unlink()
        with Kernel(tmp_path, home, env={"STAGE": "second"}) as kernel:
            kernel.ok("%load_ext lakeshore")
            for name in ("call", "cell"):
                assert (
                    kernel.literal(f"again = %lakeshore rerun {name} --text", "%lakeshore wait again")
                    == "first"
                )
    finally:
        stop_workers(home)


def test_the_api_repeats_a_plain_call_and_a_payload():
    q = SyncQueue("q", dispatch=Dispatch(":memory:"))
    call, payload = q.submit(thunk(pow, 2, 3), key="once", tags=["a"], priority=2), q.submit({"x": 1})
    again = q.plane.get(asyncio.run(Queue("other", dispatch=q.plane).rerun(call)))
    assert (again["queue"], again["key"], again["priority"], list(again["tags"])) == ("q", None, 2, ["a"])
    assert q.plane.envelope(q.rerun(payload)) == q.plane.envelope(payload)
    for _ in range(2):
        run_worker(q, once=True)
    assert q.result(again["id"]) == 8


def test_a_rerun_finds_the_same_checkpoint_and_outputs_are_not_compared(notebook):
    notebook.enter({"metrics.json": "0"}, RESUMING)
    assert [notebook.call("train()") for _ in range(2)] == [1, 2]
    notebook.ok("second = job")
    assert notebook.call("train()") == 3
    assert "changed from" not in shown(notebook, "compare second job --text")
    notebook.ok("again = %lakeshore rerun second --text")
    assert notebook.result("again") == 2


def test_a_rerun_does_not_see_a_configuration_that_was_added_later(notebook):
    listing = "sorted(os.listdir('conf')), os.path.exists('conf/local.yaml'), os.path.exists('conf/a.npy')"
    notebook.enter({"conf/base.yaml": "lr: 1"}, f"def look(): return {listing}")
    assert notebook.call("look()") == (["base.yaml"], False, False)
    notebook.write({"conf/local.yaml": "lr: 2", "conf/a.npy": "data"})
    notebook.ok("again = %lakeshore rerun job --text")
    assert notebook.result("again") == (["a.npy", "base.yaml"], False, True)
    assert notebook.call("look()") == (["a.npy", "base.yaml", "local.yaml"], True, True)
