"""Build the code of a comprehension that can be saved. In outline, ``[f(x) for x in xs]`` becomes::

    LOOP.result([None for x in LOOP.items(0) if LOOP.add(f(x))], [f(x) for x in LOOP.rest()])

The first phase has the save points, and ends early if the items turn out to be cheap. The last one then runs
at the speed of the original. With several `for` clauses, a phase between them ends the outermost item.
Each phase is a comprehension in the place of the original, so scopes, ``await`` and ``:=`` work as before.
"""

from __future__ import annotations

import ast
from typing import Any, Final

from lakeshore.analysis.function_copies import captured_in
from lakeshore.analysis.scopes import bindings
from lakeshore.cells.resume.nodes import ISLICE, at, changed, held, method_call, named

KINDS: Final[dict[type, str]] = {ast.ListComp: "list", ast.SetComp: "set", ast.DictComp: "dict"}
_EARLIER: Final = "__lakeshore_earlier__"
_ITEMS: Final = "__lakeshore_items__"


def is_supported(node: Any) -> bool:
    """Return whether a comprehension is synchronous, and its targets are only variables."""
    if isinstance(node, ast.SetComp) and _unpacks(node):  # single items would give the set another order
        return False
    parts = (part for clause in node.generators for part in ast.walk(clause.target))
    has_other_target = any(isinstance(part, (ast.Attribute, ast.Subscript)) for part in parts)
    return not has_other_target and not any(clause.is_async for clause in node.generators)


def _unpacks(node: Any) -> bool:
    """Return whether a comprehension is ``[*items for ...]`` or ``{**mapping for ...}`` (PEP 798)."""
    return node.value is None if isinstance(node, ast.DictComp) else isinstance(node.elt, ast.Starred)


def variables_of(node: ast.AST) -> list[str]:
    """Return the names that the `for` clauses within a node assign."""
    targets = (each.target for each in ast.walk(node) if isinstance(each, ast.comprehension))
    return [name for target in targets for name in bindings(target)]


def _elements_of(node: Any) -> list[Any]:
    """Return the expression of an item, or those of its key and its value. ``**mapping`` has no value."""
    return [node.key, node.value] if isinstance(node, ast.DictComp) else [node.elt]


def addition_of(node: Any, key: int) -> ast.expr:
    """Return an expression that adds the next item to the comprehension in slot `key`."""
    if not _unpacks(node):
        return method_call(held(key), "add", *_elements_of(node))
    is_dict = isinstance(node, ast.DictComp)
    items = ast.Dict([None], [node.key]) if is_dict else ast.List([node.elt], ast.Load())
    return method_call(held(key), "add_all", items)


def iterator_of(iterable: ast.expr) -> ast.expr:
    """Return an expression that calls ``__iter__`` exactly once."""
    return ast.Call(named(ISLICE), [iterable, ast.Constant(None)], [])


def phases_of(node: Any, key: int, addition: ast.expr) -> list[ast.expr]:
    """Return the phases of the comprehension in slot `key`. `addition` adds an item in the first."""
    phases = [_without_items(node, _saving_clauses(node, key), addition)]
    if node.generators[1:]:
        clauses = _interrupted_clauses(node, key)
        if isinstance(node, ast.SetComp):
            middle = ast.DictComp(node.elt, ast.Constant(None), clauses)
        else:
            middle = type(node)(*_elements_of(node), clauses)
        phases.append(method_call(held(key), "extend", middle))
    return [*phases, _last_phase(node, key)]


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
        captured = captured_in(list(filter(None, _elements_of(node))), node.generators)
        own = [name for clause in node.generators for name in bindings(clause.target) if name in captured]
        variables = ast.Tuple(list(map(named, own)), ast.Load())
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


def _last_phase(node: Any, key: int) -> ast.expr:
    outer, *inner = node.generators
    if isinstance(node, ast.ListComp):
        return ast.ListComp(node.elt, [changed(outer, iter=method_call(held(key), "rest")), *inner])
    # Merging sets or dicts would take long. This one first takes the earlier items from a function instead,
    # while its variables get blanks.
    earlier = named(_EARLIER)
    target = ast.Tuple([ast.Name(_EARLIER, ast.Store()), ast.Name(_ITEMS, ast.Store())], ast.Store())
    clauses = [ast.comprehension(target, method_call(held(key), "rounds", _blank(outer.target)), [], 0)]
    is_earlier = ast.Compare(earlier, [ast.IsNot()], [ast.Constant(None)])
    for clause in node.generators:
        once = ast.Tuple([_blank(clause.target)], ast.Load())
        items = named(_ITEMS) if clause is outer else ast.IfExp(is_earlier, once, clause.iter)
        conditions = [ast.BoolOp(ast.Or(), [is_earlier, each]) for each in clause.ifs]
        clauses.append(changed(clause, iter=items, ifs=conditions))
    part = ast.Call(earlier, [], [])
    if _unpacks(node):
        return ast.DictComp(ast.IfExp(is_earlier, ast.Dict([part], [part]), node.key), node.value, clauses)
    elements = [ast.IfExp(is_earlier, part, each) for each in _elements_of(node)]
    phase: ast.expr = type(node)(*elements, clauses)
    return phase


def _blank(target: ast.expr) -> ast.expr:
    """Return any value that can be assigned to a target."""
    return ast.Tuple(list(map(_blank, getattr(target, "elts", ()))), ast.Load())


def _without_items(node: Any, clauses: list[ast.comprehension], action: ast.expr) -> ast.expr:
    """Return a comprehension of the same kind that only evaluates `action`, whose value is false."""
    *outer, last = clauses
    nothing = [ast.Constant(None) for _ in _elements_of(node)]
    empty: ast.expr = type(node)(*nothing, [*outer, changed(last, ifs=[*last.ifs, action])])
    return at(node, empty)
