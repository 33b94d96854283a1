"""The content of a SQLite plane as rows of `content_piece`, the format of backups and migrations."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import BinaryIO

from lakeshore.planes.content.folder import PIECE_BYTES, ContentFolder, restore_last_byte
from lakeshore.planes.content.store import folder_name
from lakeshore.wire.content import new_hash, size_of

Piece = tuple[int, bytes]
"""The offset of a piece in its content, and its bytes."""


def open_file(root: Path, ns: str, name: str) -> BinaryIO | None:
    """Open the file of a content, or return None if it does not exist."""
    path = root / folder_name(ns) / name
    restore_last_byte(path)
    try:
        return path.open("rb")
    except FileNotFoundError:
        return None


def has_sound_file(root: Path, ns: str, name: str) -> bool:
    """Return whether the file of a content is intact. Damage is recorded, so that a submit repairs it."""
    return ContentFolder(root / folder_name(ns)).is_sound(name)


def pieces_of(file: BinaryIO) -> Iterator[Piece]:
    """Yield the pieces of a file."""
    start = file.seek(0)
    while body := file.read(PIECE_BYTES):
        yield start, body
        start += len(body)


def are_sound(name: str, pieces: Iterable[Piece]) -> bool:
    """Read all pieces, and return whether they are contiguous and make up this content."""
    digest, end, has_gap = new_hash(size_of(name)), 0, False
    for start, body in pieces:
        has_gap |= start != end
        digest.update(body)
        end += len(body)
    return not has_gap and f"{digest.hexdigest()}-{end}" == name
