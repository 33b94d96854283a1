"""The watch over the jobs on a kernel's threads lets the worker free a finished job's objects."""

import threading
from concurrent.futures import ThreadPoolExecutor

from lakeshore.base.thread_jobs import ThreadCall
from lakeshore.notebook.disturbances import watch


class Model:
    def __call__(self):
        pass


def test_a_job_ends_only_after_a_comparison_that_holds_it(monkeypatch):
    observer = watch.Watch()
    has_started, is_comparing, has_ended = (threading.Event() for _ in range(3))
    order = []

    def run_job():
        with observer._in_job(ThreadCall("id", [Model()], print, bool, is_pooled=False)):
            has_started.set()
            assert is_comparing.wait(60)
        order.append("job")
        has_ended.set()

    def check_slowly(job):
        is_comparing.set()
        has_ended.wait(0.3)
        order.append("comparison")

    monkeypatch.setattr(watch, "_check_folder", check_slowly)
    with ThreadPoolExecutor(1) as pool:
        job = pool.submit(run_job)
        assert has_started.wait(60)
        observer._compare_for_jobs()
        job.result()
    assert order == ["comparison", "job"]
