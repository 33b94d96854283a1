"""The hidden file to which a backup is written until it is complete.

A running backup locks a second file, so that a later backup can recognize the draft of one that was killed.
The draft itself cannot be used for that, because on macOS and NFS the lock would conflict with SQLite's.
"""

from __future__ import annotations

import contextlib
import os
import re
import secrets
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from lakeshore.planes.blobs import try_lock

_DRAFT: Final = re.compile(r"\..+\.[0-9a-f]{8}\.part")
_LOCK: Final = "-lock"


@contextlib.contextmanager
def draft_of(target: Path) -> Iterator[Path]:
    """Remove the abandoned drafts next to `target`, and yield the path of a new one until the block ends."""
    for other in target.parent.glob(".*.part"):
        if _DRAFT.fullmatch(other.name):
            # An error means that the file is not a draft, or belongs to another user.
            with contextlib.suppress(OSError), Path(f"{other}{_LOCK}").open("r+b") as file:
                if try_lock(file.fileno(), if_unsupported=False):
                    _remove(other)
    draft = target.with_name(f".{target.name[:100]}.{secrets.token_hex(4)}.part")
    descriptor = os.open(f"{draft}{_LOCK}", os.O_CREAT | os.O_EXCL | os.O_RDWR, 0o600)
    try:
        try_lock(descriptor, if_unsupported=False)
        yield draft
    finally:
        os.close(descriptor)
        _remove(draft)


def _remove(draft: Path) -> None:
    for suffix in "-journal", "-wal", "-shm", "", _LOCK:
        Path(f"{draft}{suffix}").unlink(missing_ok=True)
