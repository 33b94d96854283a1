"""A digest that is not stored reads long, flat containers in one call, and must notice as much."""

import pytest
from blake3 import blake3

from lakeshore.cells.arrays import Anchors
from lakeshore.cells.picklers import Probe
from lakeshore.cells.table import LONG_TEXT, Table

WORDS = [str(n) for n in range(2000)]


def read(value, hasher):
    probe = Probe(Table({}), Anchors(), hasher=hasher)
    probe.dump([value, value])
    return probe


@pytest.mark.parametrize(
    "last", ["a", ("a", "b"), [], ([],), "a" * LONG_TEXT], ids=lambda last: repr(last)[:9]
)
@pytest.mark.parametrize(
    "container",
    [
        lambda last: [*WORDS, last],
        lambda last: [(word, 1) for word in (*WORDS, last)],
        lambda last: dict.fromkeys(WORDS, 1) | {"last": last},
    ],
    ids=["list", "pairs", "dict"],
)
def test_it_finds_the_same_objects_and_every_change(container, last):
    value = container(last)
    quick = read(value, blake3())
    stored = read(value, None)
    assert [type(obj) for _, obj in quick.seen.values()] == [type(obj) for _, obj in stored.seen.values()]
    assert quick.digest == read(container(last), blake3()).digest
    assert quick.digest != read(container("b"), blake3()).digest
