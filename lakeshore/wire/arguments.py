"""Extracts the packed bytes of a call's arguments by name, without decoding them."""

from __future__ import annotations

from typing import Final

import msgpack

from lakeshore.errors import UnpackError
from lakeshore.wire.codecs import Pickled
from lakeshore.wire.envelope import Envelope
from lakeshore.wire.values import pack, packed_items

SHOWN_BYTES: Final = 1024
"""The maximum size of an argument in an `outline`."""


def packed_argument(envelope: Envelope, name: str) -> bytes | None:
    """Return the packed bytes of an argument, or None if the call has no argument with this name."""
    try:
        args, kwargs = envelope.shown
        named = dict(packed_items(kwargs, has_keys=True))
        if name in named:
            return bytes(named[name])
        positional = envelope.cfg.get("params") or []
        values = dict(packed_items(args, has_keys=False)) if name in positional else {}
        value = values.get(positional.index(name)) if values else None
        return None if value is None else bytes(value)
    except (ValueError, TypeError, msgpack.exceptions.UnpackException):  # invalid data from another program
        return None


def outline(data: bytes) -> bytes | None:
    """Return an envelope reduced to what job listings display: the name and the small arguments.

    Returns None for a plain payload.
    """
    try:
        envelope = Envelope.from_bytes(data, copy=False)
        args, kwargs = map(bytes, envelope.shown)
        shown = [_small(args, has_keys=False), _small(kwargs, has_keys=True)]
    except (UnpackError, ValueError, msgpack.exceptions.UnpackException):
        return None
    fn = {name: value for name, value in envelope.fn.items() if name in ("kind", "qualname")}
    return Envelope(envelope.id, fn, pack([]), pack({}), cfg={**envelope.cfg, "shown": shown}).to_bytes()


def _small(data: bytes, *, has_keys: bool) -> bytes:
    """Return a packed list or dict in which each large value is replaced with an empty placeholder."""
    items = [
        (key, value if len(value) <= SHOWN_BYTES else _LEFT_OUT)
        for key, value in packed_items(data, has_keys=has_keys)
    ]
    packer = msgpack.Packer()
    if not has_keys:
        return b"".join((packer.pack_array_header(len(items)), *(value for _, value in items)))
    return b"".join((packer.pack_map_header(len(items)), *(pack(key) + value for key, value in items)))


_LEFT_OUT: Final = pack(Pickled("", "", b""))
