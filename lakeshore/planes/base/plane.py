"""`BasePlane`, and how the planes of other packages get its methods."""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, cast

from lakeshore.errors import job_not_found
from lakeshore.planes.base.core import CorePlane, not_supported
from lakeshore.planes.base.journals import JournalPlane
from lakeshore.planes.base.rules import RulePlane
from lakeshore.planes.base.space import SpacePlane
from lakeshore.planes.base.workers import WorkerPlane
from lakeshore.planes.contract import (
    JobRow,
    Plane,
    check_bytes,
    check_held,
    check_id,
    check_number,
    check_tags,
    check_whole,
)
from lakeshore.planes.owners import OwnerCount
from lakeshore.planes.search import Listing
from lakeshore.states import State

if TYPE_CHECKING:
    from lakeshore.planes.content.store import ContentStore
    from lakeshore.planes.health import Finding, Measure
    from lakeshore.planes.remote import RemotePlane


class OwnerPlane(CorePlane):
    """The part of `BasePlane` that counts waiting jobs."""

    def jobs_ahead(self, inv_id: str) -> int | None:
        """Return how many queued jobs will start before a job, or None unless the job only needs a worker.

        The number assumes the "fifo" order, unless the queue's workers use the "fair" order. In that case it
        is an estimate, because the turns depend on which jobs finish first.

        Like `owner_counts`, this raises `NotSupported` on a control plane that is too old.
        """
        return self._jobs_ahead(check_id(inv_id))

    def owner_counts(self) -> list[OwnerCount]:
        """Count the queued and running jobs, by queue and owner."""
        raise not_supported("owner_counts")

    def _jobs_ahead(self, inv_id: str) -> int | None:
        raise not_supported("jobs_ahead")


class BasePlane(JournalPlane, OwnerPlane, RulePlane, SpacePlane, WorkerPlane):
    """The base class of lakeshore's planes.

    Each public method validates its arguments and then calls a private method, which a subclass implements
    without validating again. The private methods behind `Plane` are abstract. The remaining methods are
    optional capabilities, whose defaults either fall back on the methods of `Plane` or raise `NotSupported`.
    The defaults call public methods, which a subclass may override.
    """

    @property
    def path(self) -> Path | None:
        """The SQLite file of this plane, or None if it has none."""
        return None

    @property
    def in_memory(self) -> bool:
        """Whether only this process can use the plane."""
        return False

    @property
    def remote(self) -> RemotePlane | None:
        """The plane itself if it is the client of a control plane, and None otherwise."""
        return None

    @property
    def content_store(self) -> ContentStore | None:
        """The deduplicating store for large data. Without one, envelopes, frames and results contain it."""
        return None

    @property
    def is_gone(self) -> bool:
        """Whether the file of this plane was deleted, moved or replaced since it was opened."""
        return False

    def is_own(self, source: str, *, is_result: bool = False) -> bool:
        """Return whether only this user wrote the journal `source` or, with `is_result`, that job's result.

        This requires a trusted plane, and that none of the data was written through a server. Call this
        method after reading the data.
        """
        return self.trusted

    def variables(self) -> dict[str, str]:
        """Return the environment variables that let another process open this plane, if there are any.

        They may contain a token or a password. A file with a non-default name also requires `path`.
        """
        return {}

    def listings(self, wanted: Sequence[Listing]) -> list[list[JobRow]]:
        """Return the jobs of each listing. They are read in order, and a control plane gets one request."""
        listings = []
        for each in wanted:
            # The planes of other packages do not have this parameter.
            by_owner: dict[str, Any] = {} if each.owner is None else {"owner": each.owner}
            rows = self.invocations(
                each.queue, state=each.state, limit=each.limit, tags=each.tags, **by_owner
            )
            listings.append(rows)
        return listings

    def checks(self) -> Iterable[Finding]:
        """Check the resources that this plane depends on, for `lakeshore doctor`."""
        return ()

    def measures(self) -> Iterable[Measure]:
        """Return measurements of the store, for a server's metrics."""
        return ()

    def withdraw(self, inv_id: str) -> bool:
        """Cancel a job only if no worker has ever claimed it. True guarantees that the job has not started.

        Stores do this atomically. Other planes check first and then cancel, so they may also cancel a job
        that is claimed in between. In that case they return False.
        """
        return self._withdraw_job(check_id(inv_id))

    def interrupt(self, inv_id: str, *, fence: int, at: float) -> bool:
        """Ask the worker of the claim with this fence to interrupt its job. Return False if it is over.

        The row then has `at` as its ``interrupted_at``, so a repeated call is harmless, and another time is
        another interrupt. From then on, `nack` cancels the job.

        Raises
        ------
        NotSupported
            If the plane is a control plane that is too old.
        """
        return self._interrupt(check_id(inv_id), check_whole(fence, "fence", 0), check_number(at, "at"))

    def save_post_mortem(self, inv_id: str, worker_id: str, *, data: bytes, fence: int | None = None) -> None:
        """Store the frames of a running job's error, instead of any earlier ones.

        Like `post_mortem`, this raises `NotSupported` on a control plane that is too old.

        Raises
        ------
        ClaimLost
            If the caller does not hold the job's claim.
        """
        self._save_post_mortem(*check_held(inv_id, worker_id, fence), check_bytes(data, "data"))

    def post_mortem(self, inv_id: str) -> tuple[bytes, bool] | None:
        """Return what `save_post_mortem` has stored, and whether only this user can have written it.

        A control plane refuses a producer token whose user is not the job's owner.
        """
        return self._post_mortem(check_id(inv_id))

    def tag(self, inv_id: str, add: Iterable[str] = (), remove: Iterable[str] = ()) -> list[str]:
        """Add tags to a job and remove others, and return the resulting tags.

        Raises
        ------
        ValueError
            If a tag is invalid.
        DispatchError
            If the job would have more than 32 tags.
        UnknownInvocation
            If no job has this id.
        """
        return self._change_tags(check_id(inv_id), check_tags(add), check_tags(remove))

    def _withdraw_job(self, inv_id: str) -> bool:
        def is_unclaimed(state: State) -> bool:
            row = self.get(inv_id)
            return row is not None and row["state"] == state and not row.get("fence") and not row["attempt"]

        return is_unclaimed(State.QUEUED) and self.cancel(inv_id) and is_unclaimed(State.CANCELLED)

    def _interrupt(self, inv_id: str, fence: int, at: float) -> bool:
        raise not_supported("interrupt")

    def _save_post_mortem(self, inv_id: str, worker_id: str, fence: int | None, data: bytes) -> None:
        raise not_supported("save_post_mortem")

    def _post_mortem(self, inv_id: str) -> tuple[bytes, bool] | None:
        raise not_supported("post_mortem")

    def _change_tags(self, inv_id: str, add: tuple[str, ...], remove: tuple[str, ...]) -> list[str]:
        raise not_supported("tag")


_DEFAULTS: Final = ChainMap(*(dict(vars(part)) for part in (BasePlane, *BasePlane.__bases__)))


class _ForeignPlane:
    """A wrapper that adds the default capabilities of `BasePlane` to a plane that does not subclass it."""

    def __init__(self, plane: Plane) -> None:
        self._plane = plane

    def __getattr__(self, name: str) -> Any:
        default = None if name in vars(Plane) else _DEFAULTS.get(name)
        # A private attribute of the plane has nothing to do with the private method of that name.
        if default is None or (not name.startswith("_") and hasattr(self._plane, name)):
            return getattr(self._plane, name)
        return default.__get__(self)


def stores_content(plane: Plane) -> bool:
    """Return whether a plane has a content store. A control plane is asked only once."""
    store = capabilities(plane).content_store
    return store is not None and store.is_available()


def capabilities(plane: Plane) -> BasePlane:
    """Return the plane with every capability of `BasePlane`, wrapping it if it is not a subclass."""
    # Every job passes through here, and `isinstance` is slow for subclasses of a protocol.
    kind: type = type(plane)
    return cast(
        BasePlane, plane if BasePlane in kind.__mro__ or kind is _ForeignPlane else _ForeignPlane(plane)
    )


def existing_row(plane: Plane, id: str, action: str = "") -> JobRow:
    """Return a job's row, or raise `UnknownInvocation` with a message that starts with `action`."""
    row = plane.get(id)
    if row is None:
        raise job_not_found(id, action)
    return row
