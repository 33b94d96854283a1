"""Rewrite one statement, so that the cell can be saved within the calls and the loops of its expression.

In outline, ``total += fit(n)["loss"]`` becomes::

    HELD[1] = total
    HELD[1] += FLOW.callee(2, fit)(n)["loss"]
    total = HELD.pop(1)

In a resuming attempt, ``FLOW.resumed_callee(2)()`` takes the place of the call, and the slots are filled.
"""

from __future__ import annotations

import ast
import functools
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

from lakeshore.cells.resume.loops.expressions import (
    CallSite,
    ExpressionRewriter,
    InnerCalls,
    has_loop,
)
from lakeshore.cells.resume.loops.operands import calls_within, seems_builtin
from lakeshore.cells.resume.nodes import (
    FLOW,
    HELD,
    MOST_DEPTH,
    Slot,
    at,
    changed,
    flow_call,
    held,
    is_held,
    named,
)
from lakeshore.cells.resume.places import Call, Place, Rewritten, Target

HEADS: Final[dict[type, str]] = {
    ast.AnnAssign: "value",
    ast.Assert: "test",
    ast.Assign: "value",
    ast.AugAssign: "value",
    ast.Expr: "value",
    ast.For: "iter",
    ast.If: "test",
    ast.Raise: "exc",
    ast.Return: "value",
}
"""The statements that evaluate an expression once, before they have any effect, and its field."""
_OPERANDS: Final[dict[type, tuple[int, ...]]] = {
    ast.Name: (0,),
    ast.Attribute: (0, 2),
    ast.Subscript: (0, 2, 3),
}
"""The indexes of the slots for ``target += value``: the old value, and the parts of the target."""


class Block(NamedTuple):
    """What replaces a statement, the gate of its calls, and the flags of its loops."""

    statements: list[ast.stmt]
    gate: int | None
    flags: list[str]


def has_points(statement: ast.stmt, depth: int) -> bool:
    """Return whether the cell can be saved while a statement evaluates its expression."""
    if _call_in(statement, depth) is not None or has_loop(_value_of(statement, depth)):
        return True
    return has_inner_call(statement, depth)


def _value_of(statement: ast.stmt, depth: int) -> ast.expr | None:
    """Return the expression of a simple statement, if the cell can be saved while that is evaluated."""
    is_addition = isinstance(statement, ast.AugAssign) and isinstance(statement.target, ast.Name)
    is_simple = is_addition or isinstance(statement, (ast.Expr, ast.Assign, ast.AnnAssign, ast.Return))
    return getattr(statement, "value", None) if is_simple and depth < MOST_DEPTH else None


def has_inner_call(statement: ast.stmt, depth: int) -> bool:
    """Return whether a statement starts with an expression that has a call to enter."""
    name = HEADS.get(type(statement))
    return name is not None and bool(calls_within(getattr(statement, name), depth))


def _call_in(statement: ast.stmt, depth: int) -> ast.Call | None:
    """Return the call in ``f()``, ``x = f()``, ``x += f()``, ``return f()`` or ``results.append(f())``."""
    call = _value_of(statement, depth)
    if isinstance(statement, (ast.Assign, ast.Return)) and isinstance(call, ast.Attribute):
        call = call.value  # as in ``losses = model.fit(x, y).history``
        return call if isinstance(call, ast.Call) and not seems_builtin(call.func) else None
    if not isinstance(call, ast.Call):
        return None
    if not seems_builtin(call.func):
        return call
    if not isinstance(statement, ast.Expr) or len(call.args) != 1 or call.keywords:
        return None
    inner = call.args[0]
    return inner if isinstance(inner, ast.Call) and not seems_builtin(inner.func) else None


class StatementRewriter:
    """Rewrites the statement at a `place`, and adds its points and calls to the `result`.

    Parameters
    ----------
    target : Target or None
        Where the code resumes, if that is at this statement.
    """

    def __init__(self, place: Place, keys: Iterator[int], target: Target | None, result: Rewritten) -> None:
        self._place = place
        self._statement: Any = place.statement
        self._keys = keys
        self._target = target
        self._result = result
        self._gate = next(keys)
        self._inner: list[ast.Call] = []
        self._operands: list[Slot] = []  # those that the statement evaluates before its expression
        self._of_calls: list[Slot] = []
        self._flags: list[str] = []

    def simple(self) -> Block:
        """Return the replacement of a statement that has no blocks."""
        statement = self._statement
        name = HEADS[type(statement)]
        node = getattr(statement, name)
        call = _call_in(statement, self._place.depth)
        is_target = self._target is not None
        if isinstance(statement, ast.AugAssign):
            self._operands = [self._slot("operand", index) for index in _OPERANDS[type(statement.target)]]
            block = _with_target(statement, self._rewrite(node, call), self._operands, is_target=is_target)
        elif call is None or call is node:
            block = [changed(statement, **{name: self._rewrite(node, call)})]
        elif isinstance(node, ast.Attribute):
            block = [changed(statement, value=changed(node, value=self._rewrite(call, call)))]
        else:
            self._operands = [self._slot("operand", 0)]
            block = _with_function(
                statement, self._rewrite(call, call), self._operands[0], is_target=is_target
            )
        return Block(block, self._gate if self._of_calls else None, self._flags)

    def head(self) -> ast.expr:
        """Return the replacement of the test of an ``if``, or of the iterable of a ``for``."""
        node: ast.expr = getattr(self._statement, HEADS[type(self._statement)])
        return self._rewrite(node, None) if has_inner_call(self._statement, self._place.depth) else node

    def _slot(self, kind: str, index: int | str) -> Slot:
        return Slot(next(self._keys), f"{self._place.number}.{index}", kind, self._statement.lineno)

    def _rewrite(self, node: ast.expr, call: ast.Call | None) -> ast.expr:
        """Rewrite an expression. `call` is the same node, if it is the statement's own call."""
        if self._target is None or self._target.has_inner_calls:
            self._inner = calls_within(node, self._place.depth, but=call)
        place = self._place = self._place._replace(has_inner_calls=bool(self._inner))
        calls = InnerCalls(self._inner, self._gate, self._enter)
        line = self._statement.lineno
        loops = ExpressionRewriter(self._keys, place.number, line, calls, runs_once=not place.depth)
        if call is None:
            value = loops.rewrite(node)
        else:
            key = self._add_call(CallSite(call, (), 0), 0)
            value = self._unless_resumed(key, 0, loops.rewrite(call, functools.partial(_with_callee, key)))

        in_loop = place._replace(progress=(*self._operands, *loops.slots))
        self._result.points.update((slot.key, in_loop) for slot in loops.slots if slot.kind == "loop")
        self._flags = loops.flags
        self._result.flags += loops.flags
        if self._of_calls:
            self._result.gates.append(self._gate)
        if self._target is not None:
            self._result.resumes_at = place._replace(progress=(*in_loop.progress, *self._of_calls))
        return value

    def _enter(self, site: CallSite, rewritten: Any) -> ast.expr:
        number = self._inner.index(site.node) + 1
        key = self._add_call(site, number)
        return self._unless_resumed(key, number, _with_callee(key, rewritten))

    def _add_call(self, site: CallSite, number: int) -> int:
        """Record a call, and return its key."""
        loop = self._slot("loop", f"call {number}" if number else 1)
        entry = self._slot("entry", f"entry {number}")
        self._of_calls += [loop, entry]
        place = self._place._replace(depth=self._place.depth + site.n_loops, call=number)
        before = (*self._operands, *site.earlier)
        self._result.sites[loop.key] = Call(place._replace(progress=(*before, entry)), site.node, self._gate)
        self._result.points[loop.key] = place._replace(progress=(*before, loop))
        return loop.key

    def _unless_resumed(self, key: int, number: int, call: ast.expr) -> ast.expr:
        if self._target is None:
            return call
        is_resumed = is_held(key)
        if self._target.call == number:
            is_resumed = ast.BoolOp(ast.Or(), [skipping(), is_resumed])
        resumed = ast.Call(flow_call("resumed_callee", ast.Constant(key)), [], [])
        return at(call, ast.IfExp(is_resumed, resumed, call))


def _with_callee(key: int, call: Any) -> ast.expr:
    """Return a call that lets `Flow` choose its function."""
    chosen: ast.expr = changed(call, func=at(call.func, flow_call("callee", ast.Constant(key), call.func)))
    return chosen


def _with_target(statement: Any, value: ast.expr, slots: list[Slot], *, is_target: bool) -> list[ast.stmt]:
    """Return ``target += value`` in a form that holds the old value and the target's parts in slots."""
    old, *others = slots
    parts = dict(zip(("value", "slice"), others, strict=False))
    block = [
        _filling(slot, getattr(statement.target, name), is_target=is_target) for name, slot in parts.items()
    ]
    kept = {name: at(statement, held(slot.key)) for name, slot in parts.items()}
    block.append(_filling(old, changed(statement.target, ctx=ast.Load(), **kept), is_target=is_target))
    block.append(ast.AugAssign(held(old.key, ast.Store), statement.op, value))
    last_use = {name: at(statement, popped(slot.key)) for name, slot in parts.items()}
    block.append(ast.Assign([changed(statement.target, **last_use)], popped(old.key)))
    return [at(statement, each) for each in block]


def _with_function(statement: Any, value: ast.expr, slot: Slot, *, is_target: bool) -> list[ast.stmt]:
    """Return ``results.append(value)`` in a form that holds the method in `slot`."""
    method = statement.value.func
    call = ast.Expr(changed(statement.value, func=at(method, held(slot.key)), args=[value]))
    return [at(statement, each) for each in (_filling(slot, method, is_target=is_target), call)]


def _filling(slot: Slot, value: ast.expr, *, is_target: bool) -> ast.stmt:
    """Return a statement that puts a value into a slot, unless the snapshot has just filled that slot."""
    assignment = ast.Assign([held(slot.key, ast.Store)], value)
    return ast.If(flow_call("lacks", ast.Constant(slot.key)), [assignment], []) if is_target else assignment


def popped(key: int) -> ast.expr:
    """Return ``HELD.pop(key)``."""
    return ast.Call(ast.Attribute(named(HELD), "pop", ast.Load()), [ast.Constant(key)], [])


def skipping() -> ast.expr:
    """Return ``FLOW.is_skipping``."""
    return ast.Attribute(named(FLOW), "is_skipping", ast.Load())
