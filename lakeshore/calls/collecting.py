"""Finds what the functions and the arguments of some calls need, as `Collector` does for a cell.

Sends the notebook's functions and classes to the processes that a job starts.

A fork has them, so a name is enough. Any other process gets them once, with the globals that they use.
"""

from __future__ import annotations

import ast
import math
import operator
import sys
from collections.abc import Collection, Iterable, Mapping
from pathlib import PurePath
from types import FunctionType, SimpleNamespace
from typing import Any, Final

from lakeshore.analysis.bytecode import identifiers
from lakeshore.analysis.module_source import modules_imported
from lakeshore.analysis.modules import loaded_own_modules
from lakeshore.cell_jobs.client.code import Code
from lakeshore.cell_jobs.client.collector import Collector
from lakeshore.cell_jobs.client.inputs import used_modules
from lakeshore.cell_jobs.client.modules import Modules
from lakeshore.cell_jobs.held.job_inputs import JobInputs
from lakeshore.cell_jobs.held.placeholder import Placeholder, claim_of
from lakeshore.cells import rebuild
from lakeshore.cells.parcel import Parcel, unpack
from lakeshore.cells.pickling.reductions import Call
from lakeshore.cells.pickling.table import Table
from lakeshore.functions.project import sources
from lakeshore.functions.project.bundle import Bundle
from lakeshore.functions.project.import_path import has_entry
from lakeshore.functions.project.mentions import IMPORTS_BY_NAME, READS_PACKAGE_DATA, parts_of, strings_among
from lakeshore.functions.uses import imports_of
from lakeshore.wire.parcel_records import StoredRecords, records_to_stored

_LONGEST_TEXT: Final = 4096


class _NothingHeld(JobInputs):
    """Stands in for the held groups of a cell. A call fetches the variables that it needs instead."""

    def __init__(self) -> None:
        self.groups = {}
        self.claims = {}

    def may_have_graph(self) -> bool:
        return False

    def has_lost_changes(self, value: object) -> bool:
        return False

    def want_owners(self, name: str, value: object, ids: Iterable[int]) -> None:
        pass


class CallCollector(Collector):
    """Treats the `roots`, which are the functions and the arguments, as variables that a cell reads.

    `texts` are the strings among the arguments that stay in the envelope. They may name variables or modules.
    """

    def __init__(
        self, table: Table, hidden: Mapping[str, Any], roots: Mapping[str, Any], texts: Collection[str]
    ) -> None:
        literals = [ast.Constant(text) for text in sorted(texts) if len(text) < _LONGEST_TEXT]
        tree = ast.Module([ast.Expr(ast.List(list(literals), ast.Load()))], [])
        reads = dict.fromkeys(roots, 1)
        compiled = compile("", "<call>", "exec")
        self.code = Code("", tree, compiled, reads, set(), set(), False, set(), [], has_magics=False)
        self.own = Modules.of(SimpleNamespace(user_ns=table.namespace), self.code)
        super().__init__(hidden, table, _NothingHeld(), self.own.origins)
        self._variables |= roots
        own = {id(getattr(sys, name)): Call(getattr, (sys, name)) for name in ("modules", "path")}
        self._variables |= {name: own[id(each)] for name, each in self._variables.items() if id(each) in own}

    def _want_held(self, name: str, placeholder: Placeholder, limit: float) -> None:
        if limit == math.inf:
            self._variables[name] = claim_of(placeholder).resolve()
            self._add(name, self._variables[name])

    def functions(self) -> list[FunctionType]:
        """Return the notebook's functions that the calls need."""
        probes = (probe for name, probe in self.packer.probes.items() if name in self.firm)
        found = {
            key: obj for probe in probes for key, (_, obj) in probe.seen.items() if key in probe.by_value
        }
        namespace = self._table.namespace
        return [obj for obj in found.values() if type(obj) is FunctionType and obj.__globals__ is namespace]

    def used_modules(self) -> set[str]:
        """Return the modules that the calls refer to or import."""
        probes = (probe for name, probe in self.packer.probes.items() if name in self.firm)
        imports = (imports_of(each.__code__) for probe in probes for each in probe.functions)
        return used_modules(self.code, self).union(*imports)

    def all_texts(self) -> set[str]:
        """Return the strings in the calls and in their code, which may name files or variables."""
        values = [self._variables[name] for name in self.packer.probes.keys() & self._variables.keys()]
        paths = (str(value) for value in values if issubclass(type(value), (str, PurePath)))
        return {*self.code.texts, *self.texts, *paths, *strings_among(parts_of(values))}

    def bundle(self, texts: Iterable[str]) -> Bundle:
        """Return the sources of all loaded modules, and of the others that the calls may import."""
        probes = self.packer.probes.values()
        codes = [*self.codes, *(each.__code__ for probe in probes for each in probe.functions)]
        package = getattr(sys.modules["__main__"], "__package__", None) or ""
        words = set[str]().union(*map(identifiers, codes))
        words.update(word for probe in probes for name in probe.used for word in name.split("."))
        named = sources.named_by(strings_among(texts))
        if not words.isdisjoint(IMPORTS_BY_NAME | READS_PACKAGE_DATA):
            named.update(filter(has_entry, strings_among(texts)))
        wanted = sources.Wanted(
            needed=frozenset(self.modules.union(*(modules_imported(code, package) for code in codes))),
            possible=frozenset([*loaded_own_modules(), *named]),
            imports_by_name=not words.isdisjoint(IMPORTS_BY_NAME),
            reads_data=not words.isdisjoint(READS_PACKAGE_DATA),
        )
        return sources.bundle_for(wanted)


def reduce(definition: Any) -> tuple[Any, ...]:
    """Return the reduction of a definition that ``__main__`` has."""
    table = Table(vars(sys.modules["__main__"]))
    name = definition.__qualname__.partition(".")[0]
    collector = CallCollector(table, {}, {name: table.namespace[name]}, ())
    collector.collect(collector.code, (), {})
    parcel = collector.packer.pack()
    return find, (
        definition.__qualname__,
        records_to_stored(parcel.records),
        list(map(bytearray, parcel.parts)),
    )


def find(qualname: str, records: StoredRecords, parts: list[Any]) -> Any:
    """Return this process's version of a definition. The globals that it already has keep their values."""
    main = sys.modules["__main__"]
    names = vars(main)
    if qualname.partition(".")[0] not in names:
        with rebuild.keeping_modules(set(sys.modules)):
            for name, value, error in unpack(Parcel.read(records, parts), Table(names)):
                if error is None and name.isidentifier():
                    names.setdefault(name, value)
    return operator.attrgetter(qualname)(main)
