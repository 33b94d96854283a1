"""Sends the notebook's functions and classes to the processes that a job starts.

A fork has them, so a name is enough. Any other process gets them once, with the globals that they use.
"""

from __future__ import annotations

import operator
import sys
from typing import Any

from lakeshore.calls.collecting import CallCollector
from lakeshore.cells import rebuild
from lakeshore.cells.parcel import Parcel, unpack
from lakeshore.cells.pickling.table import Table
from lakeshore.wire.parcel_records import StoredRecords, records_to_stored


def reduce(definition: Any) -> tuple[Any, ...]:
    """Return the reduction of a definition that ``__main__`` has."""
    table = Table(vars(sys.modules["__main__"]))
    name = definition.__qualname__.partition(".")[0]
    collector = CallCollector(table, {}, {name: table.namespace[name]}, ())
    collector.collect(collector.code, (), {})
    parcel = collector.packer.pack()
    return find, (
        definition.__qualname__,
        records_to_stored(parcel.records),
        list(map(bytearray, parcel.parts)),
    )


def find(qualname: str, records: StoredRecords, parts: list[Any]) -> Any:
    """Return this process's version of a definition. The globals that it already has keep their values."""
    main = sys.modules["__main__"]
    names = vars(main)
    if qualname.partition(".")[0] not in names:
        with rebuild.keeping_modules(set(sys.modules)):
            for name, value, error in unpack(Parcel.read(records, parts), Table(names)):
                if error is None and name.isidentifier():
                    names.setdefault(name, value)
    return operator.attrgetter(qualname)(main)
