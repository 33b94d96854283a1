"""Arguments and results arrive as they do in a process pool, and writes to a memory map are never lost."""

from __future__ import annotations

import asyncio
import functools
import operator
import os
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from lakeshore import Executor, InvocationFailed, SyncQueue, TransportError, result_of, thunk
from lakeshore.pools import mapped


def fill(out: Any, n: int) -> None:
    out[n] = n + 1


def test_an_installed_function_takes_any_object(q: SyncQueue, spread: Any) -> None:
    assert spread(q, getattr, (SimpleNamespace(a=1), "a")) == [1]


def test_scikit_learn_and_scipy_take_the_executor(q: SyncQueue) -> None:
    from scipy.integrate import quad_vec
    from sklearn.model_selection import cross_val_score
    from sklearn.svm import SVC

    X, y = np.arange(20.0).reshape(-1, 1), np.arange(20) // 10
    with Executor(q) as executor:
        scores = executor.submit(cross_val_score, SVC(), X, y).result(60)
        assert scores.tolist() == cross_val_score(SVC(), X, y).tolist()
        assert quad_vec(np.sin, 0, np.pi, workers=executor.map)[0] == pytest.approx(2)


def test_dask_takes_the_executor(q: SyncQueue) -> None:
    dask = pytest.importorskip("dask")
    with Executor(q) as executor:
        assert dask.compute(dask.delayed(abs)(dask.delayed(pow)(-2, 3)), scheduler=executor) == (8,)


@pytest.mark.parametrize("value", [[1], {"a": 1}, np.ones(3), np.ones(300_000)], ids=lambda it: str(len(it)))
def test_an_object_that_is_passed_twice_arrives_as_one(q: SyncQueue, spread: Any, value: Any) -> None:
    assert spread(q, lambda a, b: a is b[0], (value, [value])) == [True]
    ((first, second),) = spread(q, lambda a: (a, a), (value,))
    assert first is second


@pytest.mark.parametrize("rows", [3, 100_000])
def test_an_array_keeps_its_order(q: SyncQueue, spread: Any, rows: int) -> None:
    array = np.asfortranarray(np.arange(rows * 2.0).reshape(rows, 2))
    assert spread(q, operator.attrgetter("flags.fnc"), (array,)) == [True]
    (result,) = spread(q, np.negative, (array,))
    assert result.flags.fnc
    assert (result == -array).all()


@pytest.mark.parametrize(("size", "kind"), [(50, "u1"), (2_000_000, "u1"), (300_000, "f8")])
def test_masked_arrays_keep_their_masks(q: SyncQueue, spread: Any, size: int, kind: str) -> None:
    arrays = [(np.ma.array(np.zeros(size, kind), mask=np.arange(size) >= n),) for n in (10, 20)]
    assert spread(q, np.ma.count, *arrays) == [10, 20]


def test_a_generator_gives_its_items_and_a_coroutine_its_result(q: SyncQueue, spread: Any) -> None:
    async def later(n: int) -> int:
        await asyncio.sleep(0)
        return n

    async def count(n: int) -> Any:
        for item in range(n):
            yield item

    assert spread(q, lambda n: (i * i for i in range(n)), (3,), (0,)) == [[0, 1, 4], []]
    assert spread(q, lambda n: ({"a": str(i)} for i in range(n)), (2,)) == [[{"a": "0"}, {"a": "1"}]]
    assert spread(q, later, (3,)) == [3]
    assert spread(q, count, (2,)) == [[0, 1]]


def test_an_instance_of_a_local_class_comes_back_as_such(q: SyncQueue, spread: Any) -> None:
    names: dict[str, Any] = {"__name__": "__main__"}
    exec("def make():\n class Model: pass\n return Model, lambda _: Model()", names)
    kind, fit = names["make"]()
    assert type(spread(q, fit, (0,))[0]) is kind


VIEWS = {
    "whole": lambda out: out,
    "slice": lambda out: out[2:],
    "reversed": lambda out: out[::-2],
    "plain": lambda out: np.asarray(out)[1:],
    "column": lambda out: out.reshape(-1, 2).T[1],
}


@pytest.mark.parametrize("size", [8, 300_000])
def test_writes_to_a_memmap_reach_its_file(q: SyncQueue, spread: Any, tmp_path: Path, size: int) -> None:
    for name, view in VIEWS.items():
        out = np.memmap(tmp_path / name, "f8", "w+", offset=5000, shape=size)
        expected = np.zeros(size)
        view(expected)[:3] = 1, 2, 3
        spread(q, fill, *[(view(out), n) for n in range(3)])
        assert (np.memmap(tmp_path / name, "f8", "r", offset=5000) == expected).all(), name


def test_a_memmap_in_an_object_or_a_closure_is_written_too(q: SyncQueue, spread: Any, tmp_path: Path) -> None:
    np.save(tmp_path / "out.npy", np.zeros(2))
    out = np.load(tmp_path / "out.npy", mmap_mode="r+")
    spread(q, lambda holder: fill(holder.out, 0), (SimpleNamespace(out=out),))
    spread(q, lambda n: fill(out, n), (1,))
    assert out.tolist() == [1, 2]


@pytest.mark.parametrize("size", [4, 300_000])
def test_other_memmaps_change_no_file(q: SyncQueue, spread: Any, tmp_path: Path, size: int) -> None:
    np.full(size, 7.0).tofile(tmp_path / "data")
    private, read_only = (np.memmap(tmp_path / "data", "f8", mode) for mode in ("c", "r"))
    private[1] = 8
    assert spread(q, lambda out: (fill(out, 0), out[:3].tolist())[1], (private,)) == [[1, 8, 7]]
    assert spread(q, lambda out: float(out.sum()), (read_only[::2],)) == [3.5 * size]
    with tempfile.TemporaryFile() as file:
        for array in (read_only, np.memmap(file, "f8", "w+", shape=size)):
            with pytest.raises(ValueError, match="read-only"):
                spread(q, fill, (array, 0))
    assert private[0] == read_only[0] == 7


def test_a_writable_memmap_is_refused_on_another_machine(
    q: SyncQueue, spread: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(mapped, "machine_id", lambda: threading.current_thread().name)
    with pytest.raises(TransportError, match="memmap .*/out'.*mode='r'"):
        spread(q, fill, (np.memmap(tmp_path / "out", "f8", "w+", shape=2), 0))


@pytest.mark.slow
def test_a_relative_path_means_the_folder_of_the_caller(elsewhere: SyncQueue, spread: Any) -> None:
    Path("rate.txt").write_text("3")
    out = np.memmap("out", "f8", "w+", shape=1)
    assert spread(elsewhere, lambda name: Path(name).read_text(), ("rate.txt",)) == ["3"]
    spread(elsewhere, lambda out: out.fill(1), (out,))
    assert out[0] == 1


@pytest.mark.slow
def test_calls_that_happen_to_share_a_job_share_no_objects(q: SyncQueue) -> None:
    def halve(config: dict[str, Any], _: int) -> float:
        config["lr"] /= 2
        return float(config["lr"])

    config = {"lr": 1.0, "module": os}  # a module cannot be copied, only pickled
    with Executor(q) as executor:
        assert set(executor.map(halve, [config] * 260, range(260))) == {0.5}
        assert set(executor.map(functools.partial(halve, {"lr": 1.0}), range(260))) == {0.5}
    assert q.count("succeeded") == 260


@pytest.mark.slow
def test_a_call_imports_the_callers_module_as_it_is_now(
    elsewhere: SyncQueue, spread: Callable[..., list[Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    def score(_: int) -> int:
        import own_model  # type: ignore[import-not-found]

        return int(own_model.SCORE)

    monkeypatch.syspath_prepend(Path.cwd())
    for value in (1, 200):
        Path("own_model.py").write_text(f"SCORE = {value}\n")
        assert spread(elsewhere, score, (0,), (1,)) == [value, value]


def test_the_job_of_a_generator_has_its_items_as_its_result(q: SyncQueue) -> None:
    def items() -> Any:
        yield from (1, 2)

    future = Executor(q).submit(items)
    assert future.result(60) == q.result(future.id) == [1, 2]
    with pytest.raises(InvocationFailed, match="return a list"):
        q.call(thunk(len, result_of(future.id)))
