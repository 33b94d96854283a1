"""Run a cell in a real worker, kill its job, and compare the result with that of a plain cell."""

from __future__ import annotations

import shutil

from support.cells import RUN

CRASH = """
import os, signal, sys
def reached(step, *crash_at):
    '''Note that a step ran. The first time that a step in `crash_at` is reached in a job, kill the job.'''
    os.makedirs("steps", exist_ok=True)
    os.mkdir(f"steps/{step}-{os.urandom(6).hex()}")  # a directory, so that restoring files cannot hide it
    is_job = "ipykernel_launcher" not in sys.orig_argv
    if step in crash_at and is_job and not os.path.exists(f"steps/crashed at {step}"):
        os.mkdir(f"steps/crashed at {step}")
        os.kill(os.getpid(), signal.SIGKILL)
"""
"""Defines `reached`. It kills only the job's process, which is much faster than replacing a worker."""
WAIT_UNSAVED = """
def wait_for(file):
    import math, os
    from lakeshore.base.retry import poll_until
    poll_until(lambda: os.path.exists(file), math.inf, 0.01)
"""
"""Defines a `wait_for` whose loop is in a library. A loop of the notebook would be saved while it waits."""
RETRIED = RUN.replace("\n", " --retries 5 --fresh\n")
"""The header for a cell that calls `reached`."""
ALWAYS = {"LAKESHORE_SNAPSHOT_EVERY": "0"}
"""The environment of a kernel whose cells are saved at every iteration."""
EVERY_STEP = "from lakeshore.cells.resume import pace\npace._INNER_SECONDS = 600\n"
"""Lines for a cell with costly snapshots in an inner loop, which a busy machine would otherwise skip."""


def times_run(kernel, step):
    """Return how often `reached(step)` was called."""
    return len(list((kernel.folder / "steps").glob(f"{step}-*")))


def n_crashes(kernel):
    return len(list((kernel.folder / "steps").glob("crashed at *")))


def forget_steps(kernel):
    shutil.rmtree(kernel.folder / "steps", ignore_errors=True)


def same_as_plain(kernel, start, cell, result, header=RETRIED):
    """Run `cell` after `start`, plainly and then as a job that crashes. Return what the job showed.

    The expression `result` must have the same value after both.
    """
    expected = kernel.ok(CRASH, start, cell, result)
    forget_steps(kernel)
    kernel.ok(start)
    seen = kernel.run(header + cell)
    assert seen.error is None, seen.text
    assert n_crashes(kernel), "the job was not killed"
    assert kernel.ok(result) == expected, seen.text
    return seen
