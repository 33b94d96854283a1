"""Finds what code is written to do on any of its branches, including those that did not run."""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Iterable, Iterator
from typing import Final

from lakeshore.analysis.read_only import changed_by, may_be_read_only
from lakeshore.analysis.scopes import COMPREHENSIONS, FUNCTIONS, as_module, bindings, loads
from lakeshore.analysis.syntax import called_name

_Function = ast.FunctionDef | ast.AsyncFunctionDef
_CHANGES_ARGUMENT: Final = re.compile(
    r"\w*shuffle|(set|del)attr|fill\w*|put\w*|place|copyto|at|heap\w+|insort\w*|nan_to_num|next|\w+_"
)
_EXPORTS: Final = re.compile(r"(save|dump|to_|tofile|plot|show|print)\w*")
_SHOWS: Final = re.compile(r"p?print|display|\w*(plot|show)")
_BRANCHES: Final = (ast.If, ast.IfExp, ast.Match, ast.While, ast.For, ast.BoolOp, *COMPREHENSIONS)


@functools.lru_cache(maxsize=1024)
def _nodes_of(tree: ast.AST) -> list[ast.AST]:
    """Return the nodes that run with a statement. The body of a function that it defines does not."""
    nodes = [tree]
    for node in nodes:  # the list grows
        nodes += node.decorator_list if isinstance(node, FUNCTIONS) else ast.iter_child_nodes(node)
    return nodes


def _roots(node: ast.AST) -> set[str]:
    """Return the variables of which an expression may be a part."""
    match node:
        case ast.Name(id=name):
            return {name}
        case ast.Attribute(value=owner) | ast.Subscript(value=owner) | ast.Starred(value=owner):
            return _roots(owner)
        case ast.Call(func=ast.Attribute(value=owner, attr=method)) if method not in ("copy", "clone"):
            return _roots(owner)
        case ast.Call(func=ast.Name(id="vars" | "getattr"), args=[owner, *_]):
            return _roots(owner)
    return set()


class Intent:
    """Some statements, together with the user's functions that they call.

    Parameters
    ----------
    definitions : iterable
        The functions and methods that they may call. Calls are matched by name.

    Attributes
    ----------
    nodes : list
        All nodes that may run.
    calls : set of str
        The names of all functions that are called.
    """

    def __init__(self, statements: list[ast.stmt], definitions: Iterable[ast.AST]) -> None:
        self._statements = statements
        self._functions: dict[str, list[_Function]] = {}
        for each in definitions:
            if isinstance(each, FUNCTIONS):
                self._functions.setdefault(each.name, []).append(each)
        self._targets_of: dict[_Function, set[str]] = {}
        self.calls: set[str] = set()
        self.nodes = [node for statement in statements for node in _nodes_of(statement)]
        for node in self.nodes:  # the list grows
            if isinstance(node, ast.Call) and called_name(node) not in self.calls:
                self.calls.add(called_name(node))
                for function in self._functions.get(called_name(node), ()):
                    self.nodes += (inner for each in function.body for inner in _nodes_of(each))

    @property
    def calls_in_branch(self) -> bool:
        """Whether other values may lead to other calls."""
        branches = (node for node in self.nodes if isinstance(node, _BRANCHES))
        return any(isinstance(inner, ast.Call) for node in branches for inner in ast.walk(node))

    @property
    def seeds(self) -> bool:
        """Whether it calls what looks like the setter of a seed."""
        return any("seed" in name for name in self.calls)

    @property
    def calls_for_effect(self) -> bool:
        """Whether it discards the result of a call that does more than show something."""
        discarded = (node.value for node in self.nodes if isinstance(node, ast.Expr))
        calls = (node for node in discarded if isinstance(node, ast.Call))
        return not all(_SHOWS.fullmatch(called_name(call)) for call in calls)

    @property
    def passed(self) -> set[str]:
        """The variables that it passes to a function, as a whole or in part."""
        arguments = [each for node in self.nodes if isinstance(node, ast.Call) for each in node.args]
        arguments += (node.value for node in self.nodes if isinstance(node, ast.keyword))
        return set[str]().union(*map(_roots, arguments))

    @property
    def indexed(self) -> set[str]:
        """The variables in which it looks up a key that is not a constant."""
        lookups = (node for node in self.nodes if isinstance(node, ast.Subscript))
        return {name for node in lookups if not isinstance(node.slice, ast.Constant) for name in _roots(node)}

    @property
    def assigned_globals(self) -> set[str]:
        """The variables that the functions declare as global."""
        return {name for node in self.nodes if isinstance(node, ast.Global) for name in node.names}

    @functools.cached_property
    def targets(self) -> set[str]:
        """The variables whose objects it is meant to change in place."""
        return self._targets(self._statements)

    def _targets(self, statements: list[ast.stmt]) -> set[str]:
        nodes = [node for statement in statements for node in _nodes_of(statement)]
        simple = [node for node in nodes if isinstance(node, ast.stmt) and not hasattr(node, "body")]
        names = changed_by(simple)
        for node in nodes:
            if isinstance(node, ast.AugAssign):
                names |= _roots(node.target)
            elif isinstance(node, ast.Call):
                names.update(self._targets_of_call(node))
            elif isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
                name = called_name(node.value)
                if not (may_be_read_only(name) or _EXPORTS.fullmatch(name)):
                    names |= _roots(node.value)  # a method whose result is discarded
        for node in reversed(nodes):  # as in `for p in model.parameters(): p.requires_grad = False`
            match node:
                case ast.For(target, source) | ast.comprehension(target, source):
                    if names & bindings(target).keys():
                        names |= loads(source)
                case ast.Assign([ast.Name(id=name)], source) if name in names:
                    names |= _roots(source)
        return names

    def _targets_of_call(self, call: ast.Call) -> Iterator[str]:
        name = called_name(call)
        keywords = (node for node in ast.walk(call) if isinstance(node, ast.keyword))
        if call.args and any(each.arg in ("copy", "inplace", "overwrite_input") for each in keywords):
            yield from _roots(call.args[0])
        if name in ("append", "extend", "insert", "setdefault"):
            yield from _roots(call)
        if call.args and _CHANGES_ARGUMENT.fullmatch(name):
            yield from _roots(call.args[0])
        for function in self._functions.get(name, ()):
            if function not in self._targets_of:
                self._targets_of[function] = set()  # it may be recursive
                self._targets_of[function] = self._targets(function.body)
            inner = self._targets_of[function]
            parameters = [each.arg for each in (*function.args.posonlyargs, *function.args.args)]
            receiver = [call.func] if parameters[:1] in (["self"], ["cls"]) else []
            arguments = dict(zip(parameters, [*receiver, *call.args], strict=False))
            arguments |= {each.arg: each.value for each in call.keywords if each.arg}
            for parameter in inner & arguments.keys():
                yield from _roots(arguments[parameter])
            local = bindings(as_module(*function.body)).keys() - self.assigned_globals
            yield from inner.difference(parameters, arguments, local)
