"""The long form runs what the ordinary run leaves out."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
from support import long_form

TESTS = Path(__file__).parents[1]
SAMPLE = """
import pytest

letters = pytest.mark.parametrize("letter", "abc")

@pytest.mark.long
def test_long(): pass

@pytest.mark.variants("b")
@letters
def test_named(letter): pass

@pytest.mark.variants(first=1)
@letters
def test_first(letter): pass

@pytest.mark.variants(every=2)
@letters
def test_every(letter): pass
"""
pytestmark = pytest.mark.slow


@pytest.fixture
def run(tmp_path):
    def run(*arguments, source=SAMPLE, long=""):
        (tmp_path / "test_a.py").write_text(source)
        variables = {"LONG_TESTS": long, "PYTHONPATH": str(TESTS), "TEST_OUTCOMES": "record.json"}
        env = os.environ | variables | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        command = [sys.executable, "-m", "pytest", "-p", "conftest", *arguments]
        subprocess.run(command, cwd=tmp_path, env=env)
        return json.loads((tmp_path / "record.json").read_text())

    return run


def test_the_long_form_runs_what_the_ordinary_run_skips(run):
    ordinary = run()
    names = [each.removeprefix("test_a.py::test_") for each in ordinary["passed"]]
    assert names == ["every[a]", "every[c]", "first[a]", "named[b]"]
    assert list(ordinary["skipped"].values()) == [long_form.REASON] * 6
    assert run(long="1")["passed"] == sorted([*ordinary["passed"], *ordinary["skipped"]])


def test_long_only_repeats_just_the_files_that_choose_their_inputs(run, tmp_path):
    (tmp_path / "test_b.py").write_text("from support.long_form import LONG\ndef test_sized(): assert LONG")
    names = [each.partition("::test_")[2] for each in run("--long-only", long="1")["passed"]]
    assert names == ["every[b]", "first[b]", "first[c]", "long", "named[a]", "named[c]", "sized"]


def test_only_one_module_reads_the_switch():
    """`--long-only` would miss a file that read the variable itself."""
    reads = re.compile(r"""(get\(|getenv\(|environ\[)["']LONG_TESTS""")
    readers = [path.name for path in TESTS.rglob("*.py") if reads.search(path.read_text("utf-8"))]
    assert readers == ["long_form.py"]


def test_a_test_runs_if_it_is_named(run):
    named = ["test_a.py::test_long", "test_a.py::test_named[c]"]
    assert run(*named)["passed"] == named


def test_a_variant_that_does_not_exist_is_an_error(run):
    assert run(source=SAMPLE.replace('("b")', '("d")'))["exit_code"] == pytest.ExitCode.USAGE_ERROR
