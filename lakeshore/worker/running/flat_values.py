"""Serialize the usual yielded values, such as a dict of numbers or a token, without the general checks."""

from __future__ import annotations

from typing import Any, Final

from lakeshore.wire import FrameKind
from lakeshore.wire.codecs import plain_packb

_NATIVE: Final = frozenset({type(None), bool, int, float, str})
"""The types that msgpack stores exactly or refuses, and that have no parts."""
_MOST_ITEMS: Final = 64
_LONGEST_TEXT: Final = 1000
"""With `_MOST_ITEMS`, this keeps a value far below the size at which it is split or stored as content."""
_VALUE: Final = int(FrameKind.VALUE)


def flat_frame(value: Any, seq: int, limit: int | None) -> bytes | None:
    """Return the frame that `wire.value_frames` would, or None if the value needs that function."""
    if type(value) is not dict:
        parts = [value]
    elif len(value) <= _MOST_ITEMS:
        parts = [*value, *value.values()]
    else:
        return None
    for part in parts:
        kind = type(part)
        if kind not in _NATIVE or (kind is str and len(part) > _LONGEST_TEXT):
            return None
    try:
        frame = plain_packb([_VALUE, seq, value, None])
    except Exception:  # noqa: BLE001 - such as a huge int or a lone surrogate, which the general path handles
        return None
    return frame if limit is None or len(frame) <= limit else None
