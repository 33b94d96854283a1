"""The doctor's checks find each fault and suggest a fix."""

from __future__ import annotations

import importlib.metadata
import os
import shutil
import subprocess
import sys
import time
from collections import namedtuple

import apsw
import pytest

from lakeshore import Dispatch, PlaneUnavailable, SyncQueue
from lakeshore.operations import doctor as checks
from lakeshore.planes.sqlite import admin, files


@pytest.fixture
def plane(home):
    with Dispatch(home / "dispatch.sqlite") as plane:
        yield plane


def found(plane):
    rows = checks.examine(lambda: plane, another_plane="name another")
    return {row.check: row for row in rows}


def fault(row, *words):
    assert row.state == "fault"
    assert row.fix
    for word in words:
        assert word in row.found + row.fix, row


def test_all_is_well_with_a_new_plane(plane):
    rows = found(plane)
    assert not [row for row in rows.values() if row.state == "fault"]
    assert {
        "lakeshore",
        "sqlite",
        "plane",
        "file system",
        "permissions",
        "wal",
        "wake-up pipes",
        "clock",
    } <= rows.keys()


@pytest.mark.parametrize(
    ("package", "version", "state"),
    [
        ("ipykernel", "7.0.1", "fault"),
        ("ipykernel", "6.31.0", "note"),
        ("ipykernel", "7.4.0", "ok"),
        ("ipykernel", None, "note"),
        ("ipywidgets", None, "note"),
        ("ipywidgets", "8.1.5", "ok"),
    ],
)
def test_versions_with_known_faults(monkeypatch, package, version, state):
    real = importlib.metadata.version

    def pretend(name):
        if name != package:
            return real(name)
        if version is None:
            raise importlib.metadata.PackageNotFoundError(name)
        return version

    monkeypatch.setattr(importlib.metadata, "version", pretend)
    row = {row.check: row for row in checks.versions()}[package]
    assert row.state == state
    assert bool(row.fix) == (state != "ok")


@pytest.mark.parametrize(("version", "state"), [("3.51.2", "fault"), ("3.50.7", "ok"), ("3.52.0", "ok")])
def test_a_sqlite_with_the_wal_bug(monkeypatch, version, state):
    monkeypatch.setattr(apsw, "sqlite_lib_version", lambda: version)
    row = {row.check: row for row in checks.versions()}["sqlite"]
    assert row.state == state
    assert version in row.found


def test_a_plane_that_cannot_be_opened():
    def closed():
        raise PlaneUnavailable("open: no such luck. Do this.")

    rows = list(checks.examine(closed, another_plane="name another"))
    fault(rows[-1], "no such luck", "name another")


def test_a_network_file_system(plane, monkeypatch):
    monkeypatch.setenv("LAKESHORE_ALLOW_NETWORK_FS", "1")
    for module in (files, admin):
        monkeypatch.setattr(module, "file_system", lambda path: "nfs4")
    fault(found(plane)["file system"], "nfs4", "local directory")


def test_a_full_disk(plane, monkeypatch):
    usage = namedtuple("usage", "total used free")
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage(10**9, 10**9, 1000))
    fault(found(plane)["disk"], "0 MiB free")


def test_files_that_others_may_read_or_write(plane, home):
    os.chmod(plane.path, 0o644)
    fault(found(plane)["permissions"], "read", "chmod 600")
    os.chmod(plane.path, 0o666)
    rows = found(plane)
    fault(rows["permissions"], "write", "chmod 600")
    assert rows["trust"].state == "note"
    assert f"chmod go-w {plane.path} {home}" in rows["trust"].fix
    os.chmod(plane.path, 0o600)
    os.chmod(home, 0o777)
    fault(found(plane)["permissions"], "directory", "go-w")


def test_a_large_file_and_a_large_wal(plane, monkeypatch):
    plane.submit("gpu", b"x" * 100_000, id="j")
    monkeypatch.setattr(admin, "LARGE_BYTES", 1000)
    monkeypatch.setattr(admin, "WAL_LIMIT_BYTES", 1000)
    rows = found(plane)
    fault(rows["file size"], "prune", "LAKESHORE_KEEP")
    fault(rows["wal"], "reading")


def test_pipes_that_killed_processes_left(plane, home):
    folder = home / "dispatch.sqlite-bells"
    os.mkfifo(folder / "00000000.1.0")
    row = found(plane)["wake-up pipes"]
    assert row.state == "note"
    assert row.found.startswith("1 of 1 ")
    live = os.open(folder / "00000000.1.0", os.O_RDWR)
    assert found(plane)["wake-up pipes"].state == "ok"
    os.close(live)


def test_a_removed_file(plane):
    plane.path.unlink()
    (row,) = plane.checks()
    fault(row, "removed")
    fault(found(plane)["plane"], str(plane.path))


def test_rows_are_told_in_words(plane):
    assert found(plane)["rows"].found == "none"
    plane.submit("gpu", b"x", id="a")
    plane.claim("gpu", "w")
    rows = found(plane)
    assert rows["rows"].found.startswith("about 1 jobs")
    assert rows["queue gpu"].found == "0 queued, 1 worker"
    assert rows["wake-up pipes"].state == "ok"


def test_a_queue_without_a_worker(plane):
    plane.submit("gpu", b"x", id="a")
    fault(found(plane)["queue gpu"], "1 queued", "never", "start --queue gpu")
    plane.claim("gpu", "w")
    plane.submit("gpu", b"x", id="b")
    assert found(plane)["queue gpu"].state == "ok"


def test_a_running_job_whose_worker_is_silent(plane, monkeypatch):
    plane.submit("gpu", b"x", id="a")
    plane.claim("gpu", "w", lease=0.0)
    monkeypatch.setattr(checks, "PRESENT_SECONDS", -1)
    fault(found(plane)["queue gpu"], "1 running", "not responding", "start --queue gpu")


@pytest.mark.slow
def test_a_running_job_whose_worker_was_killed(plane):
    plane.submit("gpu", b"x", id="a")
    claim = f"from lakeshore import Dispatch; Dispatch({str(plane.path)!r}).claim('gpu', 'w', lease=600)"
    subprocess.run([sys.executable, "-c", claim], check=True)
    fault(found(plane)["queue gpu"], "1 running", "gone", "start --queue gpu")


def test_a_worker_within_a_long_job_is_there(plane, monkeypatch):
    plane.submit("gpu", b"x", id="a")
    plane.submit("gpu", b"x", id="b")
    plane.claim("gpu", "w", lease=600)
    monkeypatch.setattr(checks, "PRESENT_SECONDS", -1)
    assert found(plane)["queue gpu"].state == "ok"
    plane.cancel("a")
    fault(found(plane)["queue gpu"], "s ago")


def test_a_clock_that_went_back(plane, monkeypatch):
    plane.submit("gpu", b"x", id="a")
    real = time.time
    monkeypatch.setattr(checks.time, "time", lambda: real() - 3600)
    fault(found(plane)["clock"], "future", "timedatectl")


@pytest.mark.skipif(sys.platform != "linux" or os.geteuid() == 0, reason="root may read any directory")
def test_pipes_of_another_user(plane, home):
    os.chmod(home / "dispatch.sqlite-bells", 0)
    fault(found(plane)["wake-up pipes"], "cannot be read")
    os.chmod(home / "dispatch.sqlite-bells", 0o700)


def test_pipes_open_to_others(plane, home):
    (home / "dispatch.sqlite-bells").chmod(0o755)
    fault(found(plane)["wake-up pipes"], "dispatch.sqlite-bells", "rm -r")
    (home / "dispatch.sqlite-bells").chmod(0o700)


def test_a_paused_queue_with_jobs_is_noted(plane):
    q = SyncQueue("gpu", dispatch=plane)
    q.submit({})
    q.pause()
    row = found(plane)["queue gpu"]
    assert (row.state, row.fix) == ("note", "lakeshore resume gpu")
    assert "paused" in row.found
    q.resume()
    fault(found(plane)["queue gpu"], "never")
