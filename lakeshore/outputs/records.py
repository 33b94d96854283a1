"""What a job's latest attempt has left in a root directory."""

from __future__ import annotations

import functools
import json
import zlib
from collections import defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from lakeshore.base import posix
from lakeshore.outputs.entries import Entry, covering, parents_of


class Author(NamedTuple):
    """An attempt: the id of its job, the name of that job's store, and its fence."""

    job: str
    store: str
    fence: int

    def precedes(self, other: Author) -> bool:
        """Return whether this is an earlier attempt of the same job."""
        return (self.job, self.store) == (other.job, other.store) and self.fence < other.fence


@dataclass(frozen=True)
class Record:
    """The files of an attempt that has ended.

    Attributes
    ----------
    keys : dict
        For each key, whether the job wrote its own path instead of the shared one.
    unconfirmed : list of str
        The keys that a job which did not succeed has neither yielded nor saved.
    stale : list of str
        The keys of which a later attempt on another machine may have uploaded a newer version.
    is_pinned : bool
        Whether the job may have stored one of its paths, so that a retry needs the same paths.
    is_uploaded : bool
        Whether a control plane has the files, so that they need not be kept here.
    """

    author: Author
    keys: dict[str, bool]
    entries: list[Entry]
    unconfirmed: list[str] = field(default_factory=list)
    stale: list[str] = field(default_factory=list)
    is_pinned: bool = False
    is_uploaded: bool = False

    def within(self, key: str) -> list[Entry]:
        """Return the entry of a file, or those of a directory."""
        return self._by_key.get(key, [])

    def output(self, key: str) -> list[Entry]:
        """Return those of `within` that are the job's. A job may end before it replaces another's file."""
        if covering(key, self.keys) not in self.unconfirmed:
            return self.within(key)
        return [entry for entry in self.within(key) if entry.is_made]

    @functools.cached_property
    def _by_key(self) -> dict[str, list[Entry]]:
        by_key = defaultdict(list)
        for entry in self.entries:
            for key in (entry.name, *parents_of(entry.name)):
                by_key[key].append(entry)
        return by_key

    def write(self, path: Path) -> None:
        """Store the record as compressed JSON."""
        fields = {name: getattr(self, name) for name in self.__dataclass_fields__}
        path.parent.mkdir(parents=True, exist_ok=True)
        posix.write_atomically(path, zlib.compress(json.dumps(fields).encode(), 1))


def read_record(path: Path) -> Record | None:
    """Return a record, or None if there is none or a power failure has damaged it."""
    try:
        return _decoded(path.read_bytes())
    except (FileNotFoundError, NotADirectoryError, zlib.error):
        return None


@functools.lru_cache(maxsize=1)  # a loop may fetch thousands of keys of one job
def _decoded(data: bytes) -> Record:
    fields = json.loads(zlib.decompress(data))
    return Record(
        author=Author(*fields["author"]),
        keys=fields["keys"],
        entries=[Entry(*entry) for entry in fields["entries"]],
        unconfirmed=fields["unconfirmed"],
        stale=fields["stale"],
        is_pinned=fields["is_pinned"],
        is_uploaded=fields["is_uploaded"],
    )
