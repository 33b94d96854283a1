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
import builtins
import functools
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from lakeshore.analysis.known_syntax import is_all_known, is_known
from lakeshore.analysis.scopes import DEFINITIONS
from lakeshore.cells.resume.loops.expressions import GATE, ExpressionRewriter, has_loop
from lakeshore.cells.resume.loops.phases import iterator_of
from lakeshore.cells.resume.nodes import (
    FLOW,
    HELD,
    MOST_DEPTH,
    OPEN,
    Slot,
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

_LOOPS: Final = (ast.For, ast.While)
_WITHS: Final = (ast.With, ast.AsyncWith)
_TRIES: Final = (ast.Try, ast.TryStar)
_NUMBERED_LAST: Final = (ast.AsyncWith, ast.TryStar, ast.Match)
"""The snapshots of some earlier releases do not count the statements within these."""
_BUILTIN_NAMES: Final = frozenset(dir(builtins))
_BUILTIN_METHODS: Final = frozenset({*dir(list), *dir(dict), *dir(set), *dir(str)})


class Place(NamedTuple):
    """A statement.

    Attributes
    ----------
    number : int
        Its index in the order of the source, which is the same in every attempt.
    depth : int
        The number of loops around it, including those of the callers.
    slots : tuple of Slot
        The values that must be saved with a position here.
    progress : tuple of Slot
        The values of its expression so far. Those that are held are saved if a loop within it is running.
    """

    statement: ast.stmt
    number: int
    depth: int
    slots: tuple[Slot, ...]
    progress: tuple[Slot, ...] = ()


class Target(NamedTuple):
    """The statement at which code resumes: before it, or `is_in_call`, within the function that it calls."""

    number: int
    is_in_call: bool


@dataclass(slots=True)
class Rewritten:
    """The result of `rewrite`.

    Attributes
    ----------
    original, statements : list
        The statements before and after.
    points, sites : dict
        The places of the save points and of the calls that may get a rewritten function, by their keys.
        The save point of a loop within a statement has the key of that loop's slot.
    flags : list of str
        The names that are true while an expression should run in the form that can be saved.
    gates : list of int
        The keys of the statements that are only rewritten while the key is in ``OPEN``.
    places : list of Place
        All statements before which the code can resume.
    resumes_at : Place or None
        The place of the target.
    """

    original: list[ast.stmt] = field(default_factory=list)
    statements: list[ast.stmt] = field(default_factory=list)
    points: dict[int, Place] = field(default_factory=dict)
    sites: dict[int, Place] = field(default_factory=dict)
    flags: list[str] = field(default_factory=list)
    gates: list[int] = field(default_factory=list)
    places: list[Place] = field(default_factory=list)
    resumes_at: Place | None = None


class _Scope(NamedTuple):
    depth: int
    slots: tuple[Slot, ...]

    def inside(self, *slots: Slot, loops: int = 0) -> _Scope:
        return _Scope(self.depth + loops, (*self.slots, *slots))


def rewrite(statements: list[ast.stmt], depth: int, keys: Iterator[int], target: Target | None) -> Rewritten:
    """Rewrite statements that run within `depth` loops. `keys` yields numbers that no other code uses."""
    rewriter = _Rewriter(statements, keys, target)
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
        if _call_in(statement, depth) is not None or has_loop(_value_of(statement, depth)):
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


def _seems_builtin(function: ast.expr) -> bool:
    """Return whether a callee is not worth examining. A wrong answer only costs its save points."""
    if isinstance(function, ast.Attribute):
        return function.attr in _BUILTIN_METHODS
    return isinstance(function, ast.Name) and function.id in _BUILTIN_NAMES


def _value_of(statement: ast.stmt, depth: int) -> ast.expr | None:
    """Return the expression of a simple statement, if the cell can be saved while that is evaluated."""
    is_addition = isinstance(statement, ast.AugAssign) and isinstance(statement.target, ast.Name)
    is_simple = is_addition or isinstance(statement, (ast.Expr, ast.Assign, ast.AnnAssign, ast.Return))
    return getattr(statement, "value", None) if is_simple and depth < MOST_DEPTH else None


def _call_in(statement: ast.stmt, depth: int) -> ast.Call | None:
    """Return the call in ``f()``, ``x = f()``, ``x += f()``, ``return f()`` or ``results.append(f())``."""
    call = _value_of(statement, depth)
    if isinstance(statement, (ast.Assign, ast.Return)) and isinstance(call, ast.Attribute):
        call = call.value  # as in ``losses = model.fit(x, y).history``
        return call if isinstance(call, ast.Call) and not _seems_builtin(call.func) else None
    if not isinstance(call, ast.Call):
        return None
    if not _seems_builtin(call.func):
        return call
    if not isinstance(statement, ast.Expr) or len(call.args) != 1 or call.keywords:
        return None
    inner = call.args[0]
    return inner if isinstance(inner, ast.Call) and not _seems_builtin(inner.func) else None


class _Rewriter:
    def __init__(self, statements: list[ast.stmt], keys: Iterator[int], target: Target | None) -> None:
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
                block += point + self._statement(place, scope)
                continue
            assert self._target is not None
            if self._target == Target(place.number, is_in_call=False):
                self.result.resumes_at = place
                at_target = ast.If(_skipping(), [ast.Expr(flow_call("arrive"))], point)
                block = [*_unless_skipping(block, statement), at(statement, at_target)]
            else:
                block = _unless_skipping(block + point, statement)
            block += self._statement(place, scope)
        return block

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
            return self._for(statement, scope)
        if isinstance(statement, ast.While):
            return [self._while(statement, scope)]
        if isinstance(statement, ast.If):
            return [self._if(statement, scope)]
        if isinstance(statement, _WITHS):
            return self._with(statement, scope)
        if isinstance(statement, ast.Match):
            return [self._match(statement, scope)]
        if isinstance(statement, _TRIES):
            return [changed(statement, body=self.block(statement.body, scope))]
        return self._simple(place)

    def _for(self, loop: ast.For, scope: _Scope) -> list[ast.stmt]:
        slot = self._slot(loop, "iterator")
        iterator = iterator_of(loop.iter)
        start: list[ast.stmt] = [at(loop.iter, ast.Assign([held(slot.key, ast.Store)], iterator))]
        body = self.block(loop.body, scope.inside(slot, loops=1), is_loop=True)
        items: ast.expr = held(slot.key)
        target = loop.target
        if self._has_target(loop.body):
            start = _unless_skipping(start, loop)
            items = ast.IfExp(_skipping(), flow_call("with_current", held(slot.key)), items)
            target, body = self._binding_later(target, body)
        new = changed(loop, target=at(loop.target, target), iter=at(loop.iter, items), body=body)
        return self._gated(slot.key, [_releasing([slot], [*start, new], loop)], loop, scope.depth)

    def _binding_later(self, target: ast.expr, body: list[ast.stmt]) -> tuple[ast.expr, list[ast.stmt]]:
        """Return a target and a body that keep the restored value of the real target while skipping."""
        key = next(self._keys)
        binding = at(target, ast.Assign([target], _pop(key)))
        return held(key, ast.Store), [*_unless_skipping([binding], target), *body]

    def _while(self, loop: ast.While, scope: _Scope) -> ast.stmt:
        test = loop.test
        if self._has_target(loop.body):
            test = at(test, ast.BoolOp(ast.Or(), [_skipping(), test]))
        return changed(loop, test=test, body=self.block(loop.body, scope.inside(loops=1), is_loop=True))

    def _if(self, choice: ast.If, scope: _Scope) -> ast.stmt:
        test = choice.test
        if self._has_target(choice.body) or self._has_target(choice.orelse):
            taken = ast.Constant(self._has_target(choice.body))
            test = at(test, ast.IfExp(_skipping(), taken, test))
        body = self.block(choice.body, scope)
        return changed(choice, test=test, body=body, orelse=self.block(choice.orelse, scope))

    def _match(self, choice: ast.Match, scope: _Scope) -> ast.stmt:
        cases = [changed(case, body=self.block(case.body, scope)) for case in choice.cases]
        statement = changed(choice, cases=cases)
        for old, new in zip(choice.cases, cases, strict=True):
            if self._has_target(old.body):  # the snapshot has the variables of its pattern
                return at(choice, ast.If(_skipping(), new.body, [statement]))
        return statement

    def _with(self, statement: ast.With | ast.AsyncWith, scope: _Scope) -> list[ast.stmt]:
        slots = [self._slot(statement, "manager", index) for index in range(len(statement.items))]
        body = self.block(statement.body, scope.inside(*slots))
        for item, slot in reversed(list(zip(statement.items, slots, strict=True))):
            manager: ast.expr = flow_call("hold", ast.Constant(slot.key), item.context_expr)
            target = item.optional_vars
            if self._has_target(statement.body):
                manager = ast.IfExp(_skipping(), flow_call("reopened", held(slot.key)), manager)
                if target is not None:
                    target, body = self._binding_later(target, body)
            entered = ast.withitem(at(item.context_expr, manager), target)
            body = [at(statement, type(statement)([entered], body))]
        return self._gated(slots[0].key, [_releasing(slots, body, statement)], statement, scope.depth)

    def _simple(self, place: Place) -> list[ast.stmt]:
        """Return statements that can be saved within the loops of an expression, and within its callee."""
        statement: Any = place.statement
        is_target = self._has_target([statement])
        if timed_magic(statement) is not None:  # it passes its code to `Flow.transform`
            if is_target:
                self.result.resumes_at = place
            return [statement]
        call = _call_in(statement, place.depth)
        is_nested = call is not None and call is not statement.value
        is_attribute = is_nested and isinstance(statement.value, ast.Attribute)
        operands = []
        if isinstance(statement, ast.AugAssign) or (is_nested and not is_attribute):
            operands.append(self._slot(statement, "operand"))

        site = self._slot(statement, "loop", 1)
        loops = ExpressionRewriter(self._keys, place.number, statement.lineno, runs_once=not place.depth)
        if call is None:
            value = loops.rewrite(statement.value)
        else:
            value = loops.rewrite(call, functools.partial(_with_callee, site.key))
            if is_target:
                resumed = ast.Call(flow_call("resumed_callee", ast.Constant(site.key)), [], [])
                is_resumed = ast.BoolOp(ast.Or(), [_skipping(), is_held(site.key)])
                value = at(call, ast.IfExp(is_resumed, resumed, value))
            self.result.sites[site.key] = place._replace(slots=(*place.slots, *operands))
            self.result.points[site.key] = place._replace(progress=(*operands, site))
        in_loop = place._replace(progress=(*operands, *loops.slots))
        self.result.points.update((slot.key, in_loop) for slot in loops.slots if slot.kind == "loop")
        self.result.flags += loops.flags
        if is_target:
            self.result.resumes_at = place._replace(progress=(*in_loop.progress, site))

        if operands:
            block = _with_operand(statement, value, operands[0], is_target=is_target)
        elif is_attribute:
            block = [changed(statement, value=changed(statement.value, value=value))]
        else:
            block = [changed(statement, value=value)]
        return self._gated(site.key if call else None, block, statement, place.depth, loops.flags[:1])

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
            tests.append(ast.Compare(ast.Constant(key), [ast.In()], [named(OPEN)]))
        is_open = ast.BoolOp(ast.Or(), tests) if len(tests) > 1 else tests[0]
        return [at(original, ast.If(is_open, block, [original]))]


def _with_callee(key: int, call: Any) -> ast.expr:
    """Return a call that lets `Flow` choose its function."""
    chosen: ast.expr = changed(call, func=at(call.func, flow_call("callee", ast.Constant(key), call.func)))
    return chosen


def _with_operand(statement: Any, value: ast.expr, slot: Slot, *, is_target: bool) -> list[ast.stmt]:
    """Return ``x += value`` or ``results.append(value)`` in a form that holds the first operand in `slot`."""
    if isinstance(statement, ast.AugAssign):
        assert isinstance(statement.target, ast.Name)
        operand: ast.expr = named(statement.target.id)
        addition = ast.AugAssign(held(slot.key, ast.Store), statement.op, value)
        rest: list[ast.stmt] = [addition, ast.Assign([statement.target], _pop(slot.key))]
    else:
        operand = statement.value.func
        rest = [ast.Expr(changed(statement.value, func=at(operand, held(slot.key)), args=[value]))]
    start: list[ast.stmt] = [at(statement, ast.Assign([held(slot.key, ast.Store)], operand))]
    if is_target:
        start = [at(statement, ast.If(flow_call("lacks", ast.Constant(slot.key)), start, []))]
    return start + [at(statement, each) for each in rest]


def _pop(key: int) -> ast.expr:
    return ast.Call(ast.Attribute(named(HELD), "pop", ast.Load()), [ast.Constant(key)], [])


def _skipping() -> ast.expr:
    return ast.Attribute(named(FLOW), "is_skipping", ast.Load())


def _unless_skipping(statements: list[ast.stmt], like: ast.AST) -> list[ast.stmt]:
    if not statements:
        return []
    return [at(like, ast.If(ast.UnaryOp(ast.Not(), _skipping()), statements, []))]


def _releasing(slots: list[Slot], statements: list[ast.stmt], like: ast.AST) -> ast.stmt:
    """Return a statement that frees the slots as early as the interpreter would free their values."""
    # After a `finally` block, the frame would point at that block instead of the line that has raised.
    release = flow_call("releasing", *(ast.Constant(slot.key) for slot in slots))
    return at(like, ast.With([ast.withitem(release)], statements))
