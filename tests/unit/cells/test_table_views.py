"""The views of tables and arrays behave after a save or a job as they do in plain execution."""

import random
import re
import warnings

import numpy as np
import pandas as pd
import pytest
from support import table_views
from support.round_trips import Trip, carried, same_as_plain

from lakeshore.cell_jobs.client.collector import linked_variables
from lakeshore.cells import arrays
from lakeshore.cells.ending import apply, pack_changes, variables_in
from lakeshore.cells.parcel import Packer, unpack
from lakeshore.cells.pickling.changes import Watch
from lakeshore.cells.pickling.input_digests import input_digest
from lakeshore.cells.pickling.table import Table
from lakeshore.kernel.saving.attempt import transient_pass
from lakeshore.kernel.saving.head import Save, heads
from lakeshore.kernel.saving.packing import Crashes, WholePacker, WholeTable
from lakeshore.kernel.saving.secrets import Secrets
from lakeshore.kernel.saving.store import Store

pytestmark = pytest.mark.slow

DATA = ("df", "grid", "words", "x", "y", "items", "box")
IS_PANDAS_2 = pd.__version__.startswith("2.")
SEEDS = range(6)


@pytest.fixture(params=[False, "warn", True] if IS_PANDAS_2 else [True])
def copies_on_write(request):
    if not IS_PANDAS_2:
        yield True
        return
    with pd.option_context("mode.copy_on_write", request.param):
        yield request.param is True


def new_namespace():
    namespace = {"__name__": "__main__"}
    table_views.run(table_views.SETUP, namespace)
    return namespace


def recover(namespace, folder):
    store = Store(folder)
    with transient_pass():
        packer = WholePacker(WholeTable(namespace, ()), Crashes(folder / "crashes"), Secrets())
        store.commit(
            Save(1, None, 0.0, {}), store.put(packer.pack_all({name: namespace[name] for name in DATA}))
        )
    assert not packer.refused
    parcel, _ = store.read(next(heads(folder)))
    with transient_pass():
        for name, value, error in unpack(parcel, Table({})):
            assert error is None, (name, error)
            namespace[name] = value


def run_as_job(code, namespace):
    """Run a cell on copies of only the variables that a job would get."""
    here, there = Table(namespace), Table(new_namespace())
    packer = Packer(here)
    for name in sorted(set(re.findall(r"\w+", code)).intersection(DATA)):
        packer.add(name, namespace[name])
    unsent = {name: namespace[name] for name in DATA if name not in packer.probes}
    for name in linked_variables(packer.probes.values(), unsent):
        packer.add(name, namespace[name])
    for name, value, error in unpack(carried(packer.pack()), there):
        assert error is None, (name, error)
        there.namespace[name] = value
    before, watch = variables_in(there.namespace), Watch(there)
    with warnings.catch_warnings(action="ignore"):
        exec(code, there.namespace)
    ending, parcel = pack_changes(there, before, watch.changes(), {})
    applied = apply(ending, carried(parcel), here, namespace)
    assert (applied.missing, applied.stale, applied.errors, ending["replaced"]) == ({}, [], {}, [])


@pytest.mark.parametrize("seed", SEEDS)
def test_views_follow_writes_across_saves(seed, copies_on_write, tmp_path):
    notebook = table_views.cells(seed, 8)
    namespace = new_namespace()
    for index, (code, expected) in enumerate(zip(notebook, table_views.plain_states(notebook), strict=True)):
        if index % 3 == 0:
            recover(namespace, tmp_path / str(index))
        assert table_views.run(code, namespace) == expected, notebook[: index + 1]


@pytest.mark.parametrize("seed", SEEDS)
def test_views_follow_writes_in_and_after_jobs(seed, copies_on_write):
    draw = random.Random(seed)
    notebook = table_views.cells(seed, 8, with_arrays=not copies_on_write)
    namespace = new_namespace()
    history = []
    for code, expected in zip(notebook, table_views.plain_states(notebook), strict=True):
        is_job = draw.random() < 0.6
        history.append((is_job, code))
        if is_job:
            run_as_job(code, namespace)
        assert table_views.run("" if is_job else code, namespace) == expected, history


FRAME = """
import pandas as pd
df = pd.DataFrame({'town': ['a', None, 'c'], 'age': [1, None, 3], 'n': [1, 2, 3]})
"""
LINKED = {
    "a column gets another dtype": ("x = df['age']", "x.fillna('?', inplace=True)"),
    "the frame's column gets another dtype": ("x = df['n']", "df['n'] /= 2"),
    "the same within a list": ("items = [df['n']]; x = None", "df['n'] /= 2"),
    "an operator detaches a column": ("x = df['n']", "x /= 2; x.iloc[0] = 7"),
    "an item needs another dtype": ("x = df['n']", "x[0] = 0.5"),
    "a replaced column still writes to its frame": ("x = df['age']; df['age'] = 0.0", "x.iloc[0] = 7"),
    "a new column is made from a strided frame": ("x = df.iloc[::2]", "y = x['town'].values"),
}


@pytest.mark.skipif(not IS_PANDAS_2, reason="needs pandas 2")
@pytest.mark.parametrize("case", LINKED)
def test_a_column_stays_linked_to_its_frame(case):
    setup, cell = LINKED[case]
    plain, namespace = new_namespace(), new_namespace()
    for each in (plain, namespace):
        table_views.run(f"{FRAME}{setup}; x = df if x is None else x", each)
    run_as_job(cell, namespace)
    assert table_views.run("", namespace) == table_views.run(cell, plain)
    later = "write(y, 1); write(x, 1); widen(df['age'])"
    assert table_views.run(later, namespace) == table_views.run(later, plain)


def test_a_glance_changes_neither_a_digest_nor_what_is_sent():
    namespace = new_namespace()
    frame = namespace["make"]()
    before = input_digest(frame, {}), input_digest(frame["age"].copy(), {})
    repr([frame, *(frame[label].describe() for label in frame)])
    assert (input_digest(frame, {}), input_digest(frame["age"], {})) == before
    packer = Packer(Table({}))
    packer.add("frame", frame)
    assert linked_variables(packer.probes.values(), {"frames": [frame], "other": namespace["x"]}) == []


def test_reading_a_table_in_a_job_changes_nothing():
    trip = Trip(FRAME + "ages = df['age']", "n = len(df.copy()) + len(repr(df)) + df['n'].sum() + ages.sum()")
    assert trip.ending["changed"] == []


@pytest.mark.parametrize("dtype", ["float", "object"])
@pytest.mark.parametrize("view", ["a[1:]", "a.T[1]", "a[::-1, 1::2]", "a[:, None, 2]", "a[1, 1, ...]"])
def test_a_job_returns_a_view_of_a_strided_array(dtype, view):
    setup = f"import numpy as np; whole_ = np.arange(48).reshape(6, 8).astype({dtype}); a = whole_[::-2, 1:5]"
    same_as_plain(setup, f"b = {view}", "b.tolist(), b.fill(-1), whole_.tolist()")


def test_overlapping_views_of_objects_keep_their_items_and_flags():
    setup = """
    import numpy as np
    tags = []
    whole_ = np.array(['a', 'b', 'c', None], object)
    whole_[3] = tags
    a, b = whole_[:3], whole_[1:]
    a.flags.writeable = False
    """
    cell = "b[0] = 'x'; b[-1].append(1); seen = a.tolist(), a.flags.writeable, b[-1] is tags"
    same_as_plain(setup, cell, "seen, whole_.tolist(), whole_[3] is tags")


def test_the_objects_of_a_structured_array_are_no_anchor():
    records = np.array([(1, "a"), (2, "b")], [("n", int), ("name", object)])
    assert not arrays.has_views(records["name"][:])
