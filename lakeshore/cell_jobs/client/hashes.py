"""Keep the kernel and its jobs from disagreeing about the hashes of strings, and so about the order of sets.

Python hashes strings with a secret that it chooses before any code runs. A job gets the kernel's secret if
PYTHONHASHSEED has fixed it. A random one cannot be given to another process, and the order of a set cannot be
chosen. Any order is right as long as only one side uses it, so `HashGuard` reports those that both sides use.
"""

from __future__ import annotations

import ast
import functools
import itertools
import numbers
import os
import subprocess
import sys
from collections import deque
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from IPython.core.error import UsageError

from lakeshore.analysis.cell_names import CellNames
from lakeshore.analysis.parsing import parse_source
from lakeshore.analysis.scopes import DEFINITIONS, names_in
from lakeshore.analysis.set_order import UNKNOWN, Reading, Term, Use, readings_in
from lakeshore.analysis.syntax import root_name
from lakeshore.base.patching import tolerating
from lakeshore.base.short_ids import shorten_ids

_SEED_AT_IMPORT: Final = os.environ.get("PYTHONHASHSEED", "")
_MOST_CELLS: Final = 500


@functools.cache
def kernel_seed() -> str | None:
    """Return the PYTHONHASHSEED that this process was started with, or None if its secret is random."""
    if not sys.flags.hash_randomization:
        return "0"
    if not _SEED_AT_IMPORT.isdecimal():
        return None
    # Many notebooks set the variable themselves, which has no effect on a process that is running.
    other = subprocess.run(
        [sys.executable, "-S", "-c", "print(hash('lakeshore'))"],
        env={**os.environ, "PYTHONHASHSEED": _SEED_AT_IMPORT},
        capture_output=True,
        text=True,
        check=False,
    )
    return _SEED_AT_IMPORT if other.stdout.strip() == str(hash("lakeshore")) else None


class _Conflict(NamedTuple):
    """A hash or an order that both sides use. If it is not certain, the difference may be harmless."""

    text: str
    is_certain: bool


@dataclass(slots=True)
class _Cell:
    """A cell that has run. `has_readings` is None until it has been analyzed."""

    tree: ast.Module
    has_readings: bool | None = None


class HashGuard:
    """Remembers the cells of the kernel and of its jobs, from `start` to `stop`.

    A cell is analyzed only when the other side has run one, so a notebook without jobs pays nothing.
    """

    def __init__(self, shell: Any) -> None:
        self._shell = shell
        self._in_kernel: deque[_Cell] = deque(maxlen=_MOST_CELLS)
        self._in_jobs: deque[_Cell] = deque(maxlen=_MOST_CELLS)

    def start(self) -> None:
        """Let the shell pass each plain cell to `visit`."""
        self._shell.ast_transformers.append(self)

    def stop(self) -> None:
        """Restore the shell."""
        if self in self._shell.ast_transformers:
            self._shell.ast_transformers.remove(self)

    def visit(self, tree: ast.Module) -> ast.Module:
        """Warn if a plain cell uses a hash or an order that a job has used. IPython calls this."""
        for conflict in self._conflicts(tree, self._in_jobs):
            sys.stderr.write(f"lakeshore: an earlier job {shorten_ids(conflict.text)}\n")
        # IPython appends to the list of statements.
        self._in_kernel.append(_Cell(ast.Module(list(tree.body), [])))
        return tree

    def check_job(self, tree: ast.Module, inner: list[str]) -> list[str]:
        """Return the warnings for a cell that is about to run as a job. `inner` is the code in its magics.

        Raises
        ------
        UsageError
            If the cell would certainly disagree with a plain cell.
        """
        whole = ast.Module([*tree.body, *(each for text in inner for each in ast.parse(text).body)], [])
        conflicts = self._conflicts(whole, self._in_kernel)
        for conflict in conflicts:
            if conflict.is_certain:
                raise UsageError(f"a plain cell {conflict.text}")
        self._in_jobs.append(_Cell(whole))
        return [f"a plain cell {conflict.text}" for conflict in conflicts]

    def _conflicts(self, tree: ast.Module, others: deque[_Cell]) -> list[_Conflict]:
        """Return the conflicts of a cell with the cells of the other side."""
        found: list[_Conflict] = []
        with tolerating("compare the order of sets"):
            for cell in others:
                if cell.has_readings is None:
                    cell.has_readings = False  # also if the analysis fails
                    cell.has_readings = bool(self._readings(cell.tree))
            if not any(cell.has_readings for cell in others):
                return []
            own = self._readings(tree)
            hashed = self._hashed() if any(each.use is Use.HASH for each in own) else set()
            gets_hashes = not hashed.isdisjoint(CellNames(tree, parse_source, 0).reads)
            for other in _current(others, tree) if own else ():
                keeps_hashes = not hashed.isdisjoint(names_in([other], ast.Store))
                for ours, theirs in itertools.product(own, self._readings(other)):
                    may_meet = gets_hashes or (keeps_hashes and ours.term.text == theirs.term.text)
                    conflict = _conflict(ours, theirs, may_meet=may_meet)
                    if conflict is not None:
                        found.append(conflict)
        certain_last = sorted(found, key=lambda conflict: conflict.is_certain)
        return list({conflict.text: conflict for conflict in certain_last}.values())

    def _hashed(self) -> set[str]:
        """Return the variables that plain cells have computed with `hash`, and the code that reads them."""
        names: set[str] = set()
        for statement in (each for cell in self._in_kernel for each in cell.tree.body):
            has_hashes = not names.isdisjoint(names_in([statement], ast.Load))
            if not has_hashes and not isinstance(statement, DEFINITIONS):
                has_hashes = any(each.use is Use.HASH for each in self._readings(ast.Module([statement], [])))
            if has_hashes:
                names |= _written_by(statement)
            else:
                names -= names_in([statement], ast.Store)
        return names

    def _readings(self, tree: ast.Module) -> list[Reading]:
        return list(filter(_may_differ, readings_in(tree, self._shell.user_ns)))


def _written_by(statement: ast.stmt) -> set[str]:
    """Return the variables that a statement defines, assigns or changes, as in ``keys.append(key)``."""
    if isinstance(statement, DEFINITIONS):
        return {statement.name}
    targets: list[ast.expr] = []
    for node in ast.walk(statement):
        match node:
            case ast.Name(ctx=ast.Store()) | ast.Attribute(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store()):
                targets.append(node)
            case ast.Expr(value=ast.Call(func=ast.Attribute() as method)):
                targets.append(method)
    return set(map(root_name, targets))


def _current(cells: deque[_Cell], new: ast.Module) -> list[ast.Module]:
    """Return the cells with readings, except those whose variables have all been assigned again since.

    That is the case after a cell was edited, or was moved from one side to the other.
    """
    replaced = names_in([new], ast.Store)
    current = []
    for cell in reversed(cells):
        assigned = names_in([cell.tree], ast.Store)
        is_replaced = bool(assigned) and assigned <= replaced
        if cell.has_readings and not is_replaced:
            current.append(cell.tree)
        replaced |= assigned
    return current


def _may_differ(reading: Reading) -> bool:
    """Return whether a reading may give another result in a job than in the kernel."""
    term = reading.term
    if reading.use is Use.HASH:
        return kernel_seed() is None and not _is_numeric(term.value)
    if kernel_seed() is None and not _is_numeric(term.sample):
        return term.items is UNKNOWN or term.sample is not UNKNOWN  # an empty set has only one order
    if term.value is UNKNOWN:  # each side builds the set in the same way
        return False
    # Among equal hashes, the order still depends on how the set grew. A pickle adds the items one by one.
    order = list(term.value)
    return list(set(order)) != order


def _is_numeric(value: object) -> bool:
    """Return whether a value has the same hash in every process."""
    if type(value) is tuple:
        return all(map(_is_numeric, value))
    return issubclass(type(value), numbers.Number)


def _conflict(ours: Reading, theirs: Reading, *, may_meet: bool) -> _Conflict | None:
    """Compare two readings. Hashes `may_meet` if the cell gets a kept one, or computes it again."""
    uses = {ours.use, theirs.use}
    if uses == {Use.HASH}:
        text = (
            "also calls `hash`, but a string has another hash in a job than in the kernel. Use `zlib.crc32` "
            "or `hashlib` in both cells, or start Jupyter with PYTHONHASHSEED=0"
        )
        shares_function = ours.function is not None and ours.function == theirs.function
        shares_buckets = ours.buckets is not None and ours.buckets == theirs.buckets
        return _Conflict(text, is_certain=may_meet or shares_function or shares_buckets)
    if Use.HASH in uses or not _is_same_set(ours.term, theirs.term):
        return None
    text = (
        f"also uses the order of `{ours.term.text}`, but a set can have another order in a job than in the "
        "kernel. Use `sorted` in both cells, or make a list in one cell and use it in the other"
    )
    knows_items = ours.term.sample is not UNKNOWN or theirs.term.sample is not UNKNOWN
    return _Conflict(text, is_certain=knows_items and uses == {Use.POSITIONS})


def _is_same_set(first: Term, second: Term) -> bool:
    if first.text == second.text:
        return True
    if first.sample is UNKNOWN or second.sample is UNKNOWN:
        return False
    if first.items is UNKNOWN or second.items is UNKNOWN:
        return False
    return set(first.items) == set(second.items)
