"""Reads journal frames cheaply, for views that need only their numbers. Nothing is unpickled."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from msgpack import ExtType

from lakeshore import wire
from lakeshore.errors import LakeshoreError, NotSupported, WaitTimeout
from lakeshore.planes.base import Newest, capabilities, newest_of_each
from lakeshore.planes.contract import Plane
from lakeshore.wire.codecs import plain_packb
from lakeshore.wire.frames import SCALAR_BYTES
from lakeshore.wire.values import load_small

VALUE, BEGIN = b"\x94\x00", b"\x94\x02"
"""The prefixes of a VALUE frame and of a BEGIN frame, which starts an attempt or a large value."""


def newest_of(
    plane: Plane, rows: Mapping[str, int | None], journals: Mapping[str, int], *, most: int
) -> Newest:
    """Call `BasePlane.newest`, or emulate it for a legacy control plane."""
    try:
        return capabilities(plane).newest(rows, journals, most=most)
    except NotSupported:
        return newest_of_each(plane, rows, journals, most=most)


def frames_so_far(plane: Plane, journal: str, since: int = -1) -> Iterator[tuple[int, bytes]]:
    """Yield the sequence numbers and frames of a journal, starting after `since`."""
    with suppress(WaitTimeout):  # the journal of a running job has no end
        yield from plane.journal_read(journal, since=since, timeout=0)


def frame_in(data: bytes) -> wire.Frame:
    """Decode a frame without its content. A damaged frame has the value None."""
    try:
        return wire.Frame.from_bytes(bytes(data))
    except LakeshoreError:
        return wire.Frame(wire.FrameKind.VALUE, 0)


def starts_attempt(data: bytes) -> bool:
    """Return whether a frame is the first of a new attempt."""
    return data.startswith(BEGIN) and "attempt" in (frame_in(data).meta or {})


def value_in(data: bytes) -> Any:
    """Return the value of a VALUE frame, or None. Tables, images and larger arrays are left as ExtTypes."""
    if not data.startswith(VALUE):
        return None
    try:
        value = load_small(bytes(data))[2]
        for key, item in value.items() if type(value) is dict else ():
            if type(item) is ExtType and len(item.data) <= SCALAR_BYTES:
                value[key] = wire.unpack(plain_packb(item))
    except Exception:  # noqa: BLE001 - damaged bytes, written by another program
        return None
    return value
