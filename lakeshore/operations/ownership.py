"""Limit names, keys, reuse and bulk commands to the jobs of one owner.

That owner is the user of a personal token, unless a command has ``--owner``. Other callers select all jobs.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from contextvars import ContextVar
from typing import Any, Final

from lakeshore.base.patching import Assigned
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.owners import check_user, user_of

EVERYONE: Final = "*"
"""The value of ``--owner`` that selects the jobs of all owners, and those without one."""
_KEY_MARK: Final = "@"
_chosen: Final[ContextVar[str | None]] = ContextVar("lakeshore_owner", default=None)


def selecting(owner: str | None) -> Assigned[str | None]:
    """Apply the value of ``--owner`` during the block. Raise `ValueError` if it is not a user name."""
    if owner not in (None, EVERYONE):
        check_user(owner, "--owner")
    return Assigned(_chosen, owner)


def selected_owner(plane: Plane) -> str | None:
    """Return the owner whose jobs the current command selects, or None for all jobs."""
    chosen = _chosen.get()
    return None if chosen == EVERYONE else chosen or user_of(plane)


def of_owner(owner: str | None) -> dict[str, Any]:
    """Return the filter for one owner as keyword arguments. A third party's plane accepts no `owner`."""
    return {} if owner in (None, EVERYONE) else {"owner": check_user(owner, "--owner")}


def own_jobs(plane: Plane) -> dict[str, Any]:
    """Return the filter for the jobs of `selected_owner`."""
    return of_owner(selected_owner(plane))


def pruning(plane: Plane, owner: str | None) -> contextlib.AbstractContextManager[Plane]:
    """Return a context with the plane on which a prune obeys the value of ``--owner``."""
    if owner is None:
        return contextlib.nullcontext(plane)
    return capabilities(plane).pruning_only(None if owner == EVERYONE else check_user(owner, "--owner"))


def own_key(plane: Plane, key: str | None) -> str | None:
    """Return the stored form of the key of a magic or a study. A stored key is unique within its queue."""
    user = user_of(plane) if key else None
    return key if user is None else f"{_KEY_MARK}{user}/{key}"


def owner_in_key(key: str | None) -> str | None:
    """Return the user in a result of `own_key`, or None for any other key."""
    start, slash, _ = (key or "").partition("/")
    return start.removeprefix(_KEY_MARK) if slash and start.startswith(_KEY_MARK) else None


def typed_key(row: Mapping[str, Any], key: str | None = None) -> str | None:
    """Return the key of a job, or the `key` of its sweep, as its owner has typed it."""
    key = key or row.get("key")
    owner = row.get("owner")
    return key.removeprefix(f"{_KEY_MARK}{owner}/") if key and owner else key
