"""CPython's own tests of executors, on a queue; skipped where the interpreter lacks its tests."""

from __future__ import annotations

import importlib
import unittest
from typing import Any

import pytest

from lakeshore import Dispatch, Executor, SyncQueue

TESTS = "test.test_concurrent_futures"
NOT_OF_A_QUEUE = {
    "test_max_workers_negative": "a queue has no number of workers",
    "test_interpreter_shutdown": "the end of the process leaves jobs in the queue",
    "test_submit_after_interpreter_shutdown": "the end of the process ends no executor: a job can follow",
    "test_hang_gh83386": "the end of the process leaves jobs in the queue",
}


def cpython(module: str, name: str) -> Any:
    """Return a class of tests: from a module of the package, or from the one module of older versions."""
    package = pytest.importorskip(TESTS, reason="this interpreter was installed without its tests")
    return getattr(package, name, None) or getattr(importlib.import_module(f"{TESTS}.{module}"), name)


class OnAQueue(unittest.TestCase):
    """What CPython's classes of tests expect: an executor, how to make another, and five workers."""

    worker_count = 5

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        for name in dir(cls):
            if name.startswith(tuple(NOT_OF_A_QUEUE)):
                setattr(cls, name, None)

    def setUp(self) -> None:
        plane = Dispatch(":memory:")
        self.addCleanup(plane.close)
        self.queue = SyncQueue("gpu", dispatch=plane)
        self.worker = self.queue.worker(concurrency=self.worker_count)
        self.addCleanup(self.worker.stop)
        self.executor = self.executor_type()

    def tearDown(self) -> None:
        self.executor.shutdown()
        del self.executor

    def executor_type(self, max_workers: int = 1) -> Executor:
        return Executor(self.queue)


@pytest.mark.slow
class TestExecutor(cpython("executor", "ExecutorTest"), OnAQueue):
    pass


@pytest.mark.slow
class TestWait(cpython("test_wait", "WaitTests"), OnAQueue):
    pass


@pytest.mark.slow
class TestAsCompleted(cpython("test_as_completed", "AsCompletedTests"), OnAQueue):
    pass


@pytest.mark.slow
class TestShutdown(cpython("test_shutdown", "ExecutorShutdownTest"), OnAQueue):
    pass
