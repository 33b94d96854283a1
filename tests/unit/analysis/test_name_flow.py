"""The variables that module-level code needs, and those that it cannot run without."""

import ast
import contextlib
import sys

import pytest

from lakeshore.analysis.name_flow import free_names, required_names
from lakeshore.notebook_jobs.parameters import statements


@pytest.mark.parametrize(
    "text",
    [
        "class Base(Base): pass\nout = Base.__bases__",
        "class Config:\n    a = a\nout = Config.a",
        "class Config:\n    a = 5\n    values = [a for _ in range(2)]\nout = Config.values",
        "def f():\n    class Config:\n        a = a\n    return Config.a\nout = f()",
        "def f():\n    global a\n    a += 1\n    return a\nout = f()",
        "def a(x=a): return x\nout = a()",
        "if b:\n    def f(): return a\nelse:\n    def f(): return 0\nout = f()",
        "def f(): return a\nif not b:\n    a = 5\n    f()\nout = f()",
        "def f(): return g()\nf.cache = {}\ndef g(): return a\nout = f()",
        "with contextlib.suppress(KeyError):\n    a = {}['missing']\nout = a",
        "out = [a := a + i for i in range(3)]",
    ],
)
def test_the_free_names_suffice(text):
    variables = {"a": 1, "b": 2, "Base": dict, "contextlib": contextlib}
    sent = {name: variables[name] for name in free_names(ast.parse(text)) if name in variables}
    exec(text, variables)
    exec(text, sent)
    assert sent["out"] == variables["out"]


@pytest.mark.parametrize(
    ("text", "required", "optional"),
    [
        ("class A(A):\n    b = b\n    c = 1\n    d = c", {"A", "b"}, set()),
        ("class A:\n    try:\n        b = b\n    except E:\n        pass", set(), {"b", "E"}),
        ("@a\ndef f(): return f() + b", {"a"}, {"b"}),
        ("f = lambda x=a: b", {"a"}, {"b"}),
        ("[[y for _ in a] for x in b if (y := x)]", {"a", "b"}, set()),
        ("try:\n    a\nexcept NameError:\n    b", {"NameError", "b"}, {"a"}),
        ("for x in a:\n    if x: y\n    y = 1", {"a"}, {"y"}),
        ("a\nfrom m import *\nb", {"a"}, {"b"}),
        ("exec(a)\nb", set(), {"exec", "a", "b"}),
        pytest.param(
            "class A[T](B[T]):\n    K = a\n    def f[U](self, x=K): return b",
            {"B", "a"},
            set(),
            marks=pytest.mark.skipif(sys.version_info < (3, 12), reason="syntax of Python 3.12"),
        ),
    ],
)
def test_which_free_names_are_required(text, required, optional):
    tree = ast.parse(text)
    assert set(required_names(tree)) == required
    assert set(free_names(tree)) == required | optional


@pytest.mark.parametrize(
    ("text", "reads", "binds", "replaces"),
    [
        ("while a:\n    x = 1\n    x", {"a"}, ["x"], set()),
        ("try:\n    x = a\nexcept E as error:\n    x = error", {"a", "E"}, ["x"], {"x"}),
        ("with suppress(E):\n    x = a", {"suppress", "E", "a"}, ["x"], set()),
        ("match a:\n    case {1: x, **rest}: rest", {"a"}, ["rest", "x"], set()),
        ("@interact\ndef f(): return a", {"interact", "a"}, ["f"], {"f"}),
        ("for x in a: y = x", {"a"}, ["x", "y"], {"x"}),
        ("del x", {"x"}, [], set()),
        ("def f(): nonlocal x", {"def", "f", "nonlocal", "x"}, [], set()),
    ],
)
def test_the_names_of_a_statement_in_a_saved_notebook(text, reads, binds, replaces):
    (statement,) = statements(text, is_python=True)
    assert (statement.reads, list(statement.binds), statement.replaces) == (reads, binds, replaces)
