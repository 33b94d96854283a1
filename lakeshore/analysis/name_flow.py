"""Follows module-level code in order, to find the names that it may read before it has assigned them."""

from __future__ import annotations
import __future__

import ast
import contextlib
import sys
from collections.abc import Iterable, Iterator
from typing import Final

from lakeshore.analysis.bytecode import GlobalUses, global_uses
from lakeshore.analysis.dynamic import REACHES_NAMES
from lakeshore.analysis.parsing import compile_tree, future_flags
from lakeshore.analysis.scopes import as_module, bindings, has_star_import, loads, names_bound_by
from lakeshore.analysis.syntax import called_name

_GIVEN: Final = frozenset({"__name__", "__builtins__"})
"""Names that every module has."""
_CATCHES_NAME_ERROR: Final = frozenset({"NameError", "Exception", "BaseException"})


def free_names(tree: ast.Module, *, flags: int = 0) -> dict[str, int]:
    """Map each name that may be read before it is assigned to the first line that reads it."""
    return NameFlow(tree, flags=flags).free


def required_names(tree: ast.Module, *, flags: int = 0) -> dict[str, int]:
    """Map each name that module-level code cannot run without to the first line that reads it.

    These are the names, including builtins, that are read outside functions before any assignment. Reads in a
    `try` that catches `NameError` do not count, nor do names that `exec`, `globals()` or a star import may
    assign.
    """
    if loads(tree) & REACHES_NAMES:
        return {}
    return NameFlow(tree, flags=flags).required


class NameFlow:
    """The names that module-level code reads and assigns.

    The statements are visited once. Each method receives the set of names that are assigned on every path to
    its node, and updates that set. What a function or method reads counts wherever its name, or that of its
    class, is read, since it cannot run earlier.

    Parameters
    ----------
    flags : int
        Compiler flags of the active `__future__` features.

    Attributes
    ----------
    free, required : dict
        See `free_names` and `required_names`. Stored digests depend on the order of `free`.
    assigned : set of str
        The names that are assigned on every path through the code.
    later : dict
        The globals that each function or class of the code reads when it is used.

    Raises
    ------
    SyntaxError
        If a function, class or comprehension does not compile.
    """

    def __init__(self, tree: ast.Module, *, flags: int = 0) -> None:
        self.free: dict[str, int] = {}
        self.required: dict[str, int] = {}
        self.assigned: set[str] = set()
        self.later: dict[str, set[str]] = {}
        self._flags = flags | future_flags(tree)
        self._maybe_assigned: set[str] = set()  # on some path, by an earlier statement or iteration
        self._tolerance = 0  # positive while a `NameError` would be caught, and after a star import
        self._block(tree.body, self.assigned)

    def _read(self, name: str, line: int, assigned: set[str], *, is_certain: bool = True) -> None:
        """Record that a name is read, and with it the names that calling its value may read."""
        is_required = is_certain and not self._tolerance and name not in self._maybe_assigned
        if is_required and name not in assigned and name not in _GIVEN:
            self.required.setdefault(name, line)
        waiting = [name]
        seen = set()
        while waiting:
            each = waiting.pop()
            if each in seen:
                continue
            seen.add(each)
            if each not in assigned and each not in _GIVEN:
                self.free.setdefault(each, line)
            waiting += sorted(self.later.get(each, ()), reverse=True)

    @contextlib.contextmanager
    def _tolerating(self, is_tolerant: bool) -> Iterator[None]:
        self._tolerance += is_tolerant
        try:
            yield
        finally:
            self._tolerance -= is_tolerant

    def _expression(self, node: ast.AST | None, assigned: set[str]) -> None:
        """Record the names that an expression or target reads, and then those that it assigns."""
        match node:
            case None:
                pass
            case ast.NamedExpr():
                self._expression(node.value, assigned)
                self._expression(node.target, assigned)
            case ast.Name(ctx=ast.Store()):
                assigned.add(node.id)
            case ast.Name():
                self._read(node.id, node.lineno, assigned)
                if isinstance(node.ctx, ast.Del):
                    assigned.discard(node.id)
            case ast.Lambda() | ast.ListComp() | ast.SetComp() | ast.DictComp() | ast.GeneratorExp():
                # A lambda has no name by which a call could be recognized, so it may run at any time.
                uses = self._uses_of(ast.copy_location(ast.Expr(node), node))
                for name in sorted(uses.now | (uses.later - uses.assigned)):
                    self._read(name, node.lineno, assigned, is_certain=name in uses.now)
                assigned |= uses.assigned
            case _:
                for child in ast.iter_child_nodes(node):
                    self._expression(child, assigned)

    def _uses_of(self, statement: ast.stmt) -> GlobalUses:
        """Let the compiler decide which names in a nested scope are globals."""
        return global_uses(compile_tree(as_module(statement), self._flags))

    def _block(self, body: Iterable[ast.stmt], assigned: set[str]) -> None:
        for statement in body:
            bound = bindings(as_module(statement)).keys()
            if isinstance(statement, (ast.For, ast.AsyncFor, ast.While)):
                self._maybe_assigned |= bound  # the body may read what an earlier iteration has assigned
            self._statement(statement, assigned)
            self._maybe_assigned |= bound

    def _branch(self, body: Iterable[ast.stmt], assigned: set[str]) -> set[str]:
        """Visit a block that may not run, and return the names that are assigned if it does."""
        inside = set(assigned)
        self._block(body, inside)
        return inside

    def _statement(self, statement: ast.stmt, assigned: set[str]) -> None:
        match statement:
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                self._definition(statement, assigned)
            case ast.Import() | ast.ImportFrom():
                assigned.update(names_bound_by(statement))
                self._tolerance += has_star_import(statement)
            case ast.Assign():
                for node in (statement.value, *statement.targets):
                    self._expression(node, assigned)
            case ast.AugAssign():
                if isinstance(statement.target, ast.Name):
                    self._read(statement.target.id, statement.lineno, assigned)
                self._expression(statement.value, assigned)
                self._expression(statement.target, assigned)
            case ast.AnnAssign():
                self._annotated(statement, assigned)
            case ast.For() | ast.AsyncFor():
                self._expression(statement.iter, assigned)
                inside = set(assigned)
                self._expression(statement.target, inside)
                self._block(statement.body, inside)
                self._branch(statement.orelse, assigned)
            case ast.While():
                self._expression(statement.test, assigned)
                self._branch(statement.body, assigned)
                self._branch(statement.orelse, assigned)
            case ast.If():
                self._expression(statement.test, assigned)
                if_true = self._branch(statement.body, assigned)
                self._block(statement.orelse, assigned)
                assigned &= if_true
            case ast.With() | ast.AsyncWith():
                self._with(statement, assigned)
            case ast.Try() | ast.TryStar():
                self._try(statement, assigned)
            case ast.Match():
                self._match(statement, assigned)
            case _:
                # The `type` statement of Python 3.12 evaluates its value lazily.
                with self._tolerating(type(statement).__name__ == "TypeAlias"):
                    self._expression(statement, assigned)

    def _annotated(self, statement: ast.AnnAssign, assigned: set[str]) -> None:
        self._expression(statement.value, assigned)
        if not self._flags & __future__.annotations.compiler_flag:
            with self._tolerating(sys.version_info >= (3, 14)):  # it is evaluated on first use
                self._expression(statement.annotation, assigned)
        is_declaration = statement.value is None and isinstance(statement.target, ast.Name)
        if not is_declaration:
            self._expression(statement.target, assigned)

    def _with(self, statement: ast.With | ast.AsyncWith, assigned: set[str]) -> None:
        for item in statement.items:
            self._expression(item, assigned)
        managers = [item.context_expr for item in statement.items]
        with self._tolerating(any(_CATCHES_NAME_ERROR & loads(each) for each in managers)):
            if "suppress" in map(called_name, managers):  # the block may end early
                self._branch(statement.body, assigned)
            else:
                self._block(statement.body, assigned)

    def _try(self, statement: ast.Try | ast.TryStar, assigned: set[str]) -> None:
        handled = [handler.type for handler in statement.handlers]
        with self._tolerating(any(each is None or _CATCHES_NAME_ERROR & loads(each) for each in handled)):
            on_every_path = self._branch(statement.body, assigned)
        self._block(statement.orelse, on_every_path)
        for handler in statement.handlers:
            inside = set(assigned)
            self._expression(handler.type, inside)
            inside.update(names_bound_by(handler))
            self._block(handler.body, inside)
            inside.difference_update(names_bound_by(handler))  # Python deletes it after the handler
            on_every_path &= inside
        self._block(statement.finalbody, assigned)
        assigned |= on_every_path

    def _match(self, statement: ast.Match, assigned: set[str]) -> None:
        self._expression(statement.subject, assigned)
        for case in statement.cases:
            inside = set(assigned)
            self._expression(case.pattern, inside)
            inside.update(bindings(case.pattern))
            self._expression(case.guard, inside)
            self._block(case.body, inside)

    def _definition(
        self, statement: ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef, assigned: set[str]
    ) -> None:
        uses = self._uses_of(statement)
        read = uses.now | (uses.in_annotations - {statement.name})
        if statement.decorator_list:  # a decorator may call the function
            read = read | (uses.later - {statement.name})
        # The body of a class runs at once, and may handle a missing name.
        may_catch = isinstance(statement, ast.ClassDef) and any(
            isinstance(node, ast.Try) for node in ast.walk(statement)
        )
        for name in sorted(read):
            self._read(name, statement.lineno, assigned, is_certain=name in uses.now and not may_catch)
        assigned |= uses.assigned
        # Another branch may define the same name differently.
        self.later.setdefault(statement.name, set()).update(uses.later)
