"""The calls that `make_calls.py` has queued with 0.6.0 run, even without their neighboring modules."""

import shutil
import subprocess

import pytest
from released.make_calls import FILES, RATES, TOP
from released.stores import NINTH, runs_stored_functions
from support.editable import Editable
from support.processes import stop_workers

pytestmark = [pytest.mark.slow, runs_stored_functions]

RESULTS = {
    "modules": (23, True, "from the source"),
    "editable": (0.5, ["warm"], True),
    "spare": 4,
    "settings": ("tuning", "[0.33]"),
    "client": [(7,)],
    "whole": 16,
    "resumed": ("AAbb", 14, True),
    "Scaler.apply": 43,  # the task of an executor
    "nightly": (13, "tuning"),
}
RESULT = """import lakeshore
q = lakeshore.SyncQueue('q')
def result(name):
    return q.result(q.invocations(name=name)[0]['id'], timeout=120)"""


@pytest.fixture
def kernel():
    shutil.rmtree(TOP, ignore_errors=True)  # an interrupted run leaves it behind
    (TOP / "project").mkdir(parents=True)
    (TOP / "rows.db").touch()
    subprocess.run(["tar", "-xf", NINTH / "calls.tar.gz", "--no-same-owner", "-C", TOP], check=True)
    lab = Editable(TOP / "editable")
    lab.write("rates.py", RATES)
    with lab.kernel(TOP / "project", TOP / "home") as kernel:
        yield kernel
    stop_workers(TOP / "home")
    shutil.rmtree(TOP)


def test_each_call_has_the_modules_and_settings_of_its_notebook(kernel):
    kernel.ok(RESULT, "q.run_schedule('nightly')", "%lakeshore requeue resumed --resume")
    kernel.ok("%lakeshore worker start q --detach")
    assert {name: kernel.value(f"result({name!r})") for name in RESULTS} == RESULTS
    assert kernel.literal("is_same, point = result('classes')", "is_same, point.x") == (True, 3)
    assert kernel.run("%lakeshore logs settings").text.count("<INFO> logged") == 1
    (TOP / "project/neighbor.py").write_text(FILES["neighbor.py"])
    assert kernel.literal("%lakeshore load whole", "scaled, made.offset") == ([3, 13], 5)
