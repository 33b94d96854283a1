"""The suites cover all tests, and every place that lists them agrees."""

import runpy
import subprocess
import sys
from pathlib import Path

import pytest
import suites

ROOT = Path(__file__).parents[2]
FILES = [
    path.relative_to(ROOT).as_posix()
    for pattern in ("tests/**/test_*.py", "notebooks/*.ipynb")
    for path in ROOT.glob(pattern)
]


def test_each_path_has_tests():
    starts = [start for starts in (suites.PATHS | suites.SELECTIONS).values() for start in starts]
    assert not [start for start in starts if not any(file.startswith(start) for file in FILES)]


def test_the_tasks_know_all_suites():
    assert runpy.run_path(ROOT / "tasks.py")["SUITES"] == (*suites.PATHS, "core")


@pytest.mark.slow
def test_pytest_selects_the_files_of_a_suite():
    files = ["tests/kernel/test_recovery.py", "tests/repository/test_suites.py"]
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", "--suite=hosts", *files]
    listed = subprocess.check_output(command, cwd=ROOT, text=True)
    assert [file in listed for file in files] == [True, False]
