"""A loaded set behaves like the saved one, also in later changes."""

import io
import pickle
import random

import pytest

from lakeshore.cells.pickling import set_order


def change(items, rng):
    for _ in range(rng.choice([3, 30, 1000])):
        number = rng.randrange(300)
        rng.choice([items.add, items.add, items.discard])(rng.choice([number / 2, str(number)]))
        if items and rng.random() < 0.1:
            items.pop()


@pytest.mark.parametrize("seed", range(20))
def test_any_history_of_a_set_is_restored(seed):
    saved = set()
    change(saved, random.Random(seed))
    saved.add(0.25)
    file = io.BytesIO()
    pickler = pickle.Pickler(file)
    pickler.dump(saved)
    set_order.append(pickler, [saved])
    file.seek(0)
    loader = pickle.Unpickler(file)
    loaded = loader.load()
    set_order.restore(loader, file)
    assert list(loaded) == list(saved)
    for items in (saved, loaded):
        change(items, random.Random(seed + 1))
    assert list(loaded) == list(saved)
