"""Rewrite an expression so that it keeps its loops, and the operands before them, in slots.

In outline, ``a() + sum(items)`` becomes::

    LOOPS.scope(...)((HELD[1] if 1 in HELD else LOOPS.hold(1, a())) + sum(LOOPS.feed(2, sum, items)))
    if GATE_0 else a() + sum(items)

The same code serves a resumed statement, whose slots are filled already.
"""

from __future__ import annotations

import ast
from collections.abc import Callable, Iterator
from typing import Any, Final

from lakeshore.cells.resume.loops import phases
from lakeshore.cells.resume.nodes import LOOPS, Slot, at, changed, held, is_held, method_call, named

GATE: Final = "__lakeshore_gate_"
"""The beginning of the name of each expression's flag."""
_READERS: Final = frozenset({"list", "tuple", "set", "dict", "frozendict", "sorted", "sum", "extend", "join"})
"""The names of the functions whose argument is examined even if it does not look like an iterator."""
_FIELDS: Final[dict[type, tuple[str, ...]]] = {
    ast.Attribute: ("value",),
    ast.Await: ("value",),
    ast.BinOp: ("left", "right"),
    ast.Call: ("func", "args", "keywords"),
    ast.FormattedValue: ("value",),
    ast.JoinedStr: ("values",),
    ast.List: ("elts",),
    ast.Starred: ("value",),
    ast.Subscript: ("value", "slice"),
    ast.Tuple: ("elts",),
    ast.UnaryOp: ("operand",),
    ast.keyword: ("value",),
}
"""The nodes that always evaluate these fields, in this order."""


def _operands_of(node: Any) -> list[Any]:
    if isinstance(node, ast.Dict) and all(node.keys):
        return [each for pair in zip(node.keys, node.values, strict=True) for each in pair]
    if isinstance(node, ast.Compare):
        return [node.left, node.comparators[0]]
    values = (getattr(node, name) for name in _FIELDS.get(type(node), ()))
    return [each for value in values for each in (value if isinstance(value, list) else [value])]


def _with_operands(node: Any, new: dict[Any, Any]) -> Any:
    fields = {}
    for name, value in ast.iter_fields(node):
        fields[name] = (
            [new.get(each, each) for each in value] if type(value) is list else new.get(value, value)
        )
    return changed(node, **fields)


def _has_call(*nodes: ast.AST) -> bool:
    return any(isinstance(each, (ast.Call, ast.Await)) for node in nodes for each in ast.walk(node))


def _is_comprehension(node: Any) -> bool:
    return type(node) in phases.KINDS and _has_call(node) and phases.is_supported(node)


def _is_lazy(node: Any) -> bool:
    if isinstance(node, ast.GeneratorExp):
        return _has_call(node)
    return isinstance(node, ast.Call) and getattr(node.func, "id", None) in ("map", "filter")


def _may_consume(node: Any) -> bool:
    """Return whether a call may read an iterator. A wrong answer only costs time or save points."""
    if not isinstance(node, ast.Call) or not node.args:
        return False
    name = getattr(node.func, "id", None) or getattr(node.func, "attr", None)
    if name in ("min", "max"):  # their `key` would be called for the finished items again
        keys = [each.value for each in node.keywords if each.arg != "default"]
        if node.args[1:] or not all(isinstance(key, ast.Lambda) and not _has_call(key) for key in keys):
            return False
    if any(map(has_loop, _operands_of(node)[2:])):
        return False
    first = node.args[0]
    return _is_lazy(first) or (name in _READERS and isinstance(first, (ast.Call, ast.Name)))


def has_loop(node: Any) -> bool:
    """Return whether an expression has a loop that can be saved."""
    waiting = [node]  # a long sum is nested too deeply for recursion
    while waiting:
        each = waiting.pop()
        if _is_comprehension(each) or _may_consume(each) or _is_unpacked(each):
            return True
        waiting += [each.body, each.orelse] if isinstance(each, ast.IfExp) else _operands_of(each)
    return False


def _is_unpacked(node: Any) -> bool:
    return isinstance(node, ast.Starred) and _is_lazy(node.value)


def _loops(method: str, *arguments: ast.expr | int | str) -> ast.expr:
    return method_call(named(LOOPS), method, *arguments)


class ExpressionRewriter:
    """Rewrites the expression of the statement with this `number` and `line`.

    Attributes
    ----------
    flags : list of str
        The flag of the expression, and then those of the items of its comprehensions.
    """

    def __init__(self, keys: Iterator[int], number: int, line: int, *, runs_once: bool) -> None:
        self.slots: list[Slot] = []
        self.flags: list[str] = []
        self._keys = keys
        self._number = number
        self._line = line
        self._runs_once = runs_once
        self._n_around = 0  # the comprehensions whose item is being rewritten

    def rewrite(self, node: ast.expr, finish: Callable[[Any], ast.expr] = lambda node: node) -> ast.expr:
        """Return an expression with the same value. `finish` is applied to each of its two forms."""
        if not has_loop(node):
            return finish(node)
        first = next(self._keys)
        flag = f"{GATE}{first}__"
        self.flags.append(flag)
        saving = finish(self._visit(node))
        scoped = ast.Call(_loops("scope", flag, first, next(self._keys)), [saving], [])
        return at(node, ast.IfExp(named(flag), scoped, finish(node)))

    def _slot(self, kind: str) -> int:
        slot = Slot(next(self._keys), f"{self._number}.part {len(self.slots)}", kind, self._line)
        self.slots.append(slot)
        return slot.key

    def _visit(self, node: Any) -> Any:
        if not has_loop(node):
            return node
        if _is_comprehension(node):
            return self._comprehension(node)
        if _may_consume(node):
            return self._consumer(node)
        if _is_unpacked(node):
            items = self._fed(node.value, ast.Attribute(ast.Tuple([], ast.Load()), "__class__", ast.Load()))
            return changed(node, value=items)
        if isinstance(node, ast.IfExp):
            test = self._held(at(node.test, ast.UnaryOp(ast.Not(), node.test)))
            return changed(node, test=test, body=self._visit(node.orelse), orelse=self._visit(node.body))
        operands = _operands_of(node)
        last = max(index for index, each in enumerate(operands) if has_loop(each))
        new = {each: self._held(each) for each in operands[:last]}
        return _with_operands(node, new | {operands[last]: self._visit(operands[last])})

    def _held(self, node: Any) -> Any:
        """Return an operand that is evaluated only once, even if the statement runs again."""
        if isinstance(node, (ast.Constant, ast.Slice)) and not _has_call(node):
            return node
        if isinstance(node, ast.Starred):
            return changed(node, value=self._held(at(node, ast.Tuple([node], ast.Load()))))
        if isinstance(node, ast.FormattedValue):
            return at(node, ast.FormattedValue(self._held(at(node, ast.JoinedStr([node]))), -1, None))
        if isinstance(node, ast.keyword):
            value = node.value if node.arg else at(node, ast.Dict([None], [node.value]))
            return changed(node, value=self._held(value))
        return self._in_slot(self._slot("operand"), node)

    def _in_slot(self, key: int, node: ast.expr) -> ast.expr:
        value = self._visit(node)
        return at(node, ast.IfExp(is_held(key), held(key), _loops("hold", key, next(self._keys), value)))

    def _on_loop(self, method: str, key: int, *arguments: ast.expr | int | str) -> ast.expr:
        return _loops(method, key, self._runs_once and not self._n_around, *arguments)

    def _comprehension(self, node: Any) -> ast.expr:
        key = self._slot("loop")
        iterator = phases.iterator_of(self._visit(node.generators[0].iter))
        kind = phases.KINDS[type(node)]
        names = "" if self._n_around else " ".join(phases.variables_of(node))
        new = self._on_loop("comprehension", key, next(self._keys), kind, names, iterator)
        loop = ast.IfExp(is_held(key), self._on_loop("continued", key), new)
        self._n_around += 1
        addition = self.rewrite(at(node, phases.addition_of(node, key)))
        self._n_around -= 1
        result = method_call(loop, "result", *phases.phases_of(node, key, addition))
        return at(node, _loops("release", key, result))

    def _consumer(self, call: ast.Call) -> ast.expr:
        function, items, *others = _operands_of(call)
        key = self._slot("operand")
        new = {function: self._in_slot(key, function), items: self._fed(items, held(key))}
        consumer: ast.expr = _with_operands(call, new | {each: self._held(each) for each in others})
        return consumer

    def _fed(self, items: ast.expr, function: ast.expr) -> ast.expr:
        key = self._slot("loop")
        value = self._visit(items)
        new = self._on_loop("feed", key, next(self._keys), function, value)
        return at(items, ast.IfExp(is_held(key), method_call(self._on_loop("continued", key), "items"), new))
