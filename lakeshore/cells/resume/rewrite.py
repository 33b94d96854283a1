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
from collections.abc import Iterator, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.known_syntax import is_all_known, is_known
from lakeshore.analysis.scopes import DEFINITIONS
from lakeshore.cells.resume.loops.expressions import (
    GATE,
    is_open,
)
from lakeshore.cells.resume.loops.phases import iterator_of
from lakeshore.cells.resume.nodes import (
    MOST_DEPTH,
    OPEN,
    Slot,
    at,
    changed,
    flow_call,
    held,
    named,
)
from lakeshore.cells.resume.places import Place, Rewritten, Target
from lakeshore.cells.resume.statements import StatementRewriter, has_points, popped, skipping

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
