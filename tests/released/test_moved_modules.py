"""cloudpickle lists our modules whose names a function merely mentions, and other releases lack some."""

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("home")]

SUBMIT = """
import types
import lakeshore

def job():
    lakeshore.run.log(loss=1)
    reply = types.SimpleNamespace(text="a", retry="b", base="c")
    return reply.text + reply.retry + reply.base

print(lakeshore.SyncQueue("q").submit(lakeshore.thunk(job)))
"""
WORK = """
import sys
import lakeshore

q = lakeshore.SyncQueue("q")
lakeshore.run_worker(q, once=True, log=False)
print(q.result(sys.argv[1]))
"""


@pytest.mark.parametrize("released_side", [SUBMIT, WORK], ids=["earlier client", "earlier worker"])
def test_a_job_whose_attributes_are_named_like_our_modules_runs(released_side, third_release, tmp_path):
    def printed(program, *arguments):
        variables = {"PYTHONPATH": str(third_release)} if program == released_side else {}
        words = [sys.executable, "-c", program, *arguments]
        done = subprocess.run(words, cwd=tmp_path, env=os.environ | variables, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    assert printed(WORK, printed(SUBMIT)) == "abc"
