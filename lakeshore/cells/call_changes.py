"""Stores the notebook's variables whose copies a call has changed, for ``%lakeshore load``."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextvars import ContextVar
from types import FunctionType, ModuleType
from typing import Any, Final

from lakeshore.cells.descriptions import descriptions
from lakeshore.cells.ending import variables_in
from lakeshore.cells.parcel import Packer
from lakeshore.cells.pickling.changes import NoHash, Watch, names_holding
from lakeshore.cells.pickling.table import MISSING, Table, without_collections
from lakeshore.cells.stored import write_ending
from lakeshore.cells.updates import target_of
from lakeshore.operations.stored import Ending
from lakeshore.worker.output import Sink

_CODE: Final = (type, FunctionType, ModuleType)


class Changed:
    """Watches the objects of a loaded call. `names` has the numbers of those that are notebook variables."""

    @without_collections()
    def __init__(self, table: Table, names: Mapping[str, int]) -> None:
        self._begin(table, _data_among({name: table.objects[n] for name, n in names.items()}), ())

    def _begin(self, table: Table, data: dict[str, Any], earlier: Collection[str]) -> None:
        self._table, self._data, self._earlier = table, data, earlier
        self._globals = {n: each for n, each in variables_in(table.namespace).items() if n not in earlier}
        self._watch = Watch(table) if data else None

    def _values(self) -> dict[str, Any]:
        """Return the variables that the call has assigned or changed so far."""
        table = self._table.fork()
        names = list(self._earlier)
        if self._watch is not None:
            changes = self._watch.fork(table).changes()
            targets = table.numbers_of(map(target_of, changes.updates))
            names += names_holding([*targets, *changes.replaced, *changes.lost], self._data, table)
        now = _data_among(variables_in(table.namespace))
        assigned = {name: each for name, each in now.items() if self._globals.get(name, MISSING) is not each}
        return {name: each for name, each in self._data.items() if name in names} | assigned

    def saved(self) -> tuple[dict[str, Any], list[str]]:
        """Return the arguments of `resume`: the watched variables, and the names of all changed ones."""
        values = self._values()
        return {n: each for n, each in self._data.items() if values.get(n, each) is each}, list(values)

    @without_collections()
    def resume(self, data: dict[str, Any], names: list[str]) -> None:
        """Watch a snapshot's copies of the variables, since the resumed call changes only those."""
        self._table.truncate(1)
        packer = Packer(Table(self._table.namespace), hasher=NoHash, is_result=True)
        for name, value in data.items():
            packer.add(name, value)
        packer.pack()  # this numbers the objects
        self._begin(packer.table, data, [*names, *packer.refused])

    @without_collections()
    def store(self, sink: Sink) -> None:
        """Store the variables that the call has assigned or changed, if there are any."""
        if values := self._values():
            packer = Packer(Table(self._table.namespace), hasher=NoHash, is_result=True)
            for name, value in values.items():
                packer.add(name, value)
            parcel = packer.pack()
            described = descriptions(values, packer.probes)
            write_ending(sink, Ending(deleted=[], refused=packer.refused, descriptions=described), parcel)


watched: Final[ContextVar[Changed | None]] = ContextVar("watched", default=None)
"""That of the running call, for its snapshots."""


def _data_among(values: Mapping[str, Any]) -> dict[str, Any]:
    return {
        name: value
        for name, value in values.items()
        if value is not MISSING and not issubclass(type(value), _CODE)
    }
