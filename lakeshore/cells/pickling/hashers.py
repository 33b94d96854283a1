"""Hashers for probes whose digests are not stored."""

from __future__ import annotations

import warnings
from typing import Any

import xxhash

from lakeshore.cells.arrays import Anchors
from lakeshore.cells.pickling.picklers import Hasher, Probe
from lakeshore.cells.pickling.table import Table


class NoHash:
    """Ignores the bytes, for a probe that only finds the size and the parts of a value."""

    def update(self, data: object, /) -> None:
        """Do nothing."""

    def digest(self) -> bytes:
        """Return no bytes."""
        return b""


def fast_hash() -> Hasher:
    """Return a hasher that notices changes at the speed of the memory. It does not resist an attacker."""
    return xxhash.xxh3_128()


def try_to_read(reader: Probe, value: object) -> bool:
    """Probe a value, and return whether it can be pickled."""
    try:
        with warnings.catch_warnings(action="ignore"):
            reader.dump(value)
    except Exception:  # noqa: BLE001 - a user's object may raise anything
        return False
    return True


def fast_digest(value: object, namespace: dict[str, Any]) -> bytes | None:
    """Return a digest of a value with `fast_hash`, or None if the value cannot be pickled."""
    reader = Probe(Table(namespace), Anchors(), hasher=fast_hash())
    return reader.digest if try_to_read(reader, value) else None
