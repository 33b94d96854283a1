"""An iterator that is saved at any position yields the remaining items when it is loaded."""

import builtins
import collections
import contextlib
import glob
import io
import itertools
import os
import random
import sys
import threading
import types

import numpy as np
import pytest

from lakeshore.cells import generators
from lakeshore.cells.parcel import Packer, Parcel, unpack
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.resume import live
from lakeshore.cells.resume.obstacles import CannotResume
from lakeshore.cells.resume.session import Reducers
from lakeshore.integrations.torch.snapshots import loaders

needs_fork = pytest.mark.skipif(not hasattr(os, "fork"), reason="workers would have to import this module")


class Job:
    """Saves and loads values as a snapshot does."""

    def __init__(self):
        self.notes = []
        session = types.SimpleNamespace(namespace=globals(), note=self.notes.append)
        self.aspect = Reducers(session)
        self.workers = loaders.Iterators(session)

    def pack(self, value):
        def reduce(obj):
            rebuild = self.aspect.reduce(obj)
            return rebuild and live.reduction(obj, rebuild)

        table = Table(globals())
        table.add(sys.modules[__name__])
        packer = Packer(table.fork(reduce))
        packer.add("value", (value, self.workers.objects()))
        parcel = packer.pack()
        self.refusal = packer.refused.get("value")
        return Parcel(parcel.records, [bytearray(part) for part in parcel.parts]), table

    def load(self, parcel, table):
        assert self.refusal is None
        with live.resuming():
            ((_, loaded, error),) = unpack(parcel, table)
        assert error is None
        value, objects = loaded
        self.aspect.restore(None)
        self.workers.restore(objects)
        return value

    def copy(self, value):
        return self.load(*self.pack(value))


@pytest.fixture
def job():
    job = Job()
    with job.aspect.watching():
        yield job


def seed():
    random.seed(0)
    np.random.seed(0)
    with contextlib.suppress(KeyError):
        sys.modules["torch"].manual_seed(0)


def continues(job, make, most=12):
    """Compare an iterator with one that is replaced by its copy before every item."""
    seed()
    expected = [repr(item) for item in itertools.islice(make(), most)]
    seed()
    iterator = iter(make())
    found = []
    for _ in range(most):
        before = generators.states()
        iterator = job.copy(iterator)
        assert generators.states() == before
        try:
            found.append(repr(next(iterator)))
        except StopIteration:
            break
    assert found == expected
    assert found


class Restarting:
    def __iter__(self):
        self.count = 0
        return self

    def __next__(self):
        self.count += 1
        return self.count


def noisy(count):
    for n in range(count):
        yield n + random.random()


def coin(_):
    return random.random() < 0.5


def distant_tee():
    behind, ahead = itertools.tee(noisy(200))
    return zip(itertools.islice(behind, 50, None), itertools.islice(ahead, 165, None), strict=False)


BUILT_IN = {
    "generator": lambda: noisy(3),
    "expression": lambda: (a * b for a in noisy(2) for b in (1, 2)),
    "enumerate": lambda: enumerate(Restarting(), 5),
    "zip": lambda: zip("abc", Restarting(), strict=False),
    "map": lambda: map(str, filter(None, Restarting())),
    "count": lambda: zip(itertools.count(-2), itertools.count(0.5, 2), strict=True),
    "repeat": lambda: zip(itertools.repeat("a"), itertools.repeat([1], 3), strict=False),
    "chain": lambda: itertools.chain("ab", [], noisy(2), Restarting()),
    "cycle": lambda: itertools.cycle(noisy(3)),
    "islice": lambda: itertools.islice(Restarting(), 2, 12, 4),
    "endless islice": lambda: itertools.islice(noisy(4), 1, None),
    "product": lambda: itertools.product("aab", [0, 1]),
    "combinations": lambda: itertools.combinations("aabc", 2),
    "permutations": lambda: itertools.permutations("abc"),
    "batched": lambda: getattr(itertools, "batched", itertools.islice)(noisy(5), 2),
    "long batches": lambda: getattr(itertools, "batched", itertools.islice)(range(700), 300),
    "accumulate": lambda: itertools.accumulate(Restarting()),
    "accumulate from": lambda: itertools.accumulate(noisy(3), max, initial=1.5),
    "with replacement": lambda: itertools.combinations_with_replacement("aab", 2),
    "compress": lambda: itertools.compress(Restarting(), [1, 0, 0, 1, 1]),
    "dropwhile": lambda: itertools.dropwhile(lambda n: n % 3, Restarting()),
    "filterfalse": lambda: itertools.filterfalse(None, [0, 1, "", 2, ()]),
    "takewhile": lambda: itertools.takewhile(lambda n: n < 4, Restarting()),
    "starmap": lambda: itertools.starmap(pow, enumerate(noisy(3))),
    "pairwise": lambda: itertools.pairwise(Restarting()),
    "zip_longest": lambda: itertools.zip_longest("a", noisy(4), "bc", fillvalue=[]),
    "zip_longest of one": lambda: itertools.zip_longest(*[noisy(5)] * 2),
    "groupby": lambda: (key for key, _ in itertools.groupby("aabccca")),
    "groups": lambda: ((key, n) for key, group in itertools.groupby(noisy(7), coin) for n in group),
    "first of each group": lambda: (next(group) for _, group in itertools.groupby("aabccca")),
    "tee": lambda: zip(*itertools.tee(noisy(4), 3), strict=True),
    "distant tee": distant_tee,
    "loop over a list": lambda: (n for items in ([1, 2], (3, 4), "é€", b"ab") for n in items),
    "frozendict": lambda: getattr(builtins, "frozendict", dict)(a=1, b=2).items(),
    "set": lambda: set("abcde"),
    "deque": lambda: collections.deque("abc"),
    "array": lambda: np.eye(3),
}


@pytest.mark.parametrize("name", BUILT_IN)
def test_an_iterator_of_the_standard_library_continues(job, name):
    continues(job, BUILT_IN[name])


@pytest.mark.parametrize("kind", [dict, collections.OrderedDict])
@pytest.mark.parametrize("view", ["keys", "values", "items"])
@pytest.mark.parametrize("direction", [iter, reversed])
def test_an_iterator_over_a_dict_sees_later_changes(job, kind, view, direction):
    def rest(copy):
        scores = kind(a=1, b=2, c=3)
        iterator = direction(getattr(scores, view)())
        next(iterator)
        scores, iterator = copy(copy((scores, iterator)))
        scores["b"] = 20
        return list(iterator)

    assert rest(job.copy) == rest(lambda value: value)


def test_the_generators_that_list_files_continue(job, tmp_path):
    for name in ("a/1.txt", "a/2.txt", "a/b/3.txt", "4.txt"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()
    continues(job, lambda: tmp_path.glob("*/*.txt"))
    continues(job, lambda: tmp_path.rglob("*.txt"))
    continues(job, lambda: tmp_path.glob("**"))
    continues(job, lambda: tmp_path.glob("a/*"))
    continues(job, lambda: tmp_path.glob("**/b/*.txt"))
    continues(job, getattr(tmp_path, "walk", tmp_path.iterdir))
    continues(job, lambda: os.walk(tmp_path, topdown=False))
    continues(job, tmp_path.iterdir)
    continues(job, lambda: os.walk(tmp_path))
    continues(job, lambda: glob.iglob(f"{tmp_path}/**/*.txt", recursive=True))


def test_a_generator_sees_what_is_appended_to_the_list_in_its_loop(job):
    todo = [1, 2]
    doubled = (2 * n for n in todo)
    next(doubled)
    todo, doubled = job.copy((todo, doubled))
    todo.append(3)
    assert list(doubled) == [4, 6]


@pytest.mark.parametrize("name", ["chain", "cycle", "accumulate", "pairwise", "groups", "tee"])
def test_an_iterator_does_not_grow_with_each_copy(job, name):
    iterator = BUILT_IN[name]()
    next(iterator)
    sizes = []
    for _ in range(8):
        parcel, table = job.pack(iterator)
        sizes.append(sum(map(len, parcel.parts)))
        iterator = job.load(parcel, table)
    assert sizes[-1] <= sizes[3]


def test_a_generator_keeps_sharing_objects_and_runs_nothing_twice(job):
    class Source:
        def __init__(self):
            self.events = []
            self.items = self.produce()

        def produce(self):
            try:
                for n in range(3):
                    self.events.append(n)
                    yield self
            finally:
                self.events.append("end")

    items = Source().items
    next(items)
    items = job.copy(items)
    source, _ = items
    assert source.items is items
    assert source.events == [0, 1, 2, "end"]
    assert list(job.copy(items)) == []


def test_a_generator_that_cannot_be_continued_is_named(job):
    def locking():
        with threading.Condition():
            yield

    def calling():
        print((yield))

    for generator in (locking(), calling()):
        next(generator)
        job.pack(generator)
        assert generator.__name__ in job.refusal


def test_outside_of_a_job_an_iterator_is_a_placeholder(job):
    ((_, ((iterator, number), _), _),) = unpack(*job.pack((noisy(2), 5)))
    assert type(iterator) is live.LeftInJob
    assert number == 5


@pytest.mark.parametrize("module", ["tqdm", "tqdm.asyncio"])
def test_a_bar_continues_at_its_count(job, module):
    tqdm = pytest.importorskip(module).tqdm
    bar = tqdm(noisy(4), total=4, file=io.StringIO(), mininterval=0)
    bar.set_postfix(loss=0.5)
    iterator = iter(bar)
    next(iterator)
    next(iterator)
    copy, rest = job.copy((bar, iterator))
    iterator.close()
    copy.fp.truncate(0)
    assert len(list(rest)) == 2
    assert all(part in copy.fp.getvalue() for part in ("2/4", "3/4", "4/4", "loss=0.5"))
    assert "1/4" not in copy.fp.getvalue()
    closed = job.copy(copy)
    assert closed.n == 4
    assert not any(each is closed for each in tqdm._instances)
    continues(job, lambda: tqdm(noisy(3), disable=True))


@pytest.mark.slow
def test_a_bar_of_rich_continues(job, capsys):
    track = pytest.importorskip("rich.progress").track
    original = track(range(4))
    next(original)
    copy = job.copy(original)
    original.close()
    assert list(copy) == [1, 2, 3]
    assert "100%" in capsys.readouterr().out


@pytest.mark.slow
def test_the_generators_of_pandas_and_scikit_learn_continue(job):
    pd = pytest.importorskip("pandas")
    selection = pytest.importorskip("sklearn.model_selection")
    frame = pd.DataFrame({"x": range(6), "y": [0, 1] * 3})
    for make in (
        frame.iterrows,
        lambda: frame.astype(str).x,
        frame.itertuples,
        frame.items,
        frame.x.items,
        lambda: frame.groupby("y"),
        lambda: selection.KFold(3, shuffle=True).split(frame),
        lambda: selection.StratifiedKFold(3, shuffle=True).split(frame, frame.y),
        lambda: selection.GroupKFold(2).split(frame, groups=frame.y),
        lambda: selection.RepeatedKFold(n_splits=2, n_repeats=2).split(frame),
        lambda: selection.ShuffleSplit(3).split(frame),
        lambda: selection.TimeSeriesSplit(2).split(frame),
        lambda: selection.ParameterGrid({"a": [1, 2], "b": [3, 4]}),
    ):
        continues(job, make)


@pytest.fixture
def torch():
    return pytest.importorskip("torch")


class Augmented:
    def __init__(self, noise=random.random):
        self.noise = noise

    def __len__(self):
        return 7

    def __getitem__(self, index):
        return index + self.noise()


def python_noise():
    return random.random() + np.random.rand()


def entropy():
    return random.SystemRandom().random()


@pytest.mark.slow
def test_a_loader_without_workers_continues(job, torch):
    data = torch.utils.data

    class Stream(data.IterableDataset):
        def __iter__(self):
            return noisy(5)

    def own():
        return torch.Generator().manual_seed(1)

    rows = Augmented(python_noise)
    model = torch.nn.Sequential(torch.nn.Linear(1, 1), torch.nn.Linear(1, 2))
    for make in (
        lambda: data.DataLoader(rows, 2, shuffle=True),
        lambda: data.DataLoader(rows, 2, shuffle=True, drop_last=True, generator=own()),
        lambda: data.DataLoader(rows, 9, sampler=data.RandomSampler(rows, True, 70, own())),
        lambda: data.DataLoader(rows, 2, sampler=data.WeightedRandomSampler([1.0] * 7, 7)),
        lambda: data.DataLoader(Stream(), 2),
        lambda: torch.arange(6).view(3, 2),
        model.named_parameters,
    ):
        continues(job, make)


def after_interruption(job, make, epochs, taken):
    """Return the batches after a snapshot, from the original loader and from the restored one."""
    seed()
    loader = make()
    for _ in range(epochs):
        list(loader)
    iterator = iter(loader)
    for _ in range(taken):
        next(iterator)
    packed = job.pack((loader, iterator))
    results = []
    for get in (lambda: (loader, iterator), lambda: job.load(*packed)):
        seed()
        each, rest = get()
        results.append([batch.tolist() for batch in (*rest, *each)])
    return results


@needs_fork
@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:This DataLoader will create")
class TestWorkers:
    @pytest.fixture
    def loader(self, torch):
        def make(rows, **options):
            options = {"num_workers": 2, "prefetch_factor": 1, "multiprocessing_context": "fork", **options}
            return lambda: torch.utils.data.DataLoader(rows, 2, **options)

        return make

    @pytest.mark.parametrize(("is_persistent", "taken"), [(False, 1), (True, 1), (True, 4)])
    def test_they_continue_with_the_same_augmentation(self, job, loader, is_persistent, taken):
        make = loader(Augmented(python_noise), shuffle=True, persistent_workers=is_persistent)
        expected, found = after_interruption(job, make, epochs=int(is_persistent), taken=taken)
        assert found == expected
        assert job.notes == []

    def test_they_continue_a_stream(self, job, loader, torch):
        class Stream(torch.utils.data.IterableDataset):
            def __iter__(self):
                return noisy(5)

        expected, found = after_interruption(job, loader(Stream()), epochs=0, taken=3)
        assert found == expected

    def test_after_a_long_history_they_keep_the_order_and_warn(self, job, loader, monkeypatch):
        monkeypatch.setattr(loaders, "MOST_EARLIER_BATCHES", 2)
        make = loader(Augmented(int), shuffle=True, persistent_workers=True)
        expected, found = after_interruption(job, make, epochs=1, taken=1)
        assert found == expected
        assert job.notes == [loaders.RESTARTED]

    def test_unseeded_augmentation_is_reported(self, job, loader):
        expected, found = after_interruption(job, loader(Augmented(entropy)), epochs=0, taken=1)
        assert [list(map(int, batch)) for batch in found] == [list(map(int, batch)) for batch in expected]
        assert len(job.notes) == 1

    def test_data_that_has_changed_prevents_resuming(self, job, loader):
        rows = list(range(6))
        iterator = iter(loader(rows)())
        next(iterator)
        rows[0] = 10
        with pytest.raises(CannotResume):
            job.copy(iterator)

    def test_batches_in_any_order_are_an_obstacle(self, job, loader):
        job.pack(iter(loader(range(6), in_order=False)()))
        assert "in_order" in job.refusal
