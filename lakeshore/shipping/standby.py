"""The files that go with the job of a personal token, in case its worker cannot use the job's directory.

Only the worker knows whether it can. If so, it ignores these *standby* files.
Otherwise the job gets them in its own tree. See `lakeshore.worker.running.owner_workspace`.
"""

from __future__ import annotations

import os
import re
from contextvars import ContextVar
from typing import Final, Literal, TypedDict

from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.default import agent_url
from lakeshore.planes.owners import user_of
from lakeshore.planes.place import machine_id
from lakeshore.shipping.moved_paths import Move, moved

Kind = Literal["cell", "function", "notebook"]

PRUNED: Final = (
    "its job has been pruned. If the worker still has the file, `!touch -c FILE` in a %%lakeshore run cell "
    "brings it back"
)
"""Why a pending file cannot be downloaded. Without ``-c``, a missing file would come back empty."""
has_only_waited: ContextVar[bool] = ContextVar("lakeshore_has_only_waited", default=False)
"""Whether the running job starts for the first time, although it has been claimed before."""


class Standby(TypedDict):
    """A job's ``standby`` option: the directory that its files are from, and what the job runs."""

    folder: str
    machine: str
    kind: Kind


class StandbyMove(Move):
    """The move of a job that runs with its standby files. Paths that the worker can write to stay."""

    __slots__ = ()

    def _match_to_host(self, match: re.Match[str]) -> str:
        top = match["folder"]
        entry = top + "/".join(match["rest"].split("/")[:2])
        if os.access(entry if os.path.lexists(entry) else top, os.W_OK):
            return match[0]
        return super()._match_to_host(match)

    def replaces(self, original: str, counterpart: str) -> bool:
        """Return True, except for data that was not sent, and that the worker can read where it is."""
        return os.path.lexists(counterpart) or not os.access(original, os.R_OK)


class FarMove(StandbyMove):
    """The same on another machine, where an equal path is another file."""

    __slots__ = ()
    _match_to_host = Move._match_to_host


def is_in_use() -> bool:
    """Return whether the running job uses its standby files."""
    return isinstance(moved.get(), StandbyMove)


def is_control_plane(plane: Plane) -> bool:
    """Return whether a plane is a server's. Unlike an agent, that cannot read the directories of jobs."""
    return hasattr(plane, "token_user") and agent_url(plane) is None


def is_needed(plane: Plane) -> bool:
    """Return whether jobs get standby files. A job's children have its owner, whatever their token."""
    return is_control_plane(plane) and (is_in_use() or user_of(plane) is not None)


def option_for(folder: str, kind: Kind) -> Standby:
    """Return the option of a job that is submitted from a directory. A child gets its parent's project."""
    move = moved.get()
    if move is not None:
        folder = move.to_submitter(folder)
    return Standby(folder=folder, machine=machine_id(), kind=kind)


def source_of(plane: Plane | None) -> str | None:
    """Return the address from which the files that jobs have written come back, or None if they do not."""
    remote = None if plane is None else capabilities(plane).remote
    if remote is None:
        return None
    return remote.url if agent_url(remote) is not None or user_of(remote) is not None else None
