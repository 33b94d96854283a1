"""The suites cover all tests, and every place that lists them agrees."""

import re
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
    starts += suites.NOT_IN_GATE
    assert not [start for start in starts if not any(file.startswith(start) for file in FILES)]


def test_the_tasks_know_all_suites():
    assert runpy.run_path(ROOT / "tasks.py")["SUITES"] == (*suites.PATHS, "main", "core")


def test_a_new_file_beside_the_main_path_is_in_the_gate():
    for folder in ("notebook", "browser", "unit/notebook"):
        assert suites.includes("gate", f"tests/{folder}/test_new_feature.py")
    assert not suites.includes("gate", "tests/notebook/test_run.py")


def test_files_that_are_named_after_the_main_path_are_in_the_gate():
    named = [file for file in FILES if re.search(r"/test_\w*(submit|panel|debug|main_path\b)", file)]
    assert "tests/libraries/test_submit_resume.py" in named
    assert [file for file in named if not suites.includes("gate", file)] == []


def test_no_whole_test_of_the_main_path_is_left_to_the_long_form():
    """Only further seeds and sizes, and repetitions with another plane, worker or front end, belong there."""
    marker = re.compile(r"^(@|pytestmark = .*)pytest\.mark\.long", re.MULTILINE)
    marked = [file for file in FILES if marker.search((ROOT / file).read_text("utf-8"))]
    assert marked
    assert [file for file in marked if suites.includes("main", file)] == []


@pytest.mark.slow
@pytest.mark.parametrize("option", ["--suite=hosts", "--without-suite=gate"])
def test_pytest_selects_the_files_of_a_suite(option):
    files = ["tests/kernel/test_recovery.py", "tests/repository/test_suites.py"]
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", option, *files]
    listed = subprocess.check_output(command, cwd=ROOT, text=True)
    assert [file in listed for file in files] == [True, False]
