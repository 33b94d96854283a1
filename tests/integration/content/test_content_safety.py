"""Results survive copies of their store, and a full disk can be emptied."""

from __future__ import annotations

import itertools
import os
import shutil
import signal
import subprocess
import sys

import numpy as np
import pytest
from support.small_disk import SmallDisk, mounted

from lakeshore import Dispatch, HttpDispatch, PlaneUnavailable, SyncQueue, run_worker, thunk
from lakeshore.cli.app import run
from lakeshore.errors import ContentError
from lakeshore.planes.content import folder as cache
from lakeshore.planes.content.folder import ContentFolder
from lakeshore.planes.sqlite.admin import back_up
from lakeshore.server import Options, create_app
from lakeshore.server.run import background
from lakeshore.wire.content import name_of
from lakeshore.wire.large import Source

pytestmark = pytest.mark.usefixtures("home")
MB = 1_000_000


def cli(*words):
    return run(list(map(str, words)))


def finished(path, n=375_000):
    with Dispatch(path) as plane:
        q = SyncQueue("q", dispatch=plane)
        job = str(q.submit(thunk(np.arange, float(n))))
        run_worker(q, once=True, allow_pickled=True, allow_modules=["numpy"])
    return job


def last_item(path, job):
    with Dispatch(path) as plane:
        return SyncQueue("q", dispatch=plane).result(job, timeout=0)[-1]


def files_of(path):
    return [file for file in path.parent.glob(f"{path.name}-content/*/*") if file.is_file()]


@pytest.fixture
def path(tmp_path):
    return tmp_path / "dispatch.sqlite"


@pytest.fixture
def disk(tmp_path):
    with mounted(tmp_path / "disk", 40) as small:
        yield small.path


# -- copies


@pytest.mark.parametrize("was_reset", [False, True])
def test_copies_include_a_result_whose_directory_arrived_late(path, tmp_path, was_reset):
    job = finished(path)
    late = shutil.copy(path, tmp_path / "late.sqlite")
    with pytest.raises(ContentError, match=r"late\.sqlite-content"):
        last_item(late, job)
    if was_reset:  # as an earlier version did
        with Dispatch(late) as plane:
            plane.content_store._update(files_of(path)[0].name, "reset_content")
    assert cli("backup", tmp_path / "backup.sqlite", "--plane", late) != 0
    assert cli("migrate", late, tmp_path / "moved.sqlite", "--running", "lapse") != 0
    assert cli("migrate", late, tmp_path / "moved.sqlite", "--dry-run") != 0
    assert cli("migrate", late, tmp_path / "moved.sqlite", "--dry-run", "--allow-missing") == 0
    shutil.copytree(f"{path}-content", f"{late}-content")
    assert cli("backup", tmp_path / "backup.sqlite", "--plane", late) == 0
    assert cli("migrate", late, tmp_path / "moved.sqlite", "--running", "lapse") == 0
    assert last_item(tmp_path / "backup.sqlite", job) == last_item(tmp_path / "moved.sqlite", job) == 374_999


def test_reading_during_a_copy_does_not_delete_the_file(path):
    job = finished(path)
    (file,) = files_of(path)
    whole = file.read_bytes()
    with file.open("wb", buffering=0) as copy:
        copy.write(whole[:MB])
        with pytest.raises(ContentError):
            last_item(path, job)
        copy.write(whole[MB:])
    assert last_item(path, job) == 374_999


def without_last_byte(path, value):
    """Store a job that returns its argument, and cut the one file of both, as 0.4.0 could on Windows."""
    with Dispatch(path) as plane:
        q = SyncQueue("q", dispatch=plane)
        done = str(q.submit(thunk(np.asarray, np.full(3 * MB, value, "uint8"))))
        run_worker(q, once=True, allow_pickled=True, allow_modules=["numpy"])
        queued = str(q.submit(thunk(np.asarray, np.full(3 * MB, value, "uint8"))))
    (file,) = files_of(path)
    os.truncate(file, 3 * MB - 1)
    return done, queued


@pytest.mark.parametrize("reader", ["result", "worker", "backup", "migrate"])
def test_a_final_ctrl_z_that_windows_removed_is_restored(path, tmp_path, reader):
    job, queued = without_last_byte(path, 0x1A)
    copy = tmp_path / "copy.sqlite"
    if reader == "worker":
        job = queued
        with Dispatch(path) as plane:
            run_worker(SyncQueue("q", dispatch=plane), once=True, allow_pickled=True, allow_modules=["numpy"])
    elif reader == "backup":
        assert cli("backup", copy, "--plane", path) == 0
    elif reader == "migrate":
        assert cli("migrate", path, copy, "--running", "lapse") == 0
    assert last_item(copy if copy.exists() else path, job) == 0x1A


def test_a_file_that_lacks_another_byte_is_not_changed(path):
    job, _ = without_last_byte(path, 7)
    with pytest.raises(ContentError):
        last_item(path, job)
    assert files_of(path)[0].stat().st_size == 3 * MB - 1


def test_the_files_of_a_renamed_database_are_only_deleted_on_request(path, tmp_path, capsys):
    job = finished(path)
    aside = path.rename(tmp_path / "aside.sqlite")
    finished(path)  # the new database stores the same result
    assert cli("prune", "--older-than", "0s", "--plane", path) == 0
    assert "--unknown-files" in capsys.readouterr().err
    aside.replace(path)
    assert last_item(path, job) == 374_999
    path.unlink()
    Dispatch(path).close()
    for options in ["--dry-run"], ["--older-than", "1d"]:
        assert cli("prune", "--unknown-files", *options, "--plane", path) == 0
        assert files_of(path)
    assert cli("prune", "--unknown-files", "--plane", path) == 0
    assert not files_of(path)


@pytest.mark.parametrize("first", ["nothing", "prune", "run"])
def test_deleting_in_a_restored_backup_leaves_the_files_of_the_newer_database(path, tmp_path, capsys, first):
    old = finished(path)
    assert cli("backup", tmp_path / "backup.sqlite", "--plane", path) == 0
    new = finished(path)  # it has the same result
    aside = path.rename(tmp_path / "aside.sqlite")
    shutil.copy(tmp_path / "backup.sqlite", path)
    if first == "prune":
        assert cli("prune", "--older-than", "1d", "--plane", path) == 0
    elif first == "run":
        assert cli("delete", finished(path), "--plane", path) == 0
    assert cli("delete", old, "--plane", path) == 0
    assert "--unknown-files" in capsys.readouterr().err
    aside.replace(path)
    assert last_item(path, old) == last_item(path, new) == 374_999


def test_a_restored_backup_keeps_its_copy_while_the_file_is_unfinished(path, tmp_path):
    job = finished(path)
    assert cli("backup", tmp_path / "backup.sqlite", "--plane", path) == 0
    (tmp_path / "backup.sqlite").replace(path)
    (file,) = files_of(path)
    file.write_bytes(bytes(file.stat().st_size))  # a copy has allocated the file, and was then interrupted
    with Dispatch(path) as plane:
        plane.content_store.fetch(file.name)
    assert last_item(path, job) == 374_999


def test_a_worker_can_use_the_target_of_migrate(path, tmp_path):
    with Dispatch(path) as plane:
        job = str(SyncQueue("q", dispatch=plane).submit(thunk(lambda: [7])))
    target = tmp_path / "jobs.sqlite"
    assert cli("migrate", path, target) == 0
    command = [sys.executable, "-m", "lakeshore.cli", "worker", "once", "--queue", "q", "--plane", target]
    subprocess.run(command, check=True, timeout=60, capture_output=True)
    assert last_item(target, job) == 7


KILLED_BACKUP = """
import os, signal, sys
from lakeshore.cli.app import run
from lakeshore.planes.sqlite import admin
admin._verify = lambda part: signal.raise_signal(int(sys.argv[1]))
run(sys.argv[2:])
"""


@pytest.mark.variants("9")
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_a_killed_backup_leaves_no_hidden_copy(path, tmp_path, number):
    finished(path)
    backups = tmp_path / "backups"
    backups.mkdir()
    words = [str(number.value), "backup", backups / "monday", "--plane", path]
    subprocess.run([sys.executable, "-c", KILLED_BACKUP, *words], check=False, timeout=60)
    assert bool(os.listdir(backups)) == (number == signal.SIGKILL)
    (backups / ".download.0123abcd.part").touch()

    def start_another(done, total):
        if not (backups / "wednesday").exists():
            assert cli("backup", backups / "wednesday", "--plane", path) == 0

    with Dispatch(path) as plane:
        back_up(plane, backups / "tuesday", progress=start_another)
    assert sorted(os.listdir(backups)) == [".download.0123abcd.part", "tuesday", "wednesday"]


# -- a full disk


def test_prune_frees_content_without_a_free_byte(disk):
    path = disk / "dispatch.sqlite"
    finished(path, 2_000_000)
    for words in ["status"], ["prune", "--dry-run"], ["prune", "--older-than", "0s"]:
        SmallDisk(disk).fill(0)
        assert cli(*words, "--plane", path) == 0
    assert shutil.disk_usage(disk).free > 15 * MB


@pytest.mark.variants(every=2)
@pytest.mark.parametrize("is_served", [False, True])
@pytest.mark.parametrize("log_bytes", [3000, 300_000])
def test_prune_shrinks_a_database_that_has_filled_its_disk(disk, log_bytes, is_served):
    (disk / "other").write_bytes(bytes(15 * MB))
    with Dispatch(disk / "dispatch.sqlite") as plane:
        waiting = plane.submit("other", b"e", id="waiting")
        with pytest.raises(PlaneUnavailable):
            for n in itertools.count():
                plane.submit("q", bytes(30_000), id=f"job-{n}")
                claimed = plane.claim("q", "w")
                for _ in range(log_bytes // 3000):
                    plane.journal_append(claimed.id, None, bytes(3000))
                plane.ack(claimed.id, "w", fence=claimed.fence)
        SmallDisk(disk).fill(0)
        if is_served:
            with background(create_app(plane, Options(auth=False))) as url:
                assert cli("prune", "--older-than", "0s", "--plane", url) == 0
        else:
            assert cli("prune", "--older-than", "0s", "--plane", disk) == 0
        assert shutil.disk_usage(disk).free > 22 * MB
        assert plane.get(waiting)["state"] == "queued"


def test_a_lease_can_be_renewed_on_a_full_disk(disk):
    with Dispatch(disk / "dispatch.sqlite") as plane:
        plane.submit("q", b"e", id="job")
        claimed = plane.claim("q", "w")
        SmallDisk(disk).fill(0)
        for _ in range(30):
            plane.heartbeat(claimed.id, "w", fence=claimed.fence)
        assert plane.get(claimed.id)["state"] == "running"


# -- caches and memory


def test_a_cache_on_a_small_disk_evicts_old_arguments(path, disk, monkeypatch):
    monkeypatch.setenv("LAKESHORE_CACHE", str(disk))
    with Dispatch(path) as store, background(create_app(store, Options(auth=False))) as url:
        q = SyncQueue("q", dispatch=HttpDispatch(url))
        for seed in range(6):
            job = q.submit(thunk(lambda data: len(data), np.random.default_rng(seed).random(MB)))
            run_worker(q, once=True, allow_pickled=True)
            assert q.result(job, timeout=0) == MB
            assert shutil.disk_usage(disk).free > 15 * MB
        q.plane.close()


def download(folder, data):
    name = name_of(Source.of(data))
    folder.fill(name, lambda start: [data[start:]])
    return name


def test_a_cache_evicts_files_if_its_disk_has_less_space_than_it_reports(disk, monkeypatch):
    monkeypatch.setattr(cache, "free_bytes", lambda folder: 1 << 40)  # as under a quota
    folder = ContentFolder(disk / "ns", 1 << 40)
    for n in range(3):
        assert folder.has(download(folder, bytes([n]) * 15 * MB))


def test_a_full_cache_is_not_listed_for_each_download(tmp_path, monkeypatch):
    listings = []
    cached_files = cache.cached_files
    monkeypatch.setattr(cache, "cached_files", lambda root: listings.append(root) or cached_files(root))
    folder = ContentFolder(tmp_path / "cache" / "ns", 40_000)
    for _ in range(800):
        download(folder, os.urandom(100))
    assert 36_000 < sum(folder.names().values()) <= 40_000
    assert len(listings) < 50


LIMITED = """
import resource, sys, psutil, blake3
from lakeshore import Dispatch, DispatchError
from lakeshore.planes.content.store import mapped
from lakeshore.wire.content import name_of
from lakeshore.wire.large import Source
store = Dispatch(sys.argv[1]).content_store
(name,) = store.folder.names()
data = bytes(20_000_000)
store.check("0" * 64 + "-1")
limit = psutil.Process().memory_info().vms + 1_500_000
resource.setrlimit(resource.RLIMIT_AS, (limit, limit))
name_of(Source.of(data))
for read in lambda: mapped(name, store.folder, bool), lambda: store.load(name):
    try:
        read()
    except DispatchError as error:
        print(error)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux enforces this limit")
def test_a_memory_limit_is_named(path):
    finished(path, 2_000_000)
    done = subprocess.run([sys.executable, "-c", LIMITED, path], capture_output=True, text=True, timeout=60)
    assert (done.stderr, done.stdout.count("ulimit -v")) == ("", 2)
