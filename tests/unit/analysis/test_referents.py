"""A search can enter any object."""

import itertools

from lakeshore.analysis.referents import referents_of


def test_the_exhausted_sources_of_zip_longest_are_skipped():
    source = iter("abc")
    rows = itertools.zip_longest("", source)
    next(rows)
    parts = referents_of(type(rows), rows)
    assert source in parts
    assert tuple not in map(type, parts)
