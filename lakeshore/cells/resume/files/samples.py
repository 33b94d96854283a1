"""Tell whether a file still begins with what it had at a snapshot, without reading all of a large file."""

from __future__ import annotations

import os
from typing import Final

from blake3 import blake3

from lakeshore.base import posix

_END_BYTES: Final = 64 * 1024


def sample_of(path: str, size_bytes: int) -> str | None:
    """Return a digest of both ends of a file's first `size_bytes`, or None if the file cannot be read."""
    n_bytes = min(size_bytes, _END_BYTES)
    try:
        with posix.opened(path, os.O_RDONLY | os.O_NONBLOCK) as descriptor:
            start = os.pread(descriptor, n_bytes, 0)
            end = os.pread(descriptor, n_bytes, size_bytes - n_bytes)
    except OSError:
        return None
    return blake3(start + end).hexdigest(16)
