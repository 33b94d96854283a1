"""Encodes the parts of a curve for `lakeshore.metrics.reports`. This is a stored format.

The data of a piece is all x values and then all y values, as little-endian doubles. Its groups are empty, or
three little-endian floats for each point: the size, the shift, and the mean minus the point's value if that
is finite. The difference keeps the precision of a flat curve. A size of 0 means that a point has no group.
"""

from __future__ import annotations

import math
import struct
from typing import Any, Final, NamedTuple

from lakeshore.metrics.thinning import Group, Points

_POINT_BYTES: Final = 16
_GROUP: Final = struct.Struct("<3f")
_LARGEST_FLOAT: Final = 3e38


class Piece(NamedTuple):
    """An encoded part of a curve. A whole piece replaces the curve."""

    key: str
    axis: str
    data: bytes
    is_whole: bool
    groups: bytes


def piece(key: str, axis: str, points: Points, *, is_whole: bool) -> Piece:
    """Encode a part of a curve."""
    n = len(points.values)
    data = struct.pack(f"<{2 * n}d", *points.places, *points.values)
    groups = bytearray(_GROUP.size * n if points.groups else 0)
    for index, (size, shift, mean) in points.groups.items():
        excess = mean - _base(points.values[index])
        if size + abs(shift) + abs(excess) < _LARGEST_FLOAT:
            _GROUP.pack_into(groups, _GROUP.size * index, size, shift, excess)
    return Piece(key, axis, data, is_whole, bytes(groups))


def points_in(data: Any, packed_groups: Any) -> Points | None:
    """Decode a piece, or return None if its data is malformed. Malformed groups are ignored."""
    if type(data) is not bytes or not data or len(data) % _POINT_BYTES:
        return None
    n = len(data) // _POINT_BYTES
    numbers = struct.unpack(f"<{2 * n}d", data)
    values = numbers[n:]
    groups = {}
    if type(packed_groups) is bytes and len(packed_groups) == _GROUP.size * n:
        for index, (size, shift, excess) in enumerate(_GROUP.iter_unpack(packed_groups)):
            if size > 0 and math.isfinite(size + shift + excess):
                groups[index] = Group(size, shift, _base(values[index]) + excess)
    return Points(numbers[:n], values, groups)


def _base(value: float) -> float:
    return value if math.isfinite(value) else 0.0
