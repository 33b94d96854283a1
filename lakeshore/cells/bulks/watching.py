"""Find the parts of a bulk that have changed, by comparing what they refer to by identity."""

from __future__ import annotations

import operator
from collections.abc import Iterator
from itertools import groupby
from typing import Any, Final

from lakeshore.cells.bulks.columns import Contents, Group, contents_of

_BATCH: Final = 2048


class Batch:
    """The contents of objects that have one type and consecutive numbers, from `first` on."""

    def __init__(self, first: int, group: Group) -> None:
        self.kind = group.kind
        self.numbers = range(first, first + len(group.objects))
        self._group = group
        self._before = contents_of(group)

    def changed(self) -> Iterator[int]:
        """Yield the numbers of the objects that have changed since the batch was made."""
        before = self._before
        objects = self._group.objects
        if set(map(type, objects)) == {self.kind} and _is_same(before, contents_of(self._group)):
            return
        start = 0
        for index, obj in enumerate(objects):
            end = start + before.lengths[index]
            columns = [column[start:end] for column in before.columns]
            own = Contents([end - start], columns, before.extras[index : index + 1])
            if type(obj) is not self.kind or not _is_same(own, contents_of(Group(self.kind, [obj]))):
                yield self.numbers[index]
            start = end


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
