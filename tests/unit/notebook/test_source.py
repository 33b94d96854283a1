"""Which notebook variables are sent with a whole cell."""

from __future__ import annotations

import ast
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lakeshore.analysis.name_flow import free_names


def reads(text: str) -> set[str]:
    return set(free_names(ast.parse(text)))


@pytest.mark.parametrize(
    ("text", "names"),
    [
        ("y = x", {"x"}),
        ("x = 1\ny = x", set()),
        ("x += 1", {"x"}),
        ("x = x + 1", {"x"}),
        ("x: int = y", {"int", "y"}),
        ("a.b = c", {"a", "c"}),
        ("a[i] = 1", {"a", "i"}),
        ("del x", {"x"}),
        ("x = 1\ndel x\ny = x", {"x"}),
        ("if c:\n    x = 1\nprint(x)", {"c", "x", "print"}),
        ("if c:\n    x = 1\nelse:\n    x = 2\nx", {"c"}),
        ("for i in xs:\n    t = i\nt", {"xs", "t"}),
        ("while c:\n    t = 1\nt", {"c", "t"}),
        ("try:\n    import m\nexcept ImportError:\n    m = None\nm", {"ImportError"}),
        ("try:\n    x = f()\nfinally:\n    y = 1\nx, y", {"f"}),
        ("try:\n    x = f()\nexcept E as e:\n    print(e)\nx", {"f", "E", "print", "x"}),
        ("with open(p) as f:\n    t = f.read()\nt", {"open", "p"}),
        ("import a.b, c as d\na, d", set()),
        ("from m import x as y\ny", set()),
        ("[i for i in xs]", {"xs"}),
        ("[i + k for i in xs if c]", {"xs", "k", "c"}),
        ("[j := i for i in xs]\nj", {"xs"}),
        ("(n := 3)\nn", set()),
        ("f = lambda a: a + b", {"b"}),
        ("def f(): return g\nx = 1", set()),
        ("def f(): return g\nf()", {"g"}),
        ("def f(): return g\ng = 1\nf()", set()),
        ("def f(): return f()\nf()", set()),
        ("def f(a=d): return a", {"d"}),
        ("@deco\ndef f(): return g\ng = 1", {"deco", "g"}),
        ("def f(): return h()\ndef h(): return k\nf()", {"k"}),
        ("class A(B):\n    y = z\n    w = y\n    def m(self): return q\nq = 1\nA()", {"B", "z"}),
        ("class A:\n    def m(self): return q\nA().m()", {"q"}),
        (
            "match v:\n    case {'k': k, **rest}: k, rest\n    case [a, *b]: a, b\n    case C(x=y): y",
            {"v", "C"},
        ),
        ("f'{a!r:{b}}'", {"a", "b"}),
        ("await x\nyield y", {"x", "y"}),
        ("async for i in xs: pass", {"xs"}),
        ("[await f(i) async for i in xs]", {"f", "xs"}),
        ("global_later = 1\ndef f():\n    local = 1\n    return local\nf()", set()),
    ],
)
def test_free_names(text: str, names: set[str]) -> None:
    assert reads(text) == names


_NAME = st.sampled_from("abcd")
_STEP = st.one_of(
    st.builds("{} = {}".format, _NAME, st.integers(0, 9)),
    st.builds("{} = {}".format, _NAME, _NAME),
    st.builds("{} += 1".format, _NAME),
    st.builds("if {}:\n    {} = 1".format, _NAME, _NAME),
    st.builds("for {} in range({}):\n    {} = {}".format, _NAME, st.integers(0, 2), _NAME, _NAME),
    st.builds("def {}(): return {}".format, st.sampled_from("fg"), _NAME),
    st.builds("out = [{} for _ in range({})]".format, _NAME, st.integers(0, 2)),
    st.builds("try:\n    {} = {}\nexcept Exception:\n    {} = 0".format, _NAME, _NAME, _NAME),
)


@pytest.mark.slow
@given(st.lists(_STEP, max_size=8))
def test_what_is_taken_along_suffices(steps: list[str]) -> None:
    """A cell behaves the same with only its free names as with the whole namespace."""
    text = "\n".join([*steps, "(a, b, c, d)"])
    names = {"a": 1, "b": 2, "c": 3, "d": 4}
    module: dict[str, Any] = {**names, "__name__": "__main__"}
    exec("\n".join(steps), module)
    sent = {name: names[name] for name in reads(text) & names.keys()}
    exec("\n".join(steps), sent)
    assert [sent[n] for n in "abcd"] == [module[n] for n in "abcd"]
