"""A panic of a library that is written in Rust costs at most the value that has caused it."""

import pytest
from support.round_trips import carried

from lakeshore import wire
from lakeshore.analysis.parts import CONTENTS
from lakeshore.base.panics import Panic
from lakeshore.cells.descriptions import describe
from lakeshore.cells.parcel import Packer, unpack
from lakeshore.cells.pickling.picklers import digest_of
from lakeshore.cells.pickling.table import Table
from lakeshore.errors import PackError
from lakeshore.functions import pickler, results
from lakeshore.notebook.render import values

pl = pytest.importorskip("polars")


def panic(*_):
    raise pl.exceptions.PanicException("no")


class Panicking:
    __reduce__ = __repr__ = _repr_html_ = panic


class PanickingLater:
    def __reduce__(self):
        return exec, ("import polars; raise polars.exceptions.PanicException('no')",)


class Raising:
    def __init__(self, error):
        self.error = error

    def __reduce__(self):
        raise self.error


def test_a_panic_costs_a_parcel_only_its_value():
    packer = Packer(Table({}))
    for name, value in {"early": [Panicking()], "late": PanickingLater(), "scores": [1]}.items():
        packer.add(name, value)
    loaded = {name: error or value for name, value, error in unpack(carried(packer.pack()), Table({}))}
    assert list(packer.refused) == ["early"]
    assert (type(loaded["late"]), loaded["scores"]) == (Panic, [1])


def test_a_value_that_panics_has_no_digest_but_can_be_shown():
    assert digest_of(Panicking(), {}) is None
    assert "Panicking" in values.short_repr(Panicking())
    assert "PanicException" in str(values.figure(Panicking()))
    assert "Panicking" in results.described([Panicking()])[1]


@pytest.mark.parametrize("error", [KeyboardInterrupt, SystemExit, GeneratorExit])
def test_an_interrupt_is_no_panic(error):
    with pytest.raises(error):
        Packer(Table({})).add("value", Raising(error))


def test_a_column_of_objects_is_refused_without_a_panic(capfd):
    table = pl.DataFrame({"a": [1]}).with_columns(b=pl.Series([object()]))
    for value in (table, table["b"]):
        packer = Packer(Table({}))
        packer.add("value", value)
        assert "'b'" in packer.refused["value"]
        assert CONTENTS.for_class(type(value)).size_bytes(value) > 0
        assert "shape" in describe(value)
        with pytest.raises(TypeError, match="'b'"):
            pickler.dumps(value)
        with pytest.raises(PackError):
            wire.pack(value)
    assert capfd.readouterr().err == ""
