"""Find the spellings under which a path is stored, as a laptop that ignores case does.

A host distinguishes ``Data`` from ``data``, and a typed ``é`` from one that is stored as two characters.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from itertools import groupby
from pathlib import Path

from lakeshore.base.file_names import folded
from lakeshore.shipping.file_versions import Listings


def by_folded_name(folder: Path) -> dict[str, list[str]]:
    """Return the names in a directory by their `folded` forms."""
    names = sorted(Listings(folder).entries("."), key=folded)
    return {key: list(group) for key, group in groupby(names, folded)}


def spellings_of(path: str, names_in: Callable[[str], Mapping[str, list[str]]]) -> list[str]:
    """Return the stored spellings of a path, or else one in which only the existing part is changed."""
    spellings = [""]
    for name in path.split("/"):
        found = [f"{start}{each}/" for start in spellings for each in names_in(start).get(folded(name), ())]
        spellings = found or [f"{spellings[0]}{name}/"]
    return [each[:-1] for each in spellings]
