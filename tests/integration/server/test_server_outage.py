"""The server goes down while jobs run. Everything that the workers did is delivered once it is back.

The long form (``LONG_TESTS=1``) has an outage of 2 minutes, longer than the daemon's 30 s request timeout.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from integration.served import Process
from support.long_form import LONG
from support.waiting import wait_until

from lakeshore import HttpDispatch, SyncQueue, run, thunk, wire

AWAY_SECONDS = 120.0 if LONG else 2.0
LEASE = 5.0 if LONG else 2.0
IMPATIENT = """
import sys
from lakeshore import HttpDispatch, SyncQueue, run_worker
url, root, isolation, lease = sys.argv[1:]
q = SyncQueue("gpu", dispatch=HttpDispatch(url, timeout=0.3))
run_worker(q, root=root, allow_pickled=True, isolation=isolation, lease=float(lease), concurrency=4)
"""
"""A worker whose client gives up long before the outage is over."""


def by_value(fn, *args):
    return thunk(fn, *args).with_options(transport="pickle")


CASES = [("daemon", "process"), ("impatient", "inline")]
if LONG:
    CASES += [("daemon", "inline"), ("impatient", "process")]


@pytest.mark.variants("daemon-process")
@pytest.mark.timing
@pytest.mark.parametrize(("kind", "isolation"), CASES)
def test_nothing_a_worker_did_is_lost_with_the_server(tmp_path: Path, isolation: str, kind: str) -> None:
    away, back = tmp_path / "away", tmp_path / "back"

    def waits_for(path):
        import time
        from pathlib import Path

        while not Path(path).exists():
            time.sleep(0.02)

    def yields(until):
        import time
        from pathlib import Path

        n = 0
        while True:
            last = Path(until).exists()
            yield n
            n += 1
            if last:
                return n
            time.sleep(0.05)

    def ends(at, value):
        waits_for(at)
        print("printed", value)
        return value

    def writes(at):
        waits_for(at)
        run.write("made.txt").write_text("made in the outage")
        return "made.txt"

    home, root = tmp_path / "home", tmp_path / "root"
    home.mkdir()
    root.mkdir()
    with Process(home, "--no-auth", "--log", "off") as server, contextlib.ExitStack() as opened:
        plane = opened.enter_context(contextlib.closing(HttpDispatch(server.url, timeout=60)))
        q = SyncQueue("gpu", dispatch=plane)
        stream = q.submit(by_value(yields, str(back)))
        inside = q.submit(by_value(ends, str(away), "inside"))
        file = q.submit(by_value(writes, str(away)))
        after = q.submit(by_value(ends, str(back), "after"))
        ids = [stream, inside, file, after]
        if kind == "daemon":
            command = [sys.executable, "-m", "lakeshore.daemon", "--queue", "gpu", "--allow-pickled"]
            command += ["--root", str(root), "--isolation", isolation, "--lease", str(LEASE)]
            command += ["--concurrency", "4"]
        else:
            command = [sys.executable, "-c", IMPATIENT, server.url, str(root), isolation, str(LEASE)]
        log = opened.enter_context((tmp_path / "log").open("w"))
        env = {**os.environ, "LAKESHORE_URL": server.url, "LAKESHORE_HOME": str(tmp_path)}
        worker = subprocess.Popen(command, env=env, stdout=log, stderr=log)
        opened.callback(worker.wait)
        opened.callback(worker.kill)
        wait_until(lambda: plane.count("gpu", "running") == 4)
        frames = plane.journal_read(stream, timeout=60)
        assert [seq for seq, _ in (next(frames) for _ in range(3))] == [0, 1, 2]
        frames.close()
        server.stop(signal.SIGKILL)
        away.touch()  # two jobs finish during the outage
        time.sleep(AWAY_SECONDS)
        server.start()
        back.touch()
        assert q.result(inside, timeout=60) == "inside", (tmp_path / "log").read_text()
        assert q.result(after, timeout=60) == "after"
        count = q.result(stream, timeout=60)
        assert list(q.stream(stream, timeout=60)) == list(range(count))
        assert count > 3
        key = q.result(file, timeout=60)
        assert q.fetch(file, key, tmp_path / "got").read_text() == "made in the outage"
        for id in ids:
            row = plane.get(id)
            assert row is not None
            assert (row["state"], row["attempt"], row["losses"]) == ("succeeded", 1, 0), row
        worker.send_signal(signal.SIGINT)
        worker.wait(60)
    assert not re.search("dropped|discarded", (tmp_path / "log").read_text())


@pytest.mark.long
@pytest.mark.parametrize("at_work", [False, True], ids=["idle", "at work"])
def test_a_worker_ends_in_time_without_its_server(tmp_path: Path, at_work: bool) -> None:
    """A service manager would kill the worker some time after the grace period."""
    env = {**os.environ, "LAKESHORE_HOME": str(tmp_path)}
    code = "import sys; from lakeshore import daemon; daemon.PLANE_PATIENCE = 1.0; sys.exit(daemon.main())"
    command = [sys.executable, "-c", code, "gpu", "--allow-pickled", "--grace", "1"]
    with (
        Process(tmp_path, "--no-auth", "--log", "off") as server,
        contextlib.closing(HttpDispatch(server.url)) as plane,
    ):
        worker = subprocess.Popen([*command, "--url", server.url], env=env, stderr=subprocess.PIPE, text=True)
        try:
            wait_until(plane.workers)
            if at_work:
                SyncQueue("gpu", dispatch=plane).submit(by_value(time.sleep, 600))
                wait_until(lambda: plane.count("gpu", "running"))
            server.stop(signal.SIGKILL)
            assert worker.stderr is not None
            assert at_work or any("plane unavailable" in line for line in worker.stderr)
            worker.send_signal(signal.SIGTERM)
            _, log = worker.communicate(timeout=60)
            assert worker.returncode == 0
            assert not at_work or "not responding" in log
        finally:
            worker.kill()
            worker.communicate()


def test_a_command_that_waits_for_a_job_outlasts_its_server(tmp_path: Path) -> None:
    code = """if True:
        import sys
        from lakeshore import HttpDispatch
        from lakeshore.cli.app import run
        HttpDispatch.__init__.__kwdefaults__["timeout"] = 0.5  # for calls that do not wait for a job
        sys.exit(run(sys.argv[1:]))
    """
    env = {**os.environ, "LAKESHORE_HOME": str(tmp_path)}
    with (
        Process(tmp_path, "--no-auth", "--log", "off") as server,
        contextlib.closing(HttpDispatch(server.url)) as plane,
    ):
        plane.submit("gpu", b"e", id="a")
        plane.claim("gpu", "w", lease=600)
        plane.journal_append("a", None, wire.value_frames(1)[0])
        command = [sys.executable, "-c", code, "stream", "a", "--url", server.url]
        with (
            subprocess.Popen(command, env=env, stdout=subprocess.PIPE, text=True) as reader,
            contextlib.ExitStack() as cleanup,
        ):
            cleanup.callback(reader.kill)
            assert reader.stdout is not None
            assert reader.stdout.readline() == "1\n"
            server.stop(signal.SIGKILL)
            time.sleep(1.0)
            server.start()
            plane.journal_append("a", None, wire.value_frames(2, 1)[0])
            plane.ack("a", "w")
            assert reader.stdout.read() == "2\n"
            assert reader.wait(60) == 0
