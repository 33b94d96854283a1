"""`run.once` outside of jobs, and in the jobs of a program."""

import contextlib
import functools
import os
import random
import threading
import time
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest
from support.long_form import LONG
from support.waiting import wait_until

from lakeshore import run, run_worker, thunk
from lakeshore.base import once_hooks
from lakeshore.base.patching import Assigned
from lakeshore.errors import CaptureError
from lakeshore.worker.children import process
from lakeshore.worker.once import values


class Model:
    pass


@pytest.fixture(autouse=True)
def no_values():
    yield
    values._loaders.clear()


def defined(source, **names):
    """Return the function `load` of a cell."""
    namespace = {"__name__": "__main__", "Model": Model, "managed": contextlib.contextmanager, **names}
    exec(source, namespace)
    return namespace["load"]


def test_equal_arguments_give_the_same_object():
    calls = []

    def load(name, sizes=()):
        calls.append(name)
        return Model()

    first = run.once(load, "a", sizes=[{"x": "ab", "y": "ab"}, {1, 9}])
    other = run.once(load, "b")
    assert run.once(load, "a", sizes=[{"x": "ab", "y": "".join("ab")}, {9, 1}]) is first
    assert run.once(load, "b") is other is not first
    assert calls == ["a", "b"]


@pytest.mark.parametrize("seed", range(50 if LONG else 3))
def test_only_equal_arguments_do(seed):
    rng = random.Random(seed)

    def value(depth):
        if depth and rng.random() < 0.6:
            items = [value(depth - 1) for _ in range(rng.randrange(3))]
            return rng.choice([items, tuple(items), dict(zip("ab", items, strict=False))])
        return rng.choice([0, 1, 1.0, True, None, "1", b"1", bytearray(b"1"), {1}, frozenset({1}), ["1"]])

    def load(*args):
        return [repr(args)]

    seen = {}
    for _ in range(300):
        args = tuple(value(2) for _ in range(rng.randrange(3)))
        kept = run.once(load, *args)
        assert kept == [repr(args)]
        assert seen.setdefault(repr(args), kept) is kept


def test_arrays_are_compared_by_their_content():
    numpy = pytest.importorskip("numpy")
    array = numpy.zeros(100_000)
    first = run.once(numpy.cumsum, array)
    assert run.once(numpy.cumsum, array.copy()) is first
    array[50_000] = 1
    assert run.once(numpy.cumsum, array)[-1] == 1


@pytest.mark.parametrize(
    "template",
    [
        "def load(): return Model(), {}",
        "N = {}\ndef load(): return Model(), N",
        "C = {{'n': [{}]}}\ndef load(): return Model(), C['n'][0]",
        "def load(n={}): return Model(), n",
        "def n(): return {}\ndef load(): return Model(), n()",
        "import functools\n@functools.cache\ndef n(): return {}\ndef load(): return Model(), n()",
        "class A:\n    @property\n    def n(self): return {}\ndef load(): return Model(), A().n",
        "class A:\n    n = {}\nclass B(A): pass\ndef load(): return Model(), B.n",
        "n = managed(lambda: (yield {}))\ndef load(): return Model(), n().__enter__()",
    ],
)
def test_an_edit_loads_again_and_a_rerun_of_the_definition_does_not(template):
    first = run.once(defined(template.format(1)))
    assert run.once(defined("\n\n" + template.format(1))) is first
    earlier = weakref.ref(first[0])
    del first
    assert run.once(defined(template.format(2)))[1] == 2
    assert earlier() is None


def test_an_edited_loader_frees_its_values_before_it_runs():
    source = "def load(n):\n    model = Model()\n    model.cycle = model\n    return model"
    earlier = [weakref.ref(run.once(defined(source), n)) for n in range(2)]
    edited = defined("def load(n): return [each() for each in earlier]", earlier=earlier)
    assert run.once(edited, 0) == [None, None]


def test_loaders_that_share_a_name_keep_their_own_values():
    def making(n):
        def load():
            return [n]

        return load

    class Loader:
        def __init__(self, n):
            self.n = n

        def __call__(self):
            return [self.n]

    loaders = [lambda: [0], lambda: [1], making(2), making(3), Loader(4), Loader(5), Loader(6).__call__]
    loaders += [Loader(7).__call__, functools.partial(list, [8]), functools.partial(list, [9])]
    first = [run.once(each) for each in loaders]
    assert first == [[n] for n in range(10)]
    assert all(run.once(each) is value for each, value in zip(loaders, first, strict=True))


def test_an_error_is_not_kept(tmp_path):
    path = tmp_path / "model"
    with pytest.raises(FileNotFoundError):
        run.once(path.read_text)
    path.write_text("weights")
    assert run.once(path.read_text) == "weights"


def test_a_relative_path_is_loaded_for_each_directory_and_each_version(tmp_path, monkeypatch):
    load = defined("def load(path):\n    with open(path) as file: return file.read()")
    for name in "ab":
        (tmp_path / name).mkdir()
        (tmp_path / name / "model").write_text(name)
        monkeypatch.chdir(tmp_path / name)
        assert run.once(load, "model") == name
    (tmp_path / "b" / "model").write_text("retrained")
    assert run.once(load, "model") == "retrained"


def test_a_directory_is_loaded_again_only_if_its_weights_have_changed(tmp_path):
    load = defined("def load(folder):\n    return [(folder / 'model.safetensors').read_text()]")
    (tmp_path / "model.safetensors").write_text("first")
    first = run.once(load, tmp_path)
    (tmp_path / "train.log").write_text("epoch 1")
    assert run.once(load, tmp_path) is first
    (tmp_path / "model.safetensors").write_text("retrained")
    assert run.once(load, tmp_path) == ["retrained"]


def test_bad_input_says_what_to_pass():
    async def fetch():
        pass

    with pytest.raises(TypeError, match=r"expected a function, got a Model.*run.once\(load, path\)"):
        run.once(Model())
    with pytest.raises(TypeError, match="fetch has returned a coroutine"):
        run.once(fetch)
    with pytest.raises(TypeError, match="has returned a generator"):
        run.once(lambda: (n for n in ()))
    nested = functools.reduce(lambda inner, _: [inner], range(200_000), [])
    with pytest.raises(CaptureError, match="Pass plain values"):
        run.once(len, nested)


def test_threads_wait_for_one_load_and_a_loader_may_use_another():
    started = threading.Barrier(4)

    def load():
        time.sleep(0.1)
        return [run.once(Model)]

    def ask(_):
        started.wait()
        return run.once(load)

    with ThreadPoolExecutor(4) as pool:
        assert len(set(map(id, pool.map(ask, range(4))))) == 1


def test_owners_and_the_code_outside_of_jobs_share_nothing():
    found = [run.once(Model)]
    for owner in (None, "ada", "bo", "ada"):
        with Assigned(once_hooks.borrower, once_hooks.Borrower(owner)):
            found.append(run.once(Model))
    assert len(set(map(id, found))) == 4
    assert found[2] is found[4]


def job_with_token():
    return run.once(os.urandom, 8)


@pytest.mark.slow
def test_an_idle_worker_frees_the_value(q, isolation, monkeypatch):
    outside = job_with_token()
    with q.worker(isolation=isolation):
        first, second = [q.result(q.submit(thunk(job_with_token))) for _ in range(2)]
        assert first == second != outside
        monkeypatch.setattr(process, "IDLE_SECONDS", 0.1)
        monkeypatch.setenv("LAKESHORE_HOLD", "0.1")
        wait_until(lambda: time.sleep(0.7) or q.result(q.submit(thunk(job_with_token))) != first)
    assert job_with_token() == outside


def test_a_stopped_worker_frees_the_value_unless_it_was_for_one_job(q):
    jobs = [q.submit(thunk(job_with_token)) for _ in range(3)]
    run_worker(q, once=True)
    run_worker(q, once=True)
    values._timer.cancel()
    with q.worker():
        assert len({q.result(job) for job in jobs}) == 1
    with q.worker():
        assert q.result(q.submit(thunk(job_with_token))) != q.result(jobs[0])


class Loads:
    """A loader that notes its calls, and which of its earlier values exist during each."""

    def __init__(self):
        self.calls, self.alive, self.beside = [], weakref.WeakValueDictionary(), []

    def __reduce__(self):  # its records are no part of its checksum
        return Loads, ()

    def __call__(self, name, *rest):
        self.calls.append(name)
        self.beside.append(list(self.alive))
        model = self.alive[(name, *rest) if rest else name] = Model()
        model.cycle = model
        return model


@contextlib.contextmanager
def as_job():
    job = once_hooks.Borrower(None)
    with Assigned(once_hooks.borrower, job):
        yield
    job.ended_at = time.monotonic()
    values.free_after_job()


@pytest.mark.parametrize(
    ("jobs", "loaded", "left"),
    [
        ("a a b b c", "abc", "c"),
        ("ab ab ba a b", "ab", "ab"),
        ("a ba ca da", "abcd", "ad"),
        ("ab c", "abc", "c"),
    ],
)
def test_a_job_that_loads_a_value_frees_those_that_it_has_not_used(jobs, loaded, left):
    load = Loads()
    for names in jobs.split():
        with as_job():
            for name in names:
                run.once(load, name)
    assert ("".join(load.calls), "".join(load.alive)) == (loaded, left)


def test_other_loaders_and_running_jobs_keep_their_values():
    load = Loads()
    with as_job():
        token = job_with_token()
    with as_job():
        run.once(load, "a")
        for name in "bc":
            with as_job():
                run.once(load, name)
        assert list(load.alive) == ["a", "c"]
        assert job_with_token() == token


def test_the_value_of_a_changed_file_is_freed_before_the_next_load(tmp_path):
    load, path, other = Loads(), tmp_path / "weights", tmp_path / "vocabulary"
    other.touch()
    for size in range(3):
        path.write_text("x" * size)
        with as_job():
            run.once(load, path, size)
            run.once(load, other)
    assert load.calls == [path, other, path, path]
    assert load.beside[2:] == [[other], [other]]


def test_the_hold_time_frees_a_value_between_jobs(monkeypatch):
    load = Loads()
    with as_job():
        run.once(load, "a")
    assert values.free_after_job()
    monkeypatch.setenv("LAKESHORE_HOLD", "0.001")
    job_with_token()  # outside of jobs
    wait_until(lambda: not values.free_after_job())
    assert not load.alive


_alive = weakref.WeakSet()


def load_counted(number):
    return Model()


def job_with_model(number):
    _alive.add(run.once(load_counted, number))
    return len(_alive)


@pytest.mark.slow
def test_a_busy_worker_does_not_accumulate_values(q, isolation):
    jobs = [q.submit(thunk(job_with_model, number)) for number in range(6)]
    with q.worker(isolation=isolation):
        assert max(q.result(job) for job in jobs) == 2


@pytest.mark.parametrize("error", [MemoryError(), RuntimeError("CUDA out of memory")])
def test_a_load_that_lacks_memory_gets_that_of_unused_values(error):
    class Large(Loads):
        def __call__(self, name):
            if self.alive:
                raise error.with_traceback(None)
            return super().__call__(name)

    load = Large()
    for name in "abb":
        with as_job():
            run.once(load, name)
    assert load.calls == ["a", "b"]
    with as_job(), pytest.raises(type(error)):
        [run.once(load, name) for name in "bc"]
