"""Add save points to the statements of a cell or a function, and jumps that skip to one of them.

In outline, with the names that `lakeshore.cells.resume.flow` puts into `builtins`::

    for x in items:                     HELD[1] = ISLICE(items, None)
        work(x)                         for x in HELD[1]:
                                            if DUE_1: FLOW.save(2)
                                            if 3 in OPEN: FLOW.callee(3, work)(x)
                                            else: work(x)

A loop only tests a flag until a snapshot is due. Its iterator is kept in ``HELD`` rather than in a variable,
so that the user's namespaces stay as they are. `itertools.islice` calls ``__iter__`` exactly once. A
statement within a loop returns to its original form if it turns out to be too short for save points.

The code of a resuming attempt also tests ``FLOW.is_skipping`` in the statements that lead to its target.
The original nodes are never modified.
"""

from __future__ import annotations

import ast
import functools
from collections.abc import Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.known_syntax import is_all_known, is_known
from lakeshore.analysis.scopes import DEFINITIONS
from lakeshore.cells.resume.loops.expressions import (
    GATE,
    CallSite,
    ExpressionRewriter,
    InnerCalls,
    calls_within,
    has_loop,
    is_open,
    iterator_of,
    seems_builtin,
)
from lakeshore.cells.resume.places import (
    FLOW,
    HELD,
    MOST_DEPTH,
    OPEN,
    Call,
    Place,
    Rewritten,
    Slot,
    Target,
    at,
    changed,
    flow_call,
    held,
    is_held,
    named,
)

DUE: Final = tuple(f"__lakeshore_due_{depth}__" for depth in range(MOST_DEPTH + 1))
"""For each number of enclosing loops, the name of the flag that enables the save points."""
CELL_MAGIC: Final = "run_cell_magic"
Around = Mapping[ast.stmt, ast.expr]
"""For some statements, a context in which they run, unless the code resumes there."""
_LOOPS: Final = (ast.For, ast.While)
_WITHS: Final = (ast.With, ast.AsyncWith)
_TRIES: Final = (ast.Try, ast.TryStar)
_NUMBERED_LAST: Final = (ast.AsyncWith, ast.TryStar, ast.Match)
"""The snapshots of some earlier releases do not count the statements within these."""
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


class _Scope(NamedTuple):
    depth: int
    slots: tuple[Slot, ...]

    def inside(self, *slots: Slot, loops: int = 0) -> _Scope:
        return _Scope(self.depth + loops, (*self.slots, *slots))


def rewrite(
    statements: list[ast.stmt],
    depth: int,
    keys: Iterator[int],
    target: Target | None,
    around: Around = MappingProxyType({}),
) -> Rewritten:
    """Rewrite statements that run within `depth` loops. `keys` yields numbers that no other code uses."""
    rewriter = _Rewriter(statements, keys, target, around)
    result = rewriter.result
    result.statements = rewriter.block(statements, _Scope(depth, ()))
    return result


def with_fast_flags(statement: ast.stmt) -> ast.stmt:
    """Return a top-level statement that reads the flags as globals, which Python does several times as fast.

    IPython compiles each statement by itself, and ``%%time`` all together. Only a declaration within a
    function is allowed in both cases, and it applies to the module too.
    """
    if not isinstance(statement, (ast.While, *_WITHS, ast.If, ast.Match, *_TRIES)):
        return statement
    names = {node.id for node in ast.walk(statement) if isinstance(node, ast.Name)}
    flags = ", ".join([OPEN, *DUE, *sorted(name for name in names if name.startswith(GATE))])
    wrapper: Any = ast.parse(f"if True:\n if False:\n  def _(): global {flags}").body[0]
    for node in ast.walk(wrapper):
        ast.copy_location(node, statement)
    wrapper.body.append(statement)
    result: ast.stmt = wrapper
    return result


def can_be_saved(statements: list[ast.stmt], depth: int) -> bool:
    """Return whether statements have a loop with a save point, or a call that may lead to one."""
    for statement in filter(_is_understood, statements):
        if isinstance(statement, _LOOPS):
            if _gets_point(statement, depth):
                return True
            continue
        if has_points(statement, depth):
            return True
        if any(can_be_saved(block, depth) for block in _blocks_of(statement)):
            return True
    return False


def timed_magic(statement: ast.stmt) -> str | None:
    """Return the shell's method if a statement is ``%time`` or ``%%time``, whose code is rewritten later."""
    call = getattr(statement, "value", None)
    if not isinstance(call, ast.Call) or not call.args or getattr(call.args[0], "value", None) != "time":
        return None
    method = getattr(call.func, "attr", None)
    return method if method in ("run_line_magic", CELL_MAGIC) else None


def _is_understood(statement: ast.stmt) -> bool:
    """Return whether a statement has only known syntax, apart from the statements within it."""
    parts = (part for part in ast.iter_child_nodes(statement) if isinstance(part, (ast.expr, ast.withitem)))
    return is_known(statement) and all(map(is_all_known, parts))


def _blocks_of(statement: ast.stmt) -> list[list[ast.stmt]]:
    """Return the blocks of a statement in which code can resume. An exception's handler is not among them."""
    if not _is_understood(statement):
        return []
    if isinstance(statement, ast.If):
        return [statement.body, statement.orelse]
    if isinstance(statement, (*_LOOPS, *_WITHS, *_TRIES)):
        return [statement.body]
    if isinstance(statement, ast.Match):
        return [case.body for case in statement.cases]
    return []


def _in_order(statements: list[ast.stmt], skipping: tuple[type, ...] = ()) -> Iterator[ast.stmt]:
    """Yield statements and those in their blocks, apart from the blocks of some types of statements."""
    for statement in statements:
        yield statement
        for block in () if type(statement) in skipping else _blocks_of(statement):
            yield from _in_order(block, skipping)


def _gets_point(loop: ast.For | ast.While, depth: int) -> bool:
    # Testing a flag would slow down an inner loop that only does arithmetic.
    return depth == 0 or (depth < MOST_DEPTH and any(map(_may_take_long, loop.body)))


def _may_take_long(statement: ast.stmt) -> bool:
    if isinstance(statement, DEFINITIONS):
        return False
    return any(isinstance(node, (ast.Call, *_LOOPS)) for node in ast.walk(statement))


class _Rewriter:
    def __init__(
        self, statements: list[ast.stmt], keys: Iterator[int], target: Target | None, around: Around
    ) -> None:
        self._around = around
        self.result = Rewritten(statements)
        self._keys = keys
        self._target = target
        self._numbers: dict[ast.stmt, int] = {}
        self._number(statements)

    def _number(self, statements: list[ast.stmt]) -> None:
        waiting = [statements]
        while waiting:
            for statement in _in_order(waiting.pop(0), skipping=_NUMBERED_LAST):
                self._numbers[statement] = len(self._numbers)
                if isinstance(statement, _NUMBERED_LAST):
                    waiting += _blocks_of(statement)

    def _has_target(self, statements: list[ast.stmt]) -> bool:
        target = self._target
        return target is not None and any(
            self._numbers[each] == target.number for each in _in_order(statements)
        )

    def _slot(self, statement: ast.stmt, kind: str, index: int = 0) -> Slot:
        return Slot(next(self._keys), f"{self._numbers[statement]}.{index}", kind, statement.lineno)

    def block(self, statements: list[ast.stmt], scope: _Scope, *, is_loop: bool = False) -> list[ast.stmt]:
        """Return the new statements of a block."""
        block: list[ast.stmt] = []
        # Points between statements are for cells without long loops. A `with` block may hold a resource.
        has_points_between = scope.depth == 0 and not scope.slots
        needs_point = is_loop
        for statement in statements:
            place = Place(statement, self._numbers[statement], scope.depth, scope.slots)
            self.result.places.append(place)
            point = [self._point(place)] if needs_point else []
            needs_point = has_points_between and _may_take_long(statement)
            if not self._has_target([statement]):
                block += point + self._within_context(statement, self._statement(place, scope))
                continue
            assert self._target is not None
            if self._target.number == place.number and not self._target.is_in_call:
                self.result.resumes_at = place
                at_target = ast.If(skipping(), [ast.Expr(flow_call("arrive"))], point)
                block = [*_unless_skipping(block, statement), at(statement, at_target)]
            else:
                block = _unless_skipping(block + point, statement)
            block += self._statement(place, scope)
        return block

    def _within_context(self, statement: ast.stmt, block: list[ast.stmt]) -> list[ast.stmt]:
        context = self._around.get(statement)
        return block if context is None else [at(statement, ast.With([ast.withitem(context)], block))]

    def _point(self, place: Place) -> ast.stmt:
        key = next(self._keys)
        self.result.points[key] = place
        save = ast.Expr(flow_call("save", ast.Constant(key)))
        return at(place.statement, ast.If(named(DUE[place.depth]), [save], []))

    def _statement(self, place: Place, scope: _Scope) -> list[ast.stmt]:
        statement = place.statement
        if not can_be_saved([statement], scope.depth):
            return [statement]
        if isinstance(statement, ast.For):
            return self._for(statement, place, scope)
        if isinstance(statement, ast.While):
            return [self._while(statement, scope)]
        if isinstance(statement, ast.If):
            return [self._if(statement, place, scope)]
        if isinstance(statement, _WITHS):
            return self._with(statement, scope)
        if isinstance(statement, ast.Match):
            return [self._match(statement, scope)]
        if isinstance(statement, _TRIES):
            return [changed(statement, body=self.block(statement.body, scope))]
        return self._simple(place)

    def _for(self, loop: ast.For, place: Place, scope: _Scope) -> list[ast.stmt]:
        slot = self._slot(loop, "iterator")
        iterator = iterator_of(self._of_statement(place).head())
        start: list[ast.stmt] = [at(loop.iter, ast.Assign([held(slot.key, ast.Store)], iterator))]
        body = self.block(loop.body, scope.inside(slot, loops=1), is_loop=True)
        items: ast.expr = held(slot.key)
        target = loop.target
        if self._has_target(loop.body):
            start = _unless_skipping(start, loop)
            items = ast.IfExp(skipping(), flow_call("with_current", held(slot.key)), items)
            target, body = self._binding_later(target, body)
        new = changed(loop, target=at(loop.target, target), iter=at(loop.iter, items), body=body)
        return self._gated(slot.key, [_releasing([slot], [*start, new], loop)], loop, scope.depth)

    def _binding_later(self, target: ast.expr, body: list[ast.stmt]) -> tuple[ast.expr, list[ast.stmt]]:
        """Return a target and a body that keep the restored value of the real target while skipping."""
        key = next(self._keys)
        binding = at(target, ast.Assign([target], popped(key)))
        return held(key, ast.Store), [*_unless_skipping([binding], target), *body]

    def _while(self, loop: ast.While, scope: _Scope) -> ast.stmt:
        test = loop.test
        if self._has_target(loop.body):
            test = at(test, ast.BoolOp(ast.Or(), [skipping(), test]))
        return changed(loop, test=test, body=self.block(loop.body, scope.inside(loops=1), is_loop=True))

    def _if(self, choice: ast.If, place: Place, scope: _Scope) -> ast.stmt:
        test = self._of_statement(place).head()
        if self._has_target(choice.body) or self._has_target(choice.orelse):
            taken = ast.Constant(self._has_target(choice.body))
            test = at(test, ast.IfExp(skipping(), taken, test))
        body = self.block(choice.body, scope)
        return changed(choice, test=test, body=body, orelse=self.block(choice.orelse, scope))

    def _match(self, choice: ast.Match, scope: _Scope) -> ast.stmt:
        cases = [changed(case, body=self.block(case.body, scope)) for case in choice.cases]
        statement = changed(choice, cases=cases)
        for old, new in zip(choice.cases, cases, strict=True):
            if self._has_target(old.body):  # the snapshot has the variables of its pattern
                return at(choice, ast.If(skipping(), new.body, [statement]))
        return statement

    def _with(self, statement: ast.With | ast.AsyncWith, scope: _Scope) -> list[ast.stmt]:
        slots = [self._slot(statement, "manager", index) for index in range(len(statement.items))]
        body = self.block(statement.body, scope.inside(*slots))
        for item, slot in reversed(list(zip(statement.items, slots, strict=True))):
            manager: ast.expr = flow_call("hold", ast.Constant(slot.key), item.context_expr)
            target = item.optional_vars
            if self._has_target(statement.body):
                manager = ast.IfExp(skipping(), flow_call("reopened", held(slot.key)), manager)
                if target is not None:
                    target, body = self._binding_later(target, body)
            entered = ast.withitem(at(item.context_expr, manager), target)
            body = [at(statement, type(statement)([entered], body))]
        return self._gated(slots[0].key, [_releasing(slots, body, statement)], statement, scope.depth)

    def _of_statement(self, place: Place) -> StatementRewriter:
        target = self._target if self._target and self._target.number == place.number else None
        return StatementRewriter(place, self._keys, target, self.result)

    def _simple(self, place: Place) -> list[ast.stmt]:
        statement = place.statement
        if timed_magic(statement) is None:
            block = self._of_statement(place).simple()
            return self._gated(block.gate, block.statements, statement, place.depth, block.flags[:1])
        if self._has_target([statement]):  # the magic passes its code to `Flow.transform`
            self.result.resumes_at = place
        return [statement]

    def _gated(
        self,
        key: int | None,
        block: list[ast.stmt],
        original: ast.stmt,
        depth: int,
        flags: Sequence[str] = (),
    ) -> list[ast.stmt]:
        """Return statements that run the original instead of the block once `Flow` has closed the gate."""
        if depth == 0:  # it runs once, and the cell's last expression must remain an expression
            return block
        tests = list(map(named, flags))
        if key is not None:
            self.result.gates.append(key)
            tests.append(is_open(key))
        if not tests:
            return block
        test = ast.BoolOp(ast.Or(), tests) if len(tests) > 1 else tests[0]
        return [at(original, ast.If(test, block, [original]))]


def _unless_skipping(statements: list[ast.stmt], like: ast.AST) -> list[ast.stmt]:
    if not statements:
        return []
    return [at(like, ast.If(ast.UnaryOp(ast.Not(), skipping()), statements, []))]


def _releasing(slots: list[Slot], statements: list[ast.stmt], like: ast.AST) -> ast.stmt:
    """Return a statement that frees the slots as early as the interpreter would free their values."""
    # After a `finally` block, the frame would point at that block instead of the line that has raised.
    release = flow_call("releasing", *(ast.Constant(slot.key) for slot in slots))
    return at(like, ast.With([ast.withitem(release)], statements))


# Rewrite one statement, so that the cell can be saved within the calls and the loops of its expression. In
# outline, ``total += fit(n)["loss"]`` becomes::
#
#     HELD[1] = total
#     HELD[1] += FLOW.callee(2, fit)(n)["loss"]
#     total = HELD.pop(1)
#
# In a resuming attempt, ``FLOW.resumed_callee(2)()`` takes the place of the call, and the slots are filled.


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
