"""Decides which tests run only in the long form, which ``LONG_TESTS=1`` and ``.ci/run long`` select.

``@pytest.mark.long`` moves a whole test there. ``@pytest.mark.variants`` names the parameters that the
ordinary run keeps, and moves the others::

    @pytest.mark.variants("sqlite", "http")  # by their ids
    @pytest.mark.variants(first=2)
    @pytest.mark.variants(every=5)
"""

import os
from collections import defaultdict

import pytest

LONG = bool(os.environ.get("LONG_TESTS"))
REASON = "part of the long form: set LONG_TESTS=1"


def skip_long_tests(items, arguments):
    """Skip the tests of the long form, except those that pytest's arguments name, as in ``FILE::TEST``."""
    named = {each.partition("::")[2].partition("[")[0] for each in arguments}
    functions = defaultdict(list)
    for item in items:
        functions[item.path, item.name.partition("[")[0]].append(item)
    for (_, name), variants in functions.items():
        if name in named:
            continue
        ordinary = set(_ordinary(variants))
        for item in variants:
            if item not in ordinary or item.get_closest_marker("long"):
                # pytest reports the first `skipif`. With another reason, CI would try another Python.
                item.add_marker(pytest.mark.skipif(True, reason=REASON), append=False)


def _ordinary(variants):
    """Return those variants of one test that the ordinary run keeps."""
    marker = variants[0].get_closest_marker("variants")
    if marker is None:
        return variants
    if not marker.args:
        return _by_position(variants, **marker.kwargs)
    by_id = {item.callspec.id: item for item in variants}
    if unknown := [each for each in marker.args if each not in by_id]:
        raise pytest.UsageError(f"{variants[0].originalname} has no variants {unknown}, only {list(by_id)}")
    return [by_id[each] for each in marker.args]


def _by_position(variants, *, first=None, every=None):
    return variants[:first:every]
