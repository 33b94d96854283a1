"""The command line on Windows, with its output in a pipe, whose encoding is not UTF-8."""

import json
import shutil
from pathlib import Path

import pytest
from support.windows_python import needs_windows, run_python

pytestmark = needs_windows

TEXT = "é → 数 🙂"
SCRIPT = """
import os, sys
from pathlib import Path
from lakeshore import SyncQueue, thunk
from lakeshore.cli.app import run

def speak(text):
    print(text)
    yield text
    return text

q = SyncQueue("gpu")
job = q.submit(thunk(speak, {text!r}))
large = q.submit(thunk(os.urandom, 2**21))
with q.worker():
    q.result(job), q.result(large)
for line in {lines!r}:
    print("<<<", flush=True)
    code = run(line.replace("JOB", job).replace("LARGE", large).split())
    sizes = [path.stat().st_size for path in Path(os.environ["LAKESHORE_HOME"]).rglob("*")]
    print(">>>", code, len(q.invocations()), sizes.count(2**21), flush=True)
"""
WORKING = [
    *("doctor", "doctor --json", "status", "ls", "ls --json", "queues", "workers", "schedules", "--help"),
    *("show JOB", "why JOB", "logs JOB", "stream JOB", "result JOB", "result JOB --json", "rename JOB 数"),
    *("tag JOB x", "pause gpu", "resume gpu", "backup 数.sqlite", "demo", "kernel --help"),
]
REFUSED = ["run empty.ipynb", "connect gpubox", "kernel add", "worker stop"]
PRUNING = ["prune --older-than 0s"]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("commands") / "project"
    folder.mkdir()
    return folder


@pytest.fixture(scope="module")
def outcomes(folder):
    """For each command: its output, its exit code, and the numbers of jobs and large files afterwards."""
    lines = WORKING + REFUSED + PRUNING
    (folder / "empty.ipynb").write_text('{"cells": [], "nbformat": 4, "nbformat_minor": 5}')
    (folder / "script.py").write_text(SCRIPT.format(text=TEXT, lines=lines), "utf-8")
    code, output = run_python(folder, "script.py")
    assert code == 0, output
    parts = [part.split(">>>") for part in output.split("<<<")[1:]]
    return {line: (text, *map(int, end.split()[:3])) for line, (text, end) in zip(lines, parts, strict=True)}


@pytest.mark.parametrize("line", WORKING)
def test_a_command_finishes(outcomes, line):
    text, code, *_ = outcomes[line]
    assert code == 0, text


def test_json_keeps_all_characters(outcomes):
    assert TEXT in str(json.loads(outcomes["result JOB --json"][0]))


@pytest.mark.parametrize("line", REFUSED)
def test_what_needs_posix_is_refused_without_a_job(outcomes, line):
    text, code, n_jobs, _ = outcomes[line]
    assert "WSL" in text
    assert (code, n_jobs) == (2, 2)


def test_pruning_deletes_large_values(outcomes):
    *_, n_files = outcomes[REFUSED[-1]]
    assert n_files == 1
    text, code, n_jobs, n_files = outcomes[PRUNING[0]]
    assert (code, n_jobs, n_files) == (0, 0, 0), text


def test_the_tasks_keep_the_environment_of_another_system(tmp_path):
    folder = tmp_path / "clone"
    (folder / ".venv" / "bin").mkdir(parents=True)
    for name in ("tasks.py", "pyproject.toml"):
        shutil.copy(Path(__file__).parents[3] / name, folder)
    code, output = run_python(folder, "tasks.py", "demo")
    assert code == 1
    assert "apt-get" not in output
    assert (folder / ".venv" / "bin").exists()
