"""CI runs every suite and every supported Python, and neither a failure nor a skip goes unnoticed."""

import dataclasses
import importlib
import json
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
import suites
import yaml
from support import long_form, pythons

ROOT = Path(__file__).parents[2]
VERSIONS = [f"3.{minor}" for minor in pythons.MINORS]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
JOBS = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text("utf-8"))["jobs"]
SAMPLE = """
import pytest

def test_passes(): pass
def test_fails(): assert False
def test_is_skipped(): pytest.skip("no sshd")
def test_is_not_listed(): assert False
"""


@pytest.fixture
def spread(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / ".ci")
    return importlib.import_module("spread")


@pytest.fixture
def outcome(spread):
    empty = spread.Outcome("hosts", "3.14", passed=[], failed=[], skipped={}, seconds=1, exit_code=0)
    return lambda **fields: dataclasses.replace(empty, **fields)


def test_all_places_name_the_same_pythons(spread):
    classified = [each.rpartition(" ")[2] for each in PROJECT["classifiers"] if "Python :: 3." in each]
    assert classified == VERSIONS
    assert JOBS["readme"]["strategy"]["matrix"]["python"] == VERSIONS
    assert sorted(run.python for run in spread.PLAN if run.suite == "smoke") == VERSIONS
    assert spread.Run("smoke", VERSIONS[-1], spread.ALL) in spread.FAST
    assert f"Python {VERSIONS[0]} to {VERSIONS[-1]}" in (ROOT / "README.md").read_text("utf-8")


def test_ci_and_the_workflow_run_every_suite(spread):
    planned = {run.suite for run in spread.PLAN}
    assert planned == {*suites.NAMES, "timing"} - {"basic", "core"}
    assert JOBS["all"]["steps"][-1] == {"run": "bash .ci/run"}


@pytest.mark.parametrize("arguments", [["long", "host"], ["lng"], ["fast", "hosts"]])
def test_a_typo_starts_nothing(arguments):
    done = subprocess.run(["bash", ROOT / ".ci/run", *arguments], capture_output=True, text=True)
    assert (done.returncode, done.stdout) == (2, "")
    assert arguments[-1] + "'" in done.stderr


def test_the_workflow_fetches_the_history():
    assert {job["steps"][0]["with"]["fetch-depth"] for job in JOBS.values()} == {0}


def test_pre_commit_uses_the_pinned_ruff():
    assert any(re.fullmatch(r"ruff==[\d.]+", each) for each in PROJECT["optional-dependencies"]["dev"])
    hooks = (ROOT / ".pre-commit-config.yaml").read_text("utf-8")
    assert "entry: python3 tasks.py lint" in hooks
    assert "ruff-pre-commit" not in hooks


def test_a_missing_python_is_an_error(tmp_path):
    command = [sys.executable, ROOT / ".ci/environments.py", tmp_path, "3.99"]
    done = subprocess.run(command, env={"PATH": str(tmp_path)}, capture_output=True, text=True)
    assert done.returncode == 1
    assert "Python 3.99 is missing" in done.stderr


def test_a_skipped_test_runs_on_another_python(spread, outcome):
    outcomes = [
        outcome(
            python="3.11", passed=["tests/a.py::quick", "tests/b.py::ran"], skipped={"tests/c.py::new": ""}
        ),
        outcome(skipped={"tests/a.py": "", "tests/b.py::ran": "", "tests/b.py::torch": ""}),
        outcome(skipped={"tests/b.py::long": long_form.REASON}),
    ]
    assert {run.python: run.tests for run in spread.runs_of_skipped(outcomes)} == {
        "3.11": ("tests/a.py", "tests/b.py::torch"),
        VERSIONS[-1]: ("tests/c.py::new",),
    }


@pytest.mark.parametrize(
    ("fields", "allows_skips", "problem"),
    [
        ({"passed": ["a"], "skipped": {"b": "no sshd"}}, True, None),
        ({"passed": ["a"], "skipped": {"b": "any new reason"}}, False, "any new reason"),
        ({"passed": ["a"], "skipped": {"b": long_form.REASON}}, False, None),
        ({"skipped": {"a.py": "no torch", "a.py::b": long_form.UNCHANGED}}, False, None),
        ({"skipped": {"b": "no Chromium"}}, True, "the whole suite was skipped"),
        ({"exit_code": pytest.ExitCode.NO_TESTS_COLLECTED}, False, "the whole suite was skipped"),
        ({"passed": ["a"], "failed": ["b"], "exit_code": 1}, False, "b failed"),
        ({"passed": ["a"], "exit_code": 3}, False, "status 3"),
    ],
)
def test_what_fails_a_run(spread, outcome, fields, allows_skips, problem):
    problems = spread.problems_of([outcome(**fields)], allows_skips=allows_skips)
    assert [problem in each for each in problems] == ([True] if problem else [])


def test_an_accepted_skip_does_not_hide_another(spread, outcome):
    outcomes = [outcome(passed=["a"], skipped={"b": reason}) for reason in ("no sshd", long_form.REASON)]
    assert spread.problems_of(outcomes) == ["b ran on no Python: no sshd"]


def test_a_run_that_leaves_no_record_has_failed(spread, tmp_path):
    assert spread.problems_of([spread.read_outcome(tmp_path, "hosts", "3.14")])


@pytest.mark.variants("options1")
@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["-p", "xdist", "-n", "1"]])
def test_pytest_records_the_outcomes_of_the_listed_tests(spread, tmp_path, monkeypatch, options):
    (tmp_path / "test_a.py").write_text(SAMPLE)
    (tmp_path / "test_b.py").write_text("import pytest\npytest.importorskip('absent', reason='no library')")
    (tmp_path / "listed").write_text(
        "\n".join(f"test_a.py::test_{end}" for end in ("passes", "fails", "is_skipped"))
    )
    monkeypatch.setenv("TEST_OUTCOMES", str(tmp_path / "hosts-3.14.json"))
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests"))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    command = [sys.executable, "-m", "pytest", "-p", "conftest", "--only=listed", *options]
    subprocess.run(command, cwd=tmp_path, capture_output=True)
    recorded = spread.read_outcome(tmp_path, "hosts", "3.14")
    assert (recorded.passed, recorded.failed) == (["test_a.py::test_passes"], ["test_a.py::test_fails"])
    assert recorded.skipped == {"test_a.py::test_is_skipped": "no sshd", "test_b.py": "no library"}
    assert recorded.cpu_seconds["test_a.py"] > 0


def test_quick_leaves_out_only_the_tests_that_the_readme_has_passed(spread, tmp_path, monkeypatch):
    (tmp_path / "test_a.py").write_text(SAMPLE)
    record = {"failed": [], "seconds": 1, "exit_code": 0}
    record |= {"passed": ["test_a.py::test_passes"], "skipped": {"test_a.py::test_is_skipped": "no sshd"}}
    (tmp_path / "basic-3.11.json").write_text(json.dumps(record))
    options = [each for each in spread.arguments_of(spread.PLAN[0], tmp_path) if "--without" in each]
    assert options == []
    options = [each for each in spread.arguments_of(spread.FAST[0], tmp_path) if "--without" in each]
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests"))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    command = [sys.executable, "-m", "pytest", "-p", "conftest", "--collect-only", "-q", *options]
    listed = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True).stdout
    assert re.findall("::test_(.*)", listed) == ["fails", "is_skipped", "is_not_listed"]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has /proc")
def test_the_cpu_time_of_a_process_counts_for_the_file_of_its_test(spread):
    program = "import time\nwhile time.process_time() < 0.1: pass\nprint(flush=True)\ninput()"
    sampler = spread.usage.Sampler()
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    variables = {"PYTEST_CURRENT_TEST": "tests/test_a.py::test_b[c::d] (call)"}
    with subprocess.Popen([sys.executable, "-c", program], env=variables, **options) as process:
        process.stdout.readline()
        sampler.sample()
        sampler.sample()
        process.communicate(b"\n")
    found = sampler.files["tests/test_a.py"]
    assert found.n_pythons == 1
    assert found.cpu_seconds >= 0.05
