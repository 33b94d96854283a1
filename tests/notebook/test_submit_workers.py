"""The workers of `%%lakeshore submit`, and whole cells that need IPython."""

from __future__ import annotations

import re

import pytest
from running import HOLD, project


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
