"""The values of a kernel on their way to its directory and back."""

import collections
import errno
import math
import os
import sqlite3
import time
import tracemalloc

import numpy as np
import pandas as pd
import pytest

from lakeshore.cells.parcel import unpack
from lakeshore.cells.pickling import passes
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.resume.obstacles import Obstacle
from lakeshore.kernel.options import KernelFolder
from lakeshore.kernel.saving import history
from lakeshore.kernel.saving.attempt import Attempt
from lakeshore.kernel.saving.cell_session import Budget
from lakeshore.kernel.saving.head import Save, heads, latest
from lakeshore.kernel.saving.packing import Crashes, WholePacker, WholeTable
from lakeshore.kernel.saving.secrets import Secrets
from lakeshore.kernel.saving.store import Store
from lakeshore.metrics import memory

N = 5000


@pytest.fixture
def store(tmp_path):
    return Store(tmp_path / "saves")


def pack(store, values, secrets=None):
    packer = WholePacker(WholeTable({}, ()), Crashes(store.folder / "crashes"), secrets or Secrets())
    return packer.pack_all(values)


def save(store, cell=1, **values):
    store.commit(Save(cell, None, 0.0, {}), store.put(pack(store, values)))


def load(store):
    parcel, _ = store.read(next(heads(store.folder)))
    return {name: value for name, value, error in unpack(parcel, Table({})) if error is None}


def files_of(store):
    return [path for path in store.folder.rglob("*") if path.is_file()]


@pytest.mark.parametrize(
    "make",
    [
        lambda: [{"id": n, "tags": [str(n), (n, b"x", None)]} for n in range(N)],
        lambda: {(n, "a"): [n / 3] for n in range(N)},
        lambda: collections.Counter(map(str, range(N))),
        lambda: set(map(str, range(N))),
        lambda: [[np.nan, math.nan, "\udc80"] for _ in range(N)],
        lambda: [range(n) if n % 1000 == 0 else n for n in range(N)],
    ],
)
def test_a_large_container_is_saved_without_numbering_its_items(store, make):
    assert pack(store, {"value": make()}).records[0].n_objects == 1
    save(store, value=make())
    loaded = load(store)["value"]
    assert (type(loaded), loaded) == (type(make()), make())


@pytest.mark.parametrize("n_shared", [1, 50, N])
def test_parts_of_a_large_container_stay_shared(store, n_shared):
    rows = [{"tags": [n]} for n in range(N)]
    rows[-1]["twin"] = rows[-2]["tags"]
    cycle = [[n] for n in range(N)]
    cycle[7].append(cycle)
    save(store, rows=rows, first=rows[:n_shared], tags=rows[3000]["tags"], both=(rows, rows), cycle=cycle)
    loaded = load(store)
    assert loaded["rows"] == rows
    rows = loaded["rows"]
    assert list(map(id, loaded["first"])) == list(map(id, rows[:n_shared]))
    assert loaded["tags"] is rows[3000]["tags"]
    assert rows[-1]["twin"] is rows[-2]["tags"]
    assert loaded["both"][0] is loaded["both"][1] is rows
    assert loaded["cycle"][7][1] is loaded["cycle"]


@pytest.mark.slow
def test_tables_are_not_copied_and_load_with_their_own_memory(store):
    table = pd.DataFrame(np.ones((N, 400)))
    table["text"] = list(map(str, range(N)))
    table["mixed"] = pd.Series(["a", np.nan] * (N // 2), dtype=object)
    table["kind"] = table["text"].astype("category")
    tracemalloc.start()
    pack(store, {"table": table})
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak < table.memory_usage().sum() / 2
    save(store, table=table, head=table[:3], column=table[0], lazy=table.copy(deep=False))
    loaded = load(store)
    pd.testing.assert_frame_equal(loaded["table"], table)
    loaded["table"].iloc[0, 0] = 5
    assert loaded["head"].iloc[0, 0] == loaded["column"][0] == loaded["lazy"].iloc[0, 0] == 1


def test_unchanged_data_is_stored_once_and_old_saves_are_deleted(store):
    fixed = np.arange(1 << 19)
    for cell in range(4):
        save(store, cell, fixed=fixed, changed=np.full(1 << 17, cell))
    assert [head.save.cell for head in heads(store.folder)] == [3, 2]
    assert sum(path.stat().st_size for path in files_of(store)) >> 20 == 4 + 1 + 1
    next(heads(store.folder)).path.write_bytes(bytes(40))
    assert latest(store.folder).cell == 2


def test_a_damaged_piece_costs_only_its_value_and_is_written_again(store):
    values = {"large": np.arange(1 << 18), "small": [1], "db": sqlite3.connect(":memory:")}
    values["db"].close()
    save(store, **values)
    max(files_of(store), key=lambda path: path.stat().st_size).write_bytes(bytes(values["large"].nbytes))
    assert load(store) == {"small": [1]}
    save(store, **values)
    assert load(store).keys() == {"large", "small"}


def test_only_values_with_a_secret_are_left_out(store, monkeypatch):
    secrets = Secrets()
    secrets.recording(lambda: "pin")()
    monkeypatch.setenv("API_KEY", "sk-123456")
    monkeypatch.setenv("MODEL", "meta-llama/Llama-2-7b-hf")
    secrets.read_environment()
    public = {"model": "meta-llama/Llama-2-7b-hf", "word": "spinning"}
    client = {"key": "Bearer sk-123456"}
    private = {"pin": "pin", "client": client, "agent": [client], "many": [*range(N), "sk-123456"]}
    assert {record.name for record in pack(store, public | private, secrets).records} == public.keys()


def test_a_save_gives_up_before_the_memory_runs_out(store, tmp_path, monkeypatch):
    (tmp_path / "cgroup").write_text("0::/\n")
    (tmp_path / "memory.max").write_text(str(1000 << 20))
    (tmp_path / "memory.stat").write_text(f"anon {600 << 20}\nfile {400 << 20}\n")
    monkeypatch.setattr(memory, "OWN_GROUPS", tmp_path / "cgroup")
    monkeypatch.setattr(memory, "GROUPS", tmp_path)
    assert Attempt(store, bool).run(lambda: passes.step(100 << 20) or "done") == "done"
    with pytest.raises(Obstacle, match="400"):
        Attempt(store, bool).run(lambda: pack(store, {"wide": bytes(1 << 29)}))


def test_queued_cells_are_saved_within_their_share():
    budget = Budget()
    spent = n_saves = 0
    for _ in range(100):
        budget.note_cell(10.0)
        seconds = min(4.0, budget.allowance(None, was_queued=True, has_loop=False))
        budget.note_save(seconds, is_complete=seconds == 4.0, has_delayed=True)
        spent += seconds
        n_saves += seconds == 4.0
    assert n_saves >= 10
    assert spent <= 51


def test_a_short_save_starts_early_but_delays_no_program(monkeypatch):
    clock = [0.0]
    monkeypatch.setattr(time, "monotonic", lambda: clock[0])
    budget = Budget()
    usual = budget.idle_seconds()
    budget.note_cell(0.0)
    assert budget.idle_seconds() < usual
    assert budget.idle_patience(lambda: True)()
    budget.note_save(0.5, is_complete=True, has_delayed=False)
    assert budget.idle_seconds() == usual
    clock[0] += usual
    assert not budget.idle_patience(lambda: True)()


def test_a_request_waits_once_for_a_save_that_may_finish(monkeypatch):
    clock = [0.0]
    monkeypatch.setattr(time, "monotonic", lambda: clock[0])
    budget = Budget()

    def waited():
        """Return how long a request waits for a save that does not end."""
        is_over, began = budget.patience(lambda: True), clock[0]
        while not is_over():
            clock[0] += 0.25
        budget.note_save(clock[0] - began, is_complete=False, has_delayed=False)
        return clock[0] - began

    assert waited() == 1
    assert not budget.may_wait(was_queued=False, is_last=True)
    assert [waited() for _ in range(3)] == [1, 1, 0]
    budget.note_save(60.0, is_complete=True, has_delayed=False)
    assert waited() == 0
    budget.note_save(0.5, is_complete=True, has_delayed=False)
    budget.note_cell(0.0)
    assert not budget.may_wait(was_queued=False, is_last=True)  # a program sends each cell at once
    assert budget.may_wait(was_queued=True, is_last=True)
    assert not budget.may_wait(was_queued=True, is_last=False)
    clock[0] += 0.25
    assert budget.may_wait(was_queued=False, is_last=True)


def test_a_kept_save_outlives_later_saves_on_a_disk_without_hard_links(store, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    save(store, weights=np.arange(100_000))
    monkeypatch.setattr(os, "link", refuse)
    history.keep_copy(store.folder, saved_at=1000.0)
    for cell in range(2, 6):
        save(store, cell, other=cell)
    copy = Store(KernelFolder(store.folder.parent).kept(1000))
    assert load(store) == {"other": 5}
    assert load(copy)["weights"].tolist() == list(range(100_000))
