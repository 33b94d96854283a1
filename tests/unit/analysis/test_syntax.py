"""Questions about syntax trees."""

import ast

import pytest

from lakeshore.analysis.syntax import root_name


@pytest.mark.parametrize(
    ("source", "direct", "through_calls"),
    [("a", "a", "a"), ("a.b[i].c", "a", "a"), ("a(x).b()[0]", "", "a"), ("(a + b).c", "", "")],
)
def test_the_variable_with_which_an_expression_starts(source, direct, through_calls):
    node = ast.parse(source, mode="eval").body
    assert root_name(node) == direct
    assert root_name(node, through_calls=True) == through_calls
