"""Pickle solved problems without their solvers, and keep the ids of variables unique."""

from __future__ import annotations

import operator
import pkgutil
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, Final, NamedTuple

from lakeshore.base.integrations.facts import Needs
from lakeshore.cells.pickling.reductions import with_state
from lakeshore.functions.attributes import can_add
from lakeshore.functions.capture import type_name
from lakeshore.functions.completions import COMPLETIONS, Sender


class _Step(NamedTuple):
    """Loads as the result of a call. As a tuple, it gets no number among the objects of variables."""

    function: Callable[..., Any]
    arguments: tuple[Any, ...]

    def __reduce__(self) -> tuple[Any, ...]:
        return self.function, self.arguments


_COUNTER_NAME: Final = "cvxpy.lin_ops.lin_utils:ID_COUNTER"
_COUNTER: Final = _Step(pkgutil.resolve_name, (_COUNTER_NAME,))


def _reduce_leaf(leaf: Any, _: Sender) -> Any:
    """Make the loading process count on after this id, since a solver merges variables with equal ids."""
    count = _Step(max, (_Step(getattr, (_COUNTER, "count")), leaf.id + 1))
    reserve = _Step(setattr, (_COUNTER, "count", count))
    return with_state(leaf.__reduce_ex__(5), {"id": _Step(operator.getitem, ((leaf.id, reserve), 0))})


def _reduce_problem(problem: Any, _: Sender) -> Any:
    """Leave out the native solvers and compiled forms, which only make the next solve faster."""
    compiled = problem._cache if can_add(problem._cache) else type(problem._cache)()
    solvers = {name: entry for name, entry in problem._solver_cache.items() if can_add(entry)}
    return with_state(problem.__reduce_ex__(5), {"_cache": compiled, "_solver_cache": solvers})


def _reduce_statistics(statistics: Any, sender: Sender) -> Any:
    return with_state(statistics.__reduce_ex__(5), {"extra_stats": _plain(statistics.extra_stats, sender)})


def _reduce_solution(solution: Any, sender: Sender) -> Any:
    return with_state(solution.__reduce_ex__(5), {"attr": _plain(solution.attr, sender)})


def _plain(report: Any, sender: Sender) -> Any:
    """Return a solver's report with a namespace in place of each native record."""
    if can_add(report):
        return report
    if type(report) is dict:
        return {name: _plain(value, sender) for name, value in report.items()}
    if type(report) is SimpleNamespace or type(report).__name__.endswith("Info"):
        fields = {name: getattr(report, name, None) for name in dir(report) if not name.startswith("_")}
        data = {name: _plain(value, sender) for name, value in fields.items() if not callable(value)}
        return SimpleNamespace(**data)
    sender.leave(f"a {type_name(report)} in `solver_stats.extra_stats`")
    return None


_IDS: Final = Needs("keep the ids of CVXPY's variables unique", [f"{_COUNTER_NAME}.count"])
_SOLVED: Final = Needs("send solved problems", attributes=["_cache", "_solver_cache", "extra_stats", "attr"])
COMPLETIONS.add("cvxpy:Variable", _reduce_leaf, _IDS)
COMPLETIONS.add("cvxpy:Parameter", _reduce_leaf, _IDS)
COMPLETIONS.add("cvxpy:Problem", _reduce_problem, _SOLVED)
COMPLETIONS.add("cvxpy:SolverStats", _reduce_statistics, _SOLVED)
COMPLETIONS.add("cvxpy:Solution", _reduce_solution, _SOLVED)
