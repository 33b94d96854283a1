"""Find the variables that a cell reads, directly or through the notebook's functions."""

from __future__ import annotations

import math
import sys
from collections.abc import Collection, Iterable
from types import CodeType
from typing import Any, Final

from lakeshore.analysis import bytecode, dynamic
from lakeshore.analysis.modules import is_own
from lakeshore.analysis.parsing import WORD
from lakeshore.cells.ending import variables_in
from lakeshore.cells.parcel import Packer
from lakeshore.cells.resident.footprints import tensors_among
from lakeshore.cells.shell import read_settings
from lakeshore.cells.table import Table
from lakeshore.notebook.held.departure import Departure, base_name
from lakeshore.notebook.held.ledger import Group
from lakeshore.notebook.held.placeholder import Placeholder, claim_of
from lakeshore.notebook.run.code import Code
from lakeshore.wire.parcel_records import Kind

GUESSED_BYTES: Final = 32 * 1024 * 1024
"""The size limit for a variable that is sent although the cell does not name it, for example for `eval`."""
_OF_IPYTHON: Final = frozenset({"open", "In", "Out", "_ih", "_oh", "_dh"})


class Collector:
    """Collect the variables that a cell reads, following calls into the notebook's functions.

    Attributes
    ----------
    codes : set of CodeType
        The code of those functions.
    texts : set of str
        Their string literals.
    firm : set of str
        The variables that the cell needs. The others are reached only through names that it assigns itself,
        or that it may evaluate.
    unavailable : dict
        For each held variable that the cell may read but cannot get, the reason.
    """

    def __init__(self, shell: Any, table: Table, departure: Departure) -> None:
        self.departure = departure
        self.unavailable: dict[str, str] = {}
        self.packer = Packer(table)
        self.codes: set[CodeType] = set()
        self.texts: set[str] = set()
        self._shell = shell
        self._variables = variables_in(table.namespace)
        if self._variables.get("open") is shell.user_ns_hidden.get("open"):  # IPython's wrapper
            self._variables.pop("open", None)
        self._limits: dict[str, float] = {}
        self._reads_any = False
        self._own: set[str] = set()
        self._postponed: set[str] = set()
        self._groups: set[Group] = set()
        self._required: Collection[str] = ()
        self._has_graph = False
        self.firm: set[str] = set()

    def collect(self, code: Code) -> None:
        """Add the settings and the variables for a cell."""
        self._required = code.reads.keys()
        for name, value in read_settings(self._shell).items():
            self._add(name, value, loose=True)
        self._own = code.own
        for name in code.reads:
            self._want(name)
        for name in code.imports:
            self._want_module(name)
        self.firm = {*self.packer.probes, *self.packer.refused, *self.departure.claims}
        self._required = ()
        # What follows is sent in case the cell reads it.
        self._own = set()
        for name in sorted(self._postponed):
            self._want(name)
        for name in code.mentions:
            self._want(name, GUESSED_BYTES)
        if code.reads_any or self._reads_any:
            self._want_all(code)
        if self._has_graph and self.departure.link.mirror.last_job is not None:
            # `loss.backward()` changes parameters that the cell does not name, if the worker has the graph.
            for name, value in self._variables.items():
                is_wanted = name in self.packer.probes or name in self.departure.claims
                if not (
                    is_wanted or name.startswith("_") or name in _OF_IPYTHON
                ) and self.departure.has_leaves(name, value):
                    self._want(name)

    def held_modules(self) -> list[Any]:
        """Return the user's modules that the held groups refer to."""
        names = {name for group in self._groups for name in group.description["code"]["own_modules"]}
        return [sys.modules[name] for name in sorted(names) if name in sys.modules]

    def _want_all(self, code: Code) -> None:
        """Add the variables that strings mention, at any size, and all other variables that are small."""
        for name in {word for text in (*code.texts, *self.texts) for word in WORD.findall(text)}:
            self._want(name)
        hidden = self._shell.user_ns_hidden
        for name, value in self._variables.items():
            is_output = name.startswith("_") and name in hidden and hidden[name] is value
            if not is_output and name not in _OF_IPYTHON and name != "_lakeshore":
                self._want(name, GUESSED_BYTES)

    def _want(self, name: str, limit: float = math.inf) -> None:
        if name in self._own:
            self._postponed.add(name)
            return
        if name not in self._variables or name in self.packer.probes:
            return
        if limit > self._limits.get(name, 0):  # a variable that was too large gets another try
            self._limits[name] = limit
            value = self._variables[name]
            if type(value) is Placeholder:
                self._want_held(name, value, limit)
            elif limit < math.inf and self.departure.has_lost_changes(value):
                self.unavailable[name] = "an earlier job has changed it, and that change no longer exists"
            else:
                self._add(name, value, limit=limit)

    def _want_held(self, name: str, placeholder: Placeholder, limit: float) -> None:
        if name in self.departure.claims:
            return
        if claim_of(placeholder).group.description["size_bytes"] > limit:
            self.unavailable[name] = (
                "it is large, and the cell does not refer to it by name. Mention it in the cell"
            )
            return
        problem = self.departure.want_held(name, placeholder, is_required=name in self._required)
        if problem is None:
            self.unavailable.pop(name, None)
        else:
            self.unavailable[name] = problem.rstrip(".")
        self._add_groups()

    def _add_groups(self) -> None:
        """Add what the groups that the job has just got refer to."""
        while new := [group for group in self.departure.groups if group not in self._groups]:
            group = new[0]
            self._groups.add(group)
            code = group.description["code"]
            self._has_graph |= group.description["has_graph"]
            self._add(base_name(group), list(group.base))
            for module in code["own_modules"]:
                self._want_module(module)
            self._follow(code["reads"], code["texts"], math.inf, reads_any=code["reads_any"])

    def _want_module(self, module_name: str) -> None:
        name = Kind.MODULE.name_for(module_name)
        module = sys.modules.get(module_name)
        if name not in self._limits and is_own(module):
            self._limits[name] = math.inf
            self._add(name, module)

    def _add(self, name: str, value: object, *, limit: float = math.inf, loose: bool = False) -> None:
        probe = self.packer.add(name, value, limit=limit, loose=loose)
        if probe is None:
            return
        if not loose:
            self.departure.want_owners(name, value, probe.seen)
            self._add_groups()
            tensors = tensors_among(obj for _, obj in probe.seen.values())
            self._has_graph |= any(tensor.grad_fn is not None for tensor in tensors)
        self.texts |= probe.files
        for module in sorted(probe.modules):
            self._want_module(module)
        for code in probe.codes - self.codes:
            self.codes.add(code)
            reads = sorted(bytecode.globals_read(code))
            self._follow(
                reads, bytecode.string_constants(code), limit, reads_any=dynamic.reads_any_global(code)
            )

    def _follow(self, reads: Iterable[str], texts: Iterable[str], limit: float, *, reads_any: bool) -> None:
        """Add what a function of the notebook needs."""
        self.texts.update(texts)
        self._reads_any |= reads_any
        for name in reads:
            self._want(name, limit)
