"""The name that a user gives to a job after submitting it.

An envelope never changes, so the name is kept in a tag, which every store and control plane already has.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from lakeshore.planes.contract import TAG_BYTES, check_name

_PREFIX: Final = "renamed:"
_COMMA: Final = "\u201a"
"""Stands for a comma, which a tag cannot contain. It looks like one."""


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
