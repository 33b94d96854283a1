"""`%%lakeshore run --background`, and `%lakeshore load` of its job."""

import pytest
from running import HOLD, project

BACKGROUND = "%%lakeshore run q --background\n"


@pytest.fixture
def kernel(tmp_path):
    with project(tmp_path) as start:
        yield start


@pytest.mark.quick
def test_a_cell_returns_at_once_and_is_loaded_later(kernel):
    k = kernel()
    k.ok("model = {'w': 1}", BACKGROUND + HOLD + "!true\nmodel['w'] += 1")
    assert k.ok("job = _lakeshore\nmodel") == "{'w': 1}"
    (k.folder / "go").touch()
    assert k.ok("%lakeshore load job", "model") == "{'w': 2}"
    assert "--background" in k.run("%%lakeshore run --detach\nx = 1").text
