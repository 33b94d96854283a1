"""Pickle the objects of `itertools` that Python cannot pickle, which since version 3.14 are all of them.

They do not expose their positions, so these are read from their C structures. The layouts are those of
https://github.com/python/cpython/blob/3.14/Modules/itertoolsmodule.c. An address in a structure is never
followed to an object. It only selects one of the objects that the garbage collector reports.

Loading calls only the constructors, with the items that an iterator has buffered in front of its source.
Writing the fields would keep the structure exactly, but could corrupt memory, and would not work after a
failed self-check. Replacing the classes of `itertools` with our own would slow down every loop over them.

An exhausted iterator loads as an empty one of another type. Subclasses are not supported.
"""

from __future__ import annotations

import collections
import copy
import ctypes
import functools
import gc
import io
import itertools
import operator
import pickle
import sys
from collections.abc import Callable, Iterator
from typing import Any, Final

from lakeshore.functions.self_checks import SelfCheck, expect

_Reduction = tuple[Callable[..., Any], tuple[Any, ...]]

_EXHAUSTED: Final[_Reduction] = (iter, ((),))
_WORD_BYTES: Final = ctypes.sizeof(ctypes.c_ssize_t)
_TUPLE_ITERATOR: Final = type(iter(()))
_IS_FREE_THREADED: Final = "free-threading" in sys.version
"""In such a build, `cycle` and `batched` keep an exhausted source, and mark that in another field."""


def _words(address: int, count: int) -> list[int]:
    return list((ctypes.c_ssize_t * count).from_address(address))


class _Struct:
    """A copy of the fields of an object. Each takes one word, and those without a name are `rest`."""

    def __init__(self, obj: object, names: str) -> None:
        size_bytes = type(obj).__basicsize__ - object.__basicsize__
        words = _words(id(obj) + object.__basicsize__, size_bytes // _WORD_BYTES)
        self.kind: Any = type(obj)
        self.words = dict(zip(names.split(), words, strict=False))
        self.rest = words[len(self.words) :]
        self.parts = {id(part): part for part in gc.get_referents(obj)}

    def has(self, name: str) -> bool:
        """Return whether a field refers to an object."""
        return bool(self.words[name])

    def part(self, name: str) -> Any:
        """Return the object in a field."""
        return self.parts[self.words[name]]

    def small(self, name: str) -> int:
        """Return a C `bool` or a small `int`. The rest of its word is padding with any content."""
        return self.words.get(name, 0) & 0xFF

    def source(self, name: str = "source") -> Any:
        """Return the iterator in a field, as an argument for a constructor."""
        return _as_argument(self.part(name))


def _as_argument(iterator: Any) -> Any:
    """Return an iterator whose ``__iter__`` does not start it again, as that of a user's class may."""
    while (last := _last_of_chain(iterator)) is not None:  # otherwise, each load would add a `chain`
        iterator = last
    return iterator if _is_built_in(iterator) else map(next, itertools.repeat(iterator))


def _is_built_in(iterator: object) -> bool:
    return type(iterator).__module__ in ("builtins", "itertools") and hasattr(iterator, "__next__")


def _last_of_chain(obj: object) -> Any:
    """If an object is a `chain` that has only the items of one iterator left, return that iterator."""
    if type(obj) is not itertools.chain:
        return None
    fields = _Struct(obj, "later source")
    if not (fields.has("later") and fields.has("source") and type(fields.part("later")) is _TUPLE_ITERATOR):
        return None
    source = fields.part("source")
    n_later = operator.length_hint(fields.part("later"))
    if n_later == 0:
        return source
    if n_later > 1 or type(source) is not _TUPLE_ITERATOR or operator.length_hint(source):
        return None
    last = next(copy.copy(fields.part("later")))
    return last if _is_built_in(last) else None


def advanced(iterator: Iterator[Any], count: int) -> Iterator[Any]:
    """Skip some items of an iterator, and return it."""
    collections.deque(itertools.islice(iterator, count), maxlen=0)
    return iterator


def _continued(kind: Any, arguments: tuple[Any, ...], taken: int) -> Iterator[Any]:
    return advanced(kind(*arguments), taken)


def _count(obj: object) -> _Reduction:
    fields = _Struct(obj, "small_next next step")
    start = fields.part("next") if fields.has("next") else fields.words["small_next"]
    return fields.kind, (start, fields.part("step"))


def _repeat(obj: object) -> _Reduction:
    fields = _Struct(obj, "item times")
    if fields.words["times"] < 0:
        return fields.kind, (fields.part("item"),)
    return fields.kind, (fields.part("item"), fields.words["times"])


def _chain(obj: object) -> _Reduction:
    fields = _Struct(obj, "later source")
    if not fields.has("later"):
        return _EXHAUSTED
    later = fields.source("later")
    if fields.has("source"):
        later = itertools.chain((fields.source(),), later)
    return fields.kind.from_iterable, (later,)


def _islice(obj: object) -> _Reduction:
    fields = _Struct(obj, "source next stop step count")
    if not fields.has("source"):
        return _EXHAUSTED
    count = fields.words["count"]
    stop = fields.words["stop"]
    remaining = None if stop < 0 else max(stop - count, 0)
    return fields.kind, (fields.source(), fields.words["next"] - count, remaining, fields.words["step"])


def _cycle(obj: object) -> _Reduction:
    fields = _Struct(obj, "source saved index")
    saved = tuple(fields.part("saved"))
    index = fields.words["index"]
    is_first_pass = index < 0 if _IS_FREE_THREADED else fields.has("source")
    if is_first_pass:
        return _continued, (fields.kind, (itertools.chain(saved, fields.source()),), len(saved))
    return fields.kind, (saved[index:] + saved[:index],)


def _batched(obj: object) -> _Reduction:
    fields = _Struct(obj, "source size is_strict")  # Python 3.12 lacks the last field
    if not fields.has("source") or fields.words["size"] < 0:
        return _EXHAUSTED
    make = functools.partial(fields.kind, strict=True) if fields.small("is_strict") else fields.kind
    return make, (fields.source(), fields.words["size"])


def _pairwise(obj: object) -> _Reduction:
    fields = _Struct(obj, "source last")
    if not fields.has("source"):
        return _EXHAUSTED
    if not fields.has("last"):
        return fields.kind, (fields.source(),)
    return fields.kind, (itertools.chain((fields.part("last"),), fields.source()),)


def _accumulate(obj: object) -> _Reduction:
    fields = _Struct(obj, "total source function initial")
    function = fields.part("function") if fields.has("function") else None
    if not fields.has("total"):
        return functools.partial(fields.kind, initial=fields.part("initial")), (fields.source(), function)
    items = itertools.chain((fields.part("total"),), fields.source())
    return _continued, (fields.kind, (items, function), 1)


def _compress(obj: object) -> _Reduction:
    fields = _Struct(obj, "source selectors")
    return fields.kind, (fields.source(), fields.source("selectors"))


def _with_function(obj: object) -> _Reduction:
    fields = _Struct(obj, "function source has_switched")  # only `dropwhile` and `takewhile` have the last
    if not fields.small("has_switched"):
        return fields.kind, (fields.part("function"), fields.source())
    return _EXHAUSTED if fields.kind is itertools.takewhile else (itertools.chain, (fields.source(),))


def _zip_longest(obj: object) -> _Reduction:
    fields = _Struct(obj, "size n_active sources result fill")
    if not fields.words["n_active"]:
        return _EXHAUSTED
    # This tuple has a null pointer for each exhausted source, so reading its items would crash.
    active = {id(source): source for source in gc.get_referents(fields.part("sources"))}
    addresses = _words(fields.words["sources"] + tuple.__basicsize__, fields.words["size"])
    sources = tuple(_as_argument(active[address]) if address else () for address in addresses)
    return functools.partial(fields.kind, fillvalue=fields.part("fill")), sources


def _product(obj: object) -> _Reduction:
    fields = _Struct(obj, "pools indices result is_stopped")
    pools = fields.part("pools")
    return _choices(fields, pools, [range(len(pool)) for pool in pools], len(pools))


def _selection(obj: object) -> _Reduction:
    cycles = "cycles" if type(obj) is itertools.permutations else ""
    fields = _Struct(obj, f"pool indices {cycles} result length is_stopped")
    pool = fields.part("pool")
    length = fields.words["length"]
    return _choices(fields, (pool, length), [range(len(pool)), length], length)


def _choices(fields: _Struct, arguments: tuple[Any, ...], of_indices: list[Any], length: int) -> _Reduction:
    """Reduce a combinatoric iterator. With the arguments `of_indices`, it would yield its items' indices."""
    if fields.small("is_stopped"):
        return _EXHAUSTED
    if not fields.has("result"):
        return fields.kind, arguments
    current = tuple(_words(fields.words["indices"], length))
    taken = operator.indexOf(fields.kind(*of_indices), current) + 1
    return _continued, (fields.kind, arguments, taken)


class _Keys:
    """The key function of a loaded `groupby`. It first returns the keys that the original had computed."""

    def __init__(self, known: tuple[Any, ...], function: Callable[[Any], Any] | None) -> None:
        self.known = known
        self.function = function

    def __call__(self, item: Any) -> Any:
        if not self.known:
            return item if self.function is None else self.function(item)
        key = self.known[0]
        self.known = self.known[1:]
        return key


_GROUPBY: Final = "source function group_key next_key next_item group"


def _groupby(obj: object) -> _Reduction:
    fields = _Struct(obj, _GROUPBY)
    function = fields.part("function")
    while type(function) is _Keys and not function.known:
        function = function.function
    if not fields.has("group_key"):
        return fields.kind, (fields.source(), function)
    keys: tuple[Any, ...] = (fields.part("group_key"),)
    items: tuple[Any, ...] = (None,)
    if fields.has("next_key"):
        keys += (fields.part("next_key"),)
        items += (fields.part("next_item"),)
    return _within_group, (keys, items, fields.source(), function)


def _within_group(keys: tuple[Any, ...], items: tuple[Any, ...], source: Any, function: Any) -> Any:
    """Return a `groupby` that has consumed the first of `items`, which only serves to open its group."""
    groups = itertools.groupby(itertools.chain(items, source), _Keys(keys, function))
    _, group = next(groups)
    next(group)
    return groups


def _group(obj: object) -> _Reduction:
    fields = _Struct(obj, "parent key")
    if _Struct(fields.part("parent"), _GROUPBY).words["group"] != id(obj):
        return _EXHAUSTED
    return fields.kind, (fields.part("parent"), fields.part("key"))


def _read_link(link: object) -> tuple[_Struct, list[Any]]:
    """Return the fields and the items of a link in the list that the results of one `tee` share."""
    fields = _Struct(link, "source length next")  # the word of the length also has a flag
    return fields, [fields.parts[address] for address in fields.rest[: fields.small("length")]]


def _tee(obj: object) -> _Reduction:
    """Reduce a result of `tee` to its items before the last link, and that link, which the others share."""
    own = _Struct(obj, "link index")
    link = own.part("link")
    index = own.small("index")
    earlier: list[Any] = []
    fields, items = _read_link(link)
    while fields.has("next"):
        earlier += items[index:]
        index = 0
        link = fields.part("next")
        fields, items = _read_link(link)
    return _branch, (tuple(earlier), link, index)


def _last_link(link: object) -> _Reduction:
    """Reduce a link to a result of `tee` that starts with its items."""
    fields, items = _read_link(link)
    return type(itertools.tee(())[0]), (itertools.chain(tuple(items), fields.source()),)


def _branch(earlier: tuple[Any, ...], shared: Any, index: int) -> Iterator[Any]:
    rest = advanced(shared.__copy__(), index)
    return itertools.tee(itertools.chain(earlier, rest), 1)[0] if earlier else rest


_BY_NAME: Final[dict[str, Callable[[Any], _Reduction]]] = {
    "_grouper": _group,
    "_tee": _tee,
    "_tee_dataobject": _last_link,
    "accumulate": _accumulate,
    "batched": _batched,
    "chain": _chain,
    "combinations": _selection,
    "combinations_with_replacement": _selection,
    "compress": _compress,
    "count": _count,
    "cycle": _cycle,
    "dropwhile": _with_function,
    "filterfalse": _with_function,
    "groupby": _groupby,
    "islice": _islice,
    "pairwise": _pairwise,
    "permutations": _selection,
    "product": _product,
    "repeat": _repeat,
    "starmap": _with_function,
    "takewhile": _with_function,
    "zip_longest": _zip_longest,
}
_UNCHECKED: Final = {
    kind: _BY_NAME[name]
    for name, kind in vars(itertools).items()
    # Python's own pickle of a `groupby` forgets an unfinished group, which would then come a second time.
    if name in _BY_NAME and ("__reduce__" not in vars(kind) or kind is itertools.groupby)
}


def _examples() -> list[Iterator[Any]]:
    text = "aabccc"
    groups = itertools.groupby(text, str.upper)
    behind, ahead = itertools.tee(range(200))
    examples: list[Iterator[Any]] = [
        itertools.accumulate(text),
        itertools.accumulate(text, max, initial="b"),
        itertools.chain("ab", text),
        itertools.combinations("abc", 2),
        itertools.combinations_with_replacement("ab", 2),
        itertools.compress(text, itertools.cycle([1, 0, 1])),
        itertools.count(5),
        itertools.count(0.5, 2),
        itertools.cycle("abc"),
        itertools.dropwhile("ac".__contains__, text),
        itertools.filterfalse("b".__eq__, text),
        itertools.islice(text, 1, 5, 2),
        itertools.pairwise(text),
        itertools.permutations("abc", 2),
        itertools.product("ab", "cd"),
        itertools.starmap(pow, itertools.repeat((2, 3), 3)),
        itertools.takewhile("ac".__contains__, text),
        itertools.zip_longest("a", text, "bc", fillvalue=0),
        itertools.chain.from_iterable(map(operator.itemgetter(1), groups)),
        zip(advanced(behind, 55), advanced(ahead, 112), strict=False),
    ]
    if batched := getattr(itertools, "batched", None):
        examples.append(batched(text, 4))
    return examples


def _trial() -> None:
    """Compare each example with one that is replaced by its copy before each item."""
    for original, loaded in zip(_examples(), _examples(), strict=True):
        for _ in range(8):
            file = io.BytesIO()
            pickler = pickle.Pickler(file)
            pickler.dispatch_table = _UNCHECKED
            pickler.dump(loaded)
            loaded = pickle.loads(file.getvalue())  # noqa: S301 - it was just written
            expect(next(loaded, None), next(original, None))


CHECK: Final = SelfCheck("save or send the iterators of itertools", _trial)


def _reduce(obj: object) -> _Reduction:
    if problem := CHECK.problem():
        raise TypeError(
            f"an `itertools.{type(obj).__name__}` cannot be pickled, since {problem}. Put its items in a "
            "`list(...)`"
        )
    return _UNCHECKED[type(obj)](obj)


REDUCERS: Final[dict[type, Callable[[Any], Any]]] = dict.fromkeys(_UNCHECKED, _reduce)
"""The reducer of each type that this version of Python cannot pickle."""
