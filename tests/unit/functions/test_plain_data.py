"""Each change to a module's long containers of plain data is noticed."""

import collections
import copy
import random
from types import ModuleType

import pytest

from lakeshore.functions.project.module_places import fingerprint
from lakeshore.functions.project.plain_data import MOST_CHARACTERS, MOST_ITEMS
from lakeshore.functions.project.watch import Overview, Watch

CHANGES = {
    "a number": lambda row: row.update(weight=row["weight"] / 2),
    "the type of a number": lambda row: row.update(label=True),
    "the type of a container": lambda row: row.update(left=tuple(row["left"])),
    "a moved item": lambda row: row["right"].insert(0, row["left"].pop()),
    "a renamed key": lambda row: row.update(other=row.pop("right")),
    "an order": lambda row: row["left"].reverse(),
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("kind", [dict, collections.OrderedDict])
def test_a_change_in_any_row_is_noticed(change, kind):
    chance = random.Random(change)
    rows = [kind(weight=chance.random(), label=1, left=["a", "b"], right=["c"]) for _ in range(2000)]
    module = ModuleType("tables")
    module.CFG = {"act": abs, "rows": rows}
    before, watch = fingerprint(module.CFG), Watch(module, has_private=True)
    overview = Overview([watch])
    assert before.is_complete
    assert fingerprint(copy.deepcopy(module.CFG)) == before
    assert watch.is_untouched() and overview.is_untouched()

    CHANGES[change](chance.choice(rows))

    assert fingerprint(module.CFG) != before
    assert not watch.is_untouched() and not overview.is_untouched()


def cycle():
    items = []
    items += [items] * 400
    return items


@pytest.mark.parametrize(
    "make", [cycle, lambda: [0] * (MOST_ITEMS + 1), lambda: ["x" * (MOST_CHARACTERS // 400)] * 401]
)
def test_data_beyond_the_limits_is_incomplete_and_hides_no_change_beside_it(make):
    value = {"data": make(), "rates": [1]}
    before = fingerprint(value)
    value["rates"][0] = 2
    assert not before.is_complete
    assert fingerprint(value) != before
