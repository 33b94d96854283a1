"""Complete a history from the source of the statements that were not observed one by one.

These are the statements of jobs, those under ``%%time``, and those from before the observation began. Each
of their calls is assumed to draw random numbers and to change its arguments, as far as the observation of the
whole cell allows that. A wrong assumption only makes a job repeat more statements.
"""

from __future__ import annotations

import ast
import contextlib
import copy
from collections.abc import Iterable
from dataclasses import replace
from typing import Any

from lakeshore.analysis.cell_names import CellNames, magic_of, timed_body
from lakeshore.analysis.mutations import Intent
from lakeshore.analysis.parsing import parse_source
from lakeshore.analysis.read_only import only_reads
from lakeshore.analysis.scopes import DEFINITIONS, FUNCTIONS, as_module, bindings, loads
from lakeshore.analysis.syntax import Function, first_line_of, source_of
from lakeshore.analysis.top_values import assigned_values, constant_of
from lakeshore.base.graphs import reached_from
from lakeshore.cell_jobs.reuse.derivations import may_share
from lakeshore.cell_jobs.reuse.history.recorder import History, generator_resource
from lakeshore.cell_jobs.reuse.history.records import ANY_FILE, STATE, Executed, Execution, literal_of
from lakeshore.cell_jobs.reuse.history.written import add_written, written_effect
from lakeshore.cells import generators


class Completed:
    """A copy of a history in which each record is a single statement.

    Attributes
    ----------
    executions : list of Execution
        All but the running one.
    """

    def __init__(self, shell: Any, history: History) -> None:
        self._shell = shell
        self._generators = set(map(generator_resource, generators.states()))
        self._functions: dict[str, list[Function]] = {}  # the functions within each definition
        self._redefined: set[str] = set()
        self._later: dict[str, set[str]] = {}  # the globals that the code within each variable may read
        self._holds: dict[str, set[str]] = {}  # the variables whose objects each one may contain
        executions = [each for each in history.executions if each is not history.current]
        known = {each.count for each in history.executions}
        for count, text in enumerate(shell.history_manager.input_hist_raw[: history.current.count]):
            if text and count not in known:
                executions.append(Execution(count, None, text, is_observed=False))
        self.executions = list(map(self._completed, sorted(executions, key=lambda each: each.count)))
        running = self._completed(replace(history.current, is_observed=True))
        if running.statements:  # they precede the call of the magic
            self.executions.append(replace(running, id=None, text=""))
        _add_repeated_seeds(record for each in self.executions for record in each.statements)

    def globals_of(self, names: Iterable[str]) -> set[str]:
        """Return the globals that the functions within some variables may read."""
        direct = (each for name in names for each in self._later.get(name, ()))
        return reached_from(direct, self._later.get)

    def is_redefined(self, name: str) -> bool:
        """Return whether a function or a class has had other code than it has now."""
        return name in self._redefined

    def _parse(self, text: str) -> ast.Module | None:
        return parse_source(self._python(text))

    def _python(self, text: str) -> str:
        try:
            return str(self._shell.transform_cell(text))
        except (SyntaxError, ValueError):
            return ""

    def _completed(self, execution: Execution) -> Execution:
        if not execution.is_observed:
            return replace(
                execution, statements=self._split(execution.count, self._python(execution.text), None)
            )
        statements = []
        if execution.first_line > 1:
            statements = self._split(
                execution.count, self._python(execution.text), None, execution.first_line
            )
        for record in execution.statements:
            if record.is_block:
                statements += self._bounded(record)
                continue
            own = copy.deepcopy(record)
            tree = own.tree()
            if own.reads & own.writes and own.obstacle is None:  # a loop reads the variables that it assigns
                own.reads -= bindings(tree).keys() - self._reads(tree) - own.indirect
            self._learn(own, tree)
            statements.append(own)
        return replace(execution, statements=statements)

    def _reads(self, tree: ast.Module) -> set[str]:
        names = CellNames(tree, self._parse, 0)
        return {*names.reads, *names.mentions, *names.deletes}

    def _learn(self, record: Executed, tree: ast.Module) -> None:
        functions = [node for node in ast.walk(tree) if isinstance(node, Function)]
        later = set[str]().union(*map(_globals_in, functions), self.globals_of(record.reads))
        holds = record.shares.union(*(self._holds.get(name, ()) for name in record.shares))
        for name in record.assigns:
            is_plain = name in record.after
            former = self._functions.get(name)
            if former and list(map(ast.dump, former)) != list(map(ast.dump, functions)):
                self._redefined.add(name)
            self._functions[name] = functions
            self._later[name] = set() if is_plain else later
            self._holds[name] = set() if is_plain else holds

    def _bounded(self, block: Executed) -> list[Executed]:
        """Return the statements of a block, which together have exactly its observed results."""
        parts = self._split(block.count, block.source, block)
        if block.obstacle is not None or not parts:
            return [copy.deepcopy(block)]
        calling = [part for part in parts if "(" in part.source] or parts
        for part in calling:
            if ANY_FILE in part.reads:
                part.reads.update(name for name in block.reads if not name.isidentifier())
        for name in block.writes:
            writers = [part for part in parts if name in part.writes]
            if not writers:
                saving = [part for part in calling if ANY_FILE in part.may_change and not name.isidentifier()]
                writers = saving or calling
                for part in writers:
                    part.changes.add(name)
            if name in block.before:
                writers[0].before[name] = block.before[name]
            if name in block.after:
                writers[-1].after[name] = block.after[name]
        if not any(part.effect for part in parts):
            for part in [part for part in calling if ANY_FILE in part.may_change] or calling:
                part.effect = block.effect
        return parts

    def _split(self, count: int, text: str, block: Executed | None, end: int | None = None) -> list[Executed]:
        """Return the statements of some Python source that start before the line `end`."""
        tree = parse_source(text) or as_module()
        body = _inner_cell(tree)
        if body is not None:
            return self._split(count, "\n" + self._python(body), block)
        lines = [f"{line}\n" for line in text.split("\n")]
        records = []
        for node in tree.body:
            if end is None or node.lineno < end:
                record = Executed(count, first_line_of(node), source_of(node, lines))
                with contextlib.suppress(SyntaxError):  # only the compiler rejects it, so it has not run
                    self._infer(record, node, block)
                    records.append(record)
        return records

    def _infer(self, record: Executed, node: ast.stmt, block: Executed | None) -> None:
        tree = as_module(node)
        values = self._shell.user_ns
        names = CellNames(tree, self._parse, 0)
        statements = [node, *(each for inner in names.inner for each in inner.body)]
        record.reads = self._reads(tree)
        if not isinstance(node, DEFINITIONS):
            record.indirect = self.globals_of(record.reads)
        record.reads |= record.indirect
        functions = [each for within in self._functions.values() for each in within]
        intent = Intent(statements, functions)
        bound = set(bindings(as_module(*statements)))
        record.changes = intent.assigned_globals
        (record.changes if isinstance(node, (ast.If, ast.Try, ast.Match)) else record.assigns).update(bound)
        for path, value, _ in assigned_values(tree):
            with contextlib.suppress(ValueError):
                if (
                    len(path) == 1
                    and isinstance(value, ast.expr)
                    and (text := literal_of(constant_of(value)))
                ):
                    record.after[str(path[0])] = text
        record.effect = written_effect(intent, values, is_observed=False)
        if intent.calls & {"input", "getpass"}:
            record.obstacle = "asks for input"
        if any(magic.name == "lakeshore" for magic in names.magics):
            record.obstacle = "is a command of lakeshore"
        record.seconds = float("inf") if block is None else block.seconds
        known = record.reads & self._holds.keys()
        record.shares = {name for name in known if name not in values or may_share(values[name])}
        is_command = record.effect or record.obstacle or (names.magics and not names.inner)
        runs = bool(intent.calls) and not is_command and not isinstance(node, DEFINITIONS)
        defined = {each.name for each in functions if isinstance(each, FUNCTIONS)}
        targets = self._with_aliases(intent.targets & record.shares)
        changed = (
            self._with_aliases(record.shares) if runs and not only_reads(statements, defined) else targets
        )
        drawn = self._generators if runs else set()
        record.changes |= (changed | drawn) if block is None else (changed | drawn) & block.writes
        record.may_change |= targets
        record.seeded = {name for name in record.changes if name.startswith(STATE) and intent.seeds}
        if block is not None:
            record.seeded |= block.seeded & record.changes
        add_written(record, intent, values, self._generators)
        self._learn(record, tree)

    def _with_aliases(self, names: set[str]) -> set[str]:
        """Return some variables together with those that they may contain, and all that contain these."""
        values = self._shell.user_ns
        within = names.union(*(self._holds.get(name, ()) for name in names))
        within = {name for name in within if name in names or not issubclass(type(values.get(name)), type)}
        found = within | {name for name, held in self._holds.items() if held & within}
        return {name for name in found if name not in values or may_share(values[name])}


def _add_repeated_seeds(records: Iterable[Executed]) -> None:
    """Complete the statements that set a seed again. Without a draw in between, they changed no state."""
    states: dict[str, str | bytes] = {}
    by_source: dict[str, Executed] = {}
    for record in records:
        former = by_source.get(record.source, record)
        for name in (former.seeded - record.writes) & states.keys():
            if former.after.get(name) == states[name]:
                record.before[name] = record.after[name] = states[name]
                record.seeded.add(name)
                record.changes.add(name)
                record.assigns |= former.assigns & {name}
        by_source[record.source] = record
        states |= record.after


def _globals_in(function: Function) -> set[str]:
    nodes = list(ast.walk(function))
    local = {node.arg for node in ast.walk(function.args) if isinstance(node, ast.arg)}
    declared = {name for node in nodes if isinstance(node, ast.Global) for name in node.names}
    return (loads(function) - local - bindings(function).keys()) | declared


def _inner_cell(tree: ast.Module) -> str | None:
    """Return the code under ``%%time``, ``%%capture``, or a ``%%lakeshore run`` that waits for its job."""
    match tree.body:
        case [ast.Expr(value=ast.Call() as call)] if magic := magic_of(call):
            words = magic.arguments.replace("=", " ").split()
            is_job = magic.name == "lakeshore" and words[:1] == ["run"]
            if timed_body(tree) or (is_job and {"--grid", "--background"}.isdisjoint(words)):
                return magic.body
    return None
