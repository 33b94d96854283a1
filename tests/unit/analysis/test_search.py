"""All users of the search find an object however it is held, and a search says when it is incomplete."""

from __future__ import annotations

import importlib
import sys
import weakref
from collections import defaultdict
from types import FunctionType, ModuleType

import numpy as np
import pytest

from lakeshore.analysis.object_graph import reachable
from lakeshore.analysis.search import Search
from lakeshore.cells.reachable import parts_of
from lakeshore.cells.resume.process.user_code import Code, UserCode
from lakeshore.shipping.moved_paths import Move, relocate
from lakeshore.shipping.moved_values import MovedValues

PRELUDE = """
import collections, contextlib, functools, types, numpy, pandas
class Box:
    def __init__(self, item): self.item = item
    def method(self): pass
class Slotted:
    __slots__ = ("item",)
    def __init__(self, item): self.item = item
class Mixed(Slotted):
    def __init__(self, item): self.item, self.other = item, 1
class Rows(list):
    def __init__(self, item): self.item, self[:] = item, range(1000)
"""
HOLDERS = {
    "list": "[1, [f]]",
    "end of a long list": "[*range(3000), f]",
    "set": "{frozenset([f])}",
    "deque": "collections.deque([f])",
    "dict value": "{'a': f}",
    "dict key": "{f: 1}",
    "key of a long dict": "dict.fromkeys([*range(500), f])",
    "factory of a long dict": "collections.defaultdict(f, dict.fromkeys(range(500)))",
    "mapping proxy": "types.MappingProxyType({'a': f})",
    "partial": "functools.partial(print, key=f)",
    "closure": "(lambda g: lambda: g)(f)",
    "default": "lambda g=f: g",
    "keyword default": "lambda *, g=f: g",
    "decorator": "contextlib.contextmanager(f)",
    "cache": "functools.cache(f)",
    "attribute": "Box(f)",
    "attribute of a long list": "Rows(f)",
    "slot": "Slotted(f)",
    "slot beside a dict": "Mixed(f)",
    "bound method": "Box(f).method",
    "iterator": "map(f, [])",
    "generator": "(each for each in [f])",
    "object array": "numpy.array([[None, f]])",
    "structured array": "numpy.array([(1, f)], dtype='i4,O')",
    "data frame": "pandas.DataFrame({'a': [f]})",
    "class attribute": "type('A', (), {'steps': [f]})()",
    "base class": "type('B', (type('A', (), {'step': staticmethod(f)}),), {})",
    "setter": "type('A', (), {'x': property(None, f)})",
    "beside large data": "[[[n] for n in range(20_000)], Box(Box(Box(f)))]",
}


@pytest.fixture
def namespace(monkeypatch):
    main = ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", main)
    exec(PRELUDE, vars(main))
    return vars(main)


def assert_code_is_found(function, namespace):
    user_code = UserCode([Code(compile("value.steps", "<cell>", "exec"), namespace)])
    assert function.__code__ in [each.code for each in user_code.codes]
    assert any(each is function.__code__ for each in reachable([namespace["value"]]))


@pytest.mark.parametrize("holder", HOLDERS.values(), ids=HOLDERS)
def test_all_callers_find_a_function(holder, namespace):
    names = {"__name__": "__main__", "DATA": "/old/data"}
    function = FunctionType((lambda: "wanted").__code__, names)
    copied = namespace | {"f": function}  # as in a job, whose functions have their own globals
    value = namespace["value"] = eval(holder, copied)
    del copied["f"]
    assert_code_is_found(function, namespace)
    assert any(each is function for each in parts_of([value], namespace))
    if "contextlib" not in holder:  # a job's pickle refers to an imported function by name
        relocate(value, ["__main__"], Move("/old", "/new"))
        assert names["DATA"] == "/new/data"


def test_own_modules_are_entered_for_code_but_are_not_part_of_a_variable(namespace, tmp_path, monkeypatch):
    (tmp_path / "searched_steps.py").write_text("steps = {(lambda: 'wanted'): 1}")
    monkeypatch.syspath_prepend(tmp_path)
    module = importlib.import_module("searched_steps")
    try:
        value = namespace["value"] = [module]
        assert_code_is_found(next(iter(module.steps)), namespace)
        assert list(parts_of([value], namespace)) == [value, module]
    finally:
        del sys.modules["searched_steps"]


@pytest.mark.parametrize("base", [object, list, dict, set, defaultdict])
@pytest.mark.parametrize("length", [1, 200])
def test_no_method_is_called(base, length):
    calls = []
    names = ["__getattribute__", "__iter__", "__len__", "__bool__", "__eq__", "__hash__", "values"]
    methods = dict.fromkeys(names, lambda *_: calls.append(1))
    meta = type("Meta", (type,), {"__eq__": methods["__eq__"], "__hash__": methods["__hash__"]})
    obj = meta("Loud", (base,), {**methods, "__dict__": property(calls.append), "__slots__": ("item",)})()
    obj.item = wanted = []
    if base is not object:
        (list.extend if base is list else base.update)(obj, dict.fromkeys(range(length)))
    assert any(each is wanted for each in Search(1000, follows_links=True).through([obj]))
    assert len(calls) == 0


@pytest.mark.parametrize("n_rows", [0, 64, 65, 192, 900, 1100, 10_000])
def test_a_search_knows_whether_it_is_complete(n_rows):
    rows = [[] for _ in range(n_rows)]
    search = Search(1100)
    found = list(search.through([rows]))
    assert len(found) <= 1100
    assert search.is_complete == (len(found) == n_rows + 1) == (n_rows <= 900)


def test_a_container_that_changes_makes_the_search_incomplete():
    rows = {n: [] for n in range(200)}
    search = Search(10_000)
    for _ in search.through([rows]):
        rows[len(rows)] = None
    assert not search.is_complete


def test_a_search_stops_where_it_is_told_to():
    end, omitted, skipped = [[1]], [[2]], ([3],)
    search = Search(ends={id(end)}, without=[omitted], skips=lambda kind: kind is tuple)
    assert list(search.through([end, omitted, skipped, vars(sys)])) == [end, skipped, vars(sys)]
    assert search.is_complete


@pytest.mark.parametrize("link", [weakref.ref, weakref.proxy, lambda array: array[:2]])
@pytest.mark.parametrize("follows", [True, False])
def test_links_are_followed_on_request(link, follows):
    array = np.zeros(5)
    assert any(each is array for each in Search(follows_links=follows).through([link(array)])) is follows


@pytest.mark.parametrize(
    "holder",
    ["numpy.array([p], 'O')", "pandas.Series([p])", "pandas.DataFrame({'a': [p]})", "Mixed(p)"],
)
def test_paths_are_replaced_in_arrays_tables_and_slots(holder, namespace):
    value = eval(holder, namespace | {"p": "/old/project/a.csv"})
    MovedValues(Move("/old/project", "/new")).to_host(value)
    path = value.item if holder == "Mixed(p)" else np.asarray(value).item()
    assert path == "/new/a.csv"


def test_the_attributes_of_an_instance_are_found_without_it():
    instance = type("Box", (), {})()
    instance.item = []
    assert any(each is instance.item for each in Search().through([vars(instance)]))
