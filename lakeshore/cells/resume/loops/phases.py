"""Build the code of a comprehension that can be saved. In outline, ``[f(x) for x in xs]`` becomes::

    LOOP.result([None for x in LOOP.items(0) if LOOP.add(f(x))], [f(x) for x in LOOP.rest()])

The first phase has the save points, and ends early if the items turn out to be cheap. The last one then runs
at the speed of the original. With several `for` clauses, a phase between them ends the outermost item.
Each phase is a comprehension in the place of the original, so scopes, ``await`` and ``:=`` work as before.
"""

from __future__ import annotations

import ast
from typing import Any, Final

from lakeshore.cells.resume.nodes import ISLICE, at, changed, held, method_call, named

KINDS: Final[dict[type, str]] = {ast.ListComp: "list", ast.SetComp: "set", ast.DictComp: "dict"}
_CONTAINER: Final = "__lakeshore_container__"
_KEY: Final = "__lakeshore_key__"


def is_supported(node: Any) -> bool:
    """Return whether a comprehension is synchronous, and its targets are only variables."""
    parts = (part for clause in node.generators for part in ast.walk(clause.target))
    has_other_target = any(isinstance(part, (ast.Attribute, ast.Subscript)) for part in parts)
    return not has_other_target and not any(clause.is_async for clause in node.generators)


def variables_of(node: Any) -> list[str]:
    """Return the names that the clauses of a comprehension assign."""
    parts = (part for clause in node.generators for part in ast.walk(clause.target))
    return [part.id for part in parts if isinstance(part, ast.Name)]


def elements_of(node: Any) -> list[ast.expr]:
    """Return the expression of an item, or those of its key and its value."""
    return [node.key, node.value] if isinstance(node, ast.DictComp) else [node.elt]


def iterator_of(iterable: ast.expr) -> ast.expr:
    """Return an expression that calls ``__iter__`` exactly once."""
    return ast.Call(named(ISLICE), [iterable, ast.Constant(None)], [])


def phases_of(node: Any, key: int, addition: ast.expr) -> list[ast.expr]:
    """Return the phases of the comprehension in slot `key`. `addition` adds an item in the first."""
    outer, *inner = node.generators
    phases = [_without_items(node, _saving_clauses(node, key), addition)]
    if inner:
        phases.append(_fast(node, key, _interrupted_clauses(node, key)))
    rest = changed(outer, iter=method_call(held(key), "rest"))
    return [*phases, _fast(node, key, [rest, *inner])]


def _is_repeating(key: int) -> ast.expr:
    return ast.Attribute(held(key), "is_repeating", ast.Load())


def _unless_repeating(key: int, conditions: list[ast.expr]) -> list[ast.expr]:
    return [ast.BoolOp(ast.Or(), [_is_repeating(key), condition]) for condition in conditions]


def _saving_clauses(node: Any, key: int) -> list[ast.comprehension]:
    clauses = []
    for depth, clause in enumerate(node.generators):
        new = [ast.IfExp(_is_repeating(key), ast.Constant(None), iterator_of(clause.iter))] if depth else []
        entering = method_call(held(key), "enter", depth, _read(clause.target))
        conditions = [*_unless_repeating(key, clause.ifs), entering]
        clauses.append(changed(clause, iter=method_call(held(key), "items", depth, *new), ifs=conditions))
    if any(isinstance(each, (ast.Lambda, ast.GeneratorExp)) for each in ast.walk(node)):
        variables = ast.Tuple([_read(clause.target) for clause in node.generators], ast.Load())
        closure = ast.Lambda(ast.arguments([], [], None, [], [], None, []), variables)
        clauses[0].ifs.insert(0, method_call(held(key), "watch", closure))
    return clauses


def _read(target: Any) -> ast.expr:
    """Return an expression whose value gives the variables of a target their present values again."""
    if isinstance(target, ast.Name):
        return named(target.id)
    if isinstance(target, ast.Starred):
        return ast.Starred(_read(target.value), ast.Load())
    return ast.Tuple(list(map(_read, target.elts)), ast.Load())


def _interrupted_clauses(node: Any, key: int) -> list[ast.comprehension]:
    clauses = []
    for depth, clause in enumerate(node.generators):
        items = method_call(held(key), "interrupted", depth)
        if depth:
            items = ast.IfExp(_is_repeating(key), items, clause.iter)
        is_last = clause is node.generators[-1]
        conditions = clause.ifs if is_last else _unless_repeating(key, clause.ifs)
        clauses.append(changed(clause, iter=items, ifs=conditions))
    return clauses


def _fast(node: Any, key: int, clauses: list[ast.comprehension]) -> ast.expr:
    """Return a later phase. Merging sets or dicts would take long, so these are filled in place."""
    if isinstance(node, ast.ListComp):
        return at(node, ast.ListComp(node.elt, clauses))
    clauses = [_assignment(ast.Name(_CONTAINER, ast.Store()), method_call(held(key), "container")), *clauses]
    if isinstance(node, ast.SetComp):
        return _without_items(node, clauses, method_call(named(_CONTAINER), "add", node.elt))
    if any(isinstance(each, ast.NamedExpr) for each in ast.walk(node)):  # it is not allowed after `in`
        addition = method_call(named(_CONTAINER), "__setitem__", node.key, node.value)
        return _without_items(node, clauses, addition)
    clauses.append(_assignment(ast.Name(_KEY, ast.Store()), node.key))
    clauses.append(_assignment(ast.Subscript(named(_CONTAINER), named(_KEY), ast.Store()), node.value))
    return _without_items(node, clauses, ast.Constant(False))


def _assignment(target: ast.expr, value: ast.expr) -> ast.comprehension:
    """Return ``for target in [value]``, which Python compiles to an assignment."""
    return ast.comprehension(target, ast.List([value], ast.Load()), [], 0)


def _without_items(node: Any, clauses: list[ast.comprehension], action: ast.expr) -> ast.expr:
    """Return a comprehension of the same kind that only evaluates `action`, whose value is false."""
    *outer, last = clauses
    nothing = [ast.Constant(None) for _ in elements_of(node)]
    empty: ast.expr = type(node)(*nothing, [*outer, changed(last, ifs=[*last.ifs, action])])
    return at(node, empty)
