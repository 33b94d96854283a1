"""Repair the content files that lakeshore 0.4.0 stored without their last byte on Windows.

That version flushed each file in text mode, which removes a final Ctrl-Z. See `lakeshore.base.posix.opened`.
"""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Final

from lakeshore.planes.blobs import file_bytes, read_parts
from lakeshore.wire.content import new_hash, size_of

_CTRL_Z: Final = b"\x1a"


def restore_last_byte(path: Path) -> None:
    """Add a Ctrl-Z to a content file, if the hash in its name proves that nothing else is wrong."""
    size = size_of(path.name)
    if file_bytes(path) != size - 1:
        return
    with contextlib.suppress(OSError), path.open("r+b") as file:  # the caller reports a file that stays short
        digest = new_hash(size)
        for part in read_parts(file, size - 1):
            digest.update(part)
        digest.update(_CTRL_Z)
        if f"{digest.hexdigest()}-{size}" == path.name:
            file.write(_CTRL_Z)  # at a fixed offset, since another process may be repairing the file too
