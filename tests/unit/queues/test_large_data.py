"""Large data in calls and results: what is split off, what is stored, and what the user sees meanwhile."""

import contextlib
import pickle

import numpy as np
import pytest

from lakeshore import Dispatch, SyncQueue, result_of, run_worker, thunk, wire
from lakeshore.errors import PackError
from lakeshore.planes.content import progress
from lakeshore.planes.content.folder import ContentFolder
from lakeshore.planes.sqlite.admin import back_up

N = 300_000


@pytest.fixture
def q(tmp_path):
    with Dispatch(tmp_path / "plane.sqlite") as plane:
        yield SyncQueue("q", dispatch=plane)


def stored(q):
    return sorted(file.stat().st_size for file in q.plane.path.parent.glob("*-content/*/*") if file.is_file())


def results(q, jobs):
    while run_worker(q, once=True):
        pass
    return [q.result(job, timeout=0) for job in jobs]


def identity(value, alpha=0):
    return value


class Model:
    def __init__(self, weights):
        self.weights = weights


ARRAYS = {
    "contiguous": lambda: np.arange(N, dtype="f8"),
    "fortran": lambda: np.asfortranarray(np.arange(3_000_000.0).reshape(1000, -1)),
    "strided": lambda: np.arange(2.0 * N)[::2],
    "one long row": lambda: np.arange(6_000_000.0).reshape(1, -1)[:, ::2],
    "big-endian": lambda: np.arange(N, dtype=">i8"),
    "dates": lambda: np.arange(N).astype("datetime64[s]"),
    "padded records": lambda: np.ones(N, np.dtype("u1,f8", align=True)),
    "text": lambda: np.arange(N).astype("U6"),
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ARRAYS)
@pytest.mark.parametrize(
    "wrap", [identity, lambda array: ({"x": [array]},), Model], ids=["bare", "nested", "model"]
)
def test_an_array_is_stored_once_wherever_it_is_and_comes_back_the_same(q, kind, wrap):
    array = ARRAYS[kind]()
    jobs = [
        q.submit(thunk(identity, wrap(array), alpha).with_options(transport="pickle")) for alpha in (1, 2)
    ]
    assert stored(q) == [array.nbytes]
    for value in results(q, jobs):
        back = value.weights if wrap is Model else value if wrap is identity else value[0]["x"][0]
        assert back.dtype == array.dtype
        assert (back.flags.writeable, back.flags.fnc) == (True, array.flags.fnc)
        assert np.array_equal(back, array)


@pytest.mark.parametrize(
    "value",
    [b"\1" * 2_000_000, bytearray(2_000_000), "é" * 1_000_000, [0.5] * N, [b"\2" * 500_000] * 5],
    ids=["bytes", "bytearray", "text", "floats", "many small parts"],
)
def test_a_large_plain_value_is_stored_once(q, value):
    jobs = [q.submit(thunk(identity, value, alpha)) for alpha in (1, 2)]
    assert len(stored(q)) == 1
    assert [(type(back), back == value) for back in results(q, jobs)] == [(type(value), True)] * 2


def test_tables_and_sparse_matrices_are_stored_once(q):
    pd, sparse = pytest.importorskip("pandas"), pytest.importorskip("scipy.sparse")
    frame, matrix = pd.DataFrame({"a": np.arange(N), "b": np.ones(N)}), sparse.eye(N, format="csr")

    def total(data, alpha):
        data *= alpha
        return float(np.sum(data.sum()))

    jobs = [q.submit(thunk(total, data, 1)) for data in (frame, matrix)]
    once = stored(q)
    jobs += [q.submit(thunk(total, data, 2)) for data in (frame, matrix)]
    assert stored(q) == once != []
    assert results(q, jobs) == [N * (N + 1) / 2, N, N * (N + 1), 2 * N]


@pytest.mark.parametrize("shape", ["numbers", "mixed", "labels", "alternating"])
def test_a_large_frame_comes_back_the_same_and_can_be_changed(q, shape):
    pytest.importorskip("pyarrow")
    pd, n = pytest.importorskip("pandas"), 100_001
    frame = pd.DataFrame(np.arange(3.0 * n).reshape(n, 3), columns=list("abc"))
    if shape == "mixed":
        frame.insert(0, "flag", frame.a > 9)
        frame.insert(2, "name", frame.a.astype(str))
        frame["day"] = pd.date_range("2020", periods=n, freq="s")
        frame["zoned"] = frame.day.dt.tz_localize("UTC")
        frame["kind"], frame["count"] = frame.flag.astype("category"), pd.array([None] * n, "Int64")
        frame = frame.set_index(frame.day + pd.Timedelta(1)).set_flags(allows_duplicate_labels=False)
        frame.attrs["unit"] = "m"
    elif shape == "labels":
        frame.columns = pd.MultiIndex.from_tuples([("x", 1), ("x", 1), ("y", 2)], names=["p", "q"])
        frame.index = np.arange(n) // 2
    elif shape == "alternating":
        frame = pd.DataFrame({i: np.full(3001, i, ("f8", "i2")[i % 2]) for i in range(120)})

    def change(table):
        table.iloc[0, 1] = -1
        table[("z", 0) if table.columns.nlevels > 1 else "new"] = 1
        return float(table.iloc[0, 1])

    jobs = [q.submit(thunk(change, frame))]
    once = stored(q)
    jobs.append(q.submit(thunk(identity, frame)))
    assert stored(q) == once != []
    changed, back = results(q, jobs)
    assert (changed, back.attrs) == (-1, frame.attrs)
    pd.testing.assert_frame_equal(
        back, frame, check_exact=True, check_index_type=True, check_column_type=True
    )


@pytest.mark.slow
def test_the_weights_of_a_torch_model_are_stored_once_and_can_be_trained(q):
    torch = pytest.importorskip("torch")
    model, batch = torch.nn.Linear(1000, 500), torch.ones(400, 1000)

    def step(rate):
        model(batch).sum().backward()
        torch.optim.SGD(model.parameters(), rate).step()
        return model

    jobs = [q.submit(thunk(step, rate)) for rate in (0.0, 1.0)]
    assert stored(q) == [1_600_000, 2_000_000]
    same, trained = results(q, jobs)
    assert torch.equal(same.weight, model.weight)
    assert torch.allclose(trained.weight, model.weight - 400)
    assert torch.equal(results(q, [q.submit(thunk(identity, batch))])[0], batch)


def test_a_model_of_many_small_arrays_is_stored_once(q):
    model = Model([np.full(10_001, n, "u1") for n in range(200)] + [np.arange(N), np.arange(999.0)])
    model.weights[1].flags.writeable = False

    def change(model, number):
        model.weights[0] += number
        return model

    jobs = q.submit_many([thunk(change, model, number) for number in (1, 2, 3)])
    assert 1 <= sum(stored(q)) / sum(array.nbytes for array in model.weights) < 1.05
    for number, back in enumerate(results(q, jobs), 1):
        assert (back.weights[0] == number).all()
        assert all(map(np.array_equal, back.weights[1:], model.weights[1:]))
        assert [array.flags.writeable for array in back.weights[:2]] == [True, False]
        assert back.weights[-1].flags.aligned


def test_an_array_that_is_changed_in_place_between_calls_is_new_data(q):
    array = np.zeros(N)

    def calls():
        for number in (1, 2):
            array[-1] = number
            yield thunk(max, array)

    jobs = q.submit_many(calls())
    array[-1] = 3
    jobs += q.submit_many([thunk(max, array)])
    assert results(q, jobs) == [1, 2, 3]


@pytest.mark.slow
def test_temporary_arrays_at_one_address_are_not_taken_for_each_other(q):
    class Filled:
        def __init__(self, number):
            self.number = number

        def __reduce__(self):
            return max, (np.full(N, self.number),)

    calls = [thunk(identity, Filled(number)).with_options(transport="pickle") for number in range(5)]
    assert results(q, q.submit_many(calls)) == list(range(5))


def test_equal_arguments_have_memory_of_their_own(q):
    def change(first, second):
        first[:] = 1
        return float(second.sum())

    assert results(q, [q.submit(thunk(change, np.zeros(N), np.zeros(N)))]) == [0]


def test_a_job_waits_for_a_result_that_is_named_within_a_large_value(q):
    first = q.submit(thunk(abs, -7), delay=3600)
    second = q.submit(thunk(max, [0.5] * N + [result_of(first)]))
    assert [need.id for need in q.plane.needs(second)] == [first]


def test_bytes_from_the_plane_still_unpack_to_the_value(q):
    array = np.arange(N, dtype="f8")
    id = q.submit(thunk(identity, array))
    job = q.claim()
    assert np.array_equal(wire.unpack(job.payload.args)[0], array)
    job.release()
    results(q, [id])
    for packed in (q.plane.result(id), q.status(id)["result"]):
        assert np.array_equal(wire.unpack(packed), array)
    assert repr(wire.unpack(bytes(packed))) == "<ndarray (300000,), 2.3 MiB>"


def test_a_pickle_with_buffers_can_be_loaded_twice_and_joined(q):
    id = q.submit(thunk(lambda: Model(np.zeros(N))))
    results(q, [id])
    handle = wire.unpack(q.plane.result(id))
    handle.load().weights[:] = 1
    assert not handle.load().weights.any()
    assert len(pickle.loads(handle.joined().data).weights) == N  # noqa: S301 - this test's own


def test_the_payload_limit_counts_content_and_names_the_call(q, monkeypatch):
    monkeypatch.setenv("LAKESHORE_MAX_PAYLOAD", "2M")
    with pytest.raises(PackError, match=r"LAKESHORE_MAX_PAYLOAD.* the data of identity \(2.3 MiB\)"):
        q.submit(thunk(identity, np.zeros(N)))
    assert (stored(q), q.count()) == ([], 0)


def test_a_schedule_keeps_its_data_until_it_is_removed(q):
    q.schedule(thunk(len, np.zeros(N)), "@yearly", name="yearly")
    q.plane.prune(older_than=0)
    assert results(q, [q.run_schedule("yearly")]) == [N]
    q.unschedule("yearly")
    q.plane.prune(older_than=0)
    assert stored(q) == []


def test_a_backup_that_is_restored_beside_the_files_repairs_them_and_takes_no_space_twice(q):
    path, copy = q.plane.path, q.plane.path.with_name("backup.sqlite")
    jobs = [q.submit(thunk(np.full, N * number, number)) for number in (1, 2)]
    results(q, jobs)
    back_up(q.plane, copy)
    q.plane.close()
    damaged = next(path.parent.glob(f"*-content/*/*-{8 * N}"))
    damaged.write_bytes(bytes(8 * N))
    copy.replace(path)
    with Dispatch(path) as plane:
        plane.prune(older_than=3600)
        assert [SyncQueue("q", dispatch=plane).result(job).sum() for job in jobs] == [N, 4 * N]
        assert plane._read(lambda tx: tx.rows("in_rows", {"ns": "default"})) == [(damaged.name,)]


def test_a_refused_submit_leaves_no_content(q):
    with pytest.raises(PackError):
        q.submit_many([thunk(len, np.zeros(N)), thunk(len, object())])
    assert (stored(q), q.count()) == ([], 0)


def test_a_long_transfer_shows_a_bar_with_the_name_of_the_call(q, monkeypatch, capsys):
    features = np.ones(N)
    q.submit(thunk(identity, np.zeros(N)))
    assert capsys.readouterr().err == ""
    monkeypatch.setattr(progress, "AFTER_SECONDS", 0.0)
    q.submit(thunk(lambda: features.sum()))
    assert (
        "lakeshore: storing the data of <lambda> [####################] 100% of 2.3 MiB\n"
        in capsys.readouterr().err
    )


def test_ctrl_c_during_a_transfer_leaves_nothing(q, monkeypatch):
    fill = ContentFolder.fill

    def interrupt(done):
        raise KeyboardInterrupt

    monkeypatch.setattr(
        ContentFolder, "fill", lambda self, name, pieces, _: fill(self, name, pieces, interrupt)
    )
    with contextlib.suppress(KeyboardInterrupt):
        q.submit(thunk(len, np.zeros(10 * N)))
    assert (stored(q), q.count()) == ([], 0)
