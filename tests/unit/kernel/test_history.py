"""The history of a kernel on a full disk, and the copying of its saves."""

import os
import sysconfig

import pytest
from support.small_disk import mounted

from lakeshore.cells.parcel import Parcel
from lakeshore.errors import DispatchError
from lakeshore.kernel.moving.endpoint import Endpoint
from lakeshore.kernel.moving.transfer import Transfer
from lakeshore.kernel.options import KernelFolder
from lakeshore.kernel.saving import history
from lakeshore.kernel.saving.head import Save, heads
from lakeshore.kernel.saving.index import Moment
from lakeshore.kernel.saving.store import Store
from lakeshore.shipping.removed import bytes_in
from lakeshore.wire.parcel_records import Record

PYTHON = sysconfig.get_python_version()


def store_of(folder):
    return Store(KernelFolder(folder).saves(0))


def parcel_of(data):
    return Parcel([Record("data", [len(data)], [], b"")], [memoryview(data)])


def save(store, cell, megabytes=2):
    data = os.urandom(megabytes << 20)
    store.commit(Save(cell, None, 0.0, {}), store.put(parcel_of(data), Moment(cell, cell, "", None)))
    return data


def cells_in(store):
    return [head.save.cell for head in heads(store.folder) if store.read(head)[1] == []]


@pytest.fixture
def disk(tmp_path, monkeypatch):
    monkeypatch.setattr(history, "_SPARE_BYTES", 0)
    with mounted(tmp_path / "disk", 100) as disk:
        yield disk


def test_the_history_gives_way_to_a_save_and_so_does_that_of_a_stopped_kernel(disk):
    own, stopped, running = stores = [store_of(disk.path / name) for name in "abc"]
    for store in stores:
        for cell in range(5):
            save(store, cell)
    KernelFolder(disk.path / "c").address.touch()
    disk.fill(16 << 20)
    save(own, 5, megabytes=10)
    assert cells_in(own)[:2] == [5, 4]
    assert (cells_in(stopped), cells_in(running)) == ([4, 3], [4, 3, 2, 1, 0])


def test_the_history_gives_way_to_other_files(disk):
    store = store_of(disk.path / "a")
    for cell in range(5):
        save(store, cell)
    disk.fill(0)
    store.give_way()
    assert cells_in(store) == [4, 3]


@pytest.mark.parametrize(("megabytes", "cells"), [(0, [1, 0]), (2, [1, 0]), (40, [1])])
def test_the_save_before_the_newest_stays_unless_it_may_take_the_room_of_a_write(disk, megabytes, cells):
    store = store_of(disk.path / "a")
    for cell in range(2):
        save(store, cell, megabytes)
    assert cells_in(store) == cells


def test_an_abandoned_save_and_the_older_save_of_a_stopped_kernel_give_way_to_a_cell(disk, monkeypatch):
    own, stopped = (store_of(disk.path / name) for name in "ab")
    for cell in range(2):
        save(stopped, cell, 5)
    history.keep_copy(stopped.folder, 1.0)
    save(own, 0, 30)
    own.put(parcel_of(os.urandom(30 << 20)))
    monkeypatch.setattr(history, "_SPARE_BYTES", 100 << 20)
    own.make_way_for_cell()
    assert bytes_in(own.folder) >> 20 == 30
    assert (cells_in(own), cells_in(stopped)) == ([0], [1])
    assert cells_in(Store(KernelFolder(disk.path / "b").kept(1))) == [1, 0]


def transfer(folder, python=PYTHON, show=len):
    def calls(name):
        endpoint = Endpoint(KernelFolder(folder / name))
        return lambda verb, *arguments: getattr(endpoint, verb)(*arguments)

    return Transfer(calls("laptop/a"), calls("host/b"), python, 7, show)


def test_another_python_is_refused_before_anything_is_copied(tmp_path):
    save(store_of(tmp_path / "laptop/a"), 1)
    with pytest.raises(ValueError, match=f"saved by Python {PYTHON}, and this kernel runs Python 3.9"):
        transfer(tmp_path, "3.9").run()
    assert not (tmp_path / "host").exists()


def test_a_transfer_follows_a_source_that_replaces_its_save_and_refuses_a_damaged_one(tmp_path, monkeypatch):
    monkeypatch.setenv("LAKESHORE_HISTORY_SIZE", "0")
    source = store_of(tmp_path / "laptop/a")
    save(source, 1, megabytes=24)
    later = []
    transfer(tmp_path, show=lambda _: later or later.extend([save(source, 2), save(source, 3)])).run()
    target = Store(KernelFolder(tmp_path / "host/b").incoming)
    assert target.read(*heads(target.folder))[0].parts == later[1:]
    save(source, 4, megabytes=3)
    next(source.folder.glob(f"content/*-{3 << 20}")).write_bytes(bytes(3 << 20))
    with pytest.raises(DispatchError, match="damaged"):
        transfer(tmp_path).run()


def test_a_save_after_a_restart_leaves_the_earlier_history(tmp_path):
    before = store_of(tmp_path)
    for cell in range(4):
        save(before, cell, megabytes=0)
    save(Store(KernelFolder(tmp_path).saves(1)), 0, megabytes=0)
    assert cells_in(before) == [3, 2, 1, 0]
