"""The demo and the unit tests of the queue on Windows. Under Wine, they need `.ci/wine.py --long`."""

import os
from pathlib import Path

import pytest
from windows_python import IS_NATIVE, needs_windows, run_python

pytestmark = [needs_windows, pytest.mark.skipif(not os.environ.get("LONG_TESTS"), reason="set LONG_TESTS=1")]

ROOT = Path(__file__).parents[3].as_posix() if IS_NATIVE else "R:"


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "project").mkdir()
    return tmp_path / "project"


def test_the_demo_streams_its_job(folder):
    code, output = run_python(folder, f"{ROOT}/notebooks/demo.py", "--out", ".")
    assert code == 0, output
    assert "succeeded, attempt 1" in output


@pytest.mark.parametrize("package", ["queues", "wire"])
def test_unit_tests_pass(folder, package):
    options = ["-q", "--tb=short", "-p", "no:cacheprovider", "--timeout=60", "-m", "not timing"]
    code, output = run_python(folder, "-m", "pytest", *options, f"{ROOT}/tests/unit/{package}", timeout=1800)
    print(output)
    assert code == 0
