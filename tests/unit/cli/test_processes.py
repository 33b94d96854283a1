"""A worker process is distinguished from other processes, including one that reuses its pid."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time

import pytest

from lakeshore.base.processes import identity
from lakeshore.cli.worker import Process

STAND_IN = "import sys; print('up', flush=True); sys.stdin.read()"


@pytest.fixture(params=["pidfd", "pid alone"])
def by_either(request, monkeypatch):
    if request.param == "pid alone":
        monkeypatch.delattr(os, "pidfd_open", raising=False)


@pytest.fixture
def child():
    started = []

    def start(*arguments):
        command = [sys.executable, "-c", STAND_IN, *arguments]
        started.append(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert started[-1].stdout.readline() == b"up\n"
        return started[-1]

    yield start
    for process in started:
        process.kill()
        process.communicate()


def test_a_worker_is_known_by_what_it_runs(child, by_either):
    process = Process(child("-m", "lakeshore.daemon", "--drain-on-eof", "--queue", "gpu").pid)
    assert process.why_not(time.time()) is None
    process.close()
    process = Process(child("-m", "lakeshore.daemon", "--queue", "gpu").pid)
    assert "not started by" in process.why_not(time.time())
    process.close()


def test_a_pid_used_again_is_another_process(child):
    process = Process(child("-m", "lakeshore.daemon", "--drain-on-eof").pid)
    assert "another process" in process.why_not(time.time() - 3600)
    process.close()


def test_another_users_process_is_left_alone(child, monkeypatch):
    process = Process(child("-m", "lakeshore.daemon", "--drain-on-eof").pid)
    monkeypatch.setattr(os, "geteuid", lambda: 4242)
    assert "another user" in process.why_not(time.time())
    process.close()


def test_it_is_signalled_and_waited_for(child, by_either):
    started = child()
    process = Process(started.pid)
    assert not process.ended_within(0.05)
    process.send(signal.SIGTERM)
    assert started.wait(60) == -signal.SIGTERM
    assert process.ended_within(60)
    process.send(signal.SIGTERM)
    assert "inspected" in process.why_not(time.time())
    process.close()
    with pytest.raises(ProcessLookupError):
        Process(started.pid)


def test_ps_says_the_same_as_proc(child, monkeypatch):
    before = time.time()
    pid = child("-m", "lakeshore.daemon", "--drain-on-eof").pid
    uid, started_at, command = identity.inspect(pid)
    assert uid == os.geteuid()
    assert before - 5 < started_at < time.time() + 5
    monkeypatch.setattr(identity, "Path", lambda text: _Nowhere())
    before = time.time()
    by_ps = identity.inspect(pid)
    assert by_ps[0] == uid
    assert abs(by_ps[1] - started_at) < 2 + time.time() - before
    assert by_ps[2][-3:] == ["-m", "lakeshore.daemon", "--drain-on-eof"]


class _Nowhere:
    def exists(self):
        return False
