"""Download the code of a control plane's jobs, and upload and download their files."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, cast

from lakeshore import settings
from lakeshore.base.locks import Lock
from lakeshore.planes import files
from lakeshore.shipping.git_trees.archive import BOUNDS, ArchiveRefused
from lakeshore.shipping.git_trees.git import STORAGE
from lakeshore.shipping.git_trees.mount import Mount, MountLock, at, cache_folder_of, read_stamp
from lakeshore.worker.full_disk import retry_unless_full
from lakeshore.worker.heartbeat import retry_while_unavailable

if TYPE_CHECKING:
    from lakeshore.planes.contract import Plane
    from lakeshore.planes.http import HttpDispatch
    from lakeshore.planes.http.files import StoredFile
    from lakeshore.planes.remote import RemotePlane
    from lakeshore.wire.job_config import JobConfig


class RemoteFiles:
    """Transfers the code and files of one control plane's jobs.

    Parameters
    ----------
    plane : RemotePlane, optional
        The client for the control plane.
    connection : dict, optional
        The arguments from `to_child`, for creating a client on first use. Most jobs in a child need none.
    code_mounts : bool
        Whether jobs may run the code that they were submitted with.
    keep : bool
        Whether to keep a job's code mounted until a job with different code arrives.
    """

    def __init__(
        self,
        plane: RemotePlane | None,
        connection: Mapping[str, Any] | None = None,
        *,
        code_mounts: bool = True,
        keep: bool = False,
    ) -> None:
        self._plane, self._connection = plane, connection
        self.code_mounts = code_mounts
        self._turns = MountLock(keep=keep)
        self._lock = Lock()

    def to_child(self) -> dict[str, Any]:
        """Return the message for `from_parent`. It contains the token, so only send it over the socket."""
        client = cast("HttpDispatch", self._client())
        return {"connection": client._connection(), "code_mounts": self.code_mounts}

    @classmethod
    def from_parent(cls, message: Mapping[str, Any]) -> RemoteFiles:
        """Create the child's instance from the message that its parent sent."""
        return cls(None, message["connection"], code_mounts=message["code_mounts"], keep=True)

    def _client(self) -> RemotePlane:
        with self._lock:
            if self._plane is None:
                from lakeshore.planes.http import HttpDispatch  # most jobs do not need it

                assert self._connection is not None
                self._plane = HttpDispatch(**self._connection)
            return self._plane

    def _reader(self, job: str | None) -> RemotePlane:
        """Return a client that reads the files of a job's owner."""
        client = self._client()
        return client if job is None else cast("HttpDispatch", client)._reading_for(job)

    @property
    def url(self) -> str:
        """The URL of the control plane."""
        if self._connection is not None:
            return str(self._connection["base_url"])
        return cast("HttpDispatch", self._plane).url

    @property
    def namespace(self) -> str:
        """The namespace of the jobs."""
        if self._connection is not None:
            return str(self._connection["namespace"])
        return cast("HttpDispatch", self._plane).namespace

    def code_of(self, cfg: JobConfig) -> str:
        """Return the digest of the code that a job was submitted with, or "" if no code is mounted."""
        code = cfg.get("code")
        return str(code.get("digest") or "") if self.code_mounts and isinstance(code, dict) else ""

    @contextmanager
    def mounted(self, cfg: JobConfig, job: str | None = None, owner: str = "") -> Iterator[Mount | None]:
        """Put this job's code first on the import path, in place of any other job's code.

        Raises
        ------
        ArchiveRefused
            If the code archive is missing, does not match its digest, or is not safe to unpack.
        """
        mount: Mount | None = None
        stamp = read_stamp(cfg.get("code")) if self.code_mounts else None
        if stamp is not None:
            digest, roots = stamp
            code = cfg["code"]
            storage, key = code.get("storageName"), code.get("archiveKey")

            if not (isinstance(storage, str) and isinstance(key, str)):
                storage, key = STORAGE, f"{digest.removeprefix('sha256:')}.tar.gz"

            def fetch(into: BinaryIO) -> None:
                found = retry_while_unavailable(
                    lambda: self._reader(job).get_file(storage, key, into, most=BOUNDS.bytes),
                    "downloading the job's code",
                    _never,
                )
                if found is None:
                    raise ArchiveRefused(
                        f"the archive of the job's code (digest {digest}) was not found on the control "
                        "plane. Submit the job again."
                    )

            mount = at(cache_folder_of(settings.read().home, digest, fetch, owner=owner), roots)
        with self._turns.taken(mount):
            yield mount

    def publish(
        self, inv_id: str, fence: int, root: Path, keys: Mapping[str, Path], stopping: Callable[[], bool]
    ) -> None:
        """Upload the files that a job wrote, if the control plane stores files. Retry during an outage.

        Raises
        ------
        ClaimLost
            If the claim is lost, or if the job is `stopping` while the control plane is unavailable.
        NoSpace
            If the control plane's storage is full.
        """

        def store() -> None:
            if self._client().keeps_files:
                files.publish(self._client(), inv_id, fence, root, keys)

        self._upload(inv_id, store, stopping)

    def share(self, inv_id: str, fence: int, path: Path, full: str) -> None:
        """Upload a file for `run.read` only, without retries. This raises the errors of `files.publish`."""
        files.put(self._client(), path, full, claim=(inv_id, fence))

    def attach(self, inv_id: str, fence: int, path: Path, full: str, stopping: Callable[[], bool]) -> None:
        """Upload a file that a job wrote without `run.write`. This raises the same errors as `publish`."""
        self._upload(inv_id, lambda: files.attach(self._client(), inv_id, fence, path, full), stopping)

    def _upload(self, inv_id: str, store: Callable[[], object], stopping: Callable[[], bool]) -> None:
        retry_unless_full(
            cast("Plane", self._client()),
            inv_id,
            store,
            f"uploading the files of job {inv_id}",
            lambda: "the job was asked to stop" if stopping() else None,
        )

    def fetch(self, full: str, path: Path, job: str | None = None) -> bool:
        """Download a key that another worker wrote, for a job. Return False if it does not exist."""
        channel = self._reader(job)
        return retry_while_unavailable(
            lambda: channel.keeps_files and files.bring(channel, full, path),
            f"reading the key {full!r}",
            _never,
        )

    def has_key(self, full: str, job: str) -> bool:
        """Return whether `fetch` would find a key."""
        return retry_while_unavailable(
            lambda: self.describe(files.FILES, full, job) is not None, f"reading the key {full!r}", _never
        )

    def describe(self, storage: str, key: str, job: str | None = None) -> StoredFile | None:
        """Identify a stored file without downloading it. Return None if it does not exist."""
        channel = self._reader(job)
        return channel.describe_file(storage, key) if channel.keeps_files else None

    def fetch_own(self, inv_id: str, full: str, path: Path) -> bool:
        """Download a key that an earlier attempt of a job wrote. Return False if it does not exist."""
        channel = self._client()
        return retry_while_unavailable(
            lambda: (
                channel.keeps_files and files.fetch(channel, files.JOBS, files.job_key(inv_id, full), path)
            ),
            f"reading the key {full!r}",
            _never,
        )


def _never() -> None:
    """Never give up. A job that must stop is interrupted while it waits."""
