"""`Search`: which jobs a list has."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from lakeshore.errors import UnpackError


class Traces(NamedTuple):
    """Bytes that are in the envelope of each job with a name or an argument, and in few others.

    Attributes
    ----------
    piece : bytes
        These are in all of them.
    pair : bytes or None
        An argument after its name, as it is where it was given by name.
    argument : bytes or None
        Its name alone, which is among the options where it was given by position.
    """

    piece: bytes
    pair: bytes | None = None
    argument: bytes | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Search:
    """Which jobs a list has: those that match all that is given.

    Attributes
    ----------
    queue, state : str or None
        Their queue and state.
    tags : tuple of str
        They have all of these.
    name : str or None
        Their name, or that of their function.
    args : mapping of str to bytes
        Their arguments by name, each as `wire.pack` makes it.
    since, until : float or None
        Submitted at this time or later, and before this one; Unix seconds.
    """

    queue: str | None = None
    state: str | None = None
    tags: tuple[str, ...] = ()
    name: str | None = None
    args: Mapping[str, bytes] = field(default_factory=dict)
    since: float | None = None
    until: float | None = None

    @property
    def traces(self) -> Traces | None:
        """What a store looks for in the envelopes; None where it need not read them.

        In a packed map a value follows its key, so that a name is found by the end of the keys ``name`` and
        ``qualname``.
        """
        from lakeshore import wire  # a submit need not load it here

        if self.name is not None:
            return Traces(b"name" + wire.pack(self.name))
        if not self.args:
            return None
        name, value = max(self.args.items(), key=lambda item: len(item[1]))  # the rarest
        return Traces(value, wire.pack(name) + value, wire.pack(name))

    def accepts(self, tags: str | None, envelope: bytes | None) -> bool:
        """Whether a job has the tags, the name and the arguments.

        Parameters
        ----------
        tags : str or None
            The job's, with commas between them.
        envelope : bytes or None
            Its envelope; None where it is too large.
        """
        if self.tags and not set(self.tags).issubset((tags or "").split(",")):
            return False
        if self.name is None and not self.args:
            return True
        from lakeshore import wire
        from lakeshore.wire.arguments import packed_argument

        try:
            call = wire.Envelope.from_bytes(envelope or b"")
        except UnpackError:  # also of a plain payload
            return False
        return self.name in (None, call.name) and all(
            packed_argument(call, name) == value for name, value in self.args.items()
        )
