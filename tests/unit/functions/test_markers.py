"""The modules and markers of libraries keep their identity, but no changed state is lost."""

import argparse
import dataclasses
import pickle
import sys

import pytest
from support.library_objects import check

from lakeshore.functions import pickler

WITH_EFFECTS = ("antigravity", "this", "idlelib", "turtledemo")


@pytest.mark.slow
def test_those_of_the_standard_library_are_the_same_in_another_process():
    names = sorted(name for name in sys.stdlib_module_names if name[0] != "_" and name not in WITH_EFFECTS)
    wrong, n_checked = check(names)
    assert wrong == []
    assert n_checked > 1000


def test_plain_pickle_loads_them():
    markers = [dataclasses.MISSING, dataclasses.KW_ONLY, dataclasses._FIELD]
    assert pickle.loads(pickler.dumps(markers)) == markers


def test_a_changed_object_arrives_with_its_state(monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(dataclasses._FIELD, "name", "changed")
        data = pickler.dumps(dataclasses._FIELD)
    assert (pickler.loads(data).name, dataclasses._FIELD.name) == ("changed", "_FIELD")


def test_a_library_without_the_marker_gets_one_copy(monkeypatch):
    marker = dataclasses._FIELD_INITVAR
    data = pickler.dumps([marker, marker])
    monkeypatch.delattr(dataclasses, "_FIELD_INITVAR")
    first, second = pickler.loads(data)
    assert first is second and type(first) is type(marker) and vars(first) == vars(marker)


def test_the_users_own_objects_are_copied():
    own = [object(), type(dataclasses._FIELD)("_FIELD"), argparse.Namespace()]
    assert not any(
        copy is original for copy, original in zip(pickler.loads(pickler.dumps(own)), own, strict=True)
    )
