"""The collector frees a job's large objects before the next job, even if they were still held at its end."""

import subprocess
import sys

import pytest

HELD_DURING_THE_COLLECTION = """
import weakref
from lakeshore.worker.garbage import Collector

class Model:
    def __init__(self):
        self.weights, self.cycle = b"x" * 50_000_000, self

collector = Collector()
collector.before_job()
held = Model()
model = weakref.ref(held)
collector.after_job(0.1, has_copies=True)
del held
print(model() is None)
collector.before_job()
print(model() is None)
"""


@pytest.mark.slow
def test_an_object_that_was_held_during_the_collection_is_freed_before_the_next_job():
    # This process may have so much free memory in its heap that the model would not make it grow.
    printed = subprocess.check_output([sys.executable, "-c", HELD_DURING_THE_COLLECTION], text=True)
    assert printed.split() == ["False", "True"]
