"""The thread that prepares snapshots runs beside the imports of a cell."""

import gc
import sys
import threading

from lakeshore.analysis.modules import loaded_own_modules
from lakeshore.cells.resume.session import ticking


def test_modules_are_listed_although_each_collection_adds_one():
    expected = loaded_own_modules()
    added = []

    def add_module(*_):  # a collection can switch to a thread that imports
        added.append(f"added_{len(added)}")
        sys.modules[added[-1]] = None

    thresholds = gc.get_threshold()
    gc.collect()  # tuples from the free list would start no collection
    gc.callbacks.append(add_module)
    gc.set_threshold(50)
    try:
        assert loaded_own_modules() == expected
    finally:
        gc.set_threshold(*thresholds)
        gc.callbacks.remove(add_module)
        for name in added:
            del sys.modules[name]


def test_the_thread_continues_after_an_error():
    errors = [RuntimeError("the first call fails")]
    has_continued = threading.Event()

    def tick():
        if errors:
            raise errors.pop()
        has_continued.set()

    with ticking(tick):
        assert has_continued.wait(60)
