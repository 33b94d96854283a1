"""Find where a cell, or a function of the user that it calls, depends on the order of a set or on `hash`."""

from __future__ import annotations

import ast
import contextlib
import enum
import functools
import inspect
import linecache
import sys
import textwrap
import tokenize
from collections.abc import Mapping
from types import CodeType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.modules import is_own
from lakeshore.analysis.parsing import without_warnings
from lakeshore.base.integrations.facts import Role, Trait
from lakeshore.base.integrations.registry import facts_of, has_role, has_trait, package_of

_KEEP_ORDER: Final = frozenset({
    "list", "tuple", "enumerate", "zip", "iter", "map", "filter", "join", "extend", "fromkeys", "fromiter",
    "deque", "chain", "islice", "product", "permutations", "combinations",
})  # fmt: skip
"""Functions and methods whose result has the order of an argument."""
_IGNORE_ORDER: Final = frozenset({
    "sorted", "set", "frozenset", "len", "sum", "min", "max", "any", "all", "isin", "unique", "sort",
})  # fmt: skip
_MOST_CALLS: Final = 200
"""The number of calls that are followed for one cell."""
_MOST_DEPTH: Final = 4
UNKNOWN: Final = object()
_SET_OPERATORS: Final = (ast.BitOr, ast.BitAnd, ast.BitXor, ast.Sub)
_SET_METHODS: Final = ("union", "intersection", "difference", "symmetric_difference", "copy")


class Use(enum.Enum):
    """How code depends on hashes."""

    POSITIONS = enum.auto()
    """It gives each item of a set a position, as `list` and `enumerate` do."""
    LOOP = enum.auto()
    """It loops over a set, or passes its items as an option, so the order may or may not matter."""
    HASH = enum.auto()
    """It calls `hash`."""


class Reading(NamedTuple):
    """One use of the order of a set, or of a hash. `term` is the set, or the argument of `hash`.

    Attributes
    ----------
    function : str or None
        The user's function that calls `hash`.
    buckets : str or None
        The number of buckets that the hash chooses from, as in ``hash(word) % 8``, or else its expression.
    """

    use: Use
    term: Term
    function: str | None = None
    buckets: str | None = None


def readings_in(tree: ast.Module, namespace: Mapping[str, Any]) -> list[Reading]:
    """Return the readings of a cell. Its variables are looked up in `namespace`."""
    search = _Search(namespace)
    search.visit(tree)
    return search.readings


class _Search(ast.NodeVisitor):
    """Visits the statements of a cell in order, and the body of each function at its call."""

    def __init__(self, namespace: Mapping[str, Any]) -> None:
        self.readings: list[Reading] = []
        self._namespace = namespace
        self._scope = Scope(namespace)
        self._defined: dict[str, ast.FunctionDef] = {}
        self._by_variable: dict[str, list[Reading]] = {}
        self._harmless: set[ast.AST] = set()  # expressions whose own order is not used
        self._compared: set[ast.AST] = set()  # hashes of which only the equality is used
        self._buckets: str | None = None
        self._function: str | None = None
        self._n_calls = 0
        self._depth = 0

    def _read(self, use: Use, node: ast.expr) -> None:
        term = self._scope.term(node)
        if term.is_set:
            self.readings.append(Reading(use, term))

    def visit_FunctionDef(self, node: ast.FunctionDef) -> None:
        self._defined[node.name] = node

    def visit_Expr(self, node: ast.Expr) -> None:
        for part in ast.walk(node):
            if isinstance(part, ast.Subscript):  # a look at some items, as in `list(words)[:5]`
                self._harmless.add(part.value)
        if isinstance(node.value, ast.Call) and _has_no_order(node):
            # Printed items are a mere look, unlike a printed value that is computed from their order.
            self._harmless.update(node.value.args)
            self._harmless.update(
                part.value for part in ast.walk(node) if isinstance(part, ast.FormattedValue)
            )
        self.generic_visit(node)

    def visit_Compare(self, node: ast.Compare) -> None:
        if isinstance(node.ops[0], ast.In | ast.NotIn):
            self._harmless.add(node.comparators[0])
        match node:
            case ast.Compare(
                ast.Call(ast.Name("hash")), [ast.Eq() | ast.NotEq()], [ast.Call(ast.Name("hash"))]
            ):
                self._compared.update((node.left, *node.comparators))
        self.generic_visit(node)

    def visit_Assign(self, node: ast.Assign) -> None:
        match node:
            case ast.Assign([ast.Name(name)], ast.Call(ast.Name("sorted"), [ast.Name(old)])) if name == old:
                self._forget_order(name)
        n_before = len(self.readings)
        self.visit(node.value)
        match node.targets[0]:
            case ast.Name(name):
                self._by_variable[name] = self.readings[n_before:]
                self._assign(name, self._scope.term(node.value))
            case ast.Tuple() | ast.List():
                self._read(Use.POSITIONS, node.value)

    def _assign(self, name: str, term: Term) -> None:
        if term.value is UNKNOWN and term.items is UNKNOWN:
            # If the cell has run already, its variable has the value.
            present = term_of(name, UNKNOWN if self._depth else self._namespace.get(name, UNKNOWN))
            if present.is_set:
                term = present._replace(text=term.text)
            elif not term.is_set and present.value is not UNKNOWN:
                term = present
        self._scope.assigned[name] = term

    def _forget_order(self, variable: str) -> None:
        """Drop the readings that produced a variable, since it is being sorted."""
        undone = {id(reading) for reading in self._by_variable.get(variable, ())}
        self.readings = [reading for reading in self.readings if id(reading) not in undone]

    def visit_BinOp(self, node: ast.BinOp) -> None:
        if node in self._harmless:  # as in `set(list(words) + more)`
            self._harmless.update((node.left, node.right))
        outer = self._buckets
        if isinstance(node.op, ast.Mod | ast.BitAnd) and not isinstance(node.left, ast.Constant):
            count = self._scope.term(node.right)
            self._buckets = str(count.value) if type(count.value) is int else count.text
        self.generic_visit(node)
        self._buckets = outer

    def visit_keyword(self, node: ast.keyword) -> None:
        match node.value:
            case ast.Call(ast.Name("list" | "tuple"), [items]):  # as in `stop_words=list(words)`
                self._harmless.add(node.value)
                self._read(Use.LOOP, items)
        self.generic_visit(node)

    def visit_Starred(self, node: ast.Starred) -> None:
        self._read(Use.POSITIONS, node.value)
        self.generic_visit(node)

    def visit_For(self, node: ast.For) -> None:
        if not all(map(_has_no_order, node.body)):
            self._read(Use.LOOP, node.iter)
        self._bind_first(node.target, node.iter)
        self.generic_visit(node)

    def _visit_comprehension(
        self, node: ast.ListComp | ast.GeneratorExp | ast.DictComp | ast.SetComp
    ) -> None:
        outer = dict(self._scope.assigned)
        for loop in node.generators:
            if node in self._harmless or isinstance(node, ast.SetComp):
                self._harmless.add(loop.iter)
            elif isinstance(node, ast.ListComp):
                self._read(Use.POSITIONS, loop.iter)
            else:
                self._read(Use.LOOP, loop.iter)
            self._bind_first(loop.target, loop.iter)
        self.generic_visit(node)
        self._scope.assigned = outer

    visit_ListComp = visit_GeneratorExp = visit_DictComp = visit_SetComp = _visit_comprehension

    def _bind_first(self, target: ast.expr, iterable: ast.expr) -> None:
        """Let the variables of a loop stand for its first item, which shows whether the items are sets."""
        source = self._scope.term(iterable)
        targets = [target]
        values = [source.sample]
        if isinstance(target, ast.Tuple):
            targets = target.elts
            values = list(source.sample) if type(source.sample) is tuple else [UNKNOWN] * len(targets)
        for each, value in zip(targets, values, strict=False):
            if isinstance(each, ast.Name):
                self._scope.assigned[each.id] = term_of(f"an item of {source.text}", value)

    def visit_Call(self, node: ast.Call) -> None:
        name = getattr(node.func, "id", None) or getattr(node.func, "attr", None)
        if name in _IGNORE_ORDER or (name in _KEEP_ORDER and node in self._harmless):
            self._harmless.update(node.args)
        elif name in _KEEP_ORDER:
            for argument in node.args:
                self._read(Use.POSITIONS, argument)
        match node:
            case ast.Call(ast.Name("hash"), [argument]) if node not in self._compared:
                self.readings.append(
                    Reading(Use.HASH, self._scope.term(argument), self._function, self._buckets)
                )
            case ast.Call(
                ast.Name("len"), [ast.SetComp(item) | ast.Call(ast.Name("set"), [ast.GeneratorExp(item)])]
            ):
                self._compared.add(item)
            case ast.Call(ast.Attribute(owner, "pop"), []):
                self._read(Use.LOOP, owner)
            case ast.Call(ast.Attribute(ast.Name(variable), "sort")):
                self._forget_order(variable)
        self.generic_visit(node)
        if self._depth < _MOST_DEPTH and self._n_calls < _MOST_CALLS:
            self._follow(node)

    def _follow(self, call: ast.Call) -> None:
        """Visit the function that is called, if it is the user's."""
        if isinstance(call.func, ast.Name) and call.func.id in self._defined:
            self._enter(self._defined[call.func.id], Scope(self._scope.namespace), call, [])
            return
        function = self._scope.term(call.func).value
        implicit = []
        if issubclass(type(function), type):
            function = inspect.getattr_static(function, "__init__")
            implicit.append(Term("self"))
        elif type(function) is FunctionType and isinstance(call.func, ast.Attribute):
            owner = self._scope.term(call.func.value)
            if not issubclass(type(owner.value), ModuleType | type):
                implicit.append(owner)
        if type(function) is not FunctionType:
            return
        if function.__globals__ is self._namespace or is_own(sys.modules.get(function.__module__)):
            definition = _definition(function.__code__)
            if definition is not None:
                self._enter(definition, Scope(function.__globals__), call, implicit)

    def _enter(self, function: ast.FunctionDef, scope: Scope, call: ast.Call, implicit: list[Term]) -> None:
        caller = self._scope
        positional = [parameter.arg for parameter in (*function.args.posonlyargs, *function.args.args)]
        scope.assigned = {name: Term(name) for name in positional}
        scope.assigned.update(zip(positional, [*implicit, *map(caller.term, call.args)], strict=False))
        scope.assigned.update((given.arg, caller.term(given.value)) for given in call.keywords if given.arg)
        self._n_calls += 1
        self._depth += 1
        self._scope = scope
        outer = self._function
        self._function = function.name
        for statement in function.body:
            self.visit(statement)
        self._function = outer
        self._scope = caller
        self._depth -= 1


def _has_no_order(statement: ast.stmt) -> bool:
    """Return whether a statement only prints, checks or counts, so that no variable keeps an order."""
    match statement:
        case ast.Expr(ast.Call(ast.Name("print" | "display"), keywords=options)):
            return all(option.arg != "file" for option in options)
        case ast.Assert() | ast.AugAssign(ast.Subscript(), ast.Add(), ast.Constant(int())):
            return True
    return False


@functools.lru_cache(maxsize=512)
def _definition(code: CodeType) -> ast.FunctionDef | None:
    """Return the syntax tree of a function, or None if it is a lambda or has no source."""
    # `inspect.getsource` would load all lazy modules.
    linecache.checkcache(code.co_filename)
    block = linecache.getlines(code.co_filename)[code.co_firstlineno - 1 :]
    try:
        with without_warnings():
            statement = ast.parse(textwrap.dedent("".join(inspect.getblock(block)))).body[0]
    except (IndexError, SyntaxError, tokenize.TokenError):
        return None
    return statement if isinstance(statement, ast.FunctionDef) else None


class Term(NamedTuple):
    """What is known about an expression.

    Attributes
    ----------
    text : str
        Its source, in which local names are replaced by what they stand for.
    value : object
        Its value, or `UNKNOWN`.
    is_set : bool
        Whether it is a set.
    items : object
        For a set, a collection with the same items, or `UNKNOWN`.
    sample : object
        One of its items, or `UNKNOWN`.
    """

    text: str
    value: Any = UNKNOWN
    is_set: bool = False
    items: Any = UNKNOWN
    sample: Any = UNKNOWN


def term_of(text: str, value: Any) -> Term:
    """Return the term of an expression whose value is known."""
    if type(value) in (set, frozenset):
        return Term(text, value, is_set=True, items=value, sample=_first(value))
    return Term(text, value, sample=_first(value))


class Scope:
    """The names that a cell or a function can use.

    Attributes
    ----------
    assigned : dict
        The terms of its parameters, and of the names that it has assigned so far.
    """

    def __init__(self, namespace: Mapping[str, Any]) -> None:
        self.namespace = namespace
        self.assigned: dict[str, Term] = {}

    def term(self, node: ast.expr) -> Term:
        """Return what an expression stands for."""
        match node:
            case ast.Name(name) if name in self.assigned:
                return self.assigned[name]
            case ast.Name(name):
                return term_of(name, self.namespace.get(name, UNKNOWN))
            case ast.Attribute(owner, name):
                base = self.term(owner)
                return term_of(f"{base.text}.{name}", _attribute(base.value, name))
            case ast.Subscript(owner, index):
                base = self.term(owner)
                key = self.term(index)
                return term_of(f"{base.text}[{key.text}]", _item(base.value, key.value))
            case ast.Call(ast.Name("set" | "frozenset"), [argument]):
                given = self.term(argument)
                return Term(f"set({given.text})", is_set=True, items=given.value, sample=given.sample)
            case ast.Call(ast.Attribute(owner, method), arguments):
                base = self.term(owner)
                texts = ", ".join(self.term(argument).text for argument in arguments)
                return _result_of(base, method, f"{base.text}.{method}({texts})")
            case ast.BinOp(left, operator) if isinstance(operator, _SET_OPERATORS):
                return _result_of(self.term(left), "union", ast.unparse(node))
            case ast.SetComp():
                return Term(ast.unparse(node), is_set=True)
            case ast.Constant() | ast.List() | ast.Tuple() | ast.Set() | ast.Dict():
                with contextlib.suppress(ValueError, TypeError):  # it is not a literal
                    return term_of(ast.unparse(node), ast.literal_eval(node))
        return Term(ast.unparse(node), is_set=isinstance(node, ast.Set))


def _result_of(owner: Term, method: str, text: str) -> Term:
    """Return the term of a method's result, if a built-in type tells anything about it."""
    if owner.is_set and method in _SET_METHODS:
        return Term(text, is_set=True, sample=owner.sample)
    if type(owner.value) is str and method in ("split", "splitlines", "lower"):
        return Term(text, sample="")
    if issubclass(type(owner.value), dict) and method in ("keys", "values", "items"):
        view = getattr(dict, method)(owner.value)
        return Term(text, sample=next(iter(view), UNKNOWN))
    return Term(text)


def _is_of(value: object, role: Role) -> bool:
    kind = type(value)
    return has_role(kind, role, exactly=True) and has_trait(kind.__module__, Trait.INDEXES_CHEAPLY)


def _attribute(owner: Any, name: str) -> Any:
    if owner is UNKNOWN:
        return UNKNOWN
    found = inspect.getattr_static(owner, name, UNKNOWN)
    if found is UNKNOWN and _is_of(owner, Role.TABLE):
        return _item(owner, name)
    return _part_of_model(owner, name) if found is UNKNOWN else found


def _part_of_model(owner: Any, name: str) -> Any:
    """Return a parameter, a buffer or a layer of a model."""
    packages = {package_of(getattr(base, "__module__", "")) for base in type(owner).__mro__}
    for table in (name for package in packages for name in facts_of(package).attribute_tables):
        parts = inspect.getattr_static(owner, table, None)
        if issubclass(type(parts), dict) and name in parts:
            return parts[name]
    return UNKNOWN


def _item(owner: Any, key: Any) -> Any:
    if type(key) not in (str, int):
        return UNKNOWN
    if issubclass(type(owner), dict):
        return dict.get(owner, key, UNKNOWN)
    if type(owner) in (list, tuple) or _is_of(owner, Role.TABLE):
        with contextlib.suppress(LookupError, TypeError):
            return owner[key]
    return _part_of_model(owner, str(key))


def _first(value: Any) -> Any:
    is_array = _is_of(value, Role.ARRAY) and value.ndim > 0
    if type(value) in (str, list, tuple, dict, set, frozenset) or is_array or _is_of(value, Role.COLUMN):
        return next(iter(value), UNKNOWN)
    return UNKNOWN
