"""The filters that select jobs for a listing."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from lakeshore.errors import UnpackError
from lakeshore.planes.renaming import given_name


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
