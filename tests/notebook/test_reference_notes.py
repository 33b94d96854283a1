"""The magics say why a reference to a job does not give what the user may expect."""

import pytest
from support.kernel import Kernel

pytestmark = pytest.mark.slow


@pytest.fixture
def kernel(tmp_path, home):
    with Kernel(tmp_path) as started:
        started.ok("%load_ext lakeshore", "%lakeshore worker start q", "def invert(n):\n    return 1 / n")
        yield started


def test_a_key_that_hides_a_name_gets_a_note(kernel):
    kernel.ok("%%lakeshore submit q --key base --name base\ninvert(1)")
    assert "has the key" not in kernel.run("%lakeshore result base").text
    kernel.ok("%%lakeshore submit q --name base\nnamed = invert(2)")
    seen = kernel.run("%lakeshore result base")
    assert seen.value == "1.0"
    assert "has the key 'base'" in seen.text and kernel.value("str(named)")[-8:] in seen.text


def test_load_says_that_a_resumable_call_has_ended_without_a_snapshot(kernel):
    assert kernel.run("%%lakeshore submit q --resume --retries 0 --wait\njob = invert(0)").status == "error"
    assert "ended without a snapshot" in kernel.run("%lakeshore load job").text
