"""Uploads stay within their disk limit even if parts overlap, and time out if the storage hangs."""

from __future__ import annotations

import asyncio
import hashlib
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from support.waiting import wait_until

from lakeshore import PlaneUnavailable
from lakeshore.server import blobs, context
from lakeshore.server.blobs import FileStore, ObjectKey, blob_store_at
from lakeshore.server.http import Refusal

PLACE = ObjectKey("default", "files", "k")
DATA = bytes(range(100))
DIGEST = hashlib.sha256(DATA).hexdigest()


def _add(files: FileStore, first: int, size: int, digest: str = DIGEST) -> None:
    with files.blobs.scratch() as file:
        file.write_bytes(DATA[first : first + size])
        files.add_part(PLACE, file, first, size, len(DATA), digest)


def _stored_bytes(base: Path) -> int:
    return sum(each.stat().st_size for each in base.rglob("*") if each.is_file())


def test_parts_that_overlap_take_no_more_than_their_upload(tmp_path: Path) -> None:
    files = FileStore(blob_store_at(tmp_path))
    for size in range(1, 40):
        _add(files, 0, size)
    assert _stored_bytes(tmp_path) == 39
    with pytest.raises(ValueError, match="overlap"):
        for first in range(1, 100):
            _add(files, first, 100 - first)
    assert _stored_bytes(tmp_path) <= len(DATA)


def test_an_upload_can_resume_with_another_part_size(tmp_path: Path) -> None:
    files = FileStore(blob_store_at(tmp_path))
    for first, size in ((0, 30), (0, 20), (20, 10), (30, 30), (60, 40)):
        _add(files, first, size)
    assert files.finish(PLACE, len(DATA), DIGEST, "x").size == len(DATA)


def test_unfinished_uploads_are_limited_per_namespace(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blobs, "UPLOADS", 3)
    files = FileStore(blob_store_at(tmp_path))
    for n in range(3):
        _add(files, 0, 10, digest=f"{n:064}")
    with pytest.raises(Refusal, match="3 unfinished") as refusal:
        _add(files, 0, 10)
    assert refusal.value.code == "too_many"
    _add(files, 10, 10, digest=f"{0:064}")


def _presigned(served: Any, operation: str) -> str:
    body = {"key": "k", "operation": operation}
    answer = served.http.post("/v1/namespaces/default/storages/files/presign", json=body)
    return str(answer.json()["url"])


@pytest.mark.slow
def test_jobs_continue_while_the_storage_hangs(served: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    url, release, hanging = _presigned(served, "get"), threading.Event(), []
    monkeypatch.setattr(context, "_STORAGE_SECONDS", 600.0)
    monkeypatch.setattr(FileStore, "find", lambda *_: hanging.append(1) or (release.wait(600) and None))
    with ThreadPoolExecutor(40) as threads:
        try:
            answers = [threads.submit(served.http.get, url) for _ in range(40)]
            wait_until(lambda: len(hanging) == context._STORAGE_THREADS)
            large = {"invocation_id": "a", "queue": "gpu", "args_blob": bytes(2_000_000)}
            assert served.post("/v1/namespaces/default/producer/submit", large).status_code == 200
            assert len(served.poll()) == 1
            monkeypatch.setattr(context, "_STORAGE_SECONDS", 0.05)
            refused = served.http.get(url)
            assert (refused.status_code, refused.headers["retry-after"]) == (503, "1")
            assert "storage" in refused.json()["error"]["message"]
        finally:
            monkeypatch.undo()
            release.set()
        assert {answer.result().status_code for answer in answers} == {404}


def test_a_shutdown_fails_requests_that_wait_for_the_storage(served: Any) -> None:
    hangs = threading.Event()

    async def stopped() -> None:
        waiting = asyncio.create_task(served.app.context.use_storage(hangs.wait, 60))
        await asyncio.sleep(0)  # lets the task run until it waits
        waiting.cancel()  # as uvicorn does
        with pytest.raises(PlaneUnavailable, match="shutting down"):
            await waiting

    try:
        asyncio.run(stopped())
    finally:
        hangs.set()


def test_an_upload_that_took_too_long_replaces_no_newer_file(
    served: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    url, hangs, ended, publish = (
        _presigned(served, "put"),
        threading.Event(),
        threading.Event(),
        FileStore.publish,
    )

    def late(*args: Any) -> Any:
        hangs.wait(60)
        try:
            return publish(*args)
        finally:
            ended.set()

    use_storage = served.app.context.use_storage

    def impatient_with_publish(method: Any, *args: Any, more_seconds: float = 0.0) -> Any:
        if getattr(getattr(method, "func", None), "__func__", None) is late:
            more_seconds = 0.1 - context._STORAGE_SECONDS
        return use_storage(method, *args, more_seconds=more_seconds)

    with monkeypatch.context() as patched:
        patched.setattr(served.app.context, "use_storage", impatient_with_publish)
        patched.setattr(FileStore, "publish", late)
        assert served.http.put(url, content=b"old").status_code == 503
    assert served.http.put(url, content=b"new").status_code == 200
    hangs.set()
    assert ended.wait(60)
    assert served.http.get(_presigned(served, "get")).content == b"new"
