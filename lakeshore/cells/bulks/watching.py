"""Find the parts of a bulk that have changed, by comparing what they refer to by identity."""

from __future__ import annotations

import functools
import operator
from collections.abc import Iterator
from itertools import accumulate, chain, compress, groupby, repeat
from typing import Any, Final

from lakeshore.cells.bulks.columns import Contents, Group, contents_of

_BATCH: Final = 2048
_EXACT_KEYS: Final = frozenset({str, int})


class Batch:
    """The contents of objects that have one type and consecutive numbers, from `first` on."""

    def __init__(self, first: int, group: Group) -> None:
        self.kind = group.kind
        self.numbers = range(first, first + len(group.objects))
        self._group = group
        self._before = contents_of(group)

    def changed(self) -> Iterator[int]:
        """Yield the numbers of the objects that have changed since the batch was made, some of them twice."""
        before = self._before
        objects = self._group.objects
        is_of_kind = set(map(type, objects)) == {self.kind}
        now = contents_of(self._group) if is_of_kind else None
        if now is not None and _is_same(before, now):
            return
        if now is not None and now.lengths == before.lengths and not before.extras:
            owners = list(chain.from_iterable(map(repeat, self.numbers, before.lengths)))
            for old, new in zip(before.columns, now.columns, strict=True):
                yield from dict.fromkeys(compress(owners, map(operator.is_not, old, new)))
            return
        for index, number in enumerate(self.numbers):
            has_other_length = now is not None and now.lengths[index] != before.lengths[index]
            if has_other_length or self._has_changed(index):
                yield number

    @functools.cached_property
    def _starts(self) -> list[int]:
        return list(accumulate(self._before.lengths, initial=0))

    def _former_columns(self, index: int) -> list[list[Any]]:
        start, end = self._starts[index : index + 2]
        return [column[start:end] for column in self._before.columns]

    def assigned_items(self, number: int) -> dict[Any, Any] | None:
        """Return the items that were assigned in a dict, or None if it has changed in another way."""
        index = number - self.numbers.start
        obj = self._group.objects[index]
        keys, values = self._former_columns(index)
        if len(obj) < len(keys) or not all(map(operator.is_, keys, obj)):
            return None
        are_new = chain(map(operator.is_not, values, obj.values()), repeat(True))
        assigned = dict(compress(obj.items(), are_new))
        # The copy of another key, such as a NaN, may not be equal to the one that the other process has.
        return assigned if _EXACT_KEYS.issuperset(map(type, assigned)) else None

    def _has_changed(self, index: int) -> bool:
        before = self._before
        obj = self._group.objects[index]
        own = Contents([before.lengths[index]], self._former_columns(index), before.extras[index : index + 1])
        return type(obj) is not self.kind or not _is_same(own, contents_of(Group(self.kind, [obj])))


def batches_of(objects: list[Any], numbers: range) -> Iterator[Batch]:
    """Yield batches for the mutable objects with these numbers, which are those of a bulk."""
    for first in numbers[::_BATCH]:
        number = first
        for kind, run in groupby(objects[first : min(first + _BATCH, numbers.stop)], type):
            group = Group(kind, list(run))
            if group.is_mutable:
                yield Batch(number, group)
            number += len(group.objects)


def _is_same(before: Contents, now: Contents) -> bool:
    if before.lengths != now.lengths:
        return False
    pairs = zip([*before.columns, before.extras], [*now.columns, now.extras], strict=True)
    return all(all(map(operator.is_, old, new)) for old, new in pairs)
