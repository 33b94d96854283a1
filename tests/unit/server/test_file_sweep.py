"""The files that a control plane removes: pruned jobs' own, contents without a key, old uploads."""

from __future__ import annotations

import hashlib
import os
import time
from pathlib import Path

import pytest

from lakeshore.planes.files import FILES, JOBS, job_key, job_of
from lakeshore.server.blobs import FileStore, FolderStore, ObjectKey

DAYS = 86400.0


@pytest.fixture
def base(tmp_path: Path) -> Path:
    return tmp_path / "files"


@pytest.fixture
def files(base: Path) -> FileStore:
    return FileStore(FolderStore(base))


def place(key: str, storage: str = JOBS) -> ObjectKey:
    return ObjectKey("default", storage, key)


def store(files: FileStore, where: ObjectKey, data: bytes) -> str:
    digest = hashlib.sha256(data).hexdigest()
    with files.blobs.scratch() as file:
        file.write_bytes(data)
        files.publish(where, file, len(data), digest, "application/octet-stream")
    return digest


def age(base: Path, seconds: float) -> None:
    then = time.time() - seconds
    for path in sorted(base.rglob("*"), reverse=True):
        os.utime(path, (then, then))


def contents(base: Path) -> set[str]:
    return {path.name for path in base.rglob("contents/*/*")}


@pytest.mark.parametrize("id", ["a", "01M8N629SJK3FCB43T12Y5J2T7", "x_y-z", "é b/c"])
def test_a_key_identifies_its_job(id: str) -> None:
    assert job_of(job_key(id, "out/f")) == id


@pytest.mark.parametrize("key", ["", "id-0123/f", job_key("." * 3, "f"), job_key("x" * 300, "f")])
def test_other_keys_identify_no_job(key: str) -> None:
    assert job_of(key) is None


def test_content_that_a_copy_brings_before_its_key_stays(base: Path, files: FileStore) -> None:
    where = place("f", FILES)
    digest = store(files, where, b"data")
    (base / where.record).unlink()
    age(base, 2 * DAYS)  # as rsync does
    assert files.sweep("default", lambda storage, key: False) == 0
    assert contents(base) == {digest}


def test_content_is_removed_with_its_last_key(base: Path, files: FileStore, monkeypatch) -> None:
    one, two = place(job_key("a", "f")), place("f", FILES)
    digest = store(files, one, b"same")
    assert store(files, two, b"same") == digest
    age(base, 2 * DAYS)
    assert files.sweep("default", lambda storage, key: storage == JOBS) == 0
    assert contents(base) == {digest}
    other = store(files, two, b"other")
    later = time.time() + 2 * DAYS
    monkeypatch.setattr(time, "time", lambda: later)
    assert files.sweep("default", lambda storage, key: False) == len(b"same")
    assert contents(base) == {other}


def test_linking_to_old_content_refreshes_it(base: Path, files: FileStore) -> None:
    where = place(job_key("a", "f"))
    digest = store(files, where, b"data")
    age(base, 2 * DAYS)
    assert files.link(where, 4, digest, "application/octet-stream") is not None
    assert files.blobs.old(f"{where.folder}/contents/{digest[:2]}", DAYS) == {}
    assert files.blobs.remove(where.content(digest), DAYS) is False
    assert contents(base) == {digest}


def test_an_unfinished_upload_is_removed_after_a_day(base: Path, files: FileStore) -> None:
    where, digest = place(job_key("a", "f")), hashlib.sha256(b"12345678").hexdigest()
    with files.blobs.scratch() as file:
        file.write_bytes(b"1234")
        files.add_part(where, file, 0, 4, 8, digest)
    age(base, 0.9 * DAYS)
    files.sweep("default", lambda storage, key: False)
    assert files.received(where, 8, digest) == 4
    age(base, 1.1 * DAYS)
    files.sweep("default", lambda storage, key: False)
    assert files.received(where, 8, digest) == 0
