"""Groups whose containers are stored in slices keep their shared parts, and notice each change."""

import pytest
from support.long_form import LONG
from support.round_trips import carried
from support.tangles import notebook_for

from lakeshore.cells.bulks import slices
from lakeshore.cells.parcel import unpack
from lakeshore.cells.pickling import picklers
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.resident.group_parcels import table_of
from lakeshore.cells.resident.live_groups import LiveGroup, Surveyor, pack_group

SEEDS = range(3000 if LONG else 30)
GROUP = {
    "variables": {name: {"why_not_stored": None} for name in "abc"},
    "code": {"own_modules": []},
    "outdated": [],
    "rebuilt": [],
    "unkept": [],
    "lost": [],
}
pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def small_slices(monkeypatch):
    monkeypatch.setattr(picklers, "LEAST_ITEMS", 3)
    monkeypatch.setattr(slices, "SLICE_ITEMS", 4)


def group_for(seed):
    """Return a namespace and the group of its variables. For an odd seed, they have been loaded."""
    names = {"__name__": "__main__"}
    exec(notebook_for(seed, 12) + "del held_", names)
    base = [names["Row"], names["Pair"], names["Slim"]]
    values = {name: names[name] for name in "abc"}
    parcel, table, *_ = pack_group(base, values, [], Table(names), sliced={})
    if seed % 2:
        expected = eval("picture([a, b, c])", names)
        table = table_of(base, table)
        values = {name: value for name, value, _ in unpack(carried(parcel), table)}
        names |= values
        assert eval("picture([a, b, c])", names) == expected, seed
    return names, LiveGroup(GROUP, base, values, table, b"")


def test_each_change_is_noticed():
    for seed in SEEDS:
        names, live = group_for(seed)
        before = eval("picture([a, b, c])", names)
        assert live.is_unchanged("abc", Table(names)), seed
        exec(f"change({seed}, [a, b, c], 1)", names)
        if eval("picture([a, b, c])", names) != before:
            assert not live.is_unchanged("abc", Table(names)), seed


def test_a_new_reference_to_any_part_is_noticed():
    for seed in SEEDS:
        names, live = group_for(seed)
        part = eval(f"random.Random({seed}).choice(mutables([a, b, c]))", names)
        footprint = Surveyor(names).footprint(part)
        assert live.is_unchanged("abc", Table(names)), seed
        assert live.overlaps(footprint), seed


class Node:
    def __init__(self):
        self.tags = []


class SlimNode:
    __slots__ = ("tags", "unset")

    def __init__(self):
        self.tags = []


@pytest.mark.parametrize("wrap", [lambda node: [node], lambda node: {node}], ids=["list", "set"])
@pytest.mark.parametrize("n_references", [1, 2])
@pytest.mark.parametrize("kind", [Node, SlimNode])
def test_the_loading_process_numbers_every_part(kind, wrap, n_references):
    rows = [wrap(kind()) for _ in range(12)]
    packed = pack_group([kind], {"a": [rows] * n_references}, [], Table({}), sliced={})
    table = table_of([kind], packed.table)
    ((_, loaded, error),) = unpack(carried(packed.parcel), table)
    assert error is None
    assert len(table.objects) == len(packed.table.objects)
    assert len(table.numbers_of(node.tags for (node,) in loaded[0])) == 12
    assert len(table.numbers_of(node for (node,) in loaded[0])) == 12
