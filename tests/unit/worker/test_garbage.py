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
collector.after_job(0.1, has_cycles=True)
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


ON_A_GPU = """
import os, weakref
from lakeshore.base.gpus import devices
from lakeshore.worker.garbage import Collector

class Model:
    pass

def is_freed():
    collector = Collector()
    collector.before_job()
    model = Model()
    model.cycle = model
    __import__("gc").collect()  # it is old by the end of a job
    model = weakref.ref(model)
    collector.after_job(0.1, has_cycles=True)
    return model() is None

print(is_freed())
devices._RUNTIME_FILES += ("/dev/zero",)  # in place of CUDA's
os.open("/dev/zero", os.O_RDONLY)
print(is_freed())
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux shows a process's device files")
def test_a_job_on_a_gpu_gets_a_full_collection_although_main_memory_has_not_grown():
    assert subprocess.check_output([sys.executable, "-c", ON_A_GPU], text=True).split() == ["False", "True"]
