"""A bounded cache stays within its limit, and always has its newest entry."""

from lakeshore.base.caching import remember


def test_a_full_cache_starts_again_with_the_new_entry():
    cache = {"a": 1}
    assert remember(cache, "b", 2, most=2) == 2
    assert cache == {"a": 1, "b": 2}
    assert remember(cache, "c", 3, most=2) == 3
    assert cache == {"c": 3}
