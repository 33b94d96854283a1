"""The capabilities that only the client of a control plane has. See `BasePlane.remote`."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Iterable, Mapping
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, NamedTuple, Protocol, Self

from lakeshore.planes.contract import Claimed, JobRow, Plane

if TYPE_CHECKING:
    from lakeshore.planes.http.files import Pushed, StoredFile


class Looked(NamedTuple):
    """The changes in many journals and jobs, as returned by `RemotePlane.look`.

    Attributes
    ----------
    journals : dict
        For each journal id, the frames after the cursor, and whether the journal is finished after them.
    rows : dict
        The version and the row of each changed job, by id. The row is None if the job does not exist.
    """

    journals: dict[str, tuple[list[tuple[int, bytes]], bool]]
    rows: dict[str, tuple[int, JobRow | None]]


class AsyncPlane(Protocol):
    """Awaitable versions of the methods of `Plane` that wait."""

    async def result(self, inv_id: str, *, timeout: float | None = ..., poll: float | None = ...) -> bytes:
        """Wait for a job to finish and return its serialized result."""

    async def claim(self, queue: str, worker_id: str, **options: Any) -> Claimed | None:
        """Claim the next job that is due."""

    def journal_read(
        self, inv_id: str, *, since: int = ..., timeout: float | None = ..., poll: float | None = ...
    ) -> AsyncGenerator[tuple[int, bytes], None]:
        """Yield ``(seq, frame)`` for each frame after `since`."""


class RemotePlane(Plane, Protocol):
    """A plane that is reached over a network. `HttpDispatch` implements and documents these methods."""

    @property
    def url(self) -> str:
        """The URL of the control plane."""

    @property
    def timeout(self) -> float:
        """How long a call is retried while the control plane does not respond, in seconds."""

    @property
    def native_async(self) -> AsyncPlane:
        """Awaitable versions of the methods that wait."""

    @property
    def keeps_files(self) -> bool:
        """Whether the control plane stores files and code."""

    def with_timeout(self, seconds: float) -> Self:
        """Return the same plane with a different `timeout`."""

    def look(
        self, journals: Mapping[str, tuple[int, bool]], rows: Mapping[str, int | None], *, hold: float
    ) -> Looked:
        """Wait until any of many journals and jobs changes, and return the changes."""

    def hand_back(self, queue: str, worker_id: str) -> None:
        """Release the surplus jobs that the client has buffered for a worker."""

    def run_schedule(self, name: str, inv_id: str) -> bool:
        """Have the server submit the job of a schedule on behalf of its owner."""

    def page_link(self) -> str:
        """Return a single-use URL that opens the web page of the control plane."""

    def push_tree(self, folder: Path) -> Pushed | None:
        """Upload the git working tree that contains `folder`."""

    def free_left_files(self, dry_run: bool, expiry: tuple[float, Iterable[str]] | None) -> int:
        """Have the server delete the files of deleted jobs, and return their size."""

    def put_file(
        self,
        storage: str,
        key: str,
        file: IO[bytes],
        size: int,
        digest: str,
        media: str = ...,
        *,
        claim: tuple[str, int] | None = ...,
    ) -> None:
        """Upload a file under a key."""

    def describe_file(self, storage: str, key: str) -> StoredFile | None:
        """Identify a file without downloading it. Return None if the key is not found."""

    def get_file(self, storage: str, key: str, into: IO[bytes], *, most: int = ...) -> str | None:
        """Download the file of a key. Return its media type, or None if the key does not exist."""
