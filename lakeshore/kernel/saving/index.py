"""The table of contents of a save. Commands read it, so this module must be cheap to import."""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from lakeshore.kernel.saving.head import Head, decode
from lakeshore.planes.content.folder import ContentFolder
from lakeshore.wire.content import name_of
from lakeshore.wire.large import Source
from lakeshore.wire.parcel_records import Record, records_from_stored


class Damaged(Exception):
    """A file of a save is missing, or has other bytes than it was given."""


class Moment(NamedTuple):
    """The cell that has led to a state of the variables.

    Attributes
    ----------
    number : int
        The number of its request.
    before : int or None
        The `number` of the state to which an undo returns, or None if that state was not saved.
    same_as : int or None
        For an undo, the execution count of the cell whose state it has brought back, and whose title it has.
    """

    number: int
    execution_count: int
    title: str
    before: int | None
    same_as: int | None = None

    def __str__(self) -> str:
        return f"cell [{self.same_as or self.execution_count}] `{self.title}`"


class Index(NamedTuple):
    """The values of a save, and the pieces that have their bytes. Earlier releases stored only these two.

    Attributes
    ----------
    digests : list of bytes
        A digest of each record's bytes.
    references : list of list of int
        For each record, the numbers of the objects that its pickle calls 0, 1 and so on.
    python : str or None
        The version of Python, such as ``"3.11"``. Another one cannot run the code of saved functions.
    """

    records: list[Record]
    pieces: list[str]
    digests: Sequence[bytes] = ()
    references: Sequence[list[int]] = ()
    python: str | None = None
    moment: Moment | None = None

    @property
    def size_bytes(self) -> int:
        """The total size of the values."""
        return sum(record.size_bytes for record in self.records)


def content_of(saves: Path) -> ContentFolder:
    """Return the pieces and the indexes in a directory of saves.

    Only `write_head` flushes the drive. On macOS, a power failure before that can leave a piece with its name
    but without its bytes, so a new save must verify a piece of an earlier process before it relies on it.
    """
    return ContentFolder(saves / "content", flushes_drive=False)


def read_piece(content: ContentFolder, name: str, into: memoryview | None = None) -> Any:
    """Return verified bytes, or raise `Damaged`. They may be read `into` memory of their size."""
    with contextlib.suppress(FileNotFoundError), (content.path / name).open("rb") as file:
        data = file.read() if into is None else into[: file.readinto(into)]
        if name_of(Source.of(data)) == name:
            return data
    content.is_sound(name)  # it marks the file, so that the next save replaces it
    raise Damaged("a file of the save is damaged")


def write_piece(content: ContentFolder, name: str, data: bytes) -> None:
    """Store bytes for the next head, unless they are there already or do not match their name."""
    content.fill(name, lambda start: [memoryview(data)[start:]])


def index_of(head: Head) -> Index:
    """Return the index of a save, or raise `Damaged`."""
    records, *fields = decode(read_piece(content_of(head.path.parent), head.index_name))
    index = Index(records_from_stored(records), *fields)
    return index._replace(moment=index.moment and Moment(*index.moment))
