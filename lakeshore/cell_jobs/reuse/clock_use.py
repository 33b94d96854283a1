"""Find out how a cell uses the clock, directly or through the user's functions."""

from __future__ import annotations

import ast
import sys
from collections.abc import Collection, Iterable
from typing import Any, NamedTuple

from lakeshore.analysis import clock, imports, modules, syntax
from lakeshore.cell_jobs.reuse.derivations import Derivations
from lakeshore.cell_jobs.reuse.reach import Reach


class CellClock(NamedTuple):
    """Whether a cell uses the date or the time as data, and the inputs from which it only measures."""

    uses_date: bool
    timers: list[str]


def clock_of(
    trees: list[ast.Module], names: Collection[str], namespace: dict[str, Any], variables: Derivations
) -> CellClock:
    """Analyze a cell that gets the variables `names`."""
    nodes = [node for tree in trees for node in ast.walk(tree)]
    words = _words_in(nodes)
    imported = [name for node in nodes for name in imports.modules_named_by(node)]
    reach = Reach(namespace)
    reach.add(names, words, imported)
    unloaded = _definitions_in([name for name in imported if name not in sys.modules], words)
    if not unloaded and clock.WORDS.isdisjoint(reach.words):
        return CellClock(uses_date=False, timers=[])
    readings = [name for name, entry in variables.entries_of(names).items() if entry.is_timer]
    use = clock.ClockUse([*trees, *reach.trees(), *unloaded], readings)
    return CellClock(use.uses_date, list(filter(use.only_measures_from, readings)))


def _words_in(nodes: Iterable[ast.AST]) -> set[str]:
    return {node.name if isinstance(node, ast.alias) else syntax.last_name(node) for node in nodes} - {""}


def _definitions_in(names: list[str], words: set[str]) -> list[ast.stmt]:
    """Return the definitions that `words` lead to, in those of the user's modules that only a job imports."""
    files = (modules.find_source(name) for name in names if modules.find_own(name.partition(".")[0]))
    statements = [each for file in files if file is not None for each in syntax.statements_in(file)]
    # The import itself runs the assignments.
    found: list[ast.stmt] = [each for each in statements if isinstance(each, ast.Assign)]
    waiting = {each.name: each for each in statements if isinstance(each, (ast.FunctionDef, ast.ClassDef))}
    mentioned = set(words)
    while new := waiting.keys() & mentioned:
        for name in new:
            found.append(waiting.pop(name))
            mentioned |= _words_in(ast.walk(found[-1]))
    return found
