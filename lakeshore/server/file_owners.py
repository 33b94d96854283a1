"""Gives each owner a storage of their own under each name, so that nobody can replace another's file.

A key that an owner's storage lacks is read from the common one, which has the files without an owner. Two
kinds of key are the same for everybody: those in `JOBS`, which only the job's worker can write, and the
archives of code, whose names are their digests.
"""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Final

from lakeshore.planes.files import JOBS
from lakeshore.server.blobs import ObjectKey
from lakeshore.shipping.git_trees.git import STORAGE

_SEPARATOR: Final = "\x1f"
"""No request can name such a storage, because names have no control characters."""
_ARCHIVE: Final = re.compile(r"([0-9a-f]{64})\.tar\.gz")


def owned(key: ObjectKey, owner: str | None) -> ObjectKey:
    """Return an owner's version of a key."""
    if owner is None or is_for_all(key):
        return key
    return replace(key, storage=f"{key.storage}{_SEPARATOR}{owner}")


def common(key: ObjectKey) -> ObjectKey:
    """Return the version of a key that has no owner."""
    return replace(key, storage=key.storage.partition(_SEPARATOR)[0])


def owner_of(key: ObjectKey) -> str | None:
    """Return the owner whose storage has a key."""
    return key.storage.partition(_SEPARATOR)[2] or None


def is_for_all(key: ObjectKey) -> bool:
    """Return whether a key means the same file for all owners."""
    return key.storage == JOBS or digest_in(key) is not None


def digest_in(key: ObjectKey) -> str | None:
    """Return the digest that an archive of code must have, or None for any other key."""
    match = _ARCHIVE.fullmatch(key.name) if key.storage == STORAGE else None
    return None if match is None else match[1]
