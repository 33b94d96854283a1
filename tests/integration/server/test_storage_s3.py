"""File storage on S3 (moto's server, in this process), through a control plane subprocess."""

from __future__ import annotations

import hashlib
import io
import json
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import httpx
import pytest
from integration.served import Process

from lakeshore import HttpDispatch, PlaneUnavailable, SyncQueue, run, run_worker, thunk
from lakeshore.planes.protocol import digest_header
from lakeshore.server import blobs as shelves
from lakeshore.server.blobs import FileStore, ObjectKey

moto_server = pytest.importorskip("moto.server")
s3fs = pytest.importorskip("s3fs")

KEY, SECRET = "AKIASEENNOWHERE", "secret-seen-nowhere"


class S3:
    """An S3 server with the bucket ``lake``."""

    def __init__(self) -> None:
        self._server = moto_server.ThreadedMotoServer(ip_address="127.0.0.1", port=0, verbose=False)
        self._server.start()
        host, port = self._server.get_host_and_port()
        self.url = f"http://{host}:{port}"
        self.env = {
            "AWS_ENDPOINT_URL": self.url,
            "AWS_ACCESS_KEY_ID": KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET,
            "AWS_DEFAULT_REGION": "us-east-1",
            "AWS_EC2_METADATA_DISABLED": "true",
            "NO_PROXY": "127.0.0.1",
        }
        self.make("lake")

    def make(self, bucket: str) -> None:
        # The first request imports moto's S3, which takes longer than httpx waits by default.
        assert httpx.put(f"{self.url}/{bucket}", timeout=120).status_code == 200

    def take_anyone(self, so_often: int) -> None:
        """Start verifying credentials after this many more requests."""
        response = httpx.post(f"{self.url}/moto-api/reset-auth", content=str(so_often), timeout=120)
        assert response.status_code == 200

    def stop(self) -> None:
        self._server.stop()


@pytest.fixture(scope="module")
def s3() -> Iterator[S3]:
    made = S3()
    yield made
    made.stop()


@pytest.fixture(scope="module")
def server(s3: S3, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Process]:
    home = tmp_path_factory.mktemp("server")
    with Process(
        home, "--no-auth", "--log", "json", "--storage", "s3://lake/some/where", **s3.env
    ) as process:
        yield process
    assert KEY not in process.said
    assert SECRET not in process.said
    assert "Traceback" not in process.said


@pytest.fixture
def plane(server: Process, request: pytest.FixtureRequest) -> Iterator[HttpDispatch]:
    with closing(HttpDispatch(server.url, namespace=request.node.name[:200], timeout=60)) as plane:
        yield plane


def digest_of(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def put(plane: HttpDispatch, key: str, data: bytes, digest: str | None = None) -> None:
    plane.put_file("s", key, io.BytesIO(data), len(data), digest or digest_of(data))


def get(plane: HttpDispatch, key: str) -> bytes | None:
    into = io.BytesIO()
    return None if plane.get_file("s", key, into) is None else into.getvalue()


def presigned(server: Process, ns: str, **body: Any) -> str:
    answer = httpx.post(f"{server.url}/v1/namespaces/{ns}/storages/s/presign", json=body)
    url: str = answer.json()["url"]
    return url


def test_a_file_is_put_and_got_in_parts_and_whole(plane: HttpDispatch) -> None:
    large = bytes(range(256)) * 80_000  # 20 MB, uploaded in three parts
    for key, data in (("a/small", b"x"), ("empty", b""), ("large", large), ("é ü/\u4e2d", b"name")):
        assert get(plane, key) is None
        put(plane, key, data)
        assert get(plane, key) == data
    put(plane, "a/small", b"anew")
    assert get(plane, "a/small") == b"anew"


def test_a_file_is_there_whole_or_not_at_all(plane: HttpDispatch, server: Process) -> None:
    ns, data = "whole", b"0123456789"
    url = presigned(server, ns, key="k", operation="put", sizeBytes=10)
    told = {"Repr-Digest": digest_header(digest_of(data))}
    first = httpx.put(url, content=data[:4], headers={**told, "Content-Range": "bytes 0-3/10"})
    assert (first.status_code, first.headers["range"]) == (202, "bytes=0-3")
    read = presigned(server, ns, key="k", operation="get")
    assert httpx.get(read).status_code == 404
    asked = httpx.put(url, headers={**told, "Content-Range": "bytes */10"})
    assert asked.headers["range"] == "bytes=0-3"
    last = httpx.put(url, content=data[4:], headers={**told, "Content-Range": "bytes 4-9/10"})
    assert last.status_code == 200
    assert httpx.get(read).content == data
    assert httpx.get(read, headers={"Range": "bytes=3-5"}).content == b"345"
    over = httpx.put(presigned(server, ns, key="o", operation="put", sizeBytes=3), content=b"1234")
    assert over.status_code == 413
    wrong = httpx.put(
        presigned(server, ns, key="w", operation="put"),
        content=b"evil",
        headers={"Repr-Digest": told["Repr-Digest"]},
    )
    assert (wrong.status_code, wrong.json()["error"]["code"]) == (400, "bad_digest")
    short = presigned(server, ns, key="k", operation="get", expiresIn=0.01)
    time.sleep(0.02)
    assert httpx.get(short).status_code == 403


def write() -> str:
    run.write("out/w.bin").write_bytes(b"weights")
    return "out/w.bin"


def read() -> int:
    return len(run.read("out/w.bin").read_bytes())


@pytest.mark.quick
def test_one_worker_reads_what_another_wrote(plane: HttpDispatch, tmp_path: Path) -> None:
    q = SyncQueue("files", dispatch=plane)
    wrote = q.submit(thunk(write).with_options(transport="pickle"))
    assert run_worker(q, once=True, root=tmp_path / "one", allow_pickled=True) == 1
    q.result(wrote, timeout=5)
    length = q.submit(thunk(read).with_options(transport="pickle"))
    assert run_worker(q, once=True, root=tmp_path / "two", allow_pickled=True) == 1
    assert q.result(length, timeout=5) == 7
    assert q.fetch(wrote, "out/w.bin", tmp_path / "here").read_bytes() == b"weights"


def test_a_sweep_removes_only_old_unused_files(
    s3: S3, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    for name, value in s3.env.items():
        monkeypatch.setenv(name, value)
    files = FileStore(shelves.blob_store_at("s3://lake/swept"))

    def store(key: str, data: bytes, ns: str = "a") -> None:
        with files.blobs.scratch() as file:
            file.write_bytes(data)
            files.publish(ObjectKey(ns, "jobs", key), file, len(data), digest_of(data), "x/y")

    store("gone", b"gone")
    store("kept", b"kept")
    store("gone", b"other", ns="b")
    half = ObjectKey("a", "jobs", "half")
    with files.blobs.scratch() as file:
        file.write_bytes(b"1234")
        files.add_part(half, file, 0, 4, 8, digest_of(b"12345678"))
    gone: list[str] = []

    def is_gone(storage: str, key: str) -> bool:
        gone.append(key)
        return key == "gone"

    assert files.sweep("a", is_gone) == 0, "what is new stays"
    now = time.time
    monkeypatch.setattr(shelves.time, "time", lambda: now() + 2 * 86400)
    assert files.link(ObjectKey("a", "jobs", "kept"), 4, digest_of(b"kept"), "x/y") is not None
    assert files.sweep("a", is_gone) == len(b"gone")
    assert files.find(ObjectKey("a", "jobs", "gone")) is None
    assert files.find(ObjectKey("b", "jobs", "gone")) is not None, "another namespace's"
    assert files.find(ObjectKey("a", "jobs", "kept")) is not None
    assert files.received(half, 8, digest_of(b"12345678")) == 0


@pytest.fixture
def here(s3: S3, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Let this process use the server, by new connections."""
    for name, value in s3.env.items():
        monkeypatch.setenv(name, value)
    s3fs.S3FileSystem.clear_instance_cache()
    yield
    s3fs.S3FileSystem.clear_instance_cache()


@pytest.mark.usefixtures("here")
def test_a_sweep_continues_after_a_key_was_rewritten(monkeypatch: pytest.MonkeyPatch) -> None:
    files = FileStore(shelves.blob_store_at("s3://lake/rewritten"))

    def store(key: str, data: bytes) -> None:
        with files.blobs.scratch() as file:
            file.write_bytes(data)
            files.publish(ObjectKey("a", "jobs", key), file, len(data), digest_of(data), "x/y")

    for n in range(3):
        store(f"{n}", b"old")
    now, fs = time.time, files.blobs._fs
    monkeypatch.setattr(shelves.time, "time", lambda: now() + 2 * 86400)
    info, keys = fs.info, []

    def info_and_rewrite(path: str, *args: Any, **kwargs: Any) -> Any:
        found = info(path, *args, **kwargs)
        if "/keys/" in path and len(keys) < 3:
            keys.append(path)
            fs.pipe_file(path, fs.cat_file(path) + b" " * len(keys))
        return found

    monkeypatch.setattr(fs, "info", info_and_rewrite)
    seen: list[str] = []
    files.sweep("a", lambda storage, key: bool(seen.append(key)))
    assert sorted(seen) == ["0", "1", "2"]


@pytest.mark.usefixtures("here")
def test_parts_of_broken_uploads_are_removed_and_those_of_others_stay() -> None:
    store = shelves.blob_store_at("s3://lake/parts")
    for key in ("parts/a/b", "partscript", "others/a"):
        store._fs.call_s3("create_multipart_upload", Bucket="lake", Key=key)
    store.remove_broken_writes(1e12)
    assert len(store._fs.list_multipart_uploads("lake")) == 3, "none is so old"
    store.remove_broken_writes(86400)
    uploads = store._fs.list_multipart_uploads("lake")
    assert {upload["Key"] for upload in uploads} == {"partscript", "others/a"}


@pytest.mark.usefixtures("here")
def test_empty_missing_and_forbidden_buckets_differ(s3: S3, monkeypatch: pytest.MonkeyPatch) -> None:
    s3.make("empty")
    with monkeypatch.context() as patched:  # as gcsfs says it of an empty bucket
        patched.setattr(s3fs.S3FileSystem, "exists", lambda *_: False)
        assert shelves.blob_store_at("s3://empty").names("a") == {}
        with pytest.raises(PlaneUnavailable, match="nowhere.*bucket not found"):
            shelves.blob_store_at("s3://nowhere")
    s3fs.S3FileSystem.clear_instance_cache()
    s3.take_anyone(0)
    try:
        with pytest.raises(PlaneUnavailable, match="credentials"):
            shelves.blob_store_at("s3://lake/x")
    finally:
        s3.take_anyone(10**9)


def test_a_missing_bucket_and_a_dead_server_are_reported(s3: S3, absent_url: str, tmp_path: Path) -> None:
    dead = {**s3.env, "AWS_ENDPOINT_URL": absent_url, "AWS_MAX_ATTEMPTS": "1"}
    for env, bucket, said in ((s3.env, "nowhere", "bucket not found"), (dead, "lake", "s3://lake/x")):
        home = tmp_path / bucket
        home.mkdir()
        with Process(home, "--no-auth", "--log", "json", "--storage", f"s3://{bucket}/x", **env) as process:
            answer = httpx.post(
                f"{process.url}/v1/namespaces/a/storages/s/presign",
                json={"key": "k", "operation": "put"},
                timeout=60,
            )
            assert answer.status_code == 503, answer.text
            assert said in answer.json()["error"]["message"]
            assert httpx.get(f"{process.url}/readyz").status_code == 200, "jobs do not need the file storage"
        assert "Traceback" not in process.said
        for secret in (KEY, SECRET):
            assert secret not in process.said + json.dumps(answer.json())


def test_rejected_credentials_are_reported(s3: S3, server: Process, plane: HttpDispatch) -> None:
    put(plane, "k", b"before")
    s3.take_anyone(0)
    try:
        url = presigned(server, "denied", key="k", operation="put")
        answer = httpx.put(url, content=b"data", timeout=60)
        assert answer.status_code == 503, answer.text
        assert "credentials" in answer.json()["error"]["message"]
        assert SECRET not in answer.text
        assert KEY not in answer.text
    finally:
        s3.take_anyone(10**9)
    put(plane, "k", b"after")
    assert get(plane, "k") == b"after"
