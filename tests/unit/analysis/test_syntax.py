"""Questions about syntax trees."""

import ast

import pytest

from lakeshore.analysis.syntax import root_name


@pytest.mark.parametrize(
    ("source", "root"), [("a", "a"), ("a.b[i].c", "a"), ("a(x).b()[0]", ""), ("(a + b).c", "")]
)
def test_the_variable_with_which_an_expression_starts(source, root):
    assert root_name(ast.parse(source, mode="eval").body) == root
