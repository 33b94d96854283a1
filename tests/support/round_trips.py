"""Run a cell on copies of the variables, and apply its changes, all in this process."""

import textwrap

from lakeshore.cells.ending import apply, pack_changes, variables_in
from lakeshore.cells.parcel import Packer, Parcel, unpack
from lakeshore.cells.pickling.changes import Watch
from lakeshore.cells.pickling.table import Table
from lakeshore.wire.parcel_records import records_to_stored


def carried(parcel):
    return Parcel.read(records_to_stored(parcel.records), list(map(bytearray, parcel.parts)))


class Trip:
    """Runs `setup` here, and `cell` on copies of all variables but those whose names end in an underscore."""

    def __init__(self, setup, cell):
        self.names = {"__name__": "__main__"}
        exec(textwrap.dedent(setup), self.names)
        here, there = Table(self.names), Table({"__name__": "__main__"})
        packer = Packer(here)
        for name, value in variables_in(self.names).items():
            if not name.endswith("_"):
                packer.add(name, value)
        parcel = packer.pack()
        assert not packer.refused
        for name, value, error in unpack(carried(parcel), there):
            assert error is None, (name, error)
            there.namespace[name] = value
        before, watch = variables_in(there.namespace), Watch(there)
        exec(textwrap.dedent(cell), there.namespace)
        self.ending, self.parcel = pack_changes(there, before, watch.changes(), {})
        self.applied = apply(self.ending, carried(self.parcel), here, self.names)


def same_as_plain(setup, cell, check):
    plain = {"__name__": "__main__"}
    for code in (setup, cell):
        exec(textwrap.dedent(code), plain)
    trip = Trip(setup, cell)
    assert (trip.applied.missing, trip.applied.stale) == ({}, [])
    assert repr(eval(check, trip.names)) == repr(eval(check, plain))
