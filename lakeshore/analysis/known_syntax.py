"""The syntax that lakeshore's rewriters were written for. They leave any other syntax as it is."""

from __future__ import annotations

import ast
from typing import Final

NODES: Final = frozenset(
    """
    Module Interactive Expression FunctionType TypeIgnore
    FunctionDef AsyncFunctionDef ClassDef Return Delete Assign TypeAlias AugAssign AnnAssign For AsyncFor
    While If With AsyncWith Match Raise Try TryStar Assert Import ImportFrom Global Nonlocal Expr Pass Break
    Continue
    BoolOp NamedExpr BinOp UnaryOp Lambda IfExp Dict Set ListComp SetComp DictComp GeneratorExp Await Yield
    YieldFrom Compare Call FormattedValue Interpolation JoinedStr TemplateStr Constant Attribute Subscript
    Starred Name List Tuple Slice
    Load Store Del And Or Add Sub Mult MatMult Div Mod Pow LShift RShift BitOr BitXor BitAnd FloorDiv Invert
    Not UAdd USub Eq NotEq Lt LtE Gt GtE Is IsNot In NotIn
    comprehension ExceptHandler arguments arg keyword alias withitem match_case TypeVar ParamSpec TypeVarTuple
    MatchValue MatchSingleton MatchSequence MatchMapping MatchClass MatchStar MatchAs MatchOr
    """.split()  # noqa: SIM905 - a list would take a line for each name
)
"""The types of nodes in Python 3.11 to 3.15."""
FIELDS: Final = frozenset(
    """
    annotation arg args argtypes asname attr bases body bound cases cause cls comparators context_expr
    conversion ctx decorator_list default_value defaults elt elts exc finalbody format_spec func generators
    guard handlers id ifs is_async is_lazy items iter key keys keywords kind kw_defaults kwarg kwd_attrs
    kwd_patterns kwonlyargs left level lineno lower module msg name names op operand ops optional_vars orelse
    pattern patterns posonlyargs rest returns right simple slice step str subject tag target targets test type
    type_comment type_ignores type_params upper value values vararg
    """.split()  # noqa: SIM905 - as above
)
"""The names of their fields."""


def is_known(node: ast.AST) -> bool:
    """Return whether one node has a known type, and uses no field that a later Python has added."""
    has_new_field = any(getattr(node, name, None) for name in node._fields if name not in FIELDS)
    return type(node).__name__ in NODES and not has_new_field


def is_all_known(tree: ast.AST) -> bool:
    """Return whether `is_known` holds for a node and all nodes within it."""
    return all(map(is_known, ast.walk(tree)))
