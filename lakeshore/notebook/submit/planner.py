"""Decide what `%%lakeshore submit` submits: the calls in the last statement, a function, or the whole cell.

`plan` decides based on the last statement, unless an earlier call returns a generator that nothing runs.
It runs no user code, except to import a function that the cell calls.
"""

from __future__ import annotations
import __future__

import ast
import builtins
import importlib.util
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from types import FunctionType
from typing import Any, Final, Literal, NamedTuple

from IPython.core.error import UsageError

from lakeshore import wire
from lakeshore.analysis.bytecode import globals_assigned
from lakeshore.analysis.cell_names import magic_of
from lakeshore.analysis.dynamic import may_use_undefined_names
from lakeshore.analysis.imports import modules_named_by
from lakeshore.analysis.known_syntax import is_all_known
from lakeshore.analysis.name_flow import free_names, required_names
from lakeshore.analysis.parsing import compile_tree, parse_cell
from lakeshore.analysis.scopes import (
    DEFINITIONS,
    FUNCTIONS,
    as_module,
    bindings,
    has_star_import,
    loads,
    own_nodes,
)
from lakeshore.analysis.syntax import last_name
from lakeshore.analysis.tree_copies import copy_of
from lakeshore.base.text import nearest, one_line, plural
from lakeshore.functions.thunk import result_of
from lakeshore.notebook.submit.hints import assigned_names, local_work
from lakeshore.notebook.submit.idle_calls import Callee, Callees, IdleCalls, is_function
from lakeshore.notebook.submit.source import Source

Shape = Literal["call", "def", "cell"]
COLLECT = "__lakeshore_call__"
_IPYTHON = frozenset({"display", "exit", "quit"})
"""Builtins that an IPython kernel adds."""
_IN_TURN = frozenset({"epoch", "step"})
"""Loop variables which suggest that each iteration depends on the previous one, unlike in a sweep."""
_NOT_IN_NAMES = re.compile(r"[^\w.-]+")
_SUBMITS: Final = frozenset({"thunk", "submit", "submit_many", "map", "remote", "schedule"})
"""In the arguments of these functions, `result_of` is meant for a job that the cell itself submits."""


@dataclass(frozen=True, slots=True)
class Plan:
    """The parts of a cell that run in the notebook and the parts that are submitted.

    Attributes
    ----------
    shape : {"call", "def", "cell"}
        Whether the cell submits calls, one function, or itself as a whole.
    name : str
        The job name: the function's name, or ``"cell-N"``.
    label : str
        The submitted source, shortened for the panel.
    filename : str
        The file name in tracebacks: ``<lakeshore NAME cell N>``.
    local : ast.Module
        The code that runs in the notebook first. Empty for a whole cell.
    calls : ast.Expression or None
        For shape "call": a function that calls its argument with ``(callee, *args, **kwargs)`` once for each
        job, and returns the results in the same structure (list, tuple or dict) as in the source.
    after : tuple of ast.stmt
        For shape "call": the statements that run in the notebook once the job is submitted.
    targets : tuple of str
        The variables that the last statement assigns. For shape "call", they receive the job id, or the
        structure of ids. For a whole cell, they only name its job.
    fn : str or None
        For shape "def": the name of the function.
    results : tuple of str
        For shape "cell": the ids that it passes to `result_of`.
    assigned : tuple of str
        For shape "cell": the variables that it assigns.
    hints : tuple of str
        The hints to print.
    """

    shape: Shape
    name: str
    label: str
    filename: str
    local: ast.Module
    calls: ast.Expression | None = None
    after: tuple[ast.stmt, ...] = ()
    targets: tuple[str, ...] = ()
    fn: str | None = None
    results: tuple[str, ...] = ()
    assigned: tuple[str, ...] = ()
    hints: tuple[str, ...] = ()


def plan(
    source: Source,
    namespace: Mapping[str, Any],
    *,
    number: str,
    name: str | None = None,
    fn: str | None = None,
    whole: bool = False,
    flags: int = 0,
) -> Plan:
    """Decide what a cell submits. If `UsageError` or `SyntaxError` is raised, none of the cell has run.

    Parameters
    ----------
    namespace : mapping
        The notebook's variables.
    number : str
        The cell's execution count.
    name : str, optional
        The job name.
    fn, whole : str, bool
        Submit this function (`--fn`), or the whole cell (`--cell`).
    flags : int
        Compiler flags of the active `__future__` features.
    """
    planner = _Planner(source, namespace, number, name, flags)
    planner.refuse_discarded(fn)
    if fn is not None:
        return planner.as_def(fn)
    calls = None if whole or source.indivisible else planner.as_calls()
    # The calls of a last statement that is submitted are jobs.
    submitted = set(ast.walk(source.tree.body[-1])) if calls else set()
    idle = [call for call in planner.idle if call not in submitted and planner.callees.is_lazy(call)]
    if idle:
        return planner.as_earlier_call(idle, may_split=not whole)
    if calls is not None:
        return calls
    is_def = isinstance(source.tree.body[-1], FUNCTIONS) and all(map(_is_definition, source.tree.body))
    if is_def and not (whole or source.indivisible):
        return planner.as_def(planner.uncalled_function())
    return planner.as_cell()


class _JobCall(NamedTuple):
    """A call that becomes a job. `shadowed` contains the variables of the enclosing comprehensions."""

    node: ast.Call
    callee: Callee
    shadowed: frozenset[str]


@dataclass
class _Planner:
    source: Source
    namespace: Mapping[str, Any]
    number: str
    name: str | None
    flags: int

    def __post_init__(self) -> None:
        self.body = self.source.tree.body
        self.callees = Callees(self.source.bound, self.namespace)
        self.defs = {stmt.name: stmt for stmt in self.body if isinstance(stmt, FUNCTIONS)}
        self.idle = list(IdleCalls(self.source.tree, self.namespace, self.callees).find())

    def make(self, shape: Shape, name: str, label: str, local: ast.Module, **fields: Any) -> Plan:
        name = self.name or name
        if name in ("cell", f"cell-{self.number}"):
            filename = f"<lakeshore cell {self.number}>"
        else:
            filename = f"<lakeshore {_NOT_IN_NAMES.sub('-', name)} cell {self.number}>"
        return Plan(shape, name, label, filename, local, **fields)

    def as_calls(self) -> Plan | None:
        """Plan a last statement that is a call, or a list, tuple, dict or comprehension of calls."""
        last = self.body[-1]
        targets = _targets_of(last)
        value = getattr(last, "value", None)
        if value is None or not (targets or isinstance(last, ast.Expr)):
            return None
        elements = list(_elements(value))
        calls: list[_JobCall] = []
        for node, shadowed in elements:
            if isinstance(node, ast.Call):
                callee = self.callees.of(node.func, shadowed)
                if callee is not None:
                    calls.append(_JobCall(node, callee, shadowed))
        if not calls and isinstance(value, ast.Call) and self.is_assigned_job(value, targets):
            self.refuse_submitting(value)
            calls.append(_JobCall(value, Callee(ast.unparse(value.func), False, may_stay=True), frozenset()))
        if len(calls) < len(elements):
            return None
        if any(call.callee.may_stay and self.has_users_call(call) for call in calls):
            return None
        for call in calls:
            self.refuse_nested(call.node, call.callee, call.shadowed)
        arguments = ast.arguments([], [ast.arg(COLLECT)], None, [], [], None, [])
        expression = ast.Expression(ast.copy_location(ast.Lambda(arguments, _collected(value)), value))
        plan = self.make(
            "call",
            calls[0].callee.text.rpartition(".")[2],
            one_line(" ".join(ast.unparse(value).split()), 60),
            ast.Module(self.body[:-1], []),
            calls=ast.fix_missing_locations(expression),
            targets=targets,
        )
        self.source.check_used([call.node for call in calls])
        return plan

    def is_assigned_job(self, call: ast.Call, targets: tuple[str, ...]) -> bool:
        """Return whether the call of any callable is meant as the job, and not as the cell's last step."""
        if not targets or not loads(call).isdisjoint(targets):  # `df = df.dropna()` must not lose `df`
            return False
        if not loads(call.func) <= {*self.namespace, *self.source.bound}:  # a built-in, or a mistake
            return False
        # All but the call itself would run in the kernel. `Trainer(cfg).fit()` only creates an object there.
        parts = [call.func, *call.args, *(each.value for each in call.keywords)]
        return not (
            self.source.uses_ipython
            or local_work([*self.body[:-1], *(ast.copy_location(ast.Expr(each), call) for each in parts)], "")
            or any(not (last_name(each.func) or "")[:1].isupper() for each in _calls_below([call.func]))
            or any(isinstance(each, ast.GeneratorExp) for each in parts)
            or any(_is_missing(name) for stmt in self.body for name in modules_named_by(stmt))
        )

    def as_earlier_call(self, idle: list[ast.Call], *, may_split: bool) -> Plan:
        """Plan the statement with all `idle` calls as the last one. Those after it run in the notebook."""
        values = [getattr(stmt, "value", None) for stmt in self.body]
        has_all = [value is not None and [node for node, _ in _elements(value)] == idle for value in values]
        if not may_split or not any(has_all):
            raise _never_runs(idle[0])
        end = has_all.index(True) + 1
        plan = self.with_body(self.body[:end]).as_calls()
        later = (node for value in values[end:] if value is not None for node, _ in _elements(value))
        has_other_job = any(isinstance(node, ast.Call) and self.callees.is_users(node.func) for node in later)
        unrelated = [stmt for stmt in self.body[end:] if plan and loads(stmt).isdisjoint(plan.targets)]
        # If no later line uses the id, a line that computes something may be the purpose of the cell.
        is_unclear = unrelated == self.body[end:] and bindings(as_module(*unrelated))
        if plan is None or has_other_job or is_unclear or local_work(unrelated, plan.label):
            raise _never_runs(idle[0])
        return replace(plan, after=tuple(self.body[end:]))

    def with_body(self, body: list[ast.stmt]) -> _Planner:
        tree = as_module(*body)
        return replace(self, source=replace(self.source, tree=tree, bound=bindings(tree)))

    def refuse_discarded(self, fn: str | None) -> None:
        """Reject a generator that is discarded by a function which the cell uses or submits."""
        used = {fn, getattr(self.body[-1], "name", None), *loads(self.source.tree)}
        for function in (self.defs[name] for name in self.defs if name in used):
            parameters = (node.arg for node in ast.walk(function.args) if isinstance(node, ast.arg))
            own = frozenset({*parameters, *bindings(function)} - {function.name})
            for node in own_nodes(function):
                if (
                    isinstance(node, ast.Expr)
                    and isinstance(node.value, ast.Call)
                    and self.callees.is_lazy(node.value, own)
                ):
                    raise _never_runs(node.value)

    def has_users_call(self, call: _JobCall) -> bool:
        """Return whether the arguments of a call contain a call of one of the user's functions."""
        inner = _calls_below([*call.node.args, *call.node.keywords])
        callees = (self.callees.of(each.func, call.shadowed) for each in inner)
        return any(callee is not None and callee.is_users for callee in callees)

    def refuse_nested(self, call: ast.Call, outer: Callee, shadowed: frozenset[str]) -> None:
        for inner in _calls_below([*call.args, *call.keywords]):
            callee = self.callees.of(inner.func, shadowed)
            if callee is not None and callee.is_users and not (callee.may_stay or callee.is_editable):
                raise UsageError(
                    f"line {inner.lineno}: cannot tell which call to submit, because {callee.text}(...) is "
                    f"nested inside {outer.text}(...). To run the inner call in the kernel, assign its "
                    "result to a variable first. To submit the whole cell, add --cell"
                )

    def as_def(self, fn: str) -> Plan:
        if fn not in self.defs and fn not in self.source.bound and not is_function(self.namespace.get(fn)):
            known = [
                *self.defs,
                *(k for k, v in self.namespace.items() if is_function(v) and not k.startswith("_")),
            ]
            raise UsageError(f"--fn {fn}: function not found in the cell or notebook.{nearest(fn, known)}")
        self.source.check_used([ast.Name(fn, ast.Load())])
        return self.make("def", fn, f"def {fn}", self.source.tree, fn=fn)

    def uncalled_function(self) -> str:
        """Return the name of the only function that the rest of the cell does not refer to."""
        mentioned: set[str] = set()
        for stmt in self.body:
            used = loads(stmt)
            if isinstance(stmt, FUNCTIONS):  # a recursive call does not count
                used = used - {stmt.name}
            mentioned |= used
        uncalled = [name for name in self.defs if name not in mentioned]
        if len(uncalled) != 1:
            names = uncalled or list(self.defs)
            why = "no other function calls them" if uncalled else "each is used elsewhere in the cell"
            raise UsageError(
                f"cannot tell which function to submit. The candidates are {', '.join(names)} ({why}). "
                f"Choose one with --fn, such as --fn {names[-1]}"
            )
        return uncalled[0]

    def refuse_submitting(self, tree: ast.AST) -> None:
        for node in (n for n in ast.walk(tree) if isinstance(n, ast.Call)):
            match node.func:
                case ast.Attribute(value=ast.Name(id=base), attr="submit" | "map" | "remote" as verb):
                    if self.callees.is_udf(base):
                        raise UsageError(
                            f"line {node.lineno}: {base}.{verb}(...) submits a job by itself. Run this cell "
                            "without %%lakeshore submit"
                        )

    def as_cell(self) -> Plan:
        self.refuse_submitting(self.source.tree)
        n_lines = len(self.source.lines) - 1
        label = f"the whole cell, {n_lines} {plural(n_lines, 'line')}"
        targets = _targets_of(self.body[-1])
        timed = self.with_body([inner for stmt in self.body for inner in _untimed(stmt)])
        if call := next(filter(timed.callees.is_lazy, timed.idle), None):
            raise _never_runs(call)
        # A magic may define any name.
        missing = [] if self.source.uses_ipython else self.missing_names()
        return self.make(
            "cell",
            f"cell-{self.number}",
            label,
            as_module(),
            targets=targets,
            results=tuple(needed_results(timed.source.tree, self.namespace)),
            assigned=assigned_names(self.source.bound),
            hints=(*missing, *self.hints()),
        )

    def missing_names(self) -> list[str]:
        """Reject an undefined name that the job will read, and return hints about those that it may read."""
        code = compile_tree(self.source.tree, self.flags, f"<lakeshore cell {self.number}>")
        defined = {*self.namespace, *dir(builtins), *_IPYTHON}
        known = [name for name in self.namespace if not name.startswith("_")]
        for name in loads(self.source.tree):
            value = self.namespace.get(name)
            if isinstance(value, FunctionType):  # it may assign a `global`
                defined |= globals_assigned(value.__code__)
        flags = self.flags
        if sys.version_info >= (3, 14):  # it evaluates annotations only on demand
            flags |= __future__.annotations.compiler_flag
        for name, line in required_names(self.source.tree, flags=flags).items():
            if name in defined or (name.startswith("__") and name.endswith("__")):
                continue
            raise UsageError(
                f"line {line}: name {name!r} is not defined in this notebook. "
                f"Run the cell that defines it.{nearest(name, known)}"
            )
        if has_star_import(self.source.tree) or may_use_undefined_names(loads(self.source.tree)):
            return []
        defined |= globals_assigned(code) | set(self.source.bound)
        missing = free_names(self.source.tree, flags=flags).keys() - defined
        lines = {n.id: n.lineno for n in ast.walk(self.source.tree) if isinstance(n, ast.Name)}
        return [
            f"line {line}: {name!r} is not defined, so the job will fail on this line.{nearest(name, known)}"
            for name, line in lines.items()
            if name in missing and not name.startswith("__")
        ]

    def as_sweep(self, loop: ast.stmt) -> str | None:
        """Rewrite a loop as a list comprehension if its body is one call that uses the loop variable."""
        match loop:
            case ast.For(target=target, body=[ast.Expr(value=ast.Call() as call)], orelse=[]):
                if last_name(call.func) == "print" and [type(arg) for arg in call.args] == [ast.Call]:
                    _, call, *_ = _calls_below([call])
                names = {node.id for node in ast.walk(target) if isinstance(node, ast.Name)}
                callee, *inner = (self.callees.of(each.func) for each in _calls_below([call]))
                is_nested = any(each is not None and each.is_users for each in inner)
                if callee is not None and not is_nested and names & loads(call) and not names & _IN_TURN:
                    return ast.unparse(ast.ListComp(call, [ast.comprehension(target, loop.iter, [], 0)]))
        return None

    def hints(self) -> Iterable[str]:
        last = self.body[-1]
        sweep = self.as_sweep(last)
        if sweep is not None:
            yield (
                f"the loop runs as one job. If the calls are independent, write {sweep} "
                "to submit one job per call"
            )
        if isinstance(last, DEFINITIONS):
            other = next((stmt for stmt in self.body if not _is_definition(stmt)), last)
            yield (
                f"the whole cell is submitted because of line {other.lineno}, but the cell never calls "
                f"{last.name}. Call {last.name} on the last line, or add --fn {last.name}"
            )


def _targets_of(statement: ast.stmt) -> tuple[str, ...]:
    """Return the variables to which a statement assigns its whole value, if it assigns nothing else."""
    match statement:
        case ast.Assign(targets=targets) if all(isinstance(each, ast.Name) for each in targets):
            return tuple(each.id for each in targets if isinstance(each, ast.Name))
        case ast.AnnAssign(target=ast.Name(id=target), value=ast.expr()):
            return (target,)
    return ()


def _is_missing(module: str) -> bool:
    """Return whether the kernel lacks a module, which may be installed on the worker."""
    top = module.partition(".")[0]
    return bool(top) and top not in sys.modules and importlib.util.find_spec(top) is None


def _never_runs(call: ast.Call) -> UsageError:
    name = ast.unparse(call.func)
    return UsageError(
        f"line {call.lineno}: {name}(...) would not run, because it returns a generator or a coroutine that "
        f"the cell never iterates over or awaits. To submit the call, end the cell with `job = {name}(...)`, "
        f"or with `jobs = [{name}(...) for ...]` for several calls. To run the call within a job, as under "
        f"--cell or %%time, write `for _ in {name}(...): pass`, or await it"
    )


def _untimed(stmt: ast.stmt) -> list[ast.stmt]:
    """Return the statements that ``%time`` or ``%%time`` runs, or else the statement itself."""
    magic = magic_of(stmt.value) if isinstance(stmt, ast.Expr) and isinstance(stmt.value, ast.Call) else None
    tree = parse_cell(magic.python_texts()[0]) if magic and magic.name == "time" else None
    return ast.increment_lineno(tree, stmt.lineno - 1).body if tree and tree.body else [stmt]


def _elements(
    node: ast.expr, shadowed: frozenset[str] = frozenset()
) -> Iterator[tuple[ast.expr, frozenset[str]]]:
    """Yield the leaves of nested lists, tuples, dicts and comprehensions, with their loop variables."""
    match node:
        case ast.List() | ast.Tuple() if node.elts:
            for item in node.elts:
                yield from _elements(item, shadowed)
        case ast.Dict() if node.keys and None not in node.keys:  # a key of None stands for `**mapping`
            for item in node.values:
                yield from _elements(item, shadowed)
        case ast.ListComp(elt=item) | ast.DictComp(value=ast.expr() as item) if is_all_known(node):
            yield from _elements(item, shadowed | _loop_variables(node.generators))
        case _:
            yield node, shadowed


def _collected(calls: ast.expr) -> ast.expr:
    """Return a copy of a structure of calls, in which each passes its function to the collector instead."""
    calls = copy_of(calls)
    for call, _ in _elements(calls):
        assert isinstance(call, ast.Call)
        call.args.insert(0, call.func)
        call.func = ast.Name(COLLECT, ast.Load())
    return calls


def _loop_variables(generators: Iterable[ast.comprehension]) -> set[str]:
    """Return the names in the targets of a comprehension."""
    return {node.id for loop in generators for node in ast.walk(loop.target) if isinstance(node, ast.Name)}


def _is_definition(stmt: ast.stmt) -> bool:
    """Return whether a statement may precede a def that is submitted as the job."""
    if isinstance(stmt, ast.Expr) and isinstance(stmt.value, ast.Constant):
        return True
    plain = (*DEFINITIONS, ast.Import, ast.ImportFrom, ast.Assign, ast.AnnAssign)
    return isinstance(stmt, plain) or type(stmt).__name__ == "TypeAlias"


def _calls_below(nodes: Iterable[ast.AST]) -> Iterable[ast.Call]:
    """Yield the calls made by evaluating `nodes`, in source order. Skip the bodies of lambdas and defs."""
    for node in nodes:
        if isinstance(node, (ast.Lambda, *DEFINITIONS)):
            continue
        if isinstance(node, ast.Call):
            yield node
        yield from _calls_below(ast.iter_child_nodes(node))


def needed_results(tree: ast.Module, namespace: Mapping[str, Any]) -> list[str]:
    """Return the ids that a cell passes to `result_of`. Reject a call whose argument only the job knows."""
    own = {node.id for node in ast.walk(tree) if isinstance(node, ast.Name) and type(node.ctx) is ast.Store}
    own |= {node.arg for node in ast.walk(tree) if isinstance(node, ast.arg)}
    ids = []
    for call in _calls(tree, namespace):
        (argument,) = call.args
        place = f"line {call.lineno}: {ast.unparse(call)}"
        if loads(argument) & own or any(isinstance(node, ast.Call) for node in ast.walk(argument)):
            if any(isinstance(node, ast.Call) and _submits(node) for node in ast.walk(tree)):
                continue
            raise UsageError(
                f"{place} cannot give the result, because its argument is computed inside the job. Assign "
                "the results in an earlier cell, such as values = result_of(jobs), and use that variable here"
            )
        try:
            value = result_of(eval(ast.unparse(argument), dict(namespace)))  # noqa: S307 - the user's own
        except Exception as error:
            raise UsageError(f"{place} failed with {type(error).__name__}: {error}") from error
        ids += wire.results_in(wire.pack(value))
    return ids


def _submits(call: ast.Call) -> bool:
    return getattr(call.func, "id", getattr(call.func, "attr", None)) in _SUBMITS


def _calls(node: ast.AST, namespace: Mapping[str, Any]) -> Iterator[ast.Call]:
    match node:
        case ast.Call() if _submits(node):
            return
        case ast.Call(func=ast.Name(id=name), args=[_]):
            if namespace.get(name, result_of if name == "result_of" else None) is result_of:
                yield node
        case ast.Call(func=ast.Attribute(value=ast.Name(id=name), attr="result_of"), args=[_]):
            if name == "lakeshore" or namespace.get(name) is sys.modules["lakeshore"]:
                yield node
    for child in ast.iter_child_nodes(node):
        yield from _calls(child, namespace)
