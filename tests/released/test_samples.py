"""What `make_samples.py` has stored with 0.6.0 opens whole, and its unfinished jobs run."""

import contextlib
import json
import shutil
import subprocess

import pytest
from released.make_samples import HOME, MODEL, PROJECT, SCHEDULE, TOP, team_worker
from released.stores import NINTH, runs_stored_functions
from support.debugger import debug
from support.editable import Editable
from support.notebook import notebooks
from support.processes import stop_workers
from support.projects import kernel_with_extension

from lakeshore import Dispatch, HttpDispatch, SyncQueue
from lakeshore.server import Options, create_app
from lakeshore.server.run import background

pytestmark = [pytest.mark.slow, runs_stored_functions]

ONE_EPOCH = 63
RESULT = """import torch, lakeshore
def result(queue, name):
    q = lakeshore.SyncQueue(queue)
    return q.result(q.invocations(name=name)[0]['id'], timeout=240)"""


@pytest.fixture(scope="module", autouse=True)
def samples():
    shutil.rmtree(TOP, ignore_errors=True)  # an interrupted run leaves it behind
    TOP.mkdir()
    subprocess.run(["tar", "-xf", NINTH / "samples.tar.gz", "--no-same-owner", "-C", TOP], check=True)
    yield
    stop_workers(HOME)
    shutil.rmtree(TOP)


@pytest.fixture(scope="module")
def kernel():
    pytest.importorskip("torch")
    with kernel_with_extension(PROJECT, HOME) as kernel:
        kernel.ok(RESULT, "%lakeshore worker start gpu --detach")
        yield kernel


def test_a_result_has_its_model_and_its_loader(kernel):
    kernel.ok(
        "model, optimizer, loader = result('gpu', 'built')",
        "for x, in loader:\n    (-model(x)).sum().backward()",
        "optimizer.step()",
    )
    assert kernel.value("(model.weight.item(), model(torch.zeros(1)).item())") == (ONE_EPOCH, 1)


def test_a_queued_call_has_them_as_arguments(kernel):
    assert kernel.literal("%lakeshore worker start later", "result('later', 'arguments')") == 6


def test_a_call_resumes_within_its_epoch(kernel):
    kernel.ok("%lakeshore requeue call --resume")
    assert kernel.value("result('gpu', 'call')") == ("AAAbbb", ONE_EPOCH)


def test_a_cell_resumes_within_its_epoch(kernel):
    kernel.ok("%lakeshore requeue cell --resume", "%lakeshore load cell")
    assert kernel.value("(attempts, model.weight.item())") == ("AAAbbb", ONE_EPOCH)


def test_a_failed_job_has_its_frames_and_its_displays(kernel):
    kernel.ok(MODEL)  # the debugger gives an object the class of the kernel
    commands = ("p batch.tolist()", "p losses['last'].item()", "p model.weight.item()")
    assert debug(kernel, *commands, cell="%lakeshore debug failed")[1:4] == ["[1.0, 1.0]", "2.0", "0.0"]
    with Dispatch(HOME / "dispatch.sqlite") as plane:
        q = SyncQueue("gpu", dispatch=plane)
        [entry] = q.logs(q.invocations(name="failed")[0]["id"])
    assert entry["display"]["text/html"] == "<b>checking</b>"


def test_only_the_unchanged_call_replaces_a_schedule(kernel):
    assert "already exists" in kernel.run(SCHEDULE.replace("arange(4.0)", "arange(5.0)")).text
    kernel.ok(SCHEDULE.replace("0 3 29", "0 4 29"))
    assert kernel.value("[each.cron for each in lakeshore.SyncQueue('nightly').schedules()]") == [
        "0 4 29 2 *"
    ]


def test_queued_calls_have_the_state_of_their_modules():
    with Editable(TOP / "editable").kernel(PROJECT, HOME) as kernel:
        kernel.ok(RESULT.replace("torch, ", ""), "%lakeshore worker start project --detach")
        results = kernel.value("[result('project', name) for name in ('captured', 'neighbor', 'editable')]")
    assert results == [(23, True, (0.5, ["warm"])), 43, (0.5, ["warm"])]


def test_a_members_jobs_find_the_files_of_their_tree():
    member, worker = json.loads((TOP / "tokens.json").read_text())
    with Dispatch(TOP / "server/dispatch.sqlite") as store, background(create_app(store, Options())) as url:
        env = {"LAKESHORE_URL": url, "LAKESHORE_CLIENT_TOKEN": member}
        with kernel_with_extension(PROJECT, TOP / "laptop", **env) as kernel:
            kernel.ok("%lakeshore requeue appending --resume")
        with contextlib.closing(HttpDispatch(url, token=member)) as plane:
            q = SyncQueue("team", dispatch=plane)
            with team_worker(url, worker, "team"):
                assert q.result("appending", timeout=240) == "AAbb"
            with team_worker(url, worker, "waiting"):
                assert q.result("using", timeout=240) == ("data", "DATA")


def test_a_kernel_continues_its_epoch(monkeypatch):
    pytest.importorskip("torch")
    monkeypatch.setenv("LAKESHORE_HOME", str(HOME))
    with notebooks(PROJECT, HOME) as open_notebook:
        nb = open_notebook()
        nb.ok("for x, in batches:\n    step(model, optimizer, x)")
        assert nb.literal("model.weight.item(), model(torch.zeros(1)).item()") == (ONE_EPOCH, 1)
