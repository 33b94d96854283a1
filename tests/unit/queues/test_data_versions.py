"""Large data is stored once, wherever it is in a call, and a new version stores what has changed."""

from __future__ import annotations

import contextlib
import copy
from collections import Counter, defaultdict
from dataclasses import dataclass
from types import SimpleNamespace

import joblib
import numpy as np
import pandas as pd
import pytest

from lakeshore import Dispatch, Executor, SyncQueue, result_of, run_worker, thunk
from lakeshore.joblib import Backend
from lakeshore.wire import values
from lakeshore.wire.content import size_of
from lakeshore.wire.envelope import content_in

pl = pytest.importorskip("polars")
pa = pytest.importorskip("pyarrow")
pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("home")]

MB = 1_000_000


@pytest.fixture
def q(tmp_path):
    with contextlib.closing(Dispatch(str(tmp_path / "store.sqlite"))) as plane:
        yield SyncQueue("q", dispatch=plane)


def stored_bytes(q, jobs):
    envelopes = [q.plane.envelope(job) for job in jobs]
    names = {name for envelope in envelopes for name in content_in(envelope)}
    return sum(map(len, envelopes)) + sum(map(size_of, names))


def results(q, jobs):
    while run_worker(q, once=True, allow_pickled=True, isolation="inline"):
        pass
    return [q.result(job, timeout=0) for job in jobs]


def noise(seed, size_bytes=2 * MB):
    return np.random.default_rng(seed).random(size_bytes // 8)


def texts(count=20_000):
    return [f"{n:06} " + "word " * 19 for n in range(count)]


def is_same(a, b):
    if isinstance(a, dict):
        return a.keys() == b.keys() and all(is_same(a[key], b[key]) for key in a)
    if isinstance(a, np.ndarray):
        return type(a) is type(b) and a.dtype == b.dtype and a.tolist() == b.tolist()
    if hasattr(a, "toarray"):
        return (a != b).nnz == 0
    return type(a) is type(b) and (a.equals(b) if hasattr(a, "equals") else a == b)


@dataclass
class Row:
    text: str
    label: int


def tree(depth, path=""):
    return SimpleNamespace(
        text=path * 100, children=[tree(depth - 1, f"{path}{n}") for n in range(7 * bool(depth))]
    )


KINDS = {
    "texts": texts,
    "repeated texts": lambda: [*texts(), *["yes", "no"] * 50_000],
    "few documents": lambda: [f"{n} " * 10_000 for n in range(100)],
    "one text": lambda: "".join(texts()),
    "bytes": lambda: noise(0).tobytes(),
    "bytearray": lambda: bytearray(noise(0)),
    "records": lambda: [{"text": text, "tags": [1, 2]} for text in texts()],
    "instances": lambda: [Row(text * 10, 1) for text in texts(2000)],
    "counter": lambda: Counter(texts()),
    "groups": lambda: defaultdict(list, {text: [1] for text in texts()}),
    "polars": lambda: pl.DataFrame({"x": noise(0), "y": noise(1)}),
    "object column": lambda: pd.DataFrame({"text": pd.Series(texts(), dtype=object), "x": 1.0}),
    "object array": lambda: np.array(texts(), dtype=object).reshape(-1, 2, order="F"),
    "masked": lambda: np.ma.masked_less(noise(0), 0.5),
    "sparse": lambda: pytest.importorskip("scipy.sparse").csr_array(noise(0).reshape(500, -1)),
    "short lists": lambda: {
        a: {b: [f"{a} {b} {n}" * 9 for n in range(99)] for b in range(9)} for a in range(20)
    },
    "tree": lambda: tree(4),
    "medium lists": lambda: {str(n): [text + str(n) for text in texts(4000)] for n in range(6)},
}


@pytest.mark.variants(every=2)
@pytest.mark.parametrize("kind", KINDS)
def test_data_beside_or_within_an_object_is_stored_once(kind, q):
    data = KINDS[kind]()
    models = [SimpleNamespace(layers=[[n] for n in range(size)]) for size in range(3)]
    jobs = [q.submit(thunk(lambda model, data: data, models[0], data))]
    once = stored_bytes(q, jobs)
    q.submit(thunk(lambda: (models[1], data)))
    jobs += q.submit_many(
        [thunk(lambda c: c.data["x"], SimpleNamespace(m=m, data={"x": data})) for m in models]
    )
    assert stored_bytes(q, [row["id"] for row in q.invocations()]) < 1.1 * once
    assert is_same(results(q, jobs)[-1], data)


@pytest.mark.parametrize("kind", ["texts", "one text", "bytes", "records", "polars", "medium lists"])
def test_data_within_plain_containers_is_stored_once(kind, q):
    data = KINDS[kind]()
    jobs = [q.submit(thunk(copy.copy, {"run": ({"data": data, "lr": "x" * n},)})) for n in range(3)]
    assert stored_bytes(q, jobs) < 1.1 * stored_bytes(q, jobs[:1])
    assert is_same(results(q, jobs)[-1]["run"][0], {"data": data, "lr": "xx"})


def test_shared_objects_keep_their_identity(q):
    words = texts()
    first = {"tags": []}
    rows = [first, *({"text": text, "tags": first["tags"]} for text in words)]
    records = [[text] for text in words]
    owner = SimpleNamespace(rows=rows)
    rows[-1]["owner"] = owner
    rows[-1]["all"] = rows

    def check(first, words, owner, again, records, train, one):
        rows = owner.rows
        return [
            words is again["words"],
            rows[0] is first and rows[5]["tags"] is first["tags"],
            rows[-1]["owner"] is owner and rows[-1]["all"] is rows,
            train[-1] is records[999] and one is records[7],
        ]

    call = thunk(check, first, words, owner, {"words": words}, records, records[:1000], records[7])
    assert results(q, q.submit_many([call, call.with_options(name="again")])) == [[True] * 4] * 2


def test_a_class_may_refer_to_the_list_of_its_instances(q):
    class Item:
        def everything(self):
            return items

    items = [Item() for _ in range(300)]
    for item in items:
        item.data = bytes(5000) + b"x"
    job = q.submit(thunk(lambda: items[3].everything() is items and type(items[0]) is Item))
    assert results(q, [job]) == [True]


def test_a_dependency_within_a_long_list_is_waited_for(q):
    first = q.submit(thunk(pow, 2, 3), delay=600)
    calls = [thunk(lambda model, data: 0, model, [*texts(), result_of(first)]) for model in (1, Row("", 1))]
    assert [q.plane.needs(job)[0][0] for job in q.submit_many(calls)] == [first, first]


@pytest.mark.parametrize("batch", [list, iter])
@pytest.mark.parametrize("model", [1, Row("", 1)])
def test_a_batch_packs_a_shared_list_once(batch, model, q, monkeypatch):
    words = texts()
    sizes = []

    def counting(function, size):
        return lambda *args: (result := function(*args), sizes.append(size(args, result)))[0]

    monkeypatch.setattr(
        values, "_pack_fast", counting(values._pack_fast, lambda _, packed: len(packed or ""))
    )

    def train(*args):
        return 0

    q.submit_many(batch([thunk(train, {"texts": words, "n": n}, model) for n in range(10)]))
    assert 2 * MB <= sum(sizes) < 6 * MB


@pytest.mark.parametrize("model", [1, Row("", 1)])
def test_a_list_that_a_generator_changes_is_packed_again(model, q):
    words = texts()

    def calls():
        for value in 1, 1, True, 1.0:
            words[5] = value
            yield thunk(lambda words, model: repr(words[5]), words, model)

    assert results(q, q.submit_many(calls())) == ["1", "1", "True", "1.0"]


def test_map_stores_a_shared_list_once(q):
    words = texts()
    with q.worker(), Executor(q) as pool:
        assert (
            list(pool.map(lambda words, n: len(words) + n, [words] * 30, range(30), chunksize=10))[-1]
            == 20_029
        )
    assert stored_bytes(q, [row["id"] for row in q.invocations()]) < 3 * MB


TABLES = {
    "pandas": (pd.DataFrame, lambda table, name, column: table.assign(**{name: column})),
    "polars": (pl.DataFrame, lambda table, name, column: table.with_columns(pl.Series(name, column))),
    "arrow": (pa.table, lambda table, name, column: table.add_column(1, name, [column])),
}


@pytest.mark.parametrize("model", [1, Row("", 1)])
@pytest.mark.parametrize("library", TABLES)
def test_a_new_column_stores_that_column(library, model, q):
    make, with_column = TABLES[library]
    rows = 150_001
    columns = {f"c{n}": noise(n, 8 * rows) for n in range(5)}
    table = make({"flag": columns["c0"] > 0.5, **columns, "text": list(map(str, range(rows)))})
    jobs = [q.submit(thunk(lambda table, model: table, table, model))]
    before = stored_bytes(q, jobs)
    for seed, name in enumerate(["c2", "new"], 10):
        table = with_column(table, name, noise(seed, 8 * rows))
        jobs.append(q.submit(thunk(lambda table, model: table, table, model)))
    assert stored_bytes(q, jobs) - before < 2.2 * 8 * rows
    assert is_same(results(q, jobs)[-1], table)


def test_a_table_of_many_short_columns_is_stored_in_few_pieces(q):
    table = pd.DataFrame({n: noise(n, 40_008).astype("f4" if n % 50 else "?") for n in range(400)})
    jobs = [q.submit(thunk(copy.copy, table))]
    before = stored_bytes(q, jobs)
    table.insert(200, "new", 1.5)
    jobs.append(q.submit(thunk(copy.copy, table)))
    assert len(content_in(q.plane.envelope(jobs[0]))) < 64
    assert stored_bytes(q, jobs) < 1.2 * before
    assert is_same(results(q, jobs)[-1], table)


@pytest.mark.parametrize("model", [1, Row("", 1)])
@pytest.mark.parametrize("layout", [np.ascontiguousarray, np.asfortranarray, lambda array: array[::2]])
def test_changing_a_few_rows_stores_those_rows(layout, model, q):
    array = layout(noise(0, 8 * MB).reshape(-1, 10))
    jobs = []
    expected = []
    for version in range(4):
        array[[version, 20_000 + version, -1]] += 1
        jobs.append(q.submit(thunk(lambda array, model: array.tobytes(), array, model)))
        expected.append(array.tobytes())
    assert stored_bytes(q, jobs) < 1.1 * array.nbytes
    assert results(q, jobs) == expected


@pytest.mark.parametrize("fate", ["removed", "damaged"])
def test_a_version_does_not_depend_on_an_earlier_one_that_is_unusable(fate, q):
    array = noise(0)
    first = q.submit(thunk(np.sum, array))
    file = q.plane.content_store.folder.path / content_in(q.plane.envelope(first))[0]
    if fate == "removed":
        file.unlink()
    else:
        file.write_bytes(b"damage" + file.read_bytes()[6:])
    q.cancel(first)
    array[-1] = 5
    assert results(q, [q.submit(thunk(lambda array: array.tobytes(), array))]) == [array.tobytes()]


def test_joblib_stores_a_table_beside_an_estimator_once(q):
    table = pl.DataFrame({"x": noise(0)})
    tasks = [joblib.delayed(lambda table, model: len(table))(table, Row("x" * n, n)) for n in range(4)]
    with q.worker(), joblib.parallel_config(backend=Backend(queue=q), n_jobs=2):
        assert joblib.Parallel(batch_size=1)(tasks) == [len(table)] * 4
    assert stored_bytes(q, [row["id"] for row in q.invocations()]) < 1.1 * 2 * MB


@pytest.mark.parametrize("model", [1, Row("", 1)])
def test_changing_a_few_rows_of_a_tensor_stores_those_rows(model, q):
    tensor = pytest.importorskip("torch").from_numpy(noise(0))
    jobs = [q.submit(thunk(lambda tensor, model: tensor, tensor, model))]
    tensor[[5, 90_000]] = 0
    jobs.append(q.submit(thunk(lambda tensor, model: tensor, tensor, model)))
    assert stored_bytes(q, jobs) < 1.1 * 2 * MB
    assert [each.equal(tensor) for each in results(q, jobs)] == [False, True]
