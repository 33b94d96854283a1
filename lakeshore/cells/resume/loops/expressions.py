"""Rewrite an expression so that it keeps its loops, and the operands before its loops and calls, in slots.

In outline, ``a() + sum(items)`` becomes::

    LOOPS.scope(...)((HELD[1] if 1 in HELD else LOOPS.hold(1, a())) + sum(LOOPS.feed(2, sum, items)))
    if GATE_0 else a() + sum(items)

The same code serves a resumed statement, whose slots are filled already.
"""

from __future__ import annotations

import ast
import builtins
from collections.abc import Callable, Collection, Iterator
from typing import Any, Final, NamedTuple

from lakeshore.analysis.function_copies import captured_in
from lakeshore.analysis.scopes import bindings
from lakeshore.cells.resume.places import (
    ISLICE,
    LOOPS,
    MOST_DEPTH,
    OPEN,
    Slot,
    at,
    changed,
    held,
    is_held,
    method_call,
    named,
)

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
_MORE_FIELDS: Final[dict[type, tuple[str, ...]]] = {
    ast.NamedExpr: ("value",),
    ast.Set: ("elts",),
    ast.Yield: ("value",),
}
"""The same for nodes that are searched only for calls, since stored snapshots depend on the loops found."""
_BUILTIN_NAMES: Final = frozenset(dir(builtins))
_BUILTIN_METHODS: Final = frozenset({*dir(list), *dir(dict), *dir(set), *dir(str)})
_ADDED_BUILTINS: Final = frozenset({"_", "display", "get_ipython"})
"""A process may or may not have these, but all attempts must number the calls alike."""
_MOST_CALLS: Final = 32
_MOST_LEVELS: Final = 40
"""The calls within a larger or deeper expression are left alone, since rewriting them is recursive."""
KINDS: Final[dict[type, str]] = {ast.ListComp: "list", ast.SetComp: "set", ast.DictComp: "dict"}
_EARLIER: Final = "__lakeshore_earlier__"
_ITEMS: Final = "__lakeshore_items__"


def _has_call(*nodes: ast.AST) -> bool:
    return any(isinstance(each, (ast.Call, ast.Await)) for node in nodes for each in ast.walk(node))


def _is_comprehension(node: Any) -> bool:
    return type(node) in KINDS and _has_call(node) and is_supported(node)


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
        iterator = iterator_of(self._visit(node.generators[0].iter))
        kind = KINDS[type(node)]
        names = "" if self._n_around else " ".join(variables_of(node))
        new = self._on_loop("comprehension", key, next(self._keys), kind, names, iterator)
        loop = ast.IfExp(is_held(key), self._on_loop("continued", key), new)
        self._n_around += 1
        addition = self.rewrite(at(node, addition_of(node, key)))
        self._n_around -= 1
        result = method_call(loop, "result", *phases_of(node, key, addition))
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


def operands_of(node: Any) -> list[Any]:
    """Return the parts that a node always evaluates, in their order, as far as they may contain loops."""
    if isinstance(node, ast.Dict) and all(node.keys):
        return all_operands_of(node)
    if isinstance(node, ast.Compare):
        return [node.left, node.comparators[0]]
    return _values_of(node, _FIELDS)


def all_operands_of(node: Any) -> list[Any]:
    """Return the parts that a node always evaluates, in their order."""
    if isinstance(node, ast.Dict):
        return [each for pair in zip(node.keys, node.values, strict=True) for each in pair if each]
    return operands_of(node) or _values_of(node, _MORE_FIELDS)


def _values_of(node: Any, fields: dict[type, tuple[str, ...]]) -> list[Any]:
    values = (getattr(node, name) for name in fields.get(type(node), ()))
    return [each for value in values for each in (value if isinstance(value, list) else [value]) if each]


def with_operands(node: Any, new: dict[Any, Any]) -> Any:
    """Return a copy of a node in which some parts are replaced."""
    fields = {}
    for name, value in ast.iter_fields(node):
        fields[name] = (
            [new.get(each, each) for each in value] if type(value) is list else new.get(value, value)
        )
    return changed(node, **fields)


def seems_builtin(function: ast.expr) -> bool:
    """Return whether a callee is not worth examining. A wrong answer only costs its save points."""
    if isinstance(function, ast.Attribute):
        return function.attr in _BUILTIN_METHODS
    return isinstance(function, ast.Name) and function.id in _BUILTIN_NAMES


def calls_within(node: ast.expr | None, depth: int, but: ast.Call | None = None) -> list[ast.Call]:
    """Return the calls that can be entered in an expression within `depth` loops, apart from one."""
    calls: list[ast.Call] = []
    waiting: list[tuple[Any, int, int]] = [(node, depth, 0)] if node is not None else []
    while waiting:
        each, loops, level = waiting.pop()
        if level > _MOST_LEVELS or len(calls) > _MOST_CALLS:
            return []
        if each is not but and loops < MOST_DEPTH and _may_be_users(each):
            calls.append(each)
        waiting += [(part, loops + more, level + 1) for part, more in _parts_of(each)]
    return calls


def _may_be_users(node: Any) -> bool:
    if not isinstance(node, ast.Call) or seems_builtin(node.func):
        return False
    return getattr(node.func, "id", None) not in _ADDED_BUILTINS


def _parts_of(node: Any) -> Iterator[tuple[Any, int]]:
    """Yield the parts that run in the node's own call, each with the number of loops that the node adds."""
    if isinstance(node, ast.IfExp):
        yield from ((part, 0) for part in (node.test, node.body, node.orelse))
    elif isinstance(node, ast.BoolOp):
        yield from ((part, 0) for part in node.values)
    elif type(node) in KINDS and is_supported(node):
        yield node.generators[0].iter, 0
        elements = [node.key, node.value] if isinstance(node, ast.DictComp) else [node.elt]
        yield from ((part, 1) for part in elements if part is not None)
    else:
        yield from ((part, 0) for part in all_operands_of(node))


# Build the code of a comprehension that can be saved. In outline, ``[f(x) for x in xs]`` becomes::
#
#     LOOP.result([None for x in LOOP.items(0) if LOOP.add(f(x))], [f(x) for x in LOOP.rest()])
#
# The first phase has the save points, and ends early if the items turn out to be cheap. The last one then
# runs at the speed of the original. With several `for` clauses, a phase between them ends the outermost item.
# Each phase is a comprehension in the place of the original, so scopes, ``await`` and ``:=`` work as before.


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
