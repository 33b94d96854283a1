"""Distinguishes code that uses the date or the time as data from code that only measures durations."""

from __future__ import annotations

import ast
from collections.abc import Collection, Iterable
from typing import Final

from lakeshore.analysis.syntax import called_name, last_name, parents_in

_DATES: Final = frozenset(
    {"time", "time_ns", "now", "utcnow", "today", "localtime", "gmtime", "ctime", "asctime"}
)
_COUNTERS: Final = frozenset(
    {"perf_counter", "perf_counter_ns", "monotonic", "monotonic_ns", "process_time", "default_timer"}
)
"""Clocks without a date, whose readings only have a meaning in differences."""
_TAKE_A_ZONE: Final = ("now", "today")
_PARSERS: Final = frozenset({"Timestamp", "to_datetime", "datetime64"})
WORDS: Final = _DATES | _COUNTERS | _PARSERS | {"strftime"}
"""Code that has none of these identifiers does not read a clock."""


class ClockUse:
    """How some code uses clocks.

    A *timer* is a variable, an attribute or a parameter that holds a reading. Timers are matched by their
    last name in all of the code, so one method may start a timer that another one reads.

    Parameters
    ----------
    earlier : collection of str
        The variables that hold a reading before the code runs.
    """

    def __init__(self, trees: Iterable[ast.AST], earlier: Collection[str] = ()) -> None:
        trees = list(trees)
        self._parents = parents_in(trees)
        nodes = [*trees, *self._parents]
        self._functions = {node.name: node for node in nodes if isinstance(node, ast.FunctionDef)}
        self._aliases = {node.asname: node.name for node in nodes if isinstance(node, ast.alias)}
        self._timers = set(earlier)
        while new := {self._receiver(node) for node in self._readings()} - self._timers - {""}:
            self._timers |= new

    def started_by(self, statements: Iterable[ast.stmt]) -> set[str]:
        """Return the variables to which statements of the code assign nothing but a reading."""
        assignments = (each for each in statements if isinstance(each, ast.Assign))
        return {last_name(each.targets[0]) for each in assignments if self._clock_of(each.value)}

    @property
    def uses_date(self) -> bool:
        """Whether the date or the time of day may affect more than a duration."""
        dates = (node for node in self._parents if self._clock_of(node) not in ("", *_COUNTERS))
        return not all(self._only_times(node, set()) for node in dates)

    def only_measures_from(self, timer: str) -> bool:
        """Return whether the code uses a timer only in differences and comparisons with other readings."""
        return all(self._only_times(node, {timer}) for node in self._loads(timer))

    def _clock_of(self, node: ast.AST) -> str:
        """Return the name of the clock that a node calls, or ""."""
        if not isinstance(node, ast.Call):
            return ""
        name = called_name(node)
        if isinstance(node.func, ast.Name):
            name = self._aliases.get(name, name)
        if name == "strftime":  # the method of a date formats that date
            is_of_module = isinstance(node.func, ast.Name) or self._owner_of(node) == "time"
            is_reading = is_of_module and len(node.args) == 1
        elif name in _PARSERS:
            is_reading = any(getattr(each, "value", None) in _TAKE_A_ZONE for each in node.args)
        elif name in _TAKE_A_ZONE:
            is_reading = True
        else:
            is_reading = name in WORDS and not node.args and not node.keywords
        return name if is_reading else ""

    def _owner_of(self, call: ast.Call) -> str:
        name = last_name(getattr(call.func, "value", None))
        return self._aliases.get(name, name)

    def _is_reading(self, node: ast.AST) -> bool:
        if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add):  # a deadline
            return self._is_reading(node.left) or self._is_reading(node.right)
        return bool(self._clock_of(node)) or last_name(node) in self._timers

    def _readings(self) -> list[ast.AST]:
        return [node for node in self._parents if self._is_reading(node) and not _is_target(node)]

    def _loads(self, timer: str) -> list[ast.AST]:
        return [node for node in self._parents if last_name(node) == timer and not _is_target(node)]

    def _receiver(self, node: ast.AST) -> str:
        """Return the variable or the parameter that gets the value of a node, or ""."""
        parent = self._parents[node]
        match parent:
            case ast.Assign(targets=[target, *_]) | ast.AnnAssign(target=target) | ast.NamedExpr(target):
                return last_name(target)
            case ast.Tuple(elts=values):
                match self._parents.get(parent):
                    case ast.Assign(targets=[ast.Tuple(elts=targets)]) if len(targets) == len(values):
                        return last_name(targets[[*map(id, values)].index(id(node))])
            case ast.keyword(arg=str(name)) if called_name(self._parents[parent]) in self._functions:
                return name
            case ast.Call(args=values) if called_name(parent) in self._functions:
                parameters = self._functions[called_name(parent)].args.args
                names = [each.arg for each in parameters if each.arg != "self"]
                return next((name for name, value in zip(names, values, strict=False) if value is node), "")
        return ""

    def _only_times(self, node: ast.AST, followed: set[str]) -> bool:
        """Return whether a reading ends up only in differences and comparisons with other readings."""
        parent = self._parents.get(node)
        match parent:
            case ast.BinOp(left, ast.Sub(), right) | ast.Compare(left, _, [right]):
                is_unset = isinstance(right, ast.Constant) and right.value is None
                return is_unset or (self._is_reading(left) and self._is_reading(right))
            case ast.BinOp(op=ast.Add()):
                return self._only_times(parent, followed)
            case None:
                return False
        timer = self._receiver(node)
        if timer in followed:
            return True
        loads = self._loads(timer) if timer else []
        # A reading that nothing is measured from is a time stamp.
        return bool(loads) and all(self._only_times(each, {*followed, timer}) for each in loads)


def timers_of(statements: list[ast.stmt], words: Collection[str]) -> set[str]:
    """Return the timers that top-level statements with these identifiers start."""
    return set() if WORDS.isdisjoint(words) else ClockUse(statements).started_by(statements)


def _is_target(node: ast.AST) -> bool:
    return isinstance(getattr(node, "ctx", None), (ast.Store, ast.Del))
