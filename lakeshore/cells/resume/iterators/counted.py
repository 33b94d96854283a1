"""Save the generators of libraries that read Arrow data, whose position is hidden in compiled code.

They have no side effects and their data is immutable, so it is enough to count their items.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Iterator
from types import ModuleType
from typing import Any, NamedTuple

from lakeshore.analysis import suspended
from lakeshore.cells.resume.aspects import Rebuild
from lakeshore.cells.resume.features import PATCHES, intercept
from lakeshore.functions.iterators import advanced


class _Source(NamedTuple):
    """A generator function of a library. `kind` is the name of its class, if it is a method."""

    module: str
    kind: str | None
    name: str

    def owner(self, module: ModuleType) -> Any:
        return module if self.kind is None else getattr(module, self.kind)


class _Call(NamedTuple):
    source: _Source
    args: tuple[Any, ...]
    kwargs: dict[str, Any]


def count_items(module: str, kind: str | None, name: str) -> None:
    """Declare such a generator function. If a version lacks it, its compiled generator is an obstacle."""
    source = _Source(module, kind, name)

    def start(original: Callable[..., Iterator[Any]], /, *args: Any, **kwargs: Any) -> Iterator[Any]:
        return _counting(original, _Call(source, args, kwargs))

    PATCHES.add(module, lambda patches, loaded: intercept(patches, source.owner(loaded), name, start))


def _counting(original: Callable[..., Iterator[Any]], call: _Call) -> Iterator[Any]:
    items = original(*call.args, **call.kwargs)
    if call.source.kind is not None:
        # Assigning to an item gives the array other data, while the generator keeps reading the old data.
        array, *others = call.args
        frozen = object.__new__(type(array))
        vars(frozen).update(vars(array))
        call = call._replace(args=(frozen, *others))
    taken = 0
    for item in items:
        taken += 1  # noqa: SIM113 - `reduce` reads it
        yield item


def reduce(generator: Any) -> Rebuild | None:
    """Reduce such a generator to its call and the number of items to skip. Return None for any other."""
    if generator.gi_code is not _counting.__code__:
        return None
    variables = suspended.read(generator).variables
    return Rebuild(_call_again, (variables["call"], variables.get("taken", 0)))


def _call_again(call: _Call, taken: int) -> Iterator[Any]:
    module = importlib.import_module(call.source.module)
    function = getattr(call.source.owner(module), call.source.name)
    return advanced(function(*call.args, **call.kwargs), taken)
