"""The records that describe the space of a store and what frees it, and the tags that bear on deletion."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from lakeshore.errors import DispatchError

KEEP_TAG: Final = "keep"
"""A job with this tag is never pruned or deleted. The statements that prune spell it out."""
DROPPED_TAG: Final = "variables-deleted"
"""The tag of a cell's job whose large variables were deleted, because the cell has run again."""


class JobSize(NamedTuple):
    """The size of a job's data, and the part of it that nothing else uses."""

    id: str
    size_bytes: int
    own_bytes: int


class Space(NamedTuple):
    """The space that a store takes.

    Attributes
    ----------
    size_bytes, large_bytes : int
        The size of the store, and the part of it that is large data.
    free_bytes, disk_bytes : int or None
        The free space and the size of the store's disk. PostgreSQL does not report them.
    largest : list of JobSize
        The largest jobs. Of many jobs that share the same data, usually only one is listed.
    """

    size_bytes: int
    large_bytes: int
    free_bytes: int | None
    disk_bytes: int | None
    largest: list[JobSize]

    def to_data(self) -> dict[str, Any]:
        """Return the fields as plain data."""
        return self._asdict() | {"largest": [job._asdict() for job in self.largest]}

    @classmethod
    def from_data(cls, data: Mapping[str, Any]) -> Space:
        """Rebuild the result of `to_data`, ignoring unknown fields."""
        largest = [JobSize(*(job[name] for name in JobSize._fields)) for job in data["largest"]]
        return cls(data["size_bytes"], data["large_bytes"], data["free_bytes"], data["disk_bytes"], largest)


class Removal(NamedTuple):
    """What a deletion has removed, or would remove.

    Attributes
    ----------
    n_jobs : int
        The number of jobs.
    freed_bytes : int
        The size of their data that nothing else uses.
    refused : dict
        For each job that stays, the reason, as a phrase that follows the job's id.
    """

    n_jobs: int
    freed_bytes: int
    refused: dict[str, str]


def has_lost_variables(row: Mapping[str, Any]) -> bool:
    """Return whether the large variables of a job were deleted."""
    return DROPPED_TAG in (row.get("tags") or ())


def check_variables(row: Mapping[str, Any]) -> None:
    """Raise `DispatchError` if a job `has_lost_variables`."""
    if has_lost_variables(row):
        raise variables_deleted(row["id"])


def variables_deleted(id: str) -> DispatchError:
    """Return the error for a use of a job that `has_lost_variables`."""
    return DispatchError(
        f"the variables of job {id} were deleted by `prune --superseded`, because its cell has run again "
        "since. Use the cell's newer job, or run the cell again."
    )
