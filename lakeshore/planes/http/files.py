"""Transfer files and code over HTTP: signed URLs, resumable uploads, and `push_code`.

Both sides verify the SHA-256 of each file. Requests to another server's URL do not include the token.
"""

from __future__ import annotations

import hashlib
import json
import os
import sys
import time
import warnings
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any, Final
from urllib.parse import urlencode, urlsplit

from lakeshore.base import text
from lakeshore.base.locks import Lock
from lakeshore.base.retry import Backoff, retry
from lakeshore.errors import DispatchError, NotSupported, PlaneUnavailable
from lakeshore.planes.http.client import HttpClient, RetryableError
from lakeshore.planes.http.connection import (
    ConnectionFailure,
    HttpxStream,
    Response,
    exchange,
    media_type,
    run,
)
from lakeshore.planes.protocol import (
    FILE,
    FOLDER,
    HEADER,
    LOOKUP,
    OBJECT_BYTES,
    PART_BYTES,
    PRESIGN,
    REGISTER,
    arrived,
    digest_header,
    read_digest,
)
from lakeshore.shipping.git_trees.git import PackedTree, Repository, shipped

JSON: Final = "application/json"
_FILES_PATH: Final = "/v1/files/"
_URL_SECONDS: Final = 3600
_LEAST_PART: Final = 256 * 1024
_MOST_STALLS: Final = 5
_FINISH_SECONDS: Final = 600.0
"""The seconds that a control plane may take to assemble a large file from its parts."""


@dataclass(frozen=True, slots=True)
class Pushed:
    """Uploaded code: the root of its work tree, the stamp that identifies it, and the paths of its files.

    `notes` says which files were left out.
    """

    top: Path
    stamp: dict[str, Any]
    paths: frozenset[str]
    notes: list[str]


@dataclass(frozen=True, slots=True)
class StoredFile:
    """The SHA-256 of a file on a control plane, and whether the file is the archive of a directory."""

    digest: str
    is_folder: bool


class _PushedTrees:
    """The code that this process has pushed, by work tree."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self.lock = Lock()
        self.trees: dict[Path, tuple[Any, Pushed]] = {}


class FileTransfers:
    """The methods of `HttpDispatch` for files and code."""

    _reading_job: str | None = None

    def __init__(self, client: HttpClient) -> None:
        self._client = client
        self._pushed = _PushedTrees()

    def push_code(self, folder: Path | str | None = None) -> dict[str, Any] | None:
        """Upload the current state of a git work tree, and return the stamp that workers use to mount it.

        An identical tree is stored only once. Uncommitted changes and untracked files that are not in
        ``.gitignore`` are included, and the stamp is then marked ``dirty``. List further files to exclude in
        ``.lakeshoreignore``. An untracked hidden file is included only if ``.lakeshoreinclude`` lists it. The
        index, the files and ``.git`` are not modified, and no git hook runs.

        Parameters
        ----------
        folder : path, optional
            Any directory in the work tree. Defaults to the working directory.

        Returns
        -------
        dict or None
            A dict with the keys ``remote``, ``commit``, ``branch``, ``dirty``, ``tree``, ``digest``,
            ``archiveKey``, ``storageName``, ``sizeBytes`` and ``submodules``. None if the directory is not
            in a git repository or git is not installed.

        Raises
        ------
        TransportError
            If git fails, or the tree exceeds the size limit. The message then names the largest files.
        DispatchError
            If the control plane does not store files or cannot be reached.
        """
        pushed = self.push_tree(Path.cwd() if folder is None else Path(folder))
        return None if pushed is None else dict(pushed.stamp)

    def push_tree(self, folder: Path) -> Pushed | None:
        """Upload the work tree that contains `folder`. See `push_code`."""
        repository = Repository.find(folder)
        if repository is None:
            return None
        repository.apply_exclusions(Path.cwd())
        if self._pushed.pid != os.getpid():  # a lock may have been held during the fork
            self._pushed = _PushedTrees()
        pushed_trees = self._pushed
        with pushed_trees.lock:
            state = repository.state()
            before = pushed_trees.trees.get(repository.top)
            if before is not None and before[0] == state:
                return before[1]
            with shipped(repository) as shipment:
                stored = before is not None and before[1].stamp["digest"] == shipment.stamp["digest"]
                if not stored:
                    _announce(repository.top, shipment)
                    self._store(shipment)
                pushed = Pushed(repository.top, shipment.stamp, shipment.paths, shipment.notes)
            pushed_trees.trees[repository.top] = (state, pushed)
        if shipment.notes and (before is None or before[1].notes != shipment.notes):
            warnings.warn(
                f"push_code: some files in {str(repository.top)!r} were left out of the code archive: "
                f"{'; '.join(shipment.notes)}",
                stacklevel=2,
            )
        return pushed

    def _store(self, shipment: PackedTree) -> None:
        stamp = shipment.stamp
        digest = stamp["digest"].removeprefix("sha256:")
        self.put_file(stamp["storageName"], stamp["archiveKey"], shipment.archive, stamp["sizeBytes"], digest)
        names = ("remote", "commit", "branch", "backend", "archiveKey", "storageName", "sizeBytes")
        row = {name: stamp[name] for name in (*names, "submodules", "dirty")}
        query = urlencode({"remote": row["remote"], "commit": row["commit"]})
        found = self._exchange("push_code", "GET", f"{self._client.path(LOOKUP)}?{query}", missing_ok=True)
        if found.status == 404 or _json(found).get("archiveKey") != row["archiveKey"]:
            body = json.dumps(row).encode()
            self._exchange("push_code", "POST", self._client.path(REGISTER), body, {"Content-Type": JSON})

    @property
    def keeps_files(self) -> bool:
        """Whether the control plane stores files. Only legacy control planes do not."""
        return not run(self._client.is_legacy(self._client.blocking, "put_file"))

    def _connection(self) -> dict[str, Any]:
        """Return the arguments, including the token, that recreate this client in a child process."""
        client = self._client
        return {
            "base_url": client.address.url,
            "token": client.secret.source,
            "namespace": client.namespace,
            "timeout": client.timeout,
            "insecure": True,
        }

    def put_file(
        self,
        storage: str,
        key: str,
        file: IO[bytes],
        size: int,
        digest: str,
        media: str = FILE,
        *,
        claim: tuple[str, int] | None = None,
    ) -> None:
        """Upload a file under a key. Other clients can see it only once the upload is complete.

        Data that is already stored is not sent again, and an interrupted upload is resumed.

        Parameters
        ----------
        storage, key : str
            The name of the storage, and the key within it.
        file : binary file
            A seekable file, which must not change during the upload.
        size, digest : int, str
            The file's size in bytes, and its SHA-256 in hexadecimal.
        media : str
            The media type that `get_file` returns.
        claim : tuple, optional
            The job id and fence of the claim that wrote the file. If the claim is lost, nothing is stored.

        Raises
        ------
        ClaimLost
            If the claim is no longer current.
        DispatchError
            If the file is too large, or changed during the upload.
        PlaneUnavailable
            If the control plane does not respond.
        """
        upload: dict[str, object] = {"sizeBytes": size}
        if claim is not None:
            upload["invocation_id"], upload["fence"] = claim
        url = self._url("put", storage, key, **upload)
        headers = {"Repr-Digest": digest_header(digest), "Content-Type": media}
        if not url.startswith(_FILES_PATH):
            file.seek(0)
            self._exchange("put_file", "PUT", url, file.read(), {"Content-Type": media})
            return
        part, stalls, have = PART_BYTES, 0, -1
        range_, data = f"bytes */{size}", b""
        while True:
            answer = self._send("put_file", "PUT", url, data, {**headers, "Content-Range": range_})
            if answer.status == 403:
                url = self._url("put", storage, key, **upload)
                stalls += 1
            elif answer.status == 413 and len(data) > _LEAST_PART:
                part = max(_LEAST_PART, len(data) // 4)  # a proxy has a lower limit for bodies
            elif answer.status == 202:
                now = arrived(answer.headers.get("range"))
                stalls, have = (0 if now > have else stalls + 1), now
            elif answer.status < 300:
                return
            else:
                raise self._error("put_file", answer, size)
            if stalls > _MOST_STALLS:
                raise PlaneUnavailable(
                    f"put_file: the upload of {key!r} to {self._client.address.url} is making no progress: "
                    f"{max(have, 0):,} of {size:,} bytes after {stalls} attempts. Check the server's log."
                )
            first = max(have, 0)
            file.seek(first)
            data = file.read(min(part, size - first))
            if not data:
                raise DispatchError(
                    f"put_file: cannot finish uploading {key!r}: expected {size:,} bytes, but the local "
                    "file is shorter. It may have changed during the upload. Upload it again."
                )
            range_ = f"bytes {first}-{first + len(data) - 1}/{size}"

    def describe_file(self, storage: str, key: str) -> StoredFile | None:
        """Return the ``digest`` and ``is_folder`` of a stored file, or None if the key is not found."""
        url = self._url("get", storage, key)
        answer = self._exchange("describe_file", "HEAD", url, missing_ok=True)
        try:
            digest = read_digest(answer.headers.get("repr-digest"))
        except ValueError:
            raise self._client.malformed("describe_file", "the header Repr-Digest is invalid") from None
        return None if digest is None else StoredFile(digest, media_type(answer.headers) == FOLDER)

    def get_file(self, storage: str, key: str, into: IO[bytes], *, most: int = OBJECT_BYTES) -> str | None:
        """Download a file into `into` and return its media type, or None if the key is not found.

        Parameters
        ----------
        most : int
            The maximum number of bytes to accept. Defaults to 64 GiB, the limit for any stored file.

        Raises
        ------
        DispatchError
            If the downloaded data does not match the stored checksum, or is larger than `most`.
        PlaneUnavailable
            If the control plane does not respond.
        """
        url = self._url("get", storage, key)
        client, backoff = self._client, self._client.backoff()
        tag, hashed, have, refused = "", hashlib.sha256(), 0, 0
        while True:
            stream = client.connection.open(
                "GET",
                url,
                content=None,
                accept="*/*",
                read_timeout=client.timeout,
                headers={"Range": f"bytes={have}-", "If-Match": tag} if have else {},
            )
            try:
                client.check_answered("get_file", PRESIGN, stream)
            except RetryableError as error:
                self._pause("get_file", error, backoff)
                continue
            assert isinstance(stream, HttpxStream)
            with stream:
                if stream.status == 404 and (HEADER.lower() in stream.headers or client.legacy is not False):
                    return None
                if stream.status == 403 and refused <= _MOST_STALLS:  # the URL may have expired
                    refused += 1
                    url = self._url("get", storage, key)
                    continue
                is_replaced = stream.status in (412, 416) and refused <= _MOST_STALLS
                if have and (is_replaced or _is_other_part(stream, tag, have)):
                    tag, hashed, have, refused = "", hashlib.sha256(), 0, refused + 1
                    continue
                if stream.status not in (200, 206):
                    part = stream.read()
                    body = part if isinstance(part, bytes) else b""
                    raise self._error("get_file", Response(stream.status, stream.headers, body))
                if stream.status == 200:
                    have, hashed = 0, hashlib.sha256()
                    into.seek(0)
                    into.truncate()
                before = have
                have, failure = _receive(stream, into, hashed, have, most)
                if failure is None:
                    return self._checked(stream, hashed, key)
                if have > before:
                    backoff, refused = client.backoff(), 0
                tag = stream.headers.get("etag", "").strip()
                have = have if tag.startswith('"') else 0  # a weak ETag cannot resume: RFC 9110, 8.8.1
            self._pause("get_file", RetryableError(failure.reason, maybe_applied=True), backoff)

    def _pause(self, verb: str, error: RetryableError, backoff: Backoff) -> None:
        """Sleep before the next attempt, or raise if no time is left."""
        pause = backoff.next_pause(error.retry_after)
        if pause > backoff.seconds_left:
            raise self._client.unavailable(verb, error) from None
        time.sleep(pause)

    @staticmethod
    def _checked(stream: HttpxStream, hashed: Any, key: str) -> str:
        try:
            wanted = read_digest(stream.headers.get("repr-digest"))
        except ValueError:
            wanted = None
        if wanted is not None and wanted != hashed.hexdigest():
            raise DispatchError(
                f"get_file: the download of {key!r} does not match the file's stored digest (checksum). "
                "Download it again."
            )
        return media_type(stream.headers)

    def _url(self, operation: str, storage: str, key: str, **more: object) -> str:
        """Return the signed URL for an operation: a path on the control plane, or another server's URL."""
        body = {"key": key, "operation": operation, "expiresIn": _URL_SECONDS, **more}
        if operation == "get" and self._reading_job is not None and not self._client.legacy:
            body["invocation_id"] = self._reading_job
        answer = self._exchange(
            "presign",
            "POST",
            self._client.path(PRESIGN, name=storage),
            json.dumps(body).encode(),
            {"Content-Type": JSON},
        )
        url = _json(answer).get("url")
        if not isinstance(url, str):
            raise self._client.malformed("presign", "the field 'url' is missing")
        parts = urlsplit(url)
        if _FILES_PATH in parts.path and self._client.legacy is False:
            # Use only the path: the control plane may know itself by a different host name than clients do.
            return parts.path[parts.path.index(_FILES_PATH) :]
        loopback = parts.hostname in ("127.0.0.1", "localhost", "::1")
        if parts.scheme != "https" and not (parts.scheme == "http" and loopback):
            raise DispatchError(
                f"the control plane at {self._client.address.url} returned a presigned URL that is not "
                f"https ({parts.scheme}://...), so files would be sent unencrypted. Configure the control "
                "plane's file storage to use https."
            )
        return url

    def _exchange(
        self,
        verb: str,
        method: str,
        path: str,
        content: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        *,
        missing_ok: bool = False,
    ) -> Response:
        """Send a request with retries, and raise for an error status. `missing_ok` allows a 404."""
        answer = self._send(verb, method, path, content, headers or {})
        missing = answer.status == 404 and not self._client.is_foreign_404(answer)
        if answer.status < 300 or (missing_ok and missing):
            return answer
        raise self._error(verb, answer, len(content or b""))

    def _send(
        self, verb: str, method: str, path: str, content: bytes | None, headers: Mapping[str, str]
    ) -> Response:
        """Send a request with retries, and return the response even if it has an error status."""
        client = self._client
        seconds = max(client.timeout, 1.0) + (_FINISH_SECONDS if method == "PUT" else 0.0)

        def send() -> Response:
            response = run(
                exchange(
                    client.blocking,
                    method,
                    path,
                    content=content,
                    accept=JSON,
                    read_timeout=seconds,
                    headers=headers,
                )
            )
            client.check_answered(verb, PRESIGN, response)
            assert isinstance(response, Response)
            return response

        try:
            return retry(
                send,
                errors=RetryableError,
                backoff=client.backoff(),
                on_error=lambda error: error.retry_after,
            )
        except RetryableError as error:
            failure = error
        raise client.unavailable(verb, failure)

    def _error(self, verb: str, answer: Response, size: int = 0) -> DispatchError:
        client = self._client
        if client.is_foreign_404(answer):
            return client.not_lakeshore(verb, answer)
        if answer.status in (404, 405, 501) and client.legacy is not False:
            return NotSupported(
                f"the control plane at {client.address.url} does not store files ({answer.status}).",
                subject=verb,
            )
        return client.error_of(verb, PRESIGN, answer, size=size)


def _is_other_part(stream: HttpxStream, tag: str, first: int) -> bool:
    """Return whether a partial response has the wrong offset or ETag. Some servers ignore If-Match."""
    headers = stream.headers
    is_next = headers.get("content-range", "").startswith(f"bytes {first}-")
    return stream.status == 206 and not (is_next and headers.get("etag", tag).strip() == tag)


def _receive(
    stream: HttpxStream, into: IO[bytes], hashed: Any, have: int, most: int
) -> tuple[int, ConnectionFailure | None]:
    """Write a response body to `into`. Return the file's new size, and the failure if the body is incomplete.

    Raises
    ------
    DispatchError
        If the file has more than `most` bytes.
    """
    length = stream.headers.get("content-length", "")
    end = have + int(length) if length.isdecimal() else None
    while True:
        part = stream.read()
        if isinstance(part, ConnectionFailure):
            return have, part
        if part is None:
            if end is not None and have < end:
                return have, ConnectionFailure("the response ended early", maybe_applied=True)
            return have, None
        if have + len(part) > (most if end is None else min(most, end)):
            limit = most if end is None else min(most, end)
            raise DispatchError(
                f"get_file: the download was stopped: expected at most {limit:,} bytes, but the server sent "
                "more."
            )
        hashed.update(part)
        have += into.write(part)


def _json(answer: Response) -> dict[str, Any]:
    try:
        body = json.loads(answer.body)
    except (ValueError, RecursionError):
        return {}
    return body if isinstance(body, dict) else {}


def _announce(top: Path, tree: PackedTree) -> None:
    """Name a work tree that reaches beyond the directory from which a job is submitted."""
    if sys.stderr is not None and not top.is_relative_to(Path.cwd()):
        n_files = len(tree.paths)
        amount = (
            f"{n_files:,} {text.plural(n_files, 'file')}, {text.size(tree.stamp['sizeBytes'])} compressed"
        )
        sys.stderr.write(f"lakeshore: sending the git tree {text.visible(str(top))} ({amount})\n")
