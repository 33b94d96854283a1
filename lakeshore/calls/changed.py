"""Stores the notebook's variables whose copies a call has changed, for ``%lakeshore load``."""

from __future__ import annotations

from collections.abc import Mapping
from types import FunctionType, ModuleType
from typing import Any, Final

from lakeshore.cells.descriptions import descriptions
from lakeshore.cells.ending import variables_in
from lakeshore.cells.parcel import Packer
from lakeshore.cells.pickling.changes import Watch, names_holding
from lakeshore.cells.pickling.hashers import NoHash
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
        self._table = table
        self._globals = variables_in(table.namespace)
        self._data = _data_among({name: table.objects[n] for name, n in names.items()})
        self._watch = Watch(table) if self._data else None

    @without_collections()
    def store(self, sink: Sink) -> None:
        """Store the variables that the call has assigned or changed, if there are any."""
        table = self._table
        now = _data_among(variables_in(table.namespace))
        assigned = {
            name: value for name, value in now.items() if self._globals.get(name, MISSING) is not value
        }
        values = {}
        if self._watch is not None:
            changes = self._watch.changes()
            targets = table.numbers_of(map(target_of, changes.updates))
            names = names_holding([*targets, *changes.replaced, *changes.lost], self._data, table)
            values = {name: self._data[name] for name in names}
        if values | assigned:
            packer = Packer(Table(table.namespace), hasher=NoHash, is_result=True)
            for name, value in (values | assigned).items():
                packer.add(name, value)
            parcel = packer.pack()
            described = descriptions(values | assigned, packer.probes)
            write_ending(sink, Ending(deleted=[], refused=packer.refused, descriptions=described), parcel)


def _data_among(values: Mapping[str, Any]) -> dict[str, Any]:
    return {
        name: value
        for name, value in values.items()
        if value is not MISSING and not issubclass(type(value), _CODE)
    }
