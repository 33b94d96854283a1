"""Seeded notebooks share and change the parts of containers at random, and must end as in a plain kernel."""

import pytest
from support.long_form import LONG
from support.round_trips import Trip, same_as_plain
from support.tangles import notebook_for

from lakeshore.cells.bulks import reading
from lakeshore.cells.pickling import picklers
from lakeshore.cells.pickling.input_digests import input_digest

SEEDS = range(3000 if LONG else 30)
pytestmark = pytest.mark.slow


@pytest.fixture
def bulks(monkeypatch):
    """Let small containers be bulks, and collect those that are pickled as such."""
    monkeypatch.setattr(picklers, "LEAST_ITEMS", 3)
    monkeypatch.setattr(reading, "_LEAST_OBJECTS", 5)
    found = []
    reduce_bulk = picklers.reduce_bulk
    monkeypatch.setattr(picklers, "reduce_bulk", lambda bulk: found.append(bulk) or reduce_bulk(bulk))
    return found


def test_contents_and_identities_are_those_of_a_plain_cell(bulks):
    for seed in SEEDS:
        same_as_plain(notebook_for(seed, 12), f"change({seed}, [a, b, c])", "picture([a, b, c, held_])")
    assert len(bulks) > len(SEEDS) / 2


def test_a_cell_that_only_reads_returns_nothing(bulks):
    for seed in SEEDS[::4]:
        assert not Trip(notebook_for(seed, 12), "picture([a, b, c])").ending["changed"], seed


def test_a_digest_changes_with_the_content(bulks):
    for seed in SEEDS:
        names = {"__name__": "__main__"}
        exec(notebook_for(seed, 12), names)
        looks = "picture(a), input_digest(a, globals())"
        names["input_digest"] = input_digest
        picture, digest = eval(looks, names)
        exec(f"change({seed}, [a], 1)", names)
        new_picture, new_digest = eval(looks, names)
        assert digest is not None
        assert picture == new_picture or digest != new_digest, seed
