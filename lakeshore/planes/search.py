"""The filters that select jobs for a listing, and the tag that gives a job another name.

The name that a user gives to a job after submitting it.

An envelope never changes, so the name is kept in a tag, which every store and control plane already has.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from lakeshore.errors import UnpackError
from lakeshore.planes.contract import TAG_BYTES, check_name

_PREFIX: Final = "renamed:"
_COMMA: Final = "\u201a"
"""Stands for a comma, which a tag cannot contain. It looks like one."""


class Traces(NamedTuple):
    """Byte strings that occur in the envelope of every matching job, and in few other envelopes.

    A store uses them as a fast first filter when it searches for a job name or an argument.

    Attributes
    ----------
    piece : bytes
        Occurs in every matching envelope.
    pair : bytes or None
        The argument's name followed by its value. Occurs if the argument was passed by keyword.
    argument : bytes or None
        The argument's name alone. Occurs among the options if the argument was passed by position.
    """

    piece: bytes
    pair: bytes | None = None
    argument: bytes | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Search:
    """The filters of a listing. A job is listed if it matches all of the filters that are set.

    Attributes
    ----------
    queue, state, owner : str or None
        The job's queue, state and owner.
    tags : tuple of str
        The job must have all of these tags.
    name : str or None
        The name of the job or of its function. A job that was renamed has only its new name.
    args : mapping of str to bytes
        Arguments of the job by name, each serialized with `wire.pack`.
    since, until : float or None
        The job was submitted at or after `since`, and before `until` (Unix seconds).
    """

    queue: str | None = None
    state: str | None = None
    tags: tuple[str, ...] = ()
    name: str | None = None
    args: Mapping[str, bytes] = field(default_factory=dict)
    since: float | None = None
    until: float | None = None
    owner: str | None = None

    @property
    def traces(self) -> Traces | None:
        """The bytes that a store searches envelopes for, or None if it does not need to read envelopes.

        In a serialized map, a value directly follows its key. A job name is therefore preceded by ``name``,
        which is the suffix of both of the keys ``name`` and ``qualname``.
        """
        from lakeshore import wire  # imported lazily to keep submitting fast

        if self.name is not None:
            return Traces(b"name" + wire.pack(self.name))
        if not self.args:
            return None
        name, value = max(self.args.items(), key=lambda item: len(item[1]))  # the longest is the rarest
        return Traces(value, wire.pack(name) + value, wire.pack(name))

    def accepts(self, tags: str | None, envelope: bytes | None) -> bool:
        """Return whether a job matches the tags, the name and the arguments.

        Parameters
        ----------
        tags : str or None
            The job's tags, separated by commas.
        envelope : bytes or None
            The job's envelope, or None if it is too large to be searched.
        """
        own_tags = (tags or "").split(",")
        if not set(self.tags).issubset(own_tags):
            return False
        name = self.name
        if renamed := given_name(own_tags):
            if name not in (None, renamed):
                return False
            name = None
        if name is None and not self.args:
            return True
        from lakeshore import wire
        from lakeshore.wire.arguments import packed_argument

        try:
            call = wire.Envelope.from_bytes(envelope or b"")
        except UnpackError:  # also raised for a plain payload
            return False
        return name in (None, call.name) and all(
            packed_argument(call, argument) == value for argument, value in self.args.items()
        )


class Listing(NamedTuple):
    """A request for the newest `limit` jobs of a queue, optionally with a state, tags or an owner."""

    queue: str
    limit: int
    state: str | None = None
    tags: tuple[str, ...] = ()
    owner: str | None = None


def name_tag(name: str) -> str | None:
    """Return the tag that gives a job this name, or None if no tag can hold the name."""
    tag = _PREFIX + name.replace(",", _COMMA)
    fits = len(tag.encode()) <= TAG_BYTES and name == name.strip() and _COMMA not in name
    return tag if fits else None


def check_new_name(name: str) -> str:
    """Return the `name_tag` of a name, or raise `ValueError`."""
    tag = name_tag(check_name(name, "name"))
    if tag is None:
        raise ValueError(
            f"name: expected at most {TAG_BYTES - len(_PREFIX)} bytes of UTF-8 without surrounding spaces, "
            f"got {name[:TAG_BYTES]!r}. A comma counts as three bytes."
        )
    return tag


def is_name_tag(tag: str) -> bool:
    """Return whether a tag holds the name of its job."""
    return tag.startswith(_PREFIX) and tag != _PREFIX


def given_name(tags: Iterable[str] | None) -> str:
    """Return the name that the job with these tags was renamed to, or ``""``."""
    # Two renames at the same moment may leave two tags, and all readers must then choose the same one.
    tag = min(filter(is_name_tag, tags or ()), default="")
    return tag.removeprefix(_PREFIX).replace(_COMMA, ",")
