"""What code does to objects that it reaches by a dotted name."""

import textwrap

import pytest

from lakeshore.analysis.bytecode import inner_codes
from lakeshore.analysis.side_effects import side_effects_of


@pytest.fixture(params=["cell", "function"])
def effects(request):
    def read(source):
        if request.param == "cell":
            return side_effects_of(compile(source, "<cell>", "exec"))
        function = f"def function():\n{textwrap.indent(source, '    ')}"
        return side_effects_of(inner_codes(compile(function, "<cell>", "exec"))[0])

    return read


def test_assigned_attributes_are_found_with_their_owners(effects, request):
    found = effects("a.b.c = f(x.y)\nd.e += 1\ndel g.h\nf().i = 2\nself.j = 3\nsetattr(k, 'l', 4)")
    by_name = ["k.l"] if request.node.callspec.id == "function" else []
    assert list(map(str, found.assigned)) == ["a.b.c", "d.e", "g.h", "self.j", *by_name]
    assert found.attribute_names == {"c", "e", "h", "i", "l"}


def test_containers_with_new_items_are_found(effects):
    found = effects("a.b[f(x.y)] = c[0]\ndel d['e']\nprint(g[1])")
    assert list(map(str, found.with_new_items)) == ["a.b", "d"]


def test_only_calls_outside_loops_whose_result_is_discarded_are_bare(effects):
    loops = "for n in g():\n    h()\nwhile i():\n    j()\n"
    found = effects(f"a.b(1, c=d.e)\nx = f()\n{loops}with m():\n    ''.join(o)\nk(*l)")
    calls = [(str(call.function), list(map(str, call.arguments))) for call in found.calls]
    assert calls == [("a.b", ["d.e"]), ("k", ["l"])]
