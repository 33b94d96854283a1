"""Decides which tests run only in the long form, which ``LONG_TESTS=1`` and ``.ci/run long`` select.

``@pytest.mark.long`` moves a whole test there, and ``long(condition)`` does so if the condition is true.
``@pytest.mark.variants`` names the parameters that the ordinary run keeps, and moves the others::

    @pytest.mark.variants("sqlite", "http")  # by their ids
    @pytest.mark.variants(first=2)
    @pytest.mark.variants(every=5)

A file that imports ``LONG`` chooses its own sizes and seeds, so both forms run its tests.
"""

import os
import random
from collections import defaultdict

import hypothesis
import pytest

LONG = bool(os.environ.get("LONG_TESTS"))
REASON = "part of the long form: set LONG_TESTS=1"
UNCHANGED = "the same as in the ordinary run"


def new_seeds(count):
    """Return other seeds in each run, but the same in all its processes, as pytest-xdist requires."""
    return random.Random(os.environ.get("PYTEST_XDIST_TESTRUNUID")).sample(range(10**9), count)


def skip_long_tests(items, arguments):
    """Skip the tests of the long form, except those that pytest's arguments name, as in ``FILE::TEST``."""
    named = {each.partition("::")[2].partition("[")[0] for each in arguments}
    for item in _marked(item for item in items if _function_name(item) not in named):
        _skip(item, REASON)


def skip_unchanged_tests(items):
    """Skip the tests that the ordinary run has with the same inputs."""
    marked = set(_marked(items))
    for item in items:
        if item not in marked and not _has_other_inputs(item):
            _skip(item, UNCHANGED)


def _skip(item, reason):
    # pytest reports the first `skipif`. With another reason, CI would try another Python.
    item.add_marker(pytest.mark.skipif(True, reason=reason), append=False)


def _has_other_inputs(item):
    if not isinstance(item, pytest.Function):
        return False  # a cell of a notebook
    return hasattr(item.module, "LONG") or hypothesis.is_hypothesis_test(item.obj)


def _function_name(item):
    return item.name.partition("[")[0]


def _marked(items):
    """Yield the tests that a marker moves to the long form."""
    functions = defaultdict(list)
    for item in items:
        functions[item.path, _function_name(item)].append(item)
    for variants in functions.values():
        ordinary = set(_ordinary(variants))
        yield from (item for item in variants if item not in ordinary or _is_long(item))


def _is_long(item):
    return any(all(marker.args) for marker in item.iter_markers("long"))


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
