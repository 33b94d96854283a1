"""`CellReference`: say which cell of a saved notebook a shell has sent.

It travels in the request's header, which every output repeats as its parent, so the journal has it. In
``cellId``, it would make the run supersede that of a page or of another command, which may still be waiting
for its output.
"""

from __future__ import annotations

import json
import re
import zlib
from collections import Counter
from typing import Any, Final, NamedTuple

FIELD: Final = "lakeshore_cell"
"""The field of the header. It is None for other code from a shell, and release 0.4.0 did not send it."""
_NUMBERED: Final = re.compile(r"(?:cell-?)?(\d{1,4})")


class CellReference(NamedTuple):
    """A cell's id, and its place in case the file has no lasting ids. *Twins* are cells with the same code.

    Attributes
    ----------
    nearby_ids : list of str
        The ids around it. They tell a deleted cell from a file whose ids have all been replaced.
    rank, n_twins : int
        How many of its twins precede it, and how many there are, including itself.
    follows : int or None
        A checksum of the preceding code, unless a twin follows the same code.
    """

    id: str | None
    nearby_ids: list[str]
    rank: int
    n_twins: int
    follows: int | None

    def to_text(self) -> str:
        """Return the value of the `FIELD`. ipykernel hashes the values of a header, so a list would fail."""
        return json.dumps(self)

    @classmethod
    def from_text(cls, text: str) -> CellReference:
        """Read a result of `to_text`."""
        return cls(*json.loads(text))


class SavedCell(NamedTuple):
    """A cell with code in a notebook's file."""

    code: str
    reference: CellReference


def saved_cells(cells: list[dict[str, Any]]) -> dict[int, SavedCell]:
    """Describe the cells that have code, by their indexes among all cells."""
    ids = unique_ids(cells)
    sources = ("".join(cell["source"]) if cell["cell_type"] == "code" else "" for cell in cells)
    codes = {index: code for index, code in enumerate(sources) if code.strip()}
    pairs = list(zip(["", *codes.values()], codes.values(), strict=False))
    n_pairs = Counter(pairs)
    n_twins = Counter(codes.values())
    ranks = Counter[str]()
    described = {}
    for index, (previous, code) in zip(codes, pairs, strict=True):
        nearby_ids = list(filter(None, ids[max(0, index - 1) : index + 2]))
        follows = zlib.crc32(ascii(previous).encode()) if n_pairs[previous, code] == 1 else None
        reference = CellReference(ids[index], nearby_ids, ranks[code], n_twins[code], follows)
        described[index] = SavedCell(code, reference)
        ranks[code] += 1
    return described


def unique_ids(cells: list[dict[str, Any]]) -> list[str | None]:
    """Return the id of each cell, or None if it has none, or shares it with another cell."""
    ids = [cell["id"] if isinstance(cell.get("id"), str) else None for cell in cells]
    counts = Counter(ids)
    return [id if counts[id] == 1 else None for id in ids]


def are_positions(ids: list[str | None]) -> bool:
    """Return whether ids only count the cells. nbstripout assigns such ids anew after each change."""
    matches = [_NUMBERED.fullmatch(id or "") for id in ids]
    offsets = {int(match[1]) - index if match else None for index, match in enumerate(matches)}
    return offsets in ({0}, {1})
