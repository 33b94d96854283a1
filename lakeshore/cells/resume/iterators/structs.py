"""Stored snapshots refer to these functions. `lakeshore.functions.iterators` saves `itertools` now."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import Any

from lakeshore.cells.resume.started import Started
from lakeshore.functions.iterators import advanced


def _chain(current: list[Started], later: Started) -> Iterator[Any]:
    return itertools.chain.from_iterable(itertools.chain(current, later))


def _cycle(taken: list[Any], remaining: Started) -> Iterator[Any]:
    return advanced(itertools.cycle(itertools.chain(taken, remaining)), len(taken))


def _call(kind: type, arguments: tuple[Any, ...], options: dict[str, bool]) -> Any:
    return kind(*arguments, **options)


def _choices(kind: type, arguments: tuple[Any, ...], taken: int) -> Iterator[Any]:
    return advanced(kind(*arguments), taken)
