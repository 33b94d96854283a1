"""On macOS, a save flushes the drive twice, and survives a power failure at any moment."""

import fcntl
import os
import sys
from pathlib import Path

import pytest

from lakeshore.cells.parcel import Parcel
from lakeshore.kernel.saving import head
from lakeshore.kernel.saving import store as saving
from lakeshore.kernel.saving.head import Save, heads
from lakeshore.kernel.saving.store import Store
from lakeshore.planes import blobs
from lakeshore.planes.content.folder import ContentFolder
from lakeshore.wire.content import name_of
from lakeshore.wire.large import Source
from lakeshore.wire.parcel_records import Record


class Drive:
    """Follows Apple's fcntl(2): a file is durable once a full flush has followed its fsync."""

    def __init__(self):
        self.n_flushes = 0
        self.synced, self.durable = set(), set()

    def fsync(self, descriptor):
        self.synced.add(self._version(os.fstat(descriptor)))

    def flush(self, descriptor, _):
        self.fsync(descriptor)
        self.durable |= self.synced
        self.n_flushes += 1

    def keeps(self, path):
        return self._version(path.stat()) in self.durable

    @staticmethod
    def _version(found):
        return found.st_ino, found.st_mtime_ns if found.st_mode & 0o100 else found.st_size


@pytest.fixture
def drive(monkeypatch):
    drive = Drive()
    darwin = type(sys)("sys")
    vars(darwin).update(platform="darwin", maxsize=sys.maxsize)
    for module in blobs, saving:
        monkeypatch.setattr(module, "sys", darwin, raising=False)
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", drive.flush)
    monkeypatch.setattr(os, "fsync", drive.fsync)
    return drive


def put(store, data):
    return store.put(Parcel([Record("data", [len(data)], [], b"")], [memoryview(data)]))


@pytest.mark.parametrize("n_bytes", [10, 30 << 20])
def test_a_save_flushes_before_and_after_its_head_appears(drive, tmp_path, monkeypatch, n_bytes):
    store, replace, checked = Store(tmp_path / "saves"), Path.replace, []

    def checking(draft, target):
        if target.suffix == head.SUFFIX:
            content = store.folder / "content"
            checked.append(all(map(drive.keeps, [draft, content, *content.iterdir()])))
        return replace(draft, target)

    monkeypatch.setattr(Path, "replace", checking)
    store.commit(Save(1, None, 0.0, {}), put(store, os.urandom(n_bytes)))
    assert checked == [True]
    assert drive.keeps(store.folder)
    assert drive.n_flushes == 2


def test_a_save_does_not_rely_on_pieces_that_a_power_failure_has_emptied(drive, tmp_path):
    data = os.urandom(100_000)
    put(Store(tmp_path / "saves"), data)
    for path in (tmp_path / "saves" / "content").iterdir():
        if not drive.keeps(path):
            path.write_bytes(bytes(path.stat().st_size))
    store = Store(tmp_path / "saves")
    store.commit(Save(1, None, 0.0, {}), put(store, data))
    parcel, damaged = store.read(next(heads(store.folder)))
    assert (parcel.parts, damaged) == ([data], [])


def test_the_content_of_a_job_is_durable_after_two_flushes(drive, tmp_path):
    folder, data = ContentFolder(tmp_path / "content" / "ns"), os.urandom(2 << 20)
    name = name_of(Source.of(data))
    folder.fill(name, lambda start: [data[start:]])
    assert all(map(drive.keeps, [folder.path / name, folder.path, folder.path.parent, tmp_path]))
    assert drive.n_flushes == 2
