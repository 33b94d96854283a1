"""Large tables and arrays are saved exactly, without copies, and without repeating the last save's work."""

import datetime
import random
import sys
import tracemalloc

import numpy as np
import pandas as pd
import pytest
from support.round_trips import same_as_plain

from lakeshore.cells.parcel import unpack
from lakeshore.cells.pickling.table import Table
from lakeshore.integrations.numpy import objects
from lakeshore.kernel.saving import store as store_module
from lakeshore.kernel.saving.attempt import transient_pass
from lakeshore.kernel.saving.head import Save, heads
from lakeshore.kernel.saving.index import index_of
from lakeshore.kernel.saving.packing import Crashes, WholePacker, WholeTable
from lakeshore.kernel.saving.secrets import Secrets
from lakeshore.kernel.saving.store import Store
from lakeshore.wire.content import size_of

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings(r"ignore:\s*A value is trying to be set")]

N = 140_000
COLUMNS = {
    "floats": lambda: np.arange(N) / 3,
    "dates": lambda: pd.date_range("2020", periods=N, freq="s"),
    "zoned": lambda: pd.date_range("2020", periods=N, freq="s", tz="Europe/Paris"),
    "periods": lambda: pd.period_range("2020", periods=N, freq="s"),
    "intervals": lambda: pd.interval_range(0, N),
    "nullable": lambda: pd.array(np.arange(N), "Int64"),
    "categories": lambda: pd.Categorical(np.arange(8 * N) % 40),
    "strings": lambda: pd.array(np.arange(N).astype(str), "string[pyarrow]"),
    "Python strings": lambda: pd.array(["a", "b", None] * (N // 3), "string[python]"),
    "objects": lambda: pd.Series(["a", datetime.date.min, np.nan] * (N // 3), dtype=object),
}


class Saves:
    def __init__(self, folder):
        self.store = Store(folder)
        self.secrets = Secrets()
        self.pieces = set()
        self.results = {}

    def pack(self, **values):
        crashes = Crashes(self.store.folder / "crashes")
        return WholePacker(WholeTable({"_oh": self.results}, ()), crashes, self.secrets).pack_all(values)

    def peak_bytes(self, **values):
        tracemalloc.start()
        self.pack(**values)
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        return peak

    def save(self, **values):
        """Return the number of bytes that the previous save did not have."""
        with transient_pass():
            self.store.commit(Save(1, None, 0.0, {}), self.store.put(self.pack(**values)))
        index = index_of(next(heads(self.store.folder)))
        self.digests = dict(zip((each.name for each in index.records), index.digests, strict=True))
        before, self.pieces = self.pieces, set(index.pieces)
        return sum(map(size_of, self.pieces - before))

    def load(self):
        parcel, _ = self.store.read(next(heads(self.store.folder)))
        with transient_pass():
            return {name: error or value for name, value, error in unpack(parcel, Table({}))}


@pytest.fixture
def saves(tmp_path):
    return Saves(tmp_path / "saves")


def with_views(column):
    table = pd.DataFrame({"a": column, "b": column}).copy()
    views = {"column": table["a"], "rest": table[1:], "head": table.head(), "keyed": table.set_index("a")}
    return {"table": table, **views}


@pytest.mark.parametrize("kind", COLUMNS)
def test_a_table_and_its_views_change_as_if_they_had_not_been_saved(saves, kind):
    plain = with_views(COLUMNS[kind]())
    saves.save(**plain)
    loaded = saves.load()
    for values in (plain, loaded):
        for row, name in enumerate(["table", "rest", "column"], 3):
            values[name].iloc[row] = values[name].iloc[row + 1]
    for name, value in plain.items():
        assert loaded[name].equals(value), name


SUBCLASSES = """
import pandas as pd
class Bare(pd.DataFrame): pass
class Column(pd.Series): pass
class Sales(pd.DataFrame):
    def __init__(self, rows, *, region):
        super().__init__(rows)
        self.region, self._rate = region, 2
bare, column, sales = Bare({'a': [1, 2]}), Column(['x'], name='c'), Sales({'a': [3]}, region='north')
column.str, bare['a']
"""
LOOK = (
    "[(type(t).__name__, t.to_dict()) for t in (bare, column, sales)], column.name, sales.region, sales._rate"
)


def test_a_subclass_of_a_table_keeps_its_class_and_its_attributes(saves):
    names = {"__name__": "__main__"}
    exec(SUBCLASSES, names)
    saves.save(tables=[names[name] for name in ("bare", "column", "sales")])
    with transient_pass():
        ((_, tables, error),) = unpack(saves.store.read(next(heads(saves.store.folder)))[0], Table({}))
    assert error is None
    assert eval(LOOK, dict(zip(("bare", "column", "sales"), tables, strict=True))) == eval(LOOK, names)
    same_as_plain(
        SUBCLASSES, "bare.loc[0, 'a'] = 5; sales.region = 'south'; column = Column([sales._rate])", LOOK
    )


VIEWS = (
    "{} = table.to_numpy()",
    "{} = table['a'].values",
    "{} = table['a']",
    "{} = table[1:]",
    "{} = table.set_index('a')",
    "{} = pd.Index(table['b'])",
    "{} = table.copy(deep=False)",
    "{} = None",
    "Out[len(Out)] = table['b']",
    "table.iloc[2] += 1",
    "table.iloc[3, 0] += 1",
    "if hasattr({0}, 'iloc'): {0}.iloc[2] += 1",
)


@pytest.mark.variants(first=6)
@pytest.mark.parametrize("n_rows", [5, N])
@pytest.mark.parametrize("seed", range(10))
def test_arrays_and_views_follow_writes_exactly_as_without_saves(saves, seed, n_rows):
    draw = random.Random(seed)
    results = {}
    plain, saved = (
        {"table": pd.DataFrame(np.zeros((n_rows, 2)), columns=["a", "b"]), "x": None, "y": None} for _ in "12"
    )
    for _ in range(15):
        code = draw.choice(VIEWS).format(draw.choice("xy"))
        exec(code, {"pd": pd, "Out": results}, plain)
        exec(code, {"pd": pd, "Out": saves.results}, saved)
        if draw.random() < 0.4:
            saves.save(**saved)
            saved = saves.load()
        assert {name: repr(each) for name, each in saved.items()} == {k: repr(v) for k, v in plain.items()}


@pytest.mark.parametrize("kind", COLUMNS)
def test_a_table_has_the_same_bytes_after_glances_and_beside_its_views(saves, kind):
    table = pd.DataFrame({"a": COLUMNS[kind]()})
    saves.save(table=table)
    before = saves.digests["table"]
    repr((table, table.dtypes, table["a"].isna().sum(), table.loc[3], table["a"][:9].value_counts()))
    saves.save(table=table, column=table["a"], head=table.head(), another=pd.DataFrame({"b": ["c"]}))
    assert saves.digests["table"] == before
    assert saves.save(table=saves.load()["table"]) < N


def test_views_take_no_memory_of_their_own_after_loading(saves):
    table = pd.DataFrame({kind: COLUMNS[kind]() for kind in ("floats", "dates", "nullable", "strings")})
    table = pd.concat([table.assign(more=0.5)] * 2, ignore_index=True).copy()
    renamed = table.copy(deep=False)  # `add_prefix` of pandas 2 would copy the data
    renamed.columns = "x" + table.columns
    saves.save(table=table, rest=table[9:], half=table[:N], renamed=renamed)
    parcel, _ = saves.store.read(next(heads(saves.store.folder)))
    assert parcel.size < 1.05 * table.memory_usage().sum()
    loaded = saves.load()
    assert np.shares_memory(loaded["table"]["dates"].to_numpy(), loaded["rest"]["dates"].to_numpy())


@pytest.mark.parametrize("order", ["C", "F"])
@pytest.mark.parametrize("column", [0, 3])
def test_a_replaced_column_leaves_the_bytes_of_the_others(saves, order, column):
    table = pd.DataFrame(np.random.default_rng(0).random((N, 8)).copy(order), copy=False)
    saves.save(table=table)
    table[column] = table[column] * 2
    assert saves.save(table=table) < 1.1 * 8 * N
    assert saves.load()["table"].equals(table)


@pytest.mark.parametrize(
    "view_of",
    [
        lambda a: a[:, 1:],
        lambda a: a[::-1, ::4],
        lambda a: a[:, 2],
        lambda a: a.T[:2],
        lambda a: np.broadcast_to(a[0], (N, 8)),
        lambda a: np.lib.stride_tricks.sliding_window_view(a.ravel(), 3),
    ],
)
def test_a_strided_array_is_not_copied(saves, view_of):
    view = view_of(np.arange(N * 8).reshape(N, 8))
    saves.save(view=view)
    assert np.array_equal(saves.load()["view"], view)
    assert saves.peak_bytes(view=view) < view.nbytes / 4


@pytest.mark.parametrize("kind", sorted(COLUMNS.keys() - {"objects", "Python strings"}))
def test_a_column_is_not_copied(saves, kind):
    values = with_views(COLUMNS[kind]())
    saves.pack(**values)
    assert saves.peak_bytes(**values) < 6 * N


def test_unchanged_data_is_neither_named_nor_pickled_again_but_any_change_is_seen(saves, monkeypatch):
    numbers = np.zeros(N)
    words = np.array([f"word {n}" for n in range(N)], object)
    table = pd.DataFrame(
        {"numbers": numbers, "words": pd.Series(words, dtype=object, copy=False)}, copy=False
    )
    saves.save(table=table)
    with monkeypatch.context() as patches:
        patches.delattr(store_module, "name_of")
        patches.delattr(objects, "reduce_atoms")
        assert saves.save(table=table) == 0
    for n in range(3):
        numbers[-7] = n
        words[-7] = None  # the next string may get the address of this one
        words[-7] = f"other {n}"
        saves.save(table=table)
        assert saves.load()["table"].iloc[-7].tolist() == [n, f"other {n}"]


def test_a_save_does_not_keep_the_strings_of_a_deleted_table(saves):
    word = str(N)
    before = sys.getrefcount(word)
    saves.save(column=pd.Series([word] * N, dtype=object))
    assert sys.getrefcount(word) == before


@pytest.mark.parametrize("index", [None, ["x", "y"], pd.date_range("2020", periods=2)])
def test_an_index_stays_shared(saves, index):
    table = pd.DataFrame({"a": [1, 2]}, index)
    saves.save(table=table, columns=table.columns, other=pd.DataFrame({"b": [3, 4]}, table.index))
    loaded = saves.load()
    loaded["table"].index.name = table.index.name = "id"
    assert loaded["other"].index.name == "id"
    assert loaded["columns"] is loaded["table"].columns


def test_mutable_items_stay_shared(saves):
    tags = []
    saves.save(tags=tags, column=pd.Series(["a"] * 5000 + [tags]))
    loaded = saves.load()
    assert loaded["column"][5000] is loaded["tags"]


def test_a_secret_in_a_long_column_is_found_even_after_a_save(saves):
    pl = pytest.importorskip("polars")
    words = ["word"] * N + ["open sesame"]
    values = {"pandas": pd.Series(words, dtype=object), "polars": pl.Series(words)}
    for secret, expected in (("another one", values.keys()), ("open sesame", set()), ("", set())):
        saves.secrets.recording(str)(secret)
        saves.save(**values)
        assert saves.digests.keys() == expected


def test_polars_keeps_its_types_chunks_and_shared_columns(saves):
    pl = pytest.importorskip("polars")
    n = pl.int_range(N)
    digit = (n % 3).cast(str)
    table = pl.select(
        n.alias(""),
        text=pl.when(n % 5 > 0).then(pl.format("a rather long text {}", n)),
        category=digit.cast(pl.Categorical),
        enum=digit.cast(pl.Enum(["2", "1", "0"])),
        time=n.cast(pl.Datetime("ms", "UTC")),
        nested=pl.struct(items=pl.concat_list(n, n), price=n.cast(pl.Decimal(20, 2))),
        nothing=None,
    ).rechunk()
    values = {"table": table, "column": table[""], "twice": pl.concat([table["text"][5:]] * 2, rechunk=False)}
    saves.save(**values, unsaved=table.with_columns(objects=pl.Series([object()] * N)))
    loaded = saves.load()
    assert loaded.keys() == values.keys()
    assert (loaded["table"].schema, loaded["table"].flags) == (table.schema, table.flags)
    for name, value in values.items():
        assert loaded[name].equals(value)
        assert loaded[name].n_chunks() == value.n_chunks()
    assert saves.save(**loaded) < N
    assert np.shares_memory(loaded["column"].to_numpy(), loaded["table"][""].to_numpy())
    loaded["column"][0] = 7
    assert loaded["table"][0, 0] == 0
