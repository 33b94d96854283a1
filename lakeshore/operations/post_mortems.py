"""Keep the frames of a job's error where only the job's owner can read their values, and read them.

A private store has the whole record, and so does a control plane, which checks who asks for it. Everybody who
can open any other store can read all of it. Such a store gets the frames without their values, and the whole
record stays in the worker's LAKESHORE_HOME. `lakeshore.cells.frames` describes the frames.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, NamedTuple, TypedDict

from lakeshore import settings, wire
from lakeshore.base import homes, posix
from lakeshore.base.caching import remember
from lakeshore.errors import NotSupported, PlaneUnavailable, UnpackError
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Claimed, JobRow, Plane
from lakeshore.planes.place import short_id
from lakeshore.planes.store_names import store_of

_FOLDER: Final = "post-mortems"
FIRST_FAILURES: Final = 3
"""How many of the jobs that fail at one place keep their frames, on each worker."""


class _Record(TypedDict):
    fence: int
    attempt: int
    key: bytes  # random, so that a file is not mistaken for that of another store's job with the same id
    frames: bytes
    has_values: bool


class PostMortem(NamedTuple):
    """The frames of the error of one attempt.

    Attributes
    ----------
    frames : list or dict
        Without frames, a dict names the job that has failed ``like`` this one, or the ``problem``.
    is_own : bool
        Whether only this user can have written them, so that their pickles are safe to load.
    """

    frames: list[Any] | dict[str, str]
    attempt: int
    has_values: bool
    is_own: bool


_first_failures: Final[dict[tuple[object, ...], list[JobRow]]] = {}


def failed_like(plane: Plane, id: str, place: str) -> str | None:
    """Note that a job has failed at a place. Return the first such job, if this one needs no frames.

    Recording takes time and space, and one typo fails a whole sweep. Of the jobs that were waiting together,
    only the first few keep their frames. A job that is submitted or requeued later is a new try.
    """
    row = plane.get(id)
    if row is None:
        return None
    key = repr(plane), row["queue"], row.get("owner"), row["fence"] - row["attempt"], place
    firsts = _first_failures.get(key, [])
    if any(each["id"] == id for each in firsts):  # the frames of a retry replace those of its first attempt
        return None
    if firsts and row["submitted_at"] > (firsts[-1]["started_at"] or 0.0):
        firsts = []
    if len(firsts) >= FIRST_FAILURES:
        return firsts[0]["id"]
    remember(_first_failures, key, [*firsts, row], most=1000)
    return None


def save(plane: Plane, claimed: Claimed, worker_id: str, frames: bytes) -> None:
    """Store the packed frames of an attempt's error. They replace those of an earlier attempt."""
    own = capabilities(plane)
    whole = _Record(
        fence=claimed.fence, attempt=claimed.attempt, key=os.urandom(8), frames=frames, has_values=True
    )
    record = whole
    if not plane.trusted and own.remote is None and type(unpacked := wire.unpack(frames)) is list:
        _write_file(plane, claimed.id, whole)
        record = {**whole, "frames": wire.pack(_without_values(unpacked)), "has_values": False}
    try:
        own.save_post_mortem(claimed.id, worker_id, data=wire.pack(record), fence=claimed.fence)
    except NotSupported:
        _write_file(plane, claimed.id, whole)
    except PlaneUnavailable as error:  # a full disk may still have room for the reason
        record = {**whole, "frames": wire.pack({"problem": str(error)})}
        own.save_post_mortem(claimed.id, worker_id, data=wire.pack(record), fence=claimed.fence)


def _without_values(frames: list[Any]) -> list[Any]:
    places = []
    for frame in frames:
        chain = [
            {"name": raised["name"], "arguments": "...", "frames": _without_values(raised["frames"])}
            for raised in frame.get("chain", ())
        ]
        places.append({**frame, "values": {}, "globals": {}, "arguments": [], "chain": chain})
    return places


def read(plane: Plane, row: Mapping[str, Any]) -> PostMortem | None:
    """Return the frames of a job's last error, or None if there are none since it was last requeued.

    Raises
    ------
    DispatchError
        If the job belongs to another member.
    """
    if not row["error"]:
        return None
    record = _read_file(row["id"])
    is_own = True
    with contextlib.suppress(NotSupported):
        stored = capabilities(plane).post_mortem(row["id"])
        shared = None if stored is None else _unpacked(stored[0])
        if record is None or shared is None or record["key"] != shared["key"]:
            record = shared
            is_own = stored is not None and stored[1]
    if record is None or not row["fence"] - row["attempt"] < record["fence"] <= row["fence"]:
        return None
    return PostMortem(wire.unpack(record["frames"]), record["attempt"], record["has_values"], is_own)


def _unpacked(data: bytes) -> _Record | None:
    with contextlib.suppress(UnpackError):
        match wire.unpack(data):
            case {"fence": int(), "attempt": int(), "key": _, "frames": bytes(), "has_values": _} as record:
                return record  # type: ignore[no-any-return]
    return None


def _path_of(id: str) -> Path:
    return settings.read().home / _FOLDER / short_id(id)


def _write_file(plane: Plane, id: str, record: _Record) -> None:
    with contextlib.suppress(OSError):  # the frames then lack their values
        homes.private(_FOLDER)
        _path_of(id).write_bytes(wire.pack({**record, "id": id, "store": store_of(plane)}))


def free(plane: Plane) -> None:
    """Delete this machine's records of the jobs that a plane no longer has."""
    for path in (settings.read().home / _FOLDER).glob("*"):
        with contextlib.suppress(OSError):
            record: Mapping[str, Any] = _unpacked(path.read_bytes()) or {}
            if record.get("store") == store_of(plane) and plane.get(record["id"]) is None:
                path.unlink()


def _read_file(id: str) -> _Record | None:
    path = _path_of(id)
    with contextlib.suppress(OSError):
        if os.name != "posix" or posix.is_private(path.parent.stat()):
            return _unpacked(path.read_bytes())
    return None
