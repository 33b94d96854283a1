"""Give another process the results that the user's `functools.cache` and `lru_cache` keep.

A job could compute them again, but would get another random split, or a model without its training.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Container, Iterable, Iterator
from types import FunctionType
from typing import Any, Final

from lakeshore.analysis.bytecode import returning
from lakeshore.analysis.caches import items_in
from lakeshore.analysis.modules import is_own, is_users_definition
from lakeshore.analysis.parts import CACHED_FUNCTION
from lakeshore.base.credentials import is_possible_credential
from lakeshore.cells import rebuild
from lakeshore.cells.clients.standard import leaving_clients
from lakeshore.cells.module_state import imported_function
from lakeshore.cells.pickling.reductions import Call
from lakeshore.cells.trained.left_behind import CanSend
from lakeshore.functions.project.module_origins import origin_of

Entry = tuple[tuple[Any, ...], tuple[tuple[str, Any], ...], Any]
"""The arguments, the keywords and the result of a call."""


def _keyword_mark() -> object:
    """Return the object that precedes the keywords in a key of a cache."""
    cached = functools.cache(lambda **_: None)
    cached(a=None)
    ((key, _),) = items_in(cached)
    return key[0]


_MARK: Final = _keyword_mark()


def _entries_in(cached: Any) -> Iterator[Entry]:
    is_typed = cached.cache_parameters()["typed"]
    for key, result in items_in(cached):
        key = key if type(key) is tuple else (key,)
        mark = next((index for index, each in enumerate(key) if each is _MARK), None)
        if mark is None:
            yield key[: len(key) // 2] if is_typed else key, (), result
        else:  # a typed key ends in the class of each value
            rest = key[mark + 1 :]
            pairs = rest[: (len(rest) - mark) // 3 * 2] if is_typed else rest
            yield key[:mark], tuple(zip(pairs[::2], pairs[1::2], strict=True)), result


def refills(objects: dict[int, Any], modules: Iterable[str], can_send: CanSend) -> Iterator[tuple[str, Call]]:
    """Yield a label and a call for each cache in some modules, or among the sent `objects`, given by `id`."""
    found: dict[int, tuple[Any, Any]]
    found = {key: (each, each) for key, each in objects.items() if type(each) is CACHED_FUNCTION}
    for origin in map(origin_of, sorted(modules)):
        for path in sorted(origin.paths()) if b"cache" in origin.source else ():
            if type(cached := origin.function_at(path)) is CACHED_FUNCTION:
                found[-id(cached)] = cached, Call(imported_function, (origin.name, path))
    for cached, reference in found.values():
        if type(vars(cached).get("__wrapped__")) is FunctionType and is_users_definition(cached):
            entries = tuple(each for each in _entries_in(cached) if _can_hit(each, objects))
            if entries := _sendable(cached.__name__, entries, can_send):
                yield f"the cache of {cached.__qualname__}", Call(refill, (reference, entries))


def _can_hit(entry: Entry, sent: Container[int]) -> bool:
    """Return False for the call of a method whose instance the job does not get."""
    first = entry[0][0] if entry[0] else None
    kind: Any = type(first)
    return id(first) in sent or kind.__hash__ is not object.__hash__ or not is_users_definition(kind)


def _sendable(name: str, entries: tuple[Entry, ...], can_send: CanSend) -> tuple[Entry, ...]:
    """Leave out connections, keys and the like, which a job gets by calling the function itself."""

    def is_sendable(some: object) -> bool:
        with leaving_clients():
            return can_send(some) and not is_possible_credential(name, some)

    return entries if is_sendable(entries) else tuple(filter(is_sendable, entries))


def refill(cached: Any, entries: tuple[Entry, ...]) -> None:
    """Put results into a cache. Only a call can add one, so the function briefly gets other code."""
    home = sys.modules.get(cached.__module__)
    if home is not None and is_own(home) and rebuild.is_kept(home):
        return
    function = cached.__wrapped__
    code = function.__code__
    result: list[Any] = [None]
    own = list(_entries_in(cached))  # those of the earlier cells of this process
    cached.cache_clear()
    try:
        function.__code__ = returning(result, like=code)
        for index, (arguments, keywords, result[0]) in enumerate((*entries, *own)):
            if index < len(entries) or cached.cache_info().currsize != cached.cache_info().maxsize:
                cached(*arguments, **dict(keywords))
    finally:
        function.__code__ = code
