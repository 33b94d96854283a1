"""The pieces of a save are safe before any head names them."""

from lakeshore.cells.parcel import Parcel
from lakeshore.kernel.options import KernelFolder
from lakeshore.kernel.saving import history
from lakeshore.kernel.saving.head import Save, heads
from lakeshore.kernel.saving.index import Moment
from lakeshore.kernel.saving.store import Store
from lakeshore.wire.parcel_records import Record


def put(store, cell):
    parcel = Parcel([Record("data", [6], [], b"")], [memoryview(b"cell %d" % cell)])
    return store.put(parcel, Moment(cell, cell, "", None))


def test_shortening_the_history_leaves_the_save_in_progress_intact(tmp_path, monkeypatch):
    monkeypatch.setattr(history, "_SPARE_BYTES", 0)
    store = Store(KernelFolder(tmp_path / "kernel").saves(0))
    for cell in range(3):
        store.commit(Save(cell, None, 0.0, {}), put(store, cell))
    index_name = put(store, 3)
    assert [head.save.cell for head in heads(store.folder)] == [2, 1, 0]
    monkeypatch.setenv("LAKESHORE_HISTORY_SIZE", "0")
    store.give_way()
    assert [head.save.cell for head in heads(store.folder)] == [2, 1]
    store.commit(Save(3, None, 0.0, {}), index_name)
    parcel, damaged = store.read(next(heads(store.folder)))
    assert (parcel.parts, damaged) == ([b"cell 3"], [])
