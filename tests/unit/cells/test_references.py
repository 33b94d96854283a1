"""Which objects of other values a pickle needs, for the variables that have failed to load."""

import math

from lakeshore.cells.parcel import Packer, references_in, unpack
from lakeshore.cells.pickling.table import Table
from lakeshore.wire.parcel_records import numbers_of


def test_only_the_objects_of_other_values_are_references():
    namespace = {}
    shared = ["shared"]
    packer = Packer(Table(namespace))
    packer.add("first", [[], shared])
    packer.add("second", [namespace, math.nan, math.nan, 7, shared])
    parcel = packer.pack()
    table = Table({})
    list(unpack(parcel, table))

    _, (_, parts) = parcel.by_record()
    (number,) = references_in(parts[0])
    assert table.objects[number] == shared
    first, second = numbers_of(parcel.records)
    assert number in first
    assert [0, *first, *second] == list(range(len(table.objects)))
