"""A swept variable may affect a cell that never names it, through a function or a shared object.

Unlike `lakeshore.cell_jobs.reuse.reach`, which every plain statement waits for, this search has no limit.
A function that it missed could make a sweep refuse a variable, or give all jobs the same inputs.
"""

from __future__ import annotations

import ast
from collections.abc import Iterable
from types import CodeType
from typing import Any

from lakeshore.analysis import bytecode, dynamic
from lakeshore.cell_jobs.held.placeholder import Placeholder, claim_of
from lakeshore.cells.reachable import notebook_code, parts_of


class ReachedVariables:
    """What some variables lead to, directly and through the notebook's functions.

    Attributes
    ----------
    reads : dict
        For each variable that is reached, the globals that its functions and methods read.
    unseen : set of str
        The globals that are read by functions which only a worker or the store has.
    reads_any : bool
        Whether one of the functions can read variables that it does not name.
    """

    def __init__(self, shell: Any, names: Iterable[str]) -> None:
        self.reads: dict[str, set[str]] = {}
        self._codes: set[CodeType] = set()
        self.unseen: set[str] = set()
        self.reads_any = False
        self._shell = shell
        self._parts: dict[str, set[int]] = {}
        waiting = list(names)
        while waiting:
            name = waiting.pop()
            if name in shell.user_ns and name not in self.reads:
                self._add(name, shell.user_ns[name])
                waiting += self.reads[name]

    def _add(self, name: str, value: Any) -> None:
        namespace = self._shell.user_ns
        reads = self.reads[name] = set()
        roots = [value]
        if type(value) is Placeholder:
            claim = claim_of(value)
            roots = [claim.value]
            for group in claim.held_variables.groups_for(claim):
                roots += group.base
                reads.update(group.description["code"]["reads"])
                self.reads_any |= group.description["code"]["reads_any"]
            self.unseen |= reads
        # These lead to all variables.
        ends = {id(self._shell), id(namespace.get("_oh"))}
        ends.update(id(each) for each in namespace.values() if type(each) is Placeholder)
        parts = list(parts_of(roots, namespace, ends))
        self._parts[name] = set(map(id, parts))
        for part in parts:
            for code in notebook_code(part, namespace):
                self._codes.add(code)
                reads |= bytecode.globals_read(code)
                self.reads_any |= dynamic.reads_any_global(code)

    def holders_of(self, obj: object) -> set[str]:
        """Return the variables that are an object or contain it."""
        return {name for name, ids in self._parts.items() if id(obj) in ids}

    def readers_of(self, name: str) -> list[CodeType]:
        """Return the code of the functions that read a global."""
        return [code for code in self._codes if name in bytecode.globals_read(code)]

    def stand_ins(self, without: str = "") -> list[ast.stmt]:
        """Return a function for each of the notebook's variables, which reads the same globals as it may."""
        lines = [
            f"def {name}(): {', '.join(sorted(reads))}"
            for name, reads in self.reads.items()
            if reads and name != without
        ]
        return ast.parse("\n".join(lines)).body
