"""What a relay and its depot send to each other."""

from __future__ import annotations

from typing import Final, NamedTuple

READY: Final = "depot"
UNSEEN: Final = "unseen"
"""A `Pair.far` that equals no state, so that the host's file still counts as changed."""
IN_USE: Final = (
    "the host is writing {}, so your version was not sent. It follows when the host has finished, unless the "
    "host's version has changed."
)
"""The remark about a file that must be offered again."""


class Offer(NamedTuple):
    """News about the user's machine. For the last three attributes, see `Index`.

    Attributes
    ----------
    versions : dict
        The versions of new, changed, deleted and wanted entries.
    listed : list of str
        The directories of which all entries are among those.
    wanted : dict
        The files that the host should have, each with its content name if the depot has asked for that.
    """

    versions: dict[str, str]
    listed: list[str]
    wanted: dict[str, str | None]
    withheld: dict[str, str]
    above: dict[str, list[int]]
    packages: dict[str, str]


class Demand(NamedTuple):
    """The reply to an `Offer`.

    Attributes
    ----------
    starts : dict
        The files to upload, each with the number of bytes that an earlier attempt has left.
    unsure : list of str
        The files to offer again with their content names.
    problems, remarks : dict
        A sentence for each file that the kernel cannot use, or about which the user should know. It has
        ``{}`` in place of the name.
    """

    starts: dict[str, int]
    unsure: list[str]
    problems: dict[str, str]
    remarks: dict[str, str]


class Change(NamedTuple):
    """The new state of an entry on the host, with the `Pair.local` and `Pair.kind` from before."""

    name: str
    far: str
    local: str
    kind: str | None
