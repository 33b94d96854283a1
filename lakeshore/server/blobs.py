"""File storage by namespace, storage name and key, backed by blobs in a directory or an fsspec file system.

The blob of a key is a small record that refers to the content by its SHA-256. An interrupted download
therefore resumes with the same content, even if the key was overwritten. Paths never contain client input.

Gives each owner a storage of their own under each name, so nobody reads or replaces another's file.

A key that an owner's storage lacks is read from the common one, which has the files without an owner. The
keys in `JOBS` are not divided, since each names its job.
"""

from __future__ import annotations

import contextlib
import datetime as dt
import hashlib
import json
import math
import os
import re
import time
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

from lakeshore.base.install import install_command
from lakeshore.errors import PlaneUnavailable
from lakeshore.planes.blobs import FULL, SCRATCH, FolderStore, read_parts, temporary_file
from lakeshore.server.http import Refusal
from lakeshore.shipping.git_trees.git import clean_url

UPLOADS: Final = 1000
"""The maximum number of unfinished uploads per namespace."""
UPLOAD_SECONDS: Final = 86400.0
"""An upload that has received no data for this many seconds is removed."""
_TIDY_SECONDS: Final = 3600.0
_SWEEP_SECONDS: Final = 86400.0
_SEPARATOR: Final = "\x1f"
"""No request can name such a storage, because names have no control characters."""


def hash_names(*names: str) -> str:
    """Return an unambiguous hash of a sequence of names."""
    text = "\0".join(f"{len(name)}:{name}" for name in names)
    return hashlib.sha256(text.encode("utf-8", "surrogatepass")).hexdigest()


@dataclass(frozen=True, slots=True)
class ObjectKey:
    """Identifies a file by its namespace, storage name and key. `writer` is the job that is writing it."""

    ns: str
    storage: str
    name: str
    writer: str | None = None

    @property
    def folder(self) -> str:
        """The directory of the namespace."""
        return hash_names("ns", self.ns)

    @property
    def record(self) -> str:
        """The name of the blob that holds the key's record."""
        return f"{self.folder}/keys/{hash_names('key', self.storage, self.name)}"

    def content(self, digest: str) -> str:
        """Return the name of the blob that holds the content with this digest."""
        return f"{self.folder}/contents/{digest[:2]}/{digest}"

    def upload(self, total: int, digest: str) -> str:
        """Return the directory for the parts of one upload."""
        return f"{self.folder}/uploads/{hash_names('up', self.storage, self.name, str(total), digest)}"


@dataclass(frozen=True, slots=True)
class FileRecord:
    """A stored file: its SHA-256 (hex), size in bytes, media type, and write time (Unix seconds)."""

    digest: str
    size: int
    media: str
    at: float


Check = Callable[[], object]
"""Called just before a key is written. It raises if the write is no longer allowed."""


class FileStore:
    """The files of one control plane. Its methods block."""

    def __init__(self, blobs: BlobStore) -> None:
        self.blobs = blobs
        self._tidied_at = -math.inf

    def find(self, key: ObjectKey) -> FileRecord | None:
        """Return the record of a key, or None if the key does not exist."""
        record = self._read(key.record)
        if record is None:
            return None
        return FileRecord(record["digest"], record["size"], record["media"], record["at"])

    def _read(self, record: str) -> dict[str, Any] | None:
        try:
            fields: dict[str, Any] = json.loads(self.blobs.read(record))
        except FileNotFoundError:
            return None
        return fields

    def publish(
        self, key: ObjectKey, file: Path, size: int, digest: str, media: str, check: Check = lambda: None
    ) -> FileRecord:
        """Store a scratch file under a key."""
        record = self.link(key, size, digest, media, check)
        if record is None:
            self.blobs.put(key.content(digest), file)
            record = self._write(key, size, digest, media, check)
        return record

    def link(
        self, key: ObjectKey, size: int, digest: str, media: str, check: Check = lambda: None
    ) -> FileRecord | None:
        """Point a key at content that the namespace already has. Return None if the content is missing."""
        content = key.content(digest)
        if self.blobs.size(content) != size or not self.blobs.keep(content):
            return None
        return self._write(key, size, digest, media, check)

    def _write(self, key: ObjectKey, size: int, digest: str, media: str, check: Check) -> FileRecord:
        record = FileRecord(digest, size, media, time.time())
        fields = {
            "ns": key.ns,
            "storage": key.storage,
            "key": key.name,
            "writer": key.writer,
            **asdict(record),
        }
        with self.blobs.scratch() as file:
            file.write_text(json.dumps(fields), "utf-8")
            check()
            self.blobs.put(key.record, file)
        return record

    def sweep(self, ns: str, is_gone: Callable[[str, str], bool]) -> int:
        """Remove old uploads, keys for which `is_gone(storage, key)` is true, and unreferenced content.

        Returns
        -------
        int
            The number of bytes freed.
        """
        seconds = _SWEEP_SECONDS  # anything younger stays, since its job or key may not have been written yet
        folder = hash_names("ns", ns)
        self.blobs.tidy(f"{folder}/uploads", UPLOAD_SECONDS)
        released = set()
        for name in self.blobs.old(f"{folder}/keys", seconds):
            record = self._read(f"{folder}/keys/{name}")
            if record is not None and is_gone(record["storage"], record["key"]):
                self.blobs.remove(f"{folder}/keys/{name}", seconds)
                released.add(record["digest"])
        unused = {
            digest: size
            for start in self.blobs.names(f"{folder}/contents")
            for digest, size in self.blobs.old(f"{folder}/contents/{start}", seconds).items()
            if digest in released or not self._may_await_key(f"{folder}/contents/{start}/{digest}", seconds)
        }
        if unused:  # listed before the keys are read, so a key written meanwhile keeps its content
            for name in self.blobs.names(f"{folder}/keys"):
                record = self._read(f"{folder}/keys/{name}")
                unused.pop("" if record is None else record["digest"], None)
        return sum(
            size
            for digest, size in unused.items()
            if self.blobs.remove(f"{folder}/contents/{digest[:2]}/{digest}", seconds)
        )

    def _may_await_key(self, content: str, seconds: float) -> bool:
        """Return whether a content may have been copied here before its key. Buckets date a copy as new."""
        return isinstance(self.blobs, FolderStore) and self.blobs.has_arrived_within(content, seconds)

    # -- uploads in parts -------------------------------------------------------

    def add_part(self, key: ObjectKey, file: Path, first: int, size: int, total: int, digest: str) -> None:
        """Add a scratch file as a part of an upload, unless the upload already has these bytes.

        Raises
        ------
        Refusal
            If the namespace has too many unfinished uploads.
        ValueError
            If the parts add up to more than the upload's size. The parts are then removed.
        """
        if time.monotonic() - self._tidied_at > _TIDY_SECONDS:
            self._tidied_at = time.monotonic()
            self.blobs.tidy(f"{key.folder}/uploads", UPLOAD_SECONDS)
        upload = key.upload(total, digest)
        parts = self.blobs.names(upload)
        if not parts and len(self.blobs.names(f"{key.folder}/uploads")) >= UPLOADS:
            raise Refusal(
                "too_many",
                f"this namespace has reached the limit of {UPLOADS:,} unfinished uploads. Finish some of "
                f"them, or retry later. Unfinished uploads are removed after {UPLOAD_SECONDS / 3600:g} "
                "hours.",
                retry_after=60,
            )
        if parts and first + size <= self.received(key, total, digest):
            return
        for name in [name for name in parts if name.startswith(f"{first:020d}-")]:
            if parts[name] >= size:
                return
            if self.blobs.remove(f"{upload}/{name}", 0.0):
                del parts[name]
        if sum(parts.values()) + size > total:
            self.blobs.drop(upload)
            raise ValueError(
                "Content-Range: the uploaded parts overlap and add up to more than the file's size "
                f"({total:,} bytes). The parts were removed. Restart the upload."
            )
        self.blobs.put(f"{upload}/{first:020d}-{size}", file)

    def received(self, key: ObjectKey, total: int, digest: str) -> int:
        """Return the number of bytes received, from the start of the upload to the first gap."""
        return sum(size for _, size in self._parts(key, total, digest))

    def _parts(self, key: ObjectKey, total: int, digest: str) -> list[tuple[str, int]]:
        """Return the contiguous parts from the start of the upload, choosing the largest at each offset."""
        names = self.blobs.names(key.upload(total, digest))
        parts, end = [], 0
        for name, size in sorted(names.items(), key=lambda part: (part[0].partition("-")[0], -part[1])):
            if end < total and name == f"{end:020d}-{size}":
                parts.append((name, size))
                end += size
        return parts

    def finish(
        self, key: ObjectKey, total: int, digest: str, media: str, check: Check = lambda: None
    ) -> FileRecord:
        """Join the parts of an upload and publish them.

        Raises
        ------
        Refusal
            If the joined parts do not match the declared size and digest. The parts are then removed.
        """
        upload = key.upload(total, digest)
        with self.blobs.scratch() as file:
            sha256, size = hashlib.sha256(), 0
            # another request that finishes the same upload may remove the parts meanwhile
            with file.open("wb") as out, contextlib.suppress(FileNotFoundError):
                for name, length in self._parts(key, total, digest):
                    for data in self.blobs.parts(f"{upload}/{name}", 0, length):
                        sha256.update(data)
                        size += out.write(data)
            if size == total and sha256.hexdigest() == digest:
                record = self.publish(key, file, size, digest, media, check)
            else:
                linked = self.link(key, total, digest, media, check)  # from the other request
                if linked is not None:
                    return linked
                self.blobs.drop(upload)
                raise Refusal("bad_digest", wrong_digest(sha256.hexdigest(), digest))
        self.blobs.drop(upload)
        return record


def wrong_digest(actual: str, announced: str) -> str:
    """Return the error message for content that does not match its declared digest."""
    return (
        f"expected content with SHA-256 {announced}, got {actual}. The file changed during the upload; "
        "restart the upload."
    )


# Blob storage. Writes are atomic: a blob is either complete or absent.

_INCOMPLETE: Final = ".begun"
"""The suffix of incomplete blobs, which earlier versions stored next to the complete ones."""
_FRESH_SECONDS: Final = 43200.0
"""A younger blob does not need to be refreshed, because a sweep only removes blobs older than a day."""
_CREDENTIAL: Final = re.compile(r"//[^/@\s]*@")
_BUCKETS: Final = frozenset({"s3", "s3a", "gs", "gcs"})
_ATOMIC: Final = _BUCKETS | {"abfs", "abfss", "az", "memory"}
"""The protocols of object stores, in which an interrupted write leaves no partial object."""


def blob_store_at(location: str | Path) -> BlobStore:
    """Return the blob store for a directory or an fsspec URL (``s3://bucket/path``).

    Raises
    ------
    PlaneUnavailable
        If the package for the URL is not installed, or the storage is unreachable.
    """
    if isinstance(location, Path) or "://" not in location:
        return FolderStore(Path(location))
    return FsspecStore(location)


class FsspecStore:
    """Blobs in an fsspec file system, with the same methods as `FolderStore`.

    Errors are converted to `PlaneUnavailable`, with credentials removed from the message.
    """

    def __init__(self, url: str) -> None:
        self._shown_url = clean_url(url)
        try:
            import fsspec  # type: ignore[import-untyped]
        except ImportError:
            raise PlaneUnavailable(
                f"storage {self._shown_url!r} requires the fsspec package (and s3fs for s3://). "
                f"Run: {install_command('storage')} s3fs"
            ) from None
        with self._errors("opened"):
            self._fs, path = fsspec.core.url_to_fs(url)
            self._base = str(path).rstrip("/")
            names = self._fs.protocol
            self._protocols = {names} if isinstance(names, str) else set(names)
            self._is_atomic = bool(self._protocols & _ATOMIC)
            self._bucket = self._base.partition("/")[0] if self._protocols & _BUCKETS else ""
            if self._bucket and not self._fs.exists(self._bucket):
                # `exists` is also false for rejected credentials (s3fs), and for an empty bucket whose
                # metadata they may not read (gcsfs); `ls` raises the reason, or returns an empty list
                self._fs.ls(self._bucket)

    @contextlib.contextmanager
    def _errors(self, verb: str) -> Iterator[None]:
        """Convert errors to `PlaneUnavailable`, except for a full disk and for reading a missing blob."""
        reason = ""
        try:
            yield
        except PlaneUnavailable:
            raise
        except FileNotFoundError as exc:
            if verb == "read":
                raise
            reason = f"bucket not found ({exc}): create the bucket, or check its name"
        except PermissionError as exc:
            reason = f"{exc}: check the credentials that the server was started with"
        except Exception as exc:  # each kind of storage has errors of its own
            if isinstance(exc, OSError) and exc.errno in FULL:
                raise
            reason = f"{type(exc).__name__}: {exc}"
        if reason:  # raised outside `except`, so the original error and its credentials are not chained
            line = " ".join(_CREDENTIAL.sub("//***@", reason).split())[:300].rstrip(".")
            raise PlaneUnavailable(
                f"storage {self._shown_url!r} could not be {verb} ({line}). Check that it exists and that "
                "the server has permission to read, write and list it."
            )

    def scratch(self) -> contextlib.AbstractContextManager[Path]:
        """Yield a file in the system's temporary directory."""
        return temporary_file(None)

    def put(self, name: str, file: Path) -> None:
        """Upload a file."""
        target = f"{self._base}/{name}"
        with self._errors("written"):
            if self._is_atomic:
                self._fs.put_file(str(file), target)
                return
            incomplete = f"{self._base}/{SCRATCH}/{os.urandom(8).hex()}"
            for path in (incomplete, target):
                self._fs.makedirs(path.rpartition("/")[0], exist_ok=True)
            self._fs.put_file(str(file), incomplete)
            self._fs.mv(incomplete, target)

    def size(self, name: str) -> int | None:
        """Return a blob's size in bytes, or None if it does not exist."""
        info = self._info(name)
        return None if info is None else int(info["size"])

    def _info(self, name: str) -> dict[str, Any] | None:
        try:
            with self._errors("read"):
                self._fs.invalidate_cache()
                info: dict[str, Any] = self._fs.info(f"{self._base}/{name}")
        except FileNotFoundError:
            return None
        return info

    def read(self, name: str) -> bytes:
        """Read a small blob in one request. `open` makes several, and fails after a concurrent write."""
        with self._errors("read"):
            self._fs.invalidate_cache()
            data: bytes = self._fs.cat_file(f"{self._base}/{name}")
        return data

    def parts(self, name: str, first: int = 0, size: int | None = None) -> Iterator[bytes]:
        """Yield a blob's bytes."""
        with (
            self._errors("read"),
            self._fs.open(f"{self._base}/{name}", "rb", cache_type="readahead") as file,
        ):
            file.seek(first)
            yield from read_parts(file, size)

    def names(self, folder: str) -> dict[str, int]:
        """Return the sizes of the blobs in a directory, by name."""
        return {name: int(info["size"] or 0) for name, info in self._infos(folder).items()}

    def _infos(self, folder: str) -> dict[str, dict[str, Any]]:
        try:
            with self._errors("read"):
                self._fs.invalidate_cache()
                infos = self._fs.ls(f"{self._base}/{folder}", detail=True)
        except FileNotFoundError:
            return {}
        by_name = {str(info["name"]).rstrip("/").rpartition("/")[2]: info for info in infos}
        return {name: info for name, info in by_name.items() if name and not name.endswith(_INCOMPLETE)}

    def drop(self, folder: str) -> None:
        """Remove a directory and its contents."""
        with contextlib.suppress(FileNotFoundError), self._errors("read"):
            self._fs.rm(f"{self._base}/{folder}", recursive=True)

    def tidy(self, folder: str, seconds: float) -> None:
        """Remove entries older than `seconds`. A subdirectory is as old as its newest blob."""
        newest: dict[str, float] = {}
        with contextlib.suppress(FileNotFoundError), self._errors("read"):
            self._fs.invalidate_cache()
            for path, info in self._fs.find(f"{self._base}/{folder}/", detail=True).items():
                name, at = path.rpartition(f"{folder}/")[2].partition("/")[0], _changed_at(info)
                newest[name] = max(newest.get(name, 0.0), at)
        for name, at in newest.items():
            if name and time.time() - at > seconds:
                self.drop(f"{folder}/{name}")

    def remove_broken_writes(self, seconds: float) -> None:
        """Remove the leftovers of interrupted writes that are older than `seconds`.

        On S3 this includes multipart uploads, which listings do not show. They are stored and billed until
        they are completed or aborted (Amazon S3 API Reference, CreateMultipartUpload). Other storage services
        remove theirs automatically.
        """
        self.tidy(SCRATCH, seconds)
        marker: dict[str, str] | None = {} if "s3" in self._protocols else None
        prefix = f"{self._base.partition('/')[2]}/".lstrip("/")
        while marker is not None:
            with self._errors("cleared of incomplete uploads"):
                page = self._fs.call_s3(
                    "list_multipart_uploads", Bucket=self._bucket, Prefix=prefix, **marker
                )
            for upload in page.get("Uploads", ()):
                if time.time() - upload["Initiated"].timestamp() > seconds:
                    with contextlib.suppress(FileNotFoundError), self._errors("read"):  # it just finished
                        self._fs.abort_mpu(self._bucket, upload["Key"], upload["UploadId"])
            marker = None
            if page.get("IsTruncated"):
                marker = {"KeyMarker": page["NextKeyMarker"], "UploadIdMarker": page["NextUploadIdMarker"]}

    def keep(self, name: str) -> bool:
        """Refresh an aging blob's timestamp by copying it within the storage. Return whether it is kept."""
        info = self._info(name)
        if info is None:
            return False
        if time.time() - _changed_at(info) < _FRESH_SECONDS:
            return True
        if not self._is_atomic:
            return False  # the caller uploads it again
        path, copy = f"{self._base}/{name}", f"{SCRATCH}/{os.urandom(8).hex()}"
        try:
            with self._errors("read"):
                self._fs.copy(path, f"{self._base}/{copy}")
                self._fs.copy(f"{self._base}/{copy}", path)
        except FileNotFoundError:
            return False
        finally:
            self.drop(copy)
        return True

    def old(self, folder: str, seconds: float) -> dict[str, int]:
        """Return the sizes of the blobs in a directory whose timestamps are older than `seconds`."""
        return {
            name: int(info["size"] or 0)
            for name, info in self._infos(folder).items()
            if time.time() - _changed_at(info) > seconds
        }

    def remove(self, name: str, seconds: float) -> bool:
        """Remove a blob if it is older than `seconds`, and return whether it was removed."""
        info = self._info(name)
        if info is None or time.time() - _changed_at(info) < seconds:
            return False
        self.drop(name)
        return True


BlobStore = FolderStore | FsspecStore


def _changed_at(info: dict[str, Any]) -> float:
    """Return a blob's write time in Unix seconds, or infinity (never old) if the storage reports none."""
    for name in ("LastModified", "last_modified", "mtime", "updated", "created"):
        at = info.get(name)
        if isinstance(at, str):
            with contextlib.suppress(ValueError):
                at = dt.datetime.fromisoformat(at)
        if isinstance(at, dt.datetime):
            return at.timestamp()
        if isinstance(at, (int, float)):
            return float(at)
    return math.inf


def owned(key: ObjectKey, owner: str | None) -> ObjectKey:
    """Return an owner's version of a key."""
    if owner is None:
        return key
    return replace(key, storage=f"{key.storage}{_SEPARATOR}{owner}")


def common(key: ObjectKey) -> ObjectKey:
    """Return the version of a key that has no owner."""
    return replace(key, storage=key.storage.partition(_SEPARATOR)[0])


def owner_of(key: ObjectKey) -> str | None:
    """Return the owner whose storage has a key."""
    return key.storage.partition(_SEPARATOR)[2] or None
