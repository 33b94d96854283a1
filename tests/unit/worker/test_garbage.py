"""The collector frees a job's large objects before the next job, even if they were still held at its end."""

import gc
import weakref

from lakeshore.worker.garbage import Collector


class Model:
    def __init__(self):
        self.weights, self.cycle = b"x" * 50_000_000, self


def test_an_object_that_was_held_during_the_collection_is_freed_before_the_next_job():
    gc.collect()
    collector = Collector()
    collector.before_job()
    held = Model()
    model = weakref.ref(held)
    collector.after_job(0.1, has_copies=True)
    del held
    assert model() is not None
    collector.before_job()
    assert model() is None
