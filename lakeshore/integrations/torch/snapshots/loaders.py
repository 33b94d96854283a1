"""Save the iterators of PyTorch's `DataLoader` in the middle of an epoch.

Without workers, an iterator is an ordinary object whose sampler is a generator, so it is saved as it is.

Workers have random states and copies of the data set that cannot be read from outside. They depend only on
the workers' seed and on the indices that the workers were given. So these are recorded, and new workers load
the same batches again. The sampler is not replayed. A checksum shows whether the batches are the same.

The attributes are those of https://github.com/pytorch/pytorch/blob/main/torch/utils/data/dataloader.py.
"""

from __future__ import annotations

import contextlib
import importlib
import itertools
import sys
import weakref
import zlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from types import ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.primitives import ATOMS
from lakeshore.base.integrations import libraries
from lakeshore.base.integrations.facts import Needs
from lakeshore.base.patching import Patches, tolerating
from lakeshore.cells import arrays
from lakeshore.cells.resume.aspects import Aspect, Rebuild
from lakeshore.cells.resume.features import intercept
from lakeshore.cells.resume.obstacles import CannotResume, Obstacle, require

MODULE: Final = "torch.utils.data.dataloader"
WITH_WORKERS: Final = f"{MODULE}:_MultiProcessingDataLoaderIter"
NEEDS: Final = Needs(
    "save a DataLoader with workers within an epoch",
    [f"{MODULE}:_BaseDataLoaderIter._next_index", f"{WITH_WORKERS}._process_data", f"{WITH_WORKERS}._reset"],
)
MOST_EARLIER_BATCHES = 2000
"""How many batches of earlier epochs are loaded again to bring persistent workers into their former state."""
RESTARTED: Final = (
    "The persistent workers of a DataLoader were restarted, so any random augmentation in them differs from "
    "that of an uninterrupted run."
)
_UNSEEDED: Final = (
    "The workers of a DataLoader produce different batches on every run, so the rest of the interrupted "
    "epoch cannot be compared with an uninterrupted run."
)
_NUMBERS: Final = 64
"""How many numbers of each tensor are read. Reading all of them would slow the loop."""
_PARTS: Final = 16
"""How many items of a container, and how many tensors and other values of a batch, are read."""
_DEPTH: Final = 5
_TEXT: Final = 256


@dataclass(slots=True)
class _Epoch:
    """The indices that were sent to the workers since the last `iter(loader)`, and the batches taken."""

    indices: list[Any] = field(default_factory=list)
    taken: int = 0


@dataclass(slots=True)
class _History:
    """What the workers of one iterator have done.

    Attributes
    ----------
    settings : DataLoader
        A copy of the loader without its iterator, which a reference from here would keep alive.
    is_complete : bool
        Whether `epochs` goes back to the start of the workers.
    """

    settings: Any
    is_complete: bool
    epochs: list[_Epoch] = field(default_factory=list)
    checksum: int = 0


class _Saved(NamedTuple):
    """An iterator with workers. `attributes` has its state in the main process."""

    history: _History
    seed: int
    attributes: dict[str, Any]


_histories: weakref.WeakKeyDictionary[Any, _History] = weakref.WeakKeyDictionary()
_persistent: weakref.WeakSet[Any] = weakref.WeakSet()
_unstarted: list[tuple[Any, _Saved]] = []


class Iterators(Aspect):
    """The workers of data loaders. Its fact is whether the state of some persistent ones is unknown."""

    SUBJECT = "the workers of data loaders"
    STARTS_PROCESSES = True

    _has_unrecorded_workers = False

    def objects(self) -> list[tuple[Any, Any]]:
        """Return each loader with persistent workers and its iterator, which the loader's pickle omits."""
        self._has_unrecorded_workers = False
        return [(loader, loader._iterator) for loader in _persistent if loader._iterator in _histories]

    def reduce(self, obj: Any) -> None:
        """Notice a loader with persistent workers that only an earlier cell has used."""
        if libraries.is_instance(obj, MODULE, "DataLoader"):
            iterator = vars(obj).get("_iterator")
            self._has_unrecorded_workers |= isinstance(iterator, Iterator) and iterator not in _histories

    def facts(self) -> bool:
        """Return whether the variables have such a loader."""
        return self._has_unrecorded_workers

    def prepare(self, facts: bool) -> None:
        """Warn of its workers."""
        if facts:
            self.session.note(RESTARTED)

    def restore(self, objects: list[tuple[Any, Any]]) -> None:
        """Start the workers of the loaded iterators, and return the persistent ones to their loaders."""
        while _unstarted:
            iterator, saved = _unstarted.pop(0)
            if saved.history.is_complete:
                _replay_and_verify(iterator, saved, self.session.note)
            else:
                _replay(iterator, _without_past(saved))
                self.session.note(RESTARTED)
        for loader, iterator in objects:
            loader._iterator = iterator
            _persistent.add(loader)


def patch(patches: Patches, module: ModuleType) -> None:
    """Record the history of each iterator that has workers. Those of an earlier job may have gaps."""
    _histories.clear()
    _persistent.clear()
    _unstarted.clear()
    intercept(patches, module._BaseDataLoaderIter, "_next_index", _next_index)
    intercept(patches, module._MultiProcessingDataLoaderIter, "_process_data", _process_data)
    intercept(patches, module._MultiProcessingDataLoaderIter, "_reset", _reset)


def _reset(original: Callable[..., None], iterator: Any, loader: Any, first_iter: bool = False) -> None:
    with tolerating("record the epochs of a DataLoader"):
        _begin_epoch(iterator, loader, has_new_workers=first_iter)
    original(iterator, loader, first_iter)


def _next_index(original: Callable[..., Any], iterator: Any) -> Any:
    index = original(iterator)
    history = _histories.get(iterator)
    if history is not None and not _is_stream(history.settings):
        history.epochs[-1].indices.append(index)
    return index


def _process_data(original: Callable[..., Any], iterator: Any, data: Any, *args: Any, **kwargs: Any) -> Any:
    history = _histories.get(iterator)
    if history is not None:
        history.epochs[-1].taken += 1
        history.checksum = checksum(data, history.checksum)
    return original(iterator, data, *args, **kwargs)


def _begin_epoch(iterator: Any, loader: Any, *, has_new_workers: bool) -> None:
    history = _histories.get(iterator)
    if history is None:
        history = _History(_copy_of(loader, _iterator=None), is_complete=has_new_workers)
    if not history.is_complete or sum(epoch.taken for epoch in history.epochs) > MOST_EARLIER_BATCHES:
        history.is_complete = False
        history.epochs.clear()
    history.epochs.append(_Epoch())
    _histories[iterator] = history
    if loader.persistent_workers:
        _persistent.add(loader)


def _copy_of(loader: Any, **changed: Any) -> Any:
    copy = object.__new__(type(loader))
    vars(copy).update(vars(loader), **changed)
    return copy


def _is_stream(loader: Any) -> bool:
    """Return whether a loader's data set is an `IterableDataset`, for which indices mean nothing."""
    return isinstance(loader.dataset, sys.modules["torch.utils.data"].IterableDataset)


def reduce_without_workers(iterator: Any) -> Rebuild | None:
    """Reduce an iterator that loads its batches in the cell's process."""
    if type(iterator).__module__ != MODULE:  # a subclass may have other state
        return None
    return Rebuild(object.__new__, (type(iterator),), dict(vars(iterator)), _fill_without_workers)


def _fill_without_workers(iterator: Any, attributes: dict[str, Any]) -> None:
    vars(iterator).update(attributes)
    if iterator._pin_memory:  # this attempt may be on a machine without a GPU
        torch = importlib.import_module("torch")
        iterator._pin_memory = getattr(torch, "accelerator", torch.cuda).is_available()


def reduce_with_workers(iterator: Any) -> Rebuild | None:
    """Reduce an iterator that has worker processes. `Iterators` completes its restoration."""
    if type(iterator).__module__ != MODULE:  # a subclass may have other state
        return None
    if iterator._shutdown:
        return Rebuild(iter, ((),))
    require("torch", NEEDS)
    history = _histories.get(iterator)
    if history is None:
        raise Obstacle(
            "an iterator of a DataLoader with workers was started by an earlier cell, and cannot be saved. "
            "Call `iter(...)` in this cell"
        )
    if not getattr(iterator, "_in_order", True):
        raise Obstacle(
            "a DataLoader with `in_order=False` cannot be saved within an epoch. Remove the option"
        )
    if getattr(iterator, "_shared_seed", None) is not None:
        raise Obstacle("a DataLoader over a DataPipe cannot be saved within an epoch. Set `num_workers=0`")
    attributes = {name: vars(iterator)[name] for name in ("_index_sampler", "_sampler_iter", "_num_yielded")}
    return Rebuild(_blank, (type(iterator),), _Saved(history, iterator._base_seed, attributes), _postpone)


def _blank(kind: type) -> Any:
    iterator: Any = object.__new__(kind)
    iterator._shutdown = True  # for its ``__del__``
    return iterator


def _postpone(iterator: Any, saved: _Saved) -> None:
    """Wait with starting the workers, since they get a copy of all variables."""
    _unstarted.append((iterator, saved))


def _replay_and_verify(iterator: Any, saved: _Saved, note: Callable[[str], object]) -> None:
    first = _replay(iterator, saved)
    if first == saved.history.checksum:
        return
    # Starting again only helps if an uninterrupted run has one definite result.
    iterator._shutdown_workers()
    if _replay(iterator, saved) == first:
        raise CannotResume("the workers of a DataLoader no longer produce the batches that they did before")
    note(_UNSEEDED)


def _without_past(saved: _Saved) -> _Saved:
    """Return the state of new workers that load the rest of the current epoch."""
    history = saved.history
    epoch = history.epochs[-1]
    if _is_stream(history.settings):
        return saved
    rest = _Epoch(epoch.indices[epoch.taken :])
    # With the old seed, the workers would repeat the random numbers of the first epoch.
    seed = saved.seed ^ history.checksum
    return _Saved(_History(history.settings, is_complete=True, epochs=[rest]), seed, saved.attributes)


def _replay(iterator: Any, saved: _Saved) -> int:
    """Start workers and take the recorded batches from them again. Return the checksum of these batches."""
    settings = saved.history.settings
    indices: list[Any] = []
    # Starting workers draws a seed, which must not advance one of the user's generators.
    changed = {"generator": importlib.import_module("torch").Generator(device=_default_device())}
    if not _is_stream(settings):
        changed["sampler" if settings.batch_sampler is None else "batch_sampler"] = indices
    loader = _copy_of(settings, **changed)
    _histories.pop(iterator, None)
    for number, epoch in enumerate(saved.history.epochs):
        indices[:] = epoch.indices
        if number == 0:
            _initialize(iterator, loader, saved.seed)
        else:
            iterator._reset(loader)
        for _ in range(epoch.taken):
            with contextlib.suppress(Exception):  # the cell has got past the same error
                next(iterator)
    vars(iterator).update(saved.attributes)
    history = _histories[iterator]
    history.settings = settings
    _persistent.discard(loader)
    return history.checksum


def _default_device() -> Any:
    return importlib.import_module("torch").empty(()).device


def _initialize(iterator: Any, loader: Any, seed: int) -> None:
    """Run the iterator's ``__init__``, but give the workers `seed` instead of the seed that it draws."""
    kind = type(iterator)
    fixed = property(lambda _: seed, lambda _, drawn: None)
    iterator.__class__ = type(kind.__name__, (kind,), {"_base_seed": fixed})
    try:
        kind.__init__(iterator, loader)
    finally:
        iterator.__class__ = kind
    iterator._base_seed = seed


def checksum(batch: object, previous: int) -> int:
    """Continue a checksum with a sample of a batch."""
    result = previous
    with contextlib.suppress(Exception):  # a batch may be any object, such as a sparse tensor
        for sample in itertools.islice(_samples(batch, _DEPTH), _PARTS):
            result = zlib.crc32(ascii(sample).encode(), result)
    return result


def _samples(value: Any, depth: int) -> Iterator[object]:
    if libraries.is_instance(value, "torch", "Tensor"):
        if value.is_cpu:
            count = value.numel()
            positions = sys.modules["torch"].arange(0, count, _stride(count), device="cpu")
            yield tuple(value.shape), value.detach().take(positions).tolist()
    elif arrays.is_array(value):
        yield value.shape, value.flat[:: _stride(value.size)].tobytes()
    elif type(value) in (str, bytes):
        yield value[:_TEXT]
    elif type(value) in ATOMS:
        yield value
    elif depth:
        for part in itertools.islice(_parts(value), _PARTS):
            yield from _samples(part, depth - 1)


def _stride(count: int) -> int:
    """Return an odd stride. An even one would often read the same corner of each image."""
    return count // _NUMBERS | 1


def _parts(value: Any) -> Any:
    if isinstance(value, (list, tuple)):
        return value
    if isinstance(value, Mapping):
        # The order of the keys may come from a set, and then differs between processes.
        return (value[key] for key in sorted(value, key=str))
    return libraries.attributes_of(value).values()
