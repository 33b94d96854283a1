"""Results and yields that have no exact form on the wire come back all the same."""

import re
import sqlite3
import threading
import weakref
from collections import namedtuple
from dataclasses import dataclass

import msgpack
import pytest

from lakeshore import InvocationFailed, UnpackError, run, run_worker, thunk, wire

Point = namedtuple("Point", "x y")


@dataclass
class Model:
    weights: list


class Unpicklable:
    def __reduce__(self):
        raise ValueError("bound to this process")


def held_lock():
    lock = threading.Lock()
    lock.acquire()
    return lock


@pytest.mark.slow
def test_an_instance_of_the_reader_s_own_class_comes_back(q, drain, isolation):
    job = q.submit(thunk(lambda: {"model": Model([1.0]), "at": [Point(1, 2)]}))
    drain(isolation=isolation)
    result = q.result(job)
    assert result == {"model": Model([1.0]), "at": [Point(1, 2)]}
    assert type(result["model"]) is Model


def test_numbers_come_back_exactly_on_both_sides_of_64_bits(q, drain):
    values = [None, True, -0.0, 2**63 - 1, 2**63, 2**64, -(2**63), -(2**63) - 1]
    jobs = q.submit_many([thunk(lambda value: value, value) for value in values])
    drain()
    assert [repr(q.result(job)) for job in jobs] == list(map(repr, values))


def test_an_instance_of_a_local_class_comes_back(q, drain, isolation):
    class Report:
        rows = 3

    job = q.submit(thunk(Report))
    drain(isolation=isolation)
    assert q.result(job).rows == 3


@pytest.mark.slow
def test_a_yield_comes_back_as_a_result_does(q, drain, isolation):
    def epochs():
        yield 1
        yield Model([2.0])

    job = q.submit(thunk(epochs))
    drain(isolation=isolation)
    assert list(q.stream(job)) == [1, Model([2.0])]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "path"),
    [
        (lambda: {"score": 0.9, "lock": held_lock()}, r"lock at `value\['lock'\]`"),
        (lambda: [Model([1]), {"parts": (1, Unpicklable())}], r"Unpicklable at .*\['parts'\]\[1\]"),
        (lambda: Model([2, held_lock()]), r"lock at `value\.weights\[1\]`"),
    ],
    ids=["lock", "nested", "within an object"],
)
def test_a_part_that_cannot_be_stored_is_named_and_fails_no_job(q, drain, isolation, make, path):
    job = q.submit(thunk(make))
    drain(isolation=isolation)
    with pytest.warns(UserWarning, match=path):
        rest = q.result(job)
    assert rest in (
        {"score": 0.9, "lock": "<not stored: lock>"},
        [Model([1]), {"parts": (1, "<not stored: Unpicklable>")}],
        Model([2, "<not stored: lock>"]),
    )
    assert re.search(path, "".join(item.get("text", "") for item in q.logs(job)))


@pytest.mark.slow
@pytest.mark.parametrize(
    "job",
    [held_lock, lambda: Model(held_lock()), lambda: run.checkpoint({"step": 1, "lock": held_lock()})],
    ids=["result", "only attribute", "checkpoint"],
)
def test_an_empty_result_or_an_incomplete_checkpoint_fails_once(q, drain, job):
    id = q.submit(thunk(job))
    assert drain(retries=3) == 1
    with pytest.raises(InvocationFailed, match="PackError: .*lock"):
        q.result(id)


@pytest.mark.slow
def test_a_memory_map_is_stored_with_its_data(q, drain, tmp_path):
    numpy = pytest.importorskip("numpy")
    path = tmp_path / "weights.npy"
    numpy.save(path, [1, 2])
    id = q.submit(thunk(lambda: Model(numpy.load(path, mmap_mode="r"))))
    drain()
    path.unlink()
    assert q.result(id).weights.tolist() == [1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("n_items", [3, 1_000_000])
def test_a_value_that_only_a_cell_could_return_comes_back(q, drain, isolation, n_items):
    numpy = pytest.importorskip("numpy")

    def job():
        weights = numpy.zeros(n_items)
        model = Model([weights, weights[1:], threading.Lock(), lambda: Point(1, 2)])
        value = {"score": 0.9, "model": model, "weak": weakref.ref(model)}
        run.resume()
        run.checkpoint(value)
        yield value
        return run.resume()

    id = q.submit(thunk(job))
    drain(isolation=isolation)
    for value in (q.result(id), *q.stream(id)):
        assert type(value["model"]) is Model and value["weak"]() is value["model"]
        weights, view, lock, function = value["model"].weights
        view += 1
        assert (weights.sum(), lock.locked(), function()) == (n_items - 1, False, (1, 2))


@pytest.mark.slow
def test_a_result_outlasts_the_file_that_it_has_open(q, drain, tmp_path):
    path = tmp_path / "rows.txt"
    path.write_text("rows")
    id = q.submit(thunk(lambda: {"score": 0.9, "file": path.open()}))
    drain(isolation="process")
    with q.result(id)["file"] as file:
        assert file.read() == "rows"
    path.unlink()
    with pytest.warns(UserWarning, match="rows.txt"):
        assert q.result(id) == {"score": 0.9, "file": "<not stored: TextIOWrapper>"}


@pytest.mark.slow
def test_the_scores_outlast_a_part_that_does_not_load(q, drain):
    class Unloadable:
        def __reduce__(self):
            return int, (threading.Lock(),)

    id = q.submit(thunk(lambda: {"score": 0.9, "model": Model([Unloadable()])}))
    drain()
    with pytest.warns(UserWarning, match="replaced with text"):
        assert q.result(id) == {"score": 0.9, "model": "<not loaded: Model>"}


def test_rows_of_a_query_come_back(q, drain, isolation):
    def job():
        connection = sqlite3.connect(":memory:")
        connection.row_factory = sqlite3.Row
        rows = connection.execute("SELECT 1 AS id, 'a' AS \"a name\" UNION SELECT 2, NULL").fetchall()
        connection.close()
        return rows

    job = q.submit(thunk(job))
    drain(isolation=isolation)
    rows = q.result(job)
    assert [(type(row), dict(row)) for row in rows] == [
        (sqlite3.Row, {"id": 1, "a name": "a"}),
        (sqlite3.Row, {"id": 2, "a name": None}),
    ]


def test_the_result_of_a_job_that_forgot_a_key_is_kept(q, drain, isolation, tmp_path):
    def job():
        run.write("model.pt").write_text("weights")
        return {"accuracy": 0.9}

    job = q.submit(thunk(job))
    drain(isolation=isolation, root=tmp_path)
    with pytest.raises(InvocationFailed, match=r"KeyContractError: .*'model\.pt'.*not returned"):
        q.result(job)
    assert next(q.stream(job)) == {"accuracy": 0.9}


@pytest.mark.slow
def test_a_yield_with_a_part_that_cannot_be_stored_ends_no_job(q, drain, isolation):
    def epochs():
        yield {"epoch": 1, "model": Model([held_lock(), 0.5])}
        return "trained"

    job = q.submit(thunk(epochs))
    drain(isolation=isolation)
    assert q.result(job) == "trained"
    with pytest.warns(UserWarning, match="lock"):
        assert list(q.stream(job)) == [{"epoch": 1, "model": Model(["<not stored: lock>", 0.5])}]
    assert any("['model'].weights[0]" in item.get("text", "") for item in q.logs(job))


class Refused(Exception):
    """An exception whose parameters are not its `args`, as in many libraries."""

    def __init__(self, code, *, reason):
        super().__init__(f"{code}: {reason}")
        self.code = code


def test_an_exception_comes_back(q, drain, isolation):
    job = q.submit(thunk(lambda: [Refused(7, reason="no"), OSError(2, "gone", "a.csv")]))
    drain(isolation=isolation)
    refused, missing = q.result(job)
    assert (type(refused), str(refused), refused.code) == (Refused, "7: no", 7)
    assert (type(missing), missing.filename) == (FileNotFoundError, "a.csv")


def test_a_reader_that_does_not_trust_the_plane_gets_a_handle(q, plane, drain, monkeypatch):
    job = q.submit(thunk(Model, [1.0]))
    drain()
    monkeypatch.setattr(type(plane), "trusted", False)
    handle = q.result(job)
    assert type(handle) is wire.Pickled
    assert (handle.type, handle.text) == (f"{__name__}.Model", "Model(weights=[1.0])")
    assert "Model(weights=[1.0])" in repr(handle) and ".load()" in repr(handle)
    assert handle.load() == Model([1.0])


def test_a_result_that_cannot_be_loaded_here_says_what_it_is():
    handle = wire.Pickled("missing.Model", "Model()", b"cmissing\nModel\n.")
    with pytest.raises(UnpackError, match=r"missing\.Model.*No module named 'missing'"):
        handle.load()


@pytest.mark.parametrize("numbers", [3, b"", wire.pack([1]), wire.pack({"a": "b"})])
def test_damaged_numbers_of_a_pickle_are_refused(numbers):
    body = wire.pack(["m.Model", "Model()", numbers, b"pickle"])
    with pytest.raises(UnpackError):
        wire.unpack(msgpack.packb(msgpack.ExtType(26, body)))


def test_a_result_over_the_limit_is_not_run_again(q, drain, monkeypatch):
    monkeypatch.setenv("LAKESHORE_MAX_PAYLOAD", "100000")
    job = q.submit(thunk(Model, ["x" * 80_000]))
    again = q.submit(thunk(lambda: Model(["x" * 200_000])))
    assert run_worker(q, once=True, retries=3) == run_worker(q, once=True, retries=3) == 1
    assert q.result(job) == Model(["x" * 80_000])
    with pytest.raises(InvocationFailed, match="PackError: .*limit"):
        q.result(again)
