"""The jitter of retries leaves the global random generator to the user's program."""

import os
import random
import subprocess
import sys

import pytest

from lakeshore.base.retry import Backoff
from lakeshore.worker.outcome import retry_delay


def test_delays_draw_nothing_from_the_global_generator():
    before = random.getstate()
    assert 0 < Backoff(1.0, 8.0, jitter=0.5).next_pause() <= 1
    assert 0 <= retry_delay(3, 1.0) <= 1
    assert random.getstate() == before


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_forked_processes_draw_different_jitter():
    program = """
import os
from lakeshore.base.retry import JITTER
child = os.fork()
if child:
    os.waitpid(child, 0)
print(JITTER.random())
"""
    drawn = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    assert len(set(drawn.split())) == 2
