"""The SQLite plane over time: fairness, a small WAL, no leaked descriptors, and waits that do not poll."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import apsw
import pytest
from support.long_form import LONG
from support.waiting import wait_until, within

from lakeshore import Dispatch, WaitTimeout
from lakeshore.planes.notifier import FifoSubscription

WRITER = """
    import sys, time
    from lakeshore import Dispatch
    path, me, seconds = sys.argv[1], sys.argv[2], float(sys.argv[3])
    plane = Dispatch(path, durable=False)
    print("ready", flush=True)
    sys.stdin.readline()
    n, worst, end = 0, 0.0, time.monotonic() + seconds
    while time.monotonic() < end:
        began = time.monotonic()
        plane.submit("gpu", b"x" * 500, id=f"{me}-{n}")
        worst = max(worst, time.monotonic() - began)
        n += 1
    print(n, worst)
"""

READER = """
    import os, sys, time
    from lakeshore import Dispatch
    path, seconds = sys.argv[1], float(sys.argv[2])
    plane = Dispatch(path)
    print("ready", flush=True)
    sys.stdin.readline()
    end = time.monotonic() + seconds
    plane.count("gpu"); plane.invocations("gpu", limit=5)
    before, looks = len(os.listdir("/proc/self/fd")), 0
    while time.monotonic() < end:
        plane.count("gpu"); plane.invocations("gpu", limit=200); looks += 1
    assert len(os.listdir("/proc/self/fd")) <= before
    print(looks)
"""

SOAKER = """
    import os, sys, time
    from lakeshore import Dispatch
    from lakeshore.planes.contract import ClaimSpec
    path, me, seconds = sys.argv[1], sys.argv[2], float(sys.argv[3])
    plane = Dispatch(path, durable=me in "01")
    def held():
        with open("/proc/self/statm") as file:
            return int(file.read().split()[1]) * 4096, len(os.listdir("/proc/self/fd"))
    plane.prune(older_than=1.0, limit=400)  # this opens what it reads with, before descriptors are counted
    print("ready", flush=True)
    sys.stdin.readline()
    sent = done = 0
    job, early, end, spec = None, None, time.monotonic() + seconds, ClaimSpec("gpu", lease=3600.0)
    while time.monotonic() < end:
        plane.submit("gpu", b"x" * (3000 if sent % 10 == 0 else 300), id=f"{me}-{sent}")
        sent += 1
        if job is None:
            job = plane.claim("gpu", me, lease=3600)
        if job is None:
            continue
        plane.journal_append(job.id, None, b"f" * 200, worker_id=me, fence=job.fence)
        job = plane.ack(job.id, me, result=b"r", fence=job.fence, frame=b"end", next=spec)
        done += 1
        if sent % 500 == 0:
            plane.prune(older_than=1.0, limit=400)
        if early is None and time.monotonic() > end - seconds * 0.7:
            early = held()
    if job is not None:
        plane.release(job.id, me, fence=job.fence)
    late = held()
    print(sent, done, late[0] - early[0], late[1] - early[1])
"""


def spawn(code: str, *arguments: object) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(code), *map(str, arguments)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def go(processes: list[subprocess.Popen[str]]) -> None:
    for process in processes:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n", process.communicate()[1]
    for process in processes:
        assert process.stdin is not None
        process.stdin.write("\n")
        process.stdin.flush()


def said(process: subprocess.Popen[str]) -> list[str]:
    out, err = process.communicate(timeout=1900)
    assert process.returncode == 0, err
    return out.split()


@pytest.mark.slow
@pytest.mark.timing
@pytest.mark.parametrize("writers", [4, 8] if LONG else [4])
def test_writers_share_fairly(tmp_path: Path, writers: int) -> None:
    path, seconds = tmp_path / "p.sqlite", 20.0 if LONG else 2.0
    Dispatch(path).close()
    processes = [spawn(WRITER, path, k, seconds) for k in range(writers)]
    go(processes)
    figures = [said(process) for process in processes]
    counts = [int(n) for n, _ in figures]
    mean = sum(counts) / writers
    assert (0.5 if LONG else 0.2) * mean <= min(counts) <= max(counts) <= (2 if LONG else 3) * mean, counts
    if LONG:
        assert max(float(worst) for _, worst in figures) < 0.25, figures


@pytest.mark.slow
def test_the_wal_stays_small_beside_constant_readers(tmp_path: Path) -> None:
    path, seconds = tmp_path / "p.sqlite", 25.0 if LONG else 3.0
    plane = Dispatch(path)
    writers = [spawn(WRITER, path, k, seconds) for k in range(2)]
    processes = [*writers, *(spawn(READER, path, seconds) for _ in range(3))]
    go(processes)
    largest, end = 0, time.monotonic() + seconds
    while time.monotonic() < end:
        time.sleep(0.1)  # the sampling interval
        largest = max(largest, (tmp_path / "p.sqlite-wal").stat().st_size)
    written = sum(int(said(process)[0]) for process in writers)
    for process in processes[2:]:
        said(process)
    assert largest < 64 * 1024 * 1024, f"{largest:,} bytes after {written:,} rows"
    assert plane.count("gpu") == written


@pytest.mark.slow
def test_writers_against_checkpoints_lose_nothing_and_keep_nothing(tmp_path: Path) -> None:
    """Four writers, two of them durable. ``LONG_TESTS=1 SOAK_SECONDS=1800`` runs them for half an hour."""
    path, seconds = tmp_path / "p.sqlite", float(os.environ.get("SOAK_SECONDS", 60)) if LONG else 3.0
    Dispatch(path).close()
    processes = [spawn(SOAKER, path, k, seconds) for k in range(4)]
    go(processes)
    largest, end = 0, time.monotonic() + seconds
    while time.monotonic() < end:
        time.sleep(0.1)  # the sampling interval
        largest = max(largest, (tmp_path / "p.sqlite-wal").stat().st_size)
    figures = [[int(figure) for figure in said(process)] for process in processes]
    sent, done = (sum(figure[i] for figure in figures) for i in (0, 1))
    print(f"{sent:,} submitted, {done:,} done, WAL {largest:,} bytes at most; grown RSS and fds: {figures}")
    assert largest < 64 * 1024 * 1024
    assert all(grown < 16 * 1024 * 1024 and fds <= 0 for _, _, grown, fds in figures), figures
    with Dispatch(path) as plane:
        assert plane.count("gpu") == sent - done
        assert plane.count("gpu", "running") == 0
        assert plane.prune(older_than=0) <= done
        assert plane.queues() == {"gpu": {"queued": sent - done}} if sent > done else plane.queues() == {}
    assert apsw.Connection(str(path)).pragma("integrity_check") == "ok"


@pytest.mark.parametrize("method", ["claim", "result", "journal_read"])
def test_a_wait_sleeps_instead_of_polling(
    tmp_path: Path, method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    sleeps: list[float] = []
    wait = FifoSubscription.wait
    monkeypatch.setattr(FifoSubscription, "wait", lambda self, left: (sleeps.append(left), wait(self, left)))
    with Dispatch(tmp_path / "p.sqlite") as plane:
        plane.submit("gpu", b"e", id="queued")
        calls = {
            "claim": lambda: plane.claim("none", "w", wait=0.3),
            "result": lambda: plane.result("queued", timeout=0.3),
            "journal_read": lambda: list(plane.journal_read("silent", timeout=0.3)),
        }
        while not sleeps:  # on a busy machine, the time may be over before the first sleep
            with contextlib.suppress(WaitTimeout):
                calls[method]()
    assert len(sleeps) <= 2, sleeps


def test_a_frame_wakes_a_reader_in_another_process(tmp_path: Path) -> None:
    path = tmp_path / "p.sqlite"
    plane = Dispatch(path, durable=False)
    reader = spawn(
        """
        import sys
        from lakeshore import Dispatch
        from lakeshore.planes import notifier
        notifier.SAFETY = 600.0  # so that only a notification wakes the reader
        for _, body in Dispatch(sys.argv[1]).journal_read("topic", timeout=120):
            print(body.decode(), flush=True)
        """,
        path,
    )
    with reader:
        try:
            assert reader.stdout is not None
            wait_until(lambda: list((tmp_path / "p.sqlite-bells").glob("????????.*")), 60)
            for n in range(20):
                time.sleep(0.01)  # gives the reader time to block
                plane.journal_append("topic", None, b"%d" % n)
                with within(60):
                    assert reader.stdout.readline() == f"{n}\n"
        finally:
            reader.kill()


def test_clock_steps_change_no_order_and_lapse_no_lease(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    plane = Dispatch(tmp_path / "p.sqlite")
    now = time.time()
    held = plane.submit("gpu", b"e", id="held")
    claimed = plane.claim("gpu", "w", lease=600.0)
    assert claimed is not None
    for i, step in enumerate((0, -3600, +3600, -7200, +7200)):
        monkeypatch.setattr(plane, "_now", lambda step=step: now + step)
        plane.submit("gpu", b"e", id=f"j{i}")
        row = plane.get(held)
        assert row is not None
        assert 300 < row["lease_expires_at"] - (now + step) < 601
    order = [plane.claim("gpu", "w") for _ in range(5)]
    assert [job and job.id for job in order] == [f"j{i}" for i in range(5)]
    assert plane.claim("gpu", "w") is None, "the lease of the first has not lapsed"
    plane.ack(held, "w", fence=claimed.fence)
