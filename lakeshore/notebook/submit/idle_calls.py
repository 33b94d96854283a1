"""Find the calls whose value a cell only shows, stores or discards, and their functions.

Such a call does nothing if it returns a generator or a coroutine. Any use that this module does not know
counts as running the value, so a cell that consumes its generator is never affected.
"""

from __future__ import annotations

import ast
import contextlib
import functools
import importlib
import importlib.util
import inspect
import sys
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from types import FunctionType, ModuleType
from typing import Any, Final, Literal, TypeGuard

from IPython.core.error import UsageError

from lakeshore.analysis import lazy_imports
from lakeshore.analysis.bytecode import globals_read
from lakeshore.analysis.cell_names import magic_of
from lakeshore.analysis.dynamic import REACHES_NAMES
from lakeshore.analysis.modules import (
    find_own,
    find_source,
    is_installed,
    is_own,
    names_installed_module,
    namespace_of,
)
from lakeshore.analysis.name_flow import free_names
from lakeshore.analysis.parsing import WORD
from lakeshore.analysis.scopes import (
    DEFINITIONS,
    FUNCTIONS,
    as_module,
    bindings,
    loads,
    name_of_alias,
    yields,
)
from lakeshore.analysis.syntax import called_name, last_name, root_name, statements_in
from lakeshore.functions.source import kind_of
from lakeshore.notebook.submit.hints import local_work

Use = Literal["shown", "run"]
"""The cell shows or discards a value, or may run it."""
_PRINTS: Final = frozenset({"debug", "display", "info", "pprint", "print", "warning"})
_SHOWS: Final = _PRINTS | {"format", "len", "repr", "result_of", "str", "type"}
"""Functions that do not iterate over their arguments."""
_FETCHES: Final = frozenset({"get", "next", "pop", "popleft", "setdefault"})
"""Functions that return an existing value, which the cell may well want to drop."""
_DEFERRED: Final = (*DEFINITIONS, ast.Lambda, ast.GeneratorExp)
_WRAPPERS = frozenset({"partial", "lru_cache", "cache", "udf"})
"""Wrappers whose result can be submitted like the function that they wrap."""


def _nodes(node: ast.AST) -> Iterator[tuple[ast.AST, ast.AST]]:
    """Yield each node that runs at the top level of a cell, with its parent, in source order."""
    for child in () if isinstance(node, _DEFERRED) else ast.iter_child_nodes(node):
        yield child, node
        yield from _nodes(child)


class IdleCalls:
    """Follows the value of each call through a cell."""

    def __init__(self, tree: ast.Module, namespace: Mapping[str, Any], callees: Callees) -> None:
        self._namespace = namespace
        self._callees = callees
        self._bound = bindings(tree)
        self._parents = dict(_nodes(tree))
        self._last = tree.body[-1]

    def find(self) -> Iterator[ast.Call]:
        """Yield the calls whose value is not run, unless the cell goes on to run the same function."""
        calls = [node for node in self._parents if isinstance(node, ast.Call) and not self._shows(node)]
        for index, call in enumerate(calls):
            repeats = {other for other in calls[index + 1 :] if called_name(other) == called_name(call)}
            uses = self._uses(call, 0, ())
            is_idle = uses == {"shown"} or (not uses and not self._has_work_after(call, repeats))
            if (
                is_idle
                and called_name(call) not in _FETCHES
                and not any("run" in self._uses(other, 0, ()) for other in repeats)
            ):
                yield call

    def _has_work_after(self, call: ast.Call, repeats: set[ast.Call]) -> bool:
        """Return whether the cell goes on to a loop, a training, a function of the user's, or a result.

        A generator that is never read is then a spare, and not the purpose of the cell.
        """
        position = call.lineno, call.col_offset
        statements = (node for node in self._parents if isinstance(node, ast.stmt))
        later = [each for each in statements if (each.lineno, each.col_offset) > position]
        made = {node for node, _ in _nodes(as_module(*later)) if isinstance(node, ast.Call)}
        own = (each for each in made - repeats if self._callees.is_users(each.func))
        calls_user = not all(map(self._callees.is_lazy, own))
        has_result = isinstance(self._last, ast.Expr) and not isinstance(self._last.value, ast.Call)
        return calls_user or has_result or (not repeats and local_work(later, "") is not None)

    def _uses(self, node: ast.AST, depth: int, followed: tuple[str, ...]) -> set[Use]:
        """Return the uses of a value that is `depth` containers deep in `node`."""
        match parent := self._parents[node]:
            case ast.Expr() | ast.FormattedValue() | ast.BinOp(left=ast.Constant(), op=ast.Add() | ast.Mod()):
                return {"shown"}
            case ast.Call(func=callee) if callee is not node and self._shows(parent):
                return {"shown"}
            case ast.List() | ast.Tuple() | ast.Dict() | ast.ListComp() | ast.DictComp():
                return self._uses(parent, depth + 1, followed)
            case ast.IfExp() | ast.keyword(arg=str()):
                return self._uses(parent, depth, followed)
            case ast.Assign(targets=[target]) | ast.AnnAssign(target=target):
                return self._uses_as(target, depth, followed)
            case ast.Call(func=ast.Attribute(value=target, attr="append")) if self._is_a(target, "list"):
                return self._uses_as(target, depth + 1, followed)
            case ast.Attribute(attr="append") | ast.Subscript(ctx=ast.Store()) if depth:
                return set()
            case ast.For(target=target) | ast.comprehension(target=target) if depth:
                return self._uses_as(target, depth - 1, followed)
            case ast.Subscript(value=owner) | ast.Attribute(value=owner, attr="id") if (
                owner is node and not depth
            ):
                return {"shown"}  # this fails for a generator
        return {"run"}

    def _uses_as(self, target: ast.expr, depth: int, followed: tuple[str, ...]) -> set[Use]:
        """Return the uses of a value that is assigned to `target`, after the `followed` variables."""
        # A DataFrame, or the slice of a list, would consume a generator.
        if isinstance(target, ast.Subscript) and self._is_a(target.value, "dict"):
            return self._uses_as(target.value, depth + 1, followed)
        if isinstance(target, ast.Tuple) and depth:
            return {use for item in target.elts for use in self._uses_as(item, depth - 1, followed)}
        if not isinstance(target, ast.Name) or target.id in followed:
            return {"run"}
        followed = (*followed, target.id)
        return {use for node in self._parents for use in self._uses_by(node, depth, followed)}

    def _uses_by(self, node: ast.AST, depth: int, followed: tuple[str, ...]) -> set[Use]:
        """Return how a node uses the last of the `followed` variables, even without naming it."""
        name = followed[-1]
        match node:
            case ast.Name(ctx=ast.Load()) if node.id == name:
                return self._uses(node, depth, followed)
            case ast.Name() if type(function := self._namespace.get(node.id)) is FunctionType:
                return {"run"} if name in globals_read(function.__code__) else set()
            case ast.Call() if (magic := magic_of(node)) and name in WORD.findall(
                f"{magic.arguments} {magic.body}"
            ):
                return {"shown" if magic.name in ("", "lakeshore") else "run"}
            case ast.stmt() if isinstance(node, DEFINITIONS) and name in loads(node):
                mention = ast.parse(node.name).body  # what a definition reads counts only where it is used
                return {"run"} if name in free_names(as_module(node, *mention)) else set()
            case ast.Lambda() | ast.GeneratorExp() if name in loads(node):
                return {"run"}
        return {"run"} if isinstance(node, ast.Name) and node.id in REACHES_NAMES else set()

    def _shows(self, call: ast.Call) -> bool:
        """Return whether a call only shows its arguments, or takes them as the ids of jobs."""
        match call.func:
            case ast.Attribute(
                value=owner, attr="cancel" | "logs" | "result" | "status" | "stream" | "tag" | "why"
            ):
                return self._is_a(owner, "SyncQueue") or self._is_a(owner, "Queue")
            case ast.Attribute(value=owner) if not isinstance(owner, ast.Constant):
                return called_name(call) in _PRINTS - {"display", "print"}  # other methods may be the user's
        return called_name(call) in _SHOWS and not self._callees.is_users(call.func)

    def _is_a(self, node: ast.expr, kind: str) -> bool:
        """Return whether an expression is a literal, a call or a variable of the class with this name."""
        if isinstance(node, ast.Name) and node.id not in self._bound:
            return type(self._namespace.get(node.id)).__name__ == kind
        values = self._bound[node.id] if isinstance(node, ast.Name) else [node]
        return all((called_name(value) or type(value).__name__.lower()) == kind for value in values)


@dataclass(frozen=True, slots=True)
class Callee:
    """A called function as written in the cell, and its module (None if the cell defines the function).

    If it `is_lazy`, a call only creates a generator or a coroutine. A call that `may_stay` can be a step
    of a whole cell, so a cell that is ambiguous because of one is submitted as a whole, and not refused.
    """

    text: str
    is_lazy: bool
    module: str | None = None
    may_stay: bool = False

    @property
    def is_editable(self) -> bool:
        """Whether the function is in an editable package of the user's."""
        return names_installed_module(self.module) and is_own(sys.modules[str(self.module)])

    @property
    def is_users(self) -> bool:
        """Whether the function is the user's own code rather than part of an installed library."""
        return not names_installed_module(self.module) or self.is_editable


def is_function(value: object) -> TypeGuard[Callable[..., Any]]:
    """Return whether `value` is a Python function or udf, possibly wrapped in `partial` or a cache."""
    if isinstance(value, functools.partial):
        return is_function(value.func)
    if isinstance(value, FunctionType) or _is_udf(value):
        return True
    return isinstance(value, type(functools.cache(abs))) and isinstance(value.__wrapped__, FunctionType)


def _defines_lazy(node: ast.AST) -> bool:
    """Return whether a definition yields or is async. An unknown decorator may run the generator."""
    decorators = {last_name(each) or called_name(each) for each in getattr(node, "decorator_list", ())}
    return decorators <= _WRAPPERS and (isinstance(node, ast.AsyncFunctionDef) or yields(node))


@dataclass(frozen=True, slots=True)
class Callees:
    """Finds the functions that a cell calls and that can be submitted as jobs.

    No code is run, except to import a function that the cell itself imports. A call that may stay within a
    job must not cause that. With `only`, a module is imported if it defines a lazy function of that name.
    """

    _bound: Mapping[str, list[ast.AST]]
    _namespace: Mapping[str, Any]
    only: str | None = None

    def of(self, func: ast.expr, shadowed: frozenset[str] = frozenset()) -> Callee | None:
        """Return the function that ``func(...)`` calls if it can be submitted, otherwise None.

        `shadowed` contains the variables of the enclosing comprehensions.
        """
        match func:
            case ast.Name(id=name) if name not in shadowed:
                return self._named(name)
            case ast.Attribute(value=base, attr=attr):
                module = self._module(base, shadowed)
                value = getattr(module, attr, None)
                # `plt.show()` is one step of a job, but `train.run()` from the user's module is the job.
                if module is not None and is_function(value) and (is_own(module) or not is_installed(module)):
                    nodes = self._bound.get(root_name(base) or "", ())
                    may_stay = is_installed(module) or any(isinstance(n, ast.ImportFrom) for n in nodes)
                    return Callee(ast.unparse(func), kind_of(value) != "sync", may_stay=may_stay)
                if module is None and isinstance(base, ast.Name) and base.id not in {*shadowed, *self._bound}:
                    method = inspect.getattr_static(type(self._namespace.get(base.id)), attr, None)
                    if type(method) is FunctionType and kind_of(method) != "sync":  # only a call can stream
                        callee = Callee(ast.unparse(func), True, method.__module__, may_stay=True)
                        return callee if callee.is_users else None
        return None

    def is_users(self, func: ast.expr) -> bool:
        """Return whether a call that may stay within a job certainly calls a function of the user's."""
        callee = replace(self, only=last_name(func)).of(func)
        return callee is not None and callee.is_users

    def is_lazy(self, call: ast.Call, shadowed: frozenset[str] = frozenset()) -> bool:
        """Return whether such a call certainly returns a generator or a coroutine of the user's."""
        callee = replace(self, only=called_name(call)).of(call.func, shadowed)
        return callee is not None and callee.is_lazy and callee.is_users

    def is_udf(self, name: str) -> bool:
        """Return whether a name in the cell or the notebook refers to a udf."""
        nodes = self._bound.get(name)
        if nodes is None:
            return _is_udf(self._variable(name))
        decorators = [decorator for node in nodes for decorator in getattr(node, "decorator_list", ())]
        return any(last_name(node) == "udf" for decorator in decorators for node in ast.walk(decorator))

    def _variable(self, name: str, *, imports_any: bool = False) -> object:
        """Return a variable of the notebook, and resolve it if it is a lazy import of the user's module."""
        value: Any = self._namespace.get(name)
        is_lazy = self.only is None and lazy_imports.is_lazy(value)
        if is_lazy and (imports_any or find_own(lazy_imports.read(value).top)):
            with contextlib.suppress(Exception):  # the job reports the error
                return value.resolve()
        return value

    def _named(self, name: str) -> Callee | None:
        nodes = self._bound.get(name)
        if nodes is None:
            value = self._variable(name, imports_any=True)
            if not is_function(value):
                return None
            return Callee(name, kind_of(value) != "sync", getattr(value, "__module__", None))
        if all(isinstance(node, (*FUNCTIONS, ast.Lambda)) for node in nodes):
            return Callee(name, all(map(_defines_lazy, nodes)))
        match nodes:
            case [ast.ImportFrom(module=str(home), level=0) as node]:
                original = next(a.name for a in node.names if name_of_alias(a) == name)
                module = _import(home, self.only)
                if module is not None and self.only is None and not hasattr(module, original):
                    _refuse_unknown(node, home, original, module)
                if is_function(getattr(module, original, None)):
                    return Callee(name, kind_of(getattr(module, original)) != "sync", home)
            case [ast.Name(id=other)] if other != name:  # `fast = train`
                return self._renamed(name, other)
            case [ast.Call(func=wrapper, args=[ast.Name(id=other), *_])] if other != name:
                if last_name(wrapper) in _WRAPPERS:  # `fast = partial(train, lr=0.1)`
                    return self._renamed(name, other)
        return None

    def _renamed(self, name: str, other: str) -> Callee | None:
        nodes = self._bound.get(other, [])
        if not all(isinstance(node, (*FUNCTIONS, ast.Lambda, ast.ImportFrom)) for node in nodes):
            return None  # a chain of assignments is not followed
        callee = self._named(other)
        if callee is None:
            return None
        return replace(callee, text=name)

    def _module(self, node: ast.expr, shadowed: frozenset[str]) -> ModuleType | None:
        value: object = None
        match node:
            case ast.Name(id=name) if name not in shadowed:
                match self._bound.get(name):
                    case None:
                        value = self._variable(name)
                    case [ast.Import(names=names)]:
                        alias = next(a for a in names if name_of_alias(a) == name)
                        module = _import(alias.name, self.only)
                        # `import a.b as c` binds the submodule, but `import a.b` binds the package.
                        value = module if alias.asname else sys.modules.get(name)
                    case [ast.ImportFrom(module=str(home), level=0, names=names)]:
                        original = next(a.name for a in names if name_of_alias(a) == name)
                        value = _own_member(home, original, self.only)
            case ast.Attribute(value=base, attr=attr):
                value = getattr(self._module(base, shadowed), attr, None)
        return value if isinstance(value, ModuleType) else None


def _own_member(package: str, name: str, only: str | None) -> object:
    """Return the value of ``from package import name`` if that may be a module of the user's."""
    if find_own(package.partition(".")[0]) is None:  # the kernel need not import a library for a job
        return None
    member = f"{package}.{name}"
    if member not in sys.modules and find_source(member) is None:
        return namespace_of(sys.modules.get(package)).get(name)
    # An attribute of the package hides its submodule.
    return getattr(_import(package, only), name, None) or _import(member, only)


def _refuse_unknown(node: ast.ImportFrom, home: str, name: str, module: ModuleType) -> None:
    """Reject the import of a name that the module does not have in this kernel, unless it is a submodule."""
    try:
        if importlib.util.find_spec(f"{home}.{name}") is not None:
            return
    except ImportError:  # the module is not a package
        pass
    file = getattr(module, "__file__", None) or "built in"
    raise UsageError(
        f"line {node.lineno}: cannot import name {name!r} from {home!r} ({file}) in this kernel. If the "
        f"file has changed, run importlib.reload({home}). If the name exists only on the worker, use "
        "%%lakeshore submit --cell to run the whole cell on the worker"
    )


def _is_udf(value: object) -> bool:
    home = sys.modules.get("lakeshore.functions.udf")
    return home is not None and isinstance(value, home.UDF)


def _import(name: str, only: str | None) -> ModuleType | None:
    if only is not None:
        file = getattr(find_own(name), "file", None)
        functions = (node for node in statements_in(file or "") if isinstance(node, FUNCTIONS))
        if not any(node.name == only and _defines_lazy(node) for node in functions):
            return sys.modules.get(name)
    try:
        return importlib.import_module(name)
    except Exception:  # noqa: BLE001 - an import runs arbitrary code, and may still succeed on the worker
        return None
