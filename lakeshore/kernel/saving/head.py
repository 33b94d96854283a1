"""The description of a save. The keeper reads it, so this module must be cheap to import."""

from __future__ import annotations

import contextlib
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgpack

from lakeshore.base import posix
from lakeshore.planes.blobs import sync

SUFFIX: Final = ".save"
CHECKPOINT: Final = ".checkpoint"
"""The suffix of a head that has the state of a training call, but no variables."""
MADE_WITH: Final = "made it with"
"""In a reason of `Save.missing`, this precedes the statement that has assigned the variable."""


class Save(NamedTuple):
    """The moment at which a kernel was saved.

    Attributes
    ----------
    cell : int
        The number of the last request that had started. Numbers increase, but have gaps.
    line : int or None
        The line of that cell which was running, or None if the cell had finished.
    missing : dict
        For each variable or other state that the save lacks, the reason.
    """

    cell: int
    line: int | None
    saved_at: float
    missing: dict[str, str]


class Head(NamedTuple):
    """The file of a save. `index_name` is the name of the content that lists all other content."""

    path: Path
    save: Save
    index_name: str


def encode(value: object) -> bytes:
    """Return a plain value with a checksum. Its strings need not be valid Unicode."""
    return zlib.compress(msgpack.packb(value, unicode_errors="surrogatepass"), 1)


def decode(data: bytes) -> Any:
    """Return the value in a result of `encode`, or raise `zlib.error`."""
    return msgpack.unpackb(zlib.decompress(data), unicode_errors="surrogatepass")


def heads(folder: Path, suffix: str = SUFFIX) -> Iterator[Head]:
    """Yield the heads in a directory that can be read, the newest first."""
    for path in sorted(folder.glob(f"[0-9]*{suffix}"), reverse=True):
        with contextlib.suppress(OSError, ValueError, TypeError, zlib.error):
            fields, index_name = decode(path.read_bytes())
            yield Head(path, Save(*fields), index_name)


def write_head(folder: Path, save: Save, index_name: str, suffix: str = SUFFIX) -> Path:
    """Make a save whose content is written the newest one in a directory. This flushes the drive twice."""
    serial = 1 + max((int(path.stem) for path in folder.glob("[0-9]*.*")), default=0)
    path = folder / f"{serial:012}{suffix}"
    with posix.replacing(path, draft=folder / "draft") as file:
        file.write(encode([save, index_name]))
        file.flush()
        sync(folder / "draft")  # the content must be durable before any head names it
    sync(folder)
    return path


def latest(folder: Path) -> Save | None:
    """Return the newest save in a directory, or None if it has none that can be read."""
    return next((head.save for head in heads(folder)), None)
