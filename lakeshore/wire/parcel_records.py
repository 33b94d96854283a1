"""The index of a parcel, which holds the pickled values of a cell. See `lakeshore.cells.parcel`.

Besides variables, a parcel contains other values. Their names have a prefix that ends in a colon, which no
Python identifier contains. Only this module knows the prefixes.
"""

from __future__ import annotations

import enum
from collections.abc import Iterable
from itertools import accumulate, pairwise
from typing import Any, Final, NamedTuple

StoredRecords = list[list[Any]]
"""Records as they are stored. Each is a list, because the wire format keeps tuples distinct from lists."""


class Kind(enum.Enum):
    """What a value in a parcel is. The value of each member is the prefix of its names."""

    VARIABLE = ""
    BESIDE = "beside:"
    """In stored jobs only: a variable that the job itself does not load."""
    MODULE = "module:"
    """One of the user's modules, with its state."""
    SETTING = "setting:"
    """A setting of a library. See `lakeshore.cells.settings.process_settings`."""
    HELD = "held:"
    """The list of the objects that a held group refers to. See `lakeshore.wire.held_records`."""
    CELL = "cell:"
    """`UPDATES`, `VALUE`, `ERROR`, `FRAMES`, `MODULES` or `SHELL`."""

    def name_for(self, label: str) -> str:
        """Return the name in a parcel of the variable, module or setting that users know as `label`."""
        return self.value + label

    def includes(self, name: str) -> bool:
        """Return whether a name in a parcel is of this kind."""
        prefix: str = self._value_  # `value` is a slow property, and a save asks many times for each name
        return name.startswith(prefix) if prefix else ":" not in name


UPDATES: Final = Kind.CELL.name_for("updates")
"""The changes that a cell has made to its inputs."""
VALUE: Final = Kind.CELL.name_for("value")
"""The value of a cell's last expression."""
ERROR: Final = Kind.CELL.name_for("error")
"""The exception that a cell has raised."""
FRAMES: Final = Kind.CELL.name_for("frames")
"""The frames of that exception. See `lakeshore.cells.frames`. Old workers omit it."""
MODULES: Final = Kind.CELL.name_for("modules")
"""The user's modules that a cell has used although they were not among its inputs."""
SHELL: Final = Kind.CELL.name_for("shell")
"""The settings of the IPython shell."""


def label_of(name: str) -> str:
    """Return a name in a parcel without the prefix of its kind."""
    return name.rpartition(":")[2]


class Record(NamedTuple):
    """One value of a parcel.

    Attributes
    ----------
    sizes : list of int
        The size of its pickle in bytes, followed by the size of each buffer.
    slots : list of int
        The indexes, in the pickle's memo, of the objects that it adds to the table. A negative number
        counts the parts of the preceding object, which are added too. See `lakeshore.cells.bulks`.
    shape : bytes
        A digest of the types of those objects. Two processes use the same numbers if all shapes are equal.
    """

    name: str
    sizes: list[int]
    slots: list[int]
    shape: bytes

    @property
    def size_bytes(self) -> int:
        """The total size of its pickle and its buffers."""
        return sum(self.sizes)

    @property
    def n_objects(self) -> int:
        """The number of objects that it adds to the table."""
        return sum(max(1, -slot) for slot in self.slots)


def numbers_of(records: Iterable[Record], first: int = 1) -> list[range]:
    """Return the numbers of each record's objects. In a new table, only the namespace comes before them."""
    edges = accumulate((record.n_objects for record in records), initial=first)
    return [range(start, stop) for start, stop in pairwise(edges)]


def records_to_stored(records: Iterable[Record]) -> StoredRecords:
    """Return records in the form in which they are stored."""
    return [list(record) for record in records]


def records_from_stored(stored: StoredRecords) -> list[Record]:
    """Convert the result of `records_to_stored` back."""
    return [Record(*fields) for fields in stored]
