"""A run of the differential test. A case takes about one CPU second."""

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
from support.long_form import LONG

N_CASES = 500 if LONG else 10
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="the system libraries of macOS do not survive a fork"),
]


def test_edited_projects_give_the_results_of_a_plain_kernel():
    for library in ("duckdb", "h5py", "pandas", "polars", "pyarrow", "safetensors"):
        if find_spec(library) is None:
            pytest.skip(f"{library} is not installed")
    command = [sys.executable, "-m", "differential", "--cases", str(N_CASES)]
    done = subprocess.run(command, cwd=Path(__file__).parents[1], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.splitlines()[-1].startswith(f"{N_CASES} cases")
