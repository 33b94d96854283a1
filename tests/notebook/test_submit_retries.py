"""When a job of the magic runs again: after a crash, or if the user has asked for it."""

import contextlib
import json
import os
import subprocess
import sys

import pytest
from support.projects import project
from support.resuming import ALWAYS

from lakeshore import Dispatch, InvocationFailed, SyncQueue, run_worker

pytestmark = pytest.mark.slow

FUNCTIONS = """
import os, time
from lakeshore import SyncQueue, run, thunk, udf

def flaky():
    if run.attempt == 1:
        raise OSError("the first attempt")
    return run.attempt

@udf(retries=1)
def declared():
    return flaky()
"""


@pytest.fixture(scope="module")
def kernel(tmp_path_factory):
    with project(tmp_path_factory.mktemp("retries")) as start:
        kernel = start(**ALWAYS)
        kernel.ok(FUNCTIONS, "%lakeshore worker start gpu --process")
        yield kernel


@pytest.fixture(scope="module")
def plane(kernel):
    with contextlib.closing(Dispatch(kernel.home / "dispatch.sqlite")) as opened:
        yield opened


def submit(kernel, line, body):
    return kernel.literal(f"%%lakeshore submit {line} -q -o job\n{body}", "str(job)")


def end_of(plane, id):
    """Wait for a job, and return its error's type or its result, and its number of attempts."""
    q = SyncQueue("gpu", dispatch=plane)
    try:
        ended = q.result(id, timeout=120)
    except InvocationFailed as error:
        ended = error.type
    return ended, q.status(id)["attempt"]


def test_a_failed_job_does_not_succeed_with_half_of_its_file(kernel, plane):
    prepare = """def prepare():
    if not os.path.exists('features.txt'):
        with open('features.txt', 'w') as file:
            for x in [5, 4, 3, 0, 2, 1]: print(60 // x, file=file)
    return len(open('features.txt').readlines())
prepare()"""
    assert end_of(plane, submit(kernel, "gpu", prepare)) == ("ZeroDivisionError", 1)


@pytest.mark.parametrize(
    ("flags", "body", "expected"),
    [
        ("--cell", "n = flaky()", ("OSError", 1)),
        ("", "%time n = flaky()", ("OSError", 1)),
        ("--timeout 0.5", "time.sleep(600)", ("TimeoutError", 1)),
        ("--retries 1", "flaky()", (2, 2)),
        ("", "declared()", (2, 2)),
    ],
)
def test_a_job_is_retried_only_on_request(kernel, plane, flags, body, expected):
    assert end_of(plane, submit(kernel, f"gpu {flags}", body)) == expected


def test_a_whole_notebook_is_not_retried(kernel, plane):
    cell = {"cell_type": "code", "source": "1 / 0", "metadata": {}, "outputs": [], "execution_count": None}
    book = {"nbformat": 4, "nbformat_minor": 4, "metadata": {}, "cells": [cell]}
    (kernel.folder / "book.ipynb").write_text(json.dumps(book))
    id = kernel.literal("%lakeshore submit book.ipynb gpu -q -o job", "str(job)")
    assert end_of(plane, id) == ("ZeroDivisionError", 1)


def test_the_python_api_keeps_its_retry(kernel, plane):
    assert end_of(plane, kernel.literal("str(SyncQueue('gpu').submit(thunk(flaky)))")) == (2, 2)


@pytest.mark.parametrize(("flags", "expected"), [("", [2, 2, 2, 2]), ("--resume", [1, 1, 2, 2])])
def test_a_job_whose_process_has_exited_runs_again(kernel, plane, flags, expected):
    train = """def train():
    attempts = []
    for step in range(4):
        if step == 2 and run.attempt == 1:
            os._exit(1)
        attempts.append(run.attempt)
    return attempts
train()"""
    assert end_of(plane, submit(kernel, f"gpu {flags}", train)) == (expected, 2)


@pytest.mark.parametrize(("flags", "state"), [([], "failed"), (["--retries", "1"], "queued")])
def test_the_flag_of_a_worker_is_a_request(kernel, plane, flags, state):
    queue = f"daemon-{state}"
    id = submit(kernel, queue, "flaky()")
    command = [sys.executable, "-m", "lakeshore.daemon", "--queue", queue, "--once", *flags]
    env = {**os.environ, "LAKESHORE_HOME": str(kernel.home)}
    subprocess.run(command, env=env, cwd=kernel.folder, capture_output=True, timeout=120, check=False)
    row = plane.get(id)
    assert (row["state"], row["error"]) == (state, "OSError: the first attempt")


@pytest.mark.parametrize(("options", "state"), [({}, "failed"), ({"retries": 1}, "queued")])
def test_the_argument_of_run_worker_is_a_request(kernel, plane, options, state):
    queue = f"function-{state}"
    id = submit(kernel, queue, "flaky()")
    run_worker(
        SyncQueue(queue, dispatch=plane), once=True, root=kernel.folder, isolation="process", **options
    )
    row = plane.get(id)
    assert (row["state"], row["error"]) == (state, "OSError: the first attempt")
