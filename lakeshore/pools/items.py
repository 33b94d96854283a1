"""Reads ahead in the iterables of `Executor.map`, and keeps each item as it was when it was taken.

A generator may reuse one object for all of its items. Items are therefore pickled as they are taken, and an
item that has changed by the time it is submitted is replaced by its earlier state.
"""

from __future__ import annotations

import io
import itertools
import pickle
from collections.abc import Iterable, Iterator, Sequence
from types import FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.primitives import ATOMS
from lakeshore.base import panics
from lakeshore.cells import arrays
from lakeshore.functions.layouts import LAYOUTS
from lakeshore.functions.pickler import BoundedFile
from lakeshore.wire import ResultOf

Arguments = list[Any]

RECORDED_BYTES: Final = 128 * 1024 * 1024
"""The maximum size of the pickles that are held at a time."""
_PASSIVE: Final = frozenset(
    {list, tuple, range, str, bytes, set, frozenset, dict, itertools.repeat}
    | {type({}.keys()), type({}.values()), type({}.items())}
)
"""Iterables that run no code of the user's to produce an item."""


def read_ahead(iterables: Sequence[Iterable[Any]], most: int | None) -> Iterator[list[Arguments]]:
    """Yield the arguments of the calls in lists of up to `most`. Submit each list before taking the next.

    A list ends early at an item that cannot be recorded, or that would exceed `RECORDED_BYTES`.
    """
    calls = map(list, zip(*iterables, strict=False))
    watched = [position for position, each in enumerate(iterables) if not _is_passive(each)]
    while True:
        some = itertools.islice(calls, most)
        taken = _take(some, watched) if watched and most != 1 else list(some)
        if not taken:
            return
        yield taken


def _is_passive(iterable: object) -> bool:
    return type(iterable) in _PASSIVE or arrays.is_array(iterable) or arrays.is_tensor(iterable)


def _take(calls: Iterator[Arguments], watched: list[int]) -> list[Arguments]:
    """Take calls for as long as their arguments at the `watched` positions can be recorded."""
    taken = []
    recorded = []
    room = RECORDED_BYTES
    for call in calls:
        taken.append(call)
        items = [call[position] for position in watched]
        if ATOMS.issuperset(map(type, items)):
            continue
        state = _state_of(items, room)
        if state is None:
            break
        recorded.append((call, state))
        room -= len(state.data)
    for call, state in recorded:
        now = _state_of([call[position] for position in watched], len(state.data))
        if now is None or not state.equals(now):
            for position, item in zip(watched, _Loader(state).load(), strict=True):
                call[position] = item
    return taken


class _State(NamedTuple):
    """A pickle, and the objects that it refers to instead of containing them."""

    data: bytes
    kept: list[object]

    def equals(self, other: _State) -> bool:
        return self.data == other.data and list(map(id, self.kept)) == list(map(id, other.kept))


def _state_of(items: list[Any], room: int) -> _State | None:
    """Return the state of some items, or None if they cannot be pickled into `room` bytes."""
    file = BoundedFile(room, OverflowError)
    recorder = _Recorder(file)
    try:
        recorder.dump(items)
    except panics.or_errors():  # a user's object may raise anything, which its submit then reports
        return None
    return _State(file.getvalue(), recorder.kept)


class _Recorder(pickle.Pickler):
    """Pickles data for this process. Code, memory maps and references to jobs keep their identity."""

    def __init__(self, file: BoundedFile) -> None:
        super().__init__(file, protocol=5)
        self.kept: list[object] = []

    def reducer_override(self, obj: Any) -> Any:
        if obj is _kept:
            return NotImplemented
        if type(obj) is FunctionType and obj.__closure__:
            raise pickle.PicklingError  # only a submit records the variables that it captures
        if isinstance(obj, (type, FunctionType, ModuleType, ResultOf)) or arrays.mapping_of(obj) is not None:
            self.kept.append(obj)
            return _kept, (len(self.kept) - 1,)
        layout = LAYOUTS.for_class(type(obj))
        return NotImplemented if layout is None else layout.reduce_alone(obj)


class _Loader(pickle.Unpickler):
    def __init__(self, state: _State) -> None:
        super().__init__(io.BytesIO(state.data))
        self._kept = state.kept

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == (__name__, _kept.__name__):
            return self._kept.__getitem__
        return super().find_class(module, name)


def _kept(index: int) -> object:
    """Stand in a pickle for the lookup in `_State.kept`."""
    raise NotImplementedError
