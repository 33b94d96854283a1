"""Rewrite an expression so that it keeps its loops, and the operands before its loops and calls, in slots.

In outline, ``a() + sum(items)`` becomes::

    LOOPS.scope(...)((HELD[1] if 1 in HELD else LOOPS.hold(1, a())) + sum(LOOPS.feed(2, sum, items)))
    if GATE_0 else a() + sum(items)

The same code serves a resumed statement, whose slots are filled already.
"""

from __future__ import annotations

import ast
from collections.abc import Callable, Collection, Iterator
from typing import Any, Final, NamedTuple

from lakeshore.cells.resume.loops import phases
from lakeshore.cells.resume.loops.operands import all_operands_of, operands_of, with_operands
from lakeshore.cells.resume.nodes import LOOPS, OPEN, Slot, at, changed, held, is_held, method_call, named

GATE: Final = "__lakeshore_gate_"
"""The beginning of the name of each expression's flag."""
_READERS: Final = frozenset({"list", "tuple", "set", "dict", "frozendict", "sorted", "sum", "extend", "join"})
"""The names of the functions whose argument is examined even if it does not look like an iterator."""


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
    if any(map(has_loop, operands_of(node)[2:])):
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
        waiting += [each.body, each.orelse] if isinstance(each, ast.IfExp) else operands_of(each)
    return False


def _is_unpacked(node: Any) -> bool:
    return isinstance(node, ast.Starred) and _is_lazy(node.value)


def is_open(key: int) -> ast.expr:
    """Return ``key in OPEN``."""
    return ast.Compare(ast.Constant(key), [ast.In()], [named(OPEN)])


def _loops(method: str, *arguments: ast.expr | int | str) -> ast.expr:
    return method_call(named(LOOPS), method, *arguments)


class CallSite(NamedTuple):
    """A call within an expression.

    Attributes
    ----------
    earlier : tuple of Slot
        The slots that the rest of the expression may need after the call.
    n_loops : int
        The number of comprehensions around the call.
    """

    node: ast.Call
    earlier: tuple[Slot, ...]
    n_loops: int


class InnerCalls(NamedTuple):
    """The calls to enter within an expression.

    Attributes
    ----------
    gate : int
        The calls are only entered while this key is in ``OPEN``.
    enter : callable
        Takes a call, and a copy of that call with its rewritten operands. Returns the code that makes it.
    """

    nodes: Collection[ast.Call]
    gate: int
    enter: Callable[[CallSite, Any], ast.expr]


class ExpressionRewriter:
    """Rewrites the expression of the statement with this `number` and `line`.

    Attributes
    ----------
    flags : list of str
        The flag of the expression, and then those of the items of its comprehensions.
    """

    def __init__(
        self, keys: Iterator[int], number: int, line: int, calls: InnerCalls, *, runs_once: bool
    ) -> None:
        self.slots: list[Slot] = []
        self.flags: list[str] = []
        self._keys = keys
        self._number = number
        self._line = line
        self._calls = calls
        self._waiting = set(calls.nodes)  # the calls that have not been rewritten yet
        self._runs_once = runs_once
        self._n_around = 0  # the comprehensions whose item is being rewritten

    def rewrite(self, node: ast.expr, finish: Callable[[Any], ast.expr] = lambda node: node) -> ast.expr:
        """Return an expression with the same value. `finish` is applied to each of its two forms."""
        if not self._has_point(node):
            return finish(node)
        first = next(self._keys)
        flag = ""
        is_on = is_open(self._calls.gate)
        if has_loop(node):
            flag = f"{GATE}{first}__"
            self.flags.append(flag)
            is_on = named(flag)
        saving = finish(self._visit(node))
        scoped = ast.Call(_loops("scope", flag, first, next(self._keys)), [saving], [])
        return at(node, ast.IfExp(is_on, scoped, finish(node)))

    def _has_inner_call(self, node: ast.AST) -> bool:
        return bool(self._waiting) and not self._waiting.isdisjoint(ast.walk(node))

    def _has_point(self, node: Any) -> bool:
        return has_loop(node) or self._has_inner_call(node)

    def _slot(self, kind: str) -> int:
        slot = Slot(next(self._keys), f"{self._number}.part {len(self.slots)}", kind, self._line)
        self.slots.append(slot)
        return slot.key

    def _visit(self, node: Any) -> Any:
        if node not in self._waiting:
            return self._visit_parts(node)
        self._waiting.remove(node)
        site = CallSite(node, tuple(self.slots), self._n_around)
        return self._calls.enter(site, self._visit_parts(node))

    def _visit_parts(self, node: Any) -> Any:
        if not self._has_point(node):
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
        if isinstance(node, ast.BoolOp):
            return self._either(node)
        return self._operation(node)

    def _operation(self, node: Any) -> Any:
        """Return a node that keeps each operand until the last operand with a save point has its value."""
        operands = all_operands_of(node)
        last = operands[max(index for index, each in enumerate(operands) if self._has_point(each))]
        first_key = next(self._keys)
        pairs = zip(node.keys, node.values, strict=True) if isinstance(node, ast.Dict) else ()
        mappings = [value for key, value in pairs if key is None]
        new = {}
        for each in operands[: operands.index(last)]:
            new[each] = self._held(at(each, ast.Dict([None], [each])) if each in mappings else each)
        # The loop of an operand may still run once that operand has its value, as in `f(*map(g, items))`.
        can_free = bool(new) and not has_loop(last)
        value = self._visit(last)
        new[last] = self._freeing(first_key, value) if can_free else value
        return with_operands(node, new)

    def _freeing(self, first_key: int, node: Any) -> Any:
        """Return an operand that frees the slots from `first_key` on, whose values are then on the stack."""
        if isinstance(node, (ast.Starred, ast.keyword, ast.FormattedValue)):
            return changed(node, value=self._freeing(first_key, node.value))
        return at(node, _loops("passing", first_key, next(self._keys), node))

    def _either(self, node: ast.BoolOp) -> ast.expr:
        """Return an ``and`` or an ``or`` that does not test the operands before a saved one again."""
        last = max(index for index, each in enumerate(node.values) if self._has_inner_call(each))
        before = node.values[:last]
        reached, *rest = node.values[last:]
        if not before:
            return changed(node, values=[self._visit(reached), *rest])
        earlier = self._visit(before[0] if len(before) == 1 else changed(node, values=before))
        key = self._slot("operand")
        goes_on = ast.Constant(isinstance(node.op, ast.And))
        marked = ast.IfExp(_loops("hold", key, key, ast.Constant(True)), self._visit(reached), goes_on)
        values = [ast.IfExp(is_held(key), goes_on, earlier), marked]
        return changed(node, values=[*(at(node, each) for each in values), *rest])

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
        function, items, *others = operands_of(call)
        for each in others:  # the loop exists by the time that these are evaluated, but is not running yet
            self._waiting.difference_update(ast.walk(each))
        key = self._slot("operand")
        new = {function: self._in_slot(key, function), items: self._fed(items, held(key))}
        consumer: ast.expr = with_operands(call, new | {each: self._held(each) for each in others})
        return consumer

    def _fed(self, items: ast.expr, function: ast.expr) -> ast.expr:
        key = self._slot("loop")
        value = self._visit(items)
        new = self._on_loop("feed", key, next(self._keys), function, value)
        return at(items, ast.IfExp(is_held(key), method_call(self._on_loop("continued", key), "items"), new))
