"""Gives each owner a storage of their own under each name, so nobody reads or replaces another's file.

A key that an owner's storage lacks is read from the common one, which has the files without an owner. The
keys in `JOBS` are not divided, since each names its job.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from lakeshore.server.blobs import ObjectKey

_SEPARATOR: Final = "\x1f"
"""No request can name such a storage, because names have no control characters."""


def owned(key: ObjectKey, owner: str | None) -> ObjectKey:
    """Return an owner's version of a key."""
    if owner is None:
        return key
    return replace(key, storage=f"{key.storage}{_SEPARATOR}{owner}")


def common(key: ObjectKey) -> ObjectKey:
    """Return the version of a key that has no owner."""
    return replace(key, storage=key.storage.partition(_SEPARATOR)[0])


def owner_of(key: ObjectKey) -> str | None:
    """Return the owner whose storage has a key."""
    return key.storage.partition(_SEPARATOR)[2] or None
