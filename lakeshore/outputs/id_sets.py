"""A set of the ids of versions on disk, in which one id can be found without reading all."""

from __future__ import annotations

import contextlib
from collections import defaultdict
from collections.abc import Iterable, Set
from pathlib import Path

from lakeshore.base import posix


class IdSet:
    """A directory with a file for each pair of first digits."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def among(self, ids: Iterable[str]) -> set[str]:
        """Return those of the ids that are in the set."""
        return {
            id for digits, group in _grouped(ids).items() for id in group.intersection(self._read(digits))
        }

    def add(self, ids: Set[str]) -> None:
        """Add ids."""
        self._folder.mkdir(exist_ok=True)
        for digits, group in _grouped(ids - self.among(ids)).items():
            with (self._folder / digits).open("ab") as file:
                file.write(_lines(group))

    def remove(self, ids: Iterable[str]) -> None:
        """Remove ids."""
        for digits, group in _grouped(self.among(ids)).items():
            if rest := set(self._read(digits)) - group:
                posix.write_atomically(self._folder / digits, _lines(rest))
            else:
                (self._folder / digits).unlink()

    def retain(self, ids: Set[str]) -> None:
        """Remove all other ids."""
        self.remove({id for path in self._folder.glob("??") for id in self._read(path.name)} - ids)

    def _read(self, digits: str) -> list[str]:
        with contextlib.suppress(FileNotFoundError):
            return (self._folder / digits).read_text("latin-1").split()
        return []


def _grouped(ids: Iterable[str]) -> dict[str, set[str]]:
    groups = defaultdict(set)
    for id in ids:
        groups[id[:2]].add(id)
    return groups


def _lines(ids: Iterable[str]) -> bytes:
    return "".join(f"\n{id}" for id in ids).encode()
