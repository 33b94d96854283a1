"""Save the objects of `itertools` that Python cannot pickle, which since version 3.14 are all of them.

They do not expose their positions, so these are read from their C structures. The layouts are those of
https://github.com/python/cpython/blob/3.14/Modules/itertoolsmodule.c.
"""

from __future__ import annotations

import gc
import itertools
import operator
import sys
from collections.abc import Callable, Iterator
from typing import Any, Final

from lakeshore.analysis.suspended import IS_KNOWN_PYTHON
from lakeshore.cells.resume.aspects import Rebuild
from lakeshore.cells.resume.iterators.wrappers import advanced
from lakeshore.cells.resume.started import Started

_EXHAUSTED: Final = Rebuild(iter, ((),))
_FIELDS: Final = {
    "batched": ("source", "size", "is_strict"),
    "combinations": ("pool", "indices", "result", "length", "is_stopped"),
    "count": ("next",),
    "cycle": ("source", "saved", "index"),
    "islice": ("source", "next", "stop", "step", "count"),
    "permutations": ("pool", "indices", "cycles", "result", "length", "is_stopped"),
    "product": ("pools", "indices", "result", "is_stopped"),
}
"""The fields of each structure. Each takes one word, of which a flag uses only a part."""


def _words(address: int, count: int) -> list[int]:
    import ctypes  # only a snapshot needs it

    return list((ctypes.c_ssize_t * count).from_address(address))


def _field(obj: object, name: str) -> int:
    index = _FIELDS[type(obj).__name__].index(name)
    return _words(id(obj) + object.__basicsize__, index + 1)[index]


def _flag(obj: object, name: str) -> bool:
    """Return a field that is a C `bool` or `int`. The rest of its word is padding with any content."""
    return bool(_field(obj, name) & 0xFF)


def _parts(obj: object) -> list[Any]:
    """Return the objects in the fields, in order. A field is empty once its iterator is exhausted."""
    return gc.get_referents(obj)[1:]  # the first one is the type


def _reduce_count(obj: Any) -> Rebuild:
    *start, step = _parts(obj)  # counting small integers by one needs no object for the next number
    return Rebuild(itertools.count, (start[0] if start else _field(obj, "next"), step))


def _reduce_repeat(obj: Any) -> Rebuild:
    times = operator.length_hint(obj, -1)
    if times < 0:
        return Rebuild(itertools.repeat, (*_parts(obj),))
    return Rebuild(itertools.repeat, (*_parts(obj), times))


def _reduce_chain(obj: Any) -> Rebuild:
    parts = _parts(obj)
    if not parts:
        return _EXHAUSTED
    later, *current = map(Started, parts)
    return Rebuild(_chain, (current, later))


def _chain(current: list[Started], later: Started) -> Iterator[Any]:
    return itertools.chain.from_iterable(itertools.chain(current, later))


def _reduce_islice(obj: Any) -> Rebuild:
    if not _field(obj, "source"):
        return _EXHAUSTED
    (source,) = _parts(obj)
    count = _field(obj, "count")
    stop = _field(obj, "stop")
    remaining = None if stop < 0 else max(stop - count, 0)
    start = _field(obj, "next") - count
    return Rebuild(itertools.islice, (Started(source), start, remaining, _field(obj, "step")))


def _reduce_cycle(obj: Any) -> Rebuild:
    if _field(obj, "source"):
        source, saved = _parts(obj)
        return Rebuild(_cycle, (list(saved), Started(source)))
    (saved,) = _parts(obj)
    index = _field(obj, "index")
    return Rebuild(itertools.cycle, (saved[index:] + saved[:index],))


def _cycle(taken: list[Any], remaining: Started) -> Iterator[Any]:
    return advanced(itertools.cycle(itertools.chain(taken, remaining)), len(taken))


def _reduce_batched(obj: Any) -> Rebuild:
    if not _field(obj, "source"):
        return _EXHAUSTED
    (source,) = _parts(obj)
    options: dict[str, bool] = {}
    if sys.version_info >= (3, 13):
        options["strict"] = _flag(obj, "is_strict")
    return Rebuild(_call, (type(obj), (Started(source), _field(obj, "size")), options))


def _call(kind: type, arguments: tuple[Any, ...], options: dict[str, bool]) -> Any:
    return kind(*arguments, **options)


def _reduce_product(obj: Any) -> Rebuild:
    pools = _parts(obj)[0]
    return _reduce_choices(obj, pools, [range(len(pool)) for pool in pools], len(pools))


def _reduce_selection(obj: Any) -> Rebuild:
    pool = _parts(obj)[0]
    length = _field(obj, "length")
    return _reduce_choices(obj, (pool, length), [range(len(pool)), length], length)


def _reduce_choices(obj: Any, arguments: tuple[Any, ...], of_indices: list[Any], length: int) -> Rebuild:
    """Reduce a combinatoric iterator. With the arguments `of_indices`, it would yield its items' indices."""
    if _flag(obj, "is_stopped"):
        return _EXHAUSTED
    taken = 0
    if _field(obj, "result"):
        current = tuple(_words(_field(obj, "indices"), length))
        taken = operator.indexOf(type(obj)(*of_indices), current) + 1
    return Rebuild(_choices, (type(obj), arguments, taken))


def _choices(kind: type, arguments: tuple[Any, ...], taken: int) -> Iterator[Any]:
    return advanced(kind(*arguments), taken)


_BY_NAME: Final[dict[str, Callable[[Any], Rebuild]]] = {
    "batched": _reduce_batched,
    "chain": _reduce_chain,
    "combinations": _reduce_selection,
    "count": _reduce_count,
    "cycle": _reduce_cycle,
    "islice": _reduce_islice,
    "permutations": _reduce_selection,
    "product": _reduce_product,
    "repeat": _reduce_repeat,
}
_HAS_KNOWN_LAYOUTS: Final = IS_KNOWN_PYTHON and sys.byteorder == "little"
REDUCERS: Final[dict[type, Callable[[Any], Rebuild]]] = {
    kind: _BY_NAME[name]
    for name, kind in vars(itertools).items()
    if _HAS_KNOWN_LAYOUTS and name in _BY_NAME and "__reduce__" not in vars(kind)
}
"""The reducer of each type that this version of Python cannot pickle."""
