"""Where the agent starts workers beside one that keeps a notebook's objects. The workers only sleep."""

import os
import shutil
import time
from collections import Counter
from dataclasses import replace

import psutil
import pytest
from support.waiting import wait_until

from lakeshore.agent.control import running_workers
from lakeshore.agent.environments import WorkerSpec
from lakeshore.agent.layout import Layout
from lakeshore.agent.workers import Workers
from lakeshore.worker import record

pytestmark = pytest.mark.slow
CUDA = "CUDA_VISIBLE_DEVICES"
SPECS = {"id": WorkerSpec("digest", "share", 1, 1, [{CUDA: "0"}, {CUDA: "1"}])}


class Host:
    def __init__(self, home):
        self.layout = Layout(home)
        python = self.layout.python("digest")
        python.parent.mkdir(parents=True)
        python.write_text("#!/bin/sh\nexec sleep 600\n")
        python.chmod(0o755)
        self.workers = Workers(self.layout, home, lambda: None, lambda id, queue: {"PATH": os.defpath})

    def adjust(self, *queues):
        self.workers.adjust(SPECS, {("default", queue): Counter(id=1) for queue in queues})

    def paths(self, queue):
        return {path: found for path, found in running_workers(self.layout).items() if found.queue == queue}

    def serve(self, queue, **state):
        """Provide a new worker for one job, record its state, and return its GPU."""
        before = self.paths(queue)
        self.adjust(queue)
        ((path, found),) = (item for item in self.paths(queue).items() if item[0] not in before)
        with path.open("r+b") as file:
            record.write(file.fileno(), replace(found, starts=0, **state))
        worker = psutil.Process(found.pid)
        wait_until(lambda: worker.name() == "sleep")
        return wait_until(lambda: worker.environ().get(CUDA))


@pytest.fixture
def host(tmp_path):
    host = Host(tmp_path)
    yield host
    host.workers.stop()
    shutil.rmtree(host.layout.local)


def test_another_job_of_the_queue_gets_a_free_gpu_and_the_holder_stays(host):
    assert host.serve("gpu", held_since=time.time(), holds_gpu=True) == "0"
    assert host.serve("gpu", current="job") == "1"
    host.adjust("gpu")
    host.adjust()
    assert not host.workers._stopping


def test_another_queue_avoids_the_holder_and_displaces_it_only_to_use_its_gpu(host):
    assert host.serve("notebook", held_since=time.time(), holds_gpu=True) == "0"
    assert host.serve("first", current="job") == "1"
    host.adjust()
    assert not host.workers._stopping
    assert host.serve("second", current="job") == "0"
    host.adjust()
    wait_until(lambda: not host.paths("notebook"))
    assert host.paths("first") and host.paths("second")
