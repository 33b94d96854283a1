"""The workers of `%%lakeshore submit`, and whole cells that need IPython."""

from __future__ import annotations

import re

import pytest
from support.cells import HOLD
from support.projects import project


@pytest.fixture
def start(tmp_path):
    with project(tmp_path) as start:
        yield start


def test_without_a_queue_the_job_gets_a_worker_that_outlives_the_kernel(start):
    kernel = start()
    seen = kernel.run(f"%%lakeshore submit --name held --text\n{HOLD}x = 6 * 7")
    assert seen.error is None
    assert "worker start" not in seen.text
    kernel.wait_for("runs")
    kernel.close()
    (kernel.folder / "go").touch()
    assert start().ok("%lakeshore result held") == "42"
    assert (kernel.folder / "runs").read_text() == "x"


def test_with_a_queue_every_message_advises_a_worker_that_outlives_the_kernel(start):
    kernel = start()
    cells = [
        f"%%lakeshore submit bg --name held --text\n{HOLD}x = 6 * 7",
        "%lakeshore why held",
        "%lakeshore status",
        "%lakeshore doctor",
        "%lakeshore workers bg",
    ]
    advice = "%lakeshore worker start bg --detach"
    for cell in cells:
        assert advice in kernel.run(cell).text, cell
    kernel.ok(advice)
    kernel.wait_for("runs")
    kernel.close()
    (kernel.folder / "go").touch()
    assert start().ok("%lakeshore result held") == "42"
    assert (kernel.folder / "runs").read_text() == "x"


def test_a_worker_of_the_kernel_is_enough(start):
    kernel = start()
    kernel.ok("%lakeshore worker start default --process", "%%lakeshore submit --wait -r value\n1 + 1")
    assert re.findall("process|automatic", kernel.ok("%lakeshore worker status")) == ["process"]


def test_a_whole_cell_may_use_commands_and_magics(start):
    kernel = start()
    kernel.ok("%lakeshore worker start q", "%%lakeshore run q\nmodel = {'w': 1}")
    cell = (
        "%%lakeshore submit q --wait -r value -o job --key once --tag t --delay 0.1 --text\n"
        "words = !echo hello {model['w']}\n%time model['w'] += 1\nsaid, w = words[0], model['w']"
    )
    kernel.ok(cell)
    assert kernel.ok("first = job\nvalue, model, 'said' in globals()") == "(('hello 1', 2), {'w': 1}, False)"
    assert kernel.ok("%%lakeshore run q\nmodel") == "{'w': 1}"
    assert "cell has changed" not in kernel.run(cell).text
    assert "cell has changed" in kernel.run(cell.replace("hello", "bye")).text
    assert kernel.ok("job == first") == "True"
    assert kernel.ok("%lakeshore load job", "model, said") == "({'w': 2}, 'hello 1')"

    kernel.ok("class Model:\n    w = 3", "%%lakeshore submit q -q --wait -r value\n%%time\nModel()")
    assert kernel.ok("type(value) is Model") == "True"
    failed = kernel.run("%%lakeshore submit q -q --wait --retries 0\n!true\n1 / 0")
    assert "ZeroDivisionError" in failed.text
    refused = kernel.run("%%lakeshore submit q\n!pip install torch")
    assert refused.error == "UsageError"
    assert "separate cell" in refused.text
