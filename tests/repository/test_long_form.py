"""The long form runs what the ordinary run leaves out, and no file disappears from the ordinary run."""

import ast
import json
import os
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


def test_a_test_runs_if_it_is_named(run):
    named = ["test_a.py::test_long", "test_a.py::test_named[c]"]
    assert run(*named)["passed"] == named


def test_a_variant_that_does_not_exist_is_an_error(run):
    assert run(source=SAMPLE.replace('("b")', '("d")'))["exit_code"] == pytest.ExitCode.USAGE_ERROR


def has_an_ordinary_test(source):
    functions = [node for node in ast.parse(source).body if getattr(node, "name", "").startswith("test_")]
    return any("pytest.mark.long" not in map(ast.unparse, each.decorator_list) for each in functions)


def test_each_file_keeps_a_test_in_the_ordinary_run():
    assert not has_an_ordinary_test("@pytest.mark.long\ndef test_a(): pass")
    sources = {path: path.read_text("utf-8") for path in TESTS.rglob("test_*.py")}
    marked = [path for path, source in sources.items() if "@pytest.mark.long" in source]
    assert marked
    assert not [path for path in marked if not has_an_ordinary_test(sources[path])]
