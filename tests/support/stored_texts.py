"""Search everything that lakeshore has written, including what it has compressed."""

from __future__ import annotations

import contextlib
import re
import sqlite3
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path

Place = Path | bytes | Iterable[Path]
"""Some data, a file, a directory, or several files and directories."""

CONTROL = "visible-value"
SET_CONTROL = "import os; os.environ['SHOWN'] = 'VISIBLE-VALUE'.lower()"
"""A cell that puts `CONTROL` into the environment. The stored source of the cell does not contain it."""

_HEADER = re.compile(rb"\x78[\x01\x5e\x9c\xda]|\x1f\x8b\x08")
_ZLIB_OR_GZIP = zlib.MAX_WBITS | 32
_STEP_BYTES = 256
_SQLITE_HEADER = b"SQLite format 3\0"


def assert_not_stored(place: Place, *secrets: str, control: str) -> None:
    """Fail if a place has one of the secrets, or lacks `control`.

    Choose a control that is stored in the same way as a leaked secret would be.
    """
    found = found_in(place, control, *secrets)
    if not found:  # a new save may have moved the control during the search
        found = found_in(place, control, *secrets)
    assert control in found, f"the search does not find its control, {control!r}"
    assert found == [control], f"these secrets are stored: {found[1:]}"


def found_in(place: Place, *texts: str) -> list[str]:
    """Return the texts that a place contains. Include one that must be there."""
    found = set()
    for content in _contents(place):
        for data in (content, *_decompressed(content)):
            found.update(text for text in texts if text.encode() in data)
    return [text for text in texts if text in found]


def _contents(place: Place) -> Iterator[bytes]:
    if isinstance(place, bytes):
        yield place
    elif not isinstance(place, Path):
        for path in place:
            yield from _contents(path)
    else:
        with contextlib.suppress(FileNotFoundError):  # a worker has just removed it
            if place.is_file():
                content = place.read_bytes()
                yield content
                if place.suffix in (".sqlite", ".db") and content.startswith(_SQLITE_HEADER):
                    yield from _values_in_database(place)
            elif place.is_dir() and not place.is_symlink():
                yield from _contents(place.iterdir())


def _values_in_database(path: Path) -> Iterator[bytes]:
    """Yield the texts and blobs of all rows. In the file, the end of a page may interrupt a value."""
    with contextlib.closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro", uri=True)) as database:
        tables = database.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
        database.text_factory = bytes
        for (table,) in tables:
            for row in database.execute(f'SELECT * FROM "{table}"'):
                yield from (value for value in row if isinstance(value, bytes))


def _decompressed(content: bytes) -> Iterator[bytes]:
    """Yield the compressed streams at any offset, such as the index of a save or the settings of a call."""
    for header in _HEADER.finditer(content):
        stream = zlib.decompressobj(_ZLIB_OR_GZIP)
        parts = []
        with contextlib.suppress(zlib.error):  # the header is a coincidence, or a database page ends
            for start in range(header.start(), len(content), _STEP_BYTES):
                parts.append(stream.decompress(content[start : start + _STEP_BYTES]))
                if stream.eof:
                    break
        yield b"".join(parts)
