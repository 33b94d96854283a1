"""The format of ``fn["parcel"]``, which a call has if it is sent as a parcel. See `lakeshore.calls`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NotRequired, TypedDict

Packed = bytes | str
"""A packed value, or the name of the content that has it."""
FUNCTION: Final = "fn"
"""The key of the function in `CallParcel.places`."""
CALLS: Final = "calls"
"""In the cache of a batch, the key of the list of its calls, which may share a parcel."""


class Environment(TypedDict):
    """The environment variables of a notebook.

    Attributes
    ----------
    variables : bytes
        The packed `Variables` that may be stored. Empty if there are none.
    file : str or None
        The name of the private file with the others.
    is_private : bool
        Whether they were chosen for a plane that no other user can read.
    """

    variables: bytes
    file: str | None
    is_private: bool


class CallParcel(TypedDict):
    """The part of one job.

    Attributes
    ----------
    head : Packed
        The `Head` that all jobs of the batch share.
    records : list of Packed
        The other records that the job loads, each as a `StoredRecord`.
    places : dict
        The names in the parcel of the `FUNCTION` and of the arguments, by position or as ``=keyword``.
        The other arguments are in the envelope.
    id, number
        The job's id and its place in the batch. A job with another id is one of a schedule.
    repeats : str
        For a rerun, the id of the job whose random numbers it gets.
    modules : Packed
        The sources of the user's modules, as a `Bundle`.
    keys : str
        The name of the private file with the credentials that the parcel lacks.
    preloads : list of str
        The libraries that a process may have imported before it gets the call.
    may_keep : bool
        Whether the call's code may use `run.once`, so that it gets the process with those values.
    """

    head: Packed
    records: list[Packed]
    places: dict[str, str]
    id: str
    number: int
    repeats: NotRequired[str]
    modules: NotRequired[Packed]
    environment: NotRequired[Environment]
    keys: NotRequired[str]
    preloads: list[str]
    may_keep: bool


def parcel_of(fn: Mapping[str, Any]) -> CallParcel | None:
    """Return the parcel of an envelope's `fn`, if it has one."""
    parcel: Any = fn.get("parcel")
    return parcel if type(parcel) is dict else None  # type: ignore[return-value]


def kernel_of(fn: Mapping[str, Any]) -> str:
    """Return what identifies the notebook's process that a call comes from, or "" for any other submitter."""
    return str(fn.get("kernel", ""))
