"""The owners of jobs. A job's owner is the user of the personal token that submitted the job."""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final, NamedTuple

from lakeshore.planes.contract import Plane

FAIR: Final = "fair"
"""The claim order in which owners take turns."""
WAITS: Final = "lakeshore.Waits"
"""The error type with which a worker returns a job that cannot start yet. That counts as no attempt."""
SHARED: Final = "shared:lab"
"""The tag with which an owner lets everybody in the namespace read a job."""
SUBMITTER: Final = "submitter:"
"""With the id of a token without a user, the tag that lets it read a child that it has submitted."""
WITHHELD: Final = "withheld"
"""The key in `fn` that marks the description which others get instead of a job's envelope."""
LONGEST_USER: Final = 64
"""The maximum number of bytes in a user name."""
_USER: Final = re.compile(r"\w[\w.@+-]*")


class OwnerCount(NamedTuple):
    """The number of unfinished jobs that one owner has in one queue. `owner` is None for jobs without one."""

    queue: str
    owner: str | None
    queued: int
    running: int


def may_read(user: str | None, owner: str | None, tags: Collection[str]) -> bool:
    """Return whether a user who is no admin may read more of a job than its name, state and times."""
    return user == owner or SHARED in tags


def privacy_of(id: str, owner: str | None) -> str:
    """Return the message for a job that the caller may not read."""
    whose = "" if owner is None else f"belongs to {owner}, and "
    return f"job {id} {whose}is private. Ask {owner or 'an admin'} to run: lakeshore share {id}"


def reason_to_wait(error: str | None) -> str | None:
    """Return the message of a job's error if its type is `WAITS`."""
    kind, _, message = (error or "").partition(": ")
    return message if kind == WAITS else None


def check_user(value: object, what: str = "user") -> str:
    """Return a valid user name, or raise `ValueError`."""
    if not isinstance(value, str) or not _USER.fullmatch(value) or len(value.encode()) > LONGEST_USER:
        raise ValueError(
            f"{what}: expected a name such as alice, with up to {LONGEST_USER} bytes of letters, digits and "
            f"_ . @ + -, got {value!r:.80}."
        )
    return value


def user_of(plane: Plane) -> str | None:
    """Return the user of the personal token that a plane uses, or None if it uses no such token."""
    ask = getattr(plane, "token_user", None)
    return None if ask is None else ask()


def may_change(plane: Plane, owner: str | None) -> bool:
    """Return whether a plane's token may change the work of an owner. A queue has the owner None."""
    ask = getattr(plane, "_may_change", None)
    return ask is None or bool(ask(owner))


def has_members(plane: Plane) -> bool:
    """Return whether a plane is the client of a server whose tokens may be personal ones."""
    ask = getattr(plane, "_has_members", None)
    return ask is not None and bool(ask())
