"""Collect what a cell needs on the worker."""

from __future__ import annotations

import functools
import importlib
import linecache
import math
import os
import site
import sys
import warnings
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path, PurePath
from types import CodeType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis import bytecode, dynamic
from lakeshore.analysis.modules import is_own, namespace_of
from lakeshore.analysis.parsing import WORD, compile_tree
from lakeshore.cells import environment
from lakeshore.cells.ending import variables_in
from lakeshore.cells.parcel import Packer, Parcel
from lakeshore.cells.request import FORMAT, Cell, CellSource
from lakeshore.cells.shell import read_settings
from lakeshore.cells.table import Table, without_collections
from lakeshore.errors import CaptureError
from lakeshore.functions.uses import imports_of
from lakeshore.notebook.run.code import Code
from lakeshore.notebook.submit.source import FUTURES
from lakeshore.planes.place import machine_id
from lakeshore.reuse.cell_identity import identify_inputs
from lakeshore.reuse.lineage import Lineage
from lakeshore.shipping.module_sources import loaded_sources
from lakeshore.shipping.shipment import Shipment
from lakeshore.tracking.accesses import LONGEST_PATH
from lakeshore.wire.parcel_records import Kind, records_to_stored

GUESSED_BYTES: Final = 32 * 1024 * 1024
"""The size limit for a variable that is sent although the cell does not name it, for example for `eval`."""
BESIDE_BYTES: Final = 16 * 1024 * 1024
"""The total size limit for variables that are stored because they share random numbers with the inputs."""
_OF_IPYTHON: Final = frozenset({"open", "In", "Out", "_ih", "_oh", "_dh"})


class JobOptions(NamedTuple):
    """What the magic's line and the plane determine about a cell's job.

    Attributes
    ----------
    allowed : list of str
        Environment variables to store with the job even if they look like credentials.
    may_retry : bool
        Whether the job is retried after an error.
    is_local : bool
        Whether all workers are on this machine.
    is_hosted : bool
        Whether the plane is that of an agent, whose jobs get the files that they name.
    is_automatic : bool
        Whether ``%lakeshore auto`` has redirected the cell, which can therefore run in the kernel instead.
    """

    allowed: list[str]
    may_retry: bool
    is_local: bool
    is_hosted: bool
    is_automatic: bool = False


class KernelVariable(Exception):
    """Raised under ``%lakeshore auto`` for a cell that needs a variable which cannot leave the kernel."""

    def __init__(self, name: str) -> None:
        super().__init__(name)
        self.name = name


@dataclass(slots=True)
class Inputs:
    """The data that is sent to the worker with a cell.

    Attributes
    ----------
    table : Table
        The notebook's objects that are sent, numbered as in the job.
    names : list of str
        The variables that are sent.
    left : dict
        For each variable that the cell may read but that is not sent, the reason.
    cell : Cell
        The `cell` argument of `lakeshore.cells.job.run_cell`.
    private : dict
        The environment variables that are not stored.
    shipment : Shipment or None
        The files and modules for the host of an agent.
    used : set of str
        The modules that the cell imports, or that the variables which it needs refer to.
    """

    table: Table
    parcel: Parcel
    names: list[str]
    left: dict[str, str]
    cell: Cell
    private: environment.Changes
    shipment: Shipment | None
    used: set[str]


@without_collections()
def collect(shell: Any, lineage: Lineage, code: Code, count: int, options: JobOptions) -> Inputs:
    """Pack a cell's settings and the variables that it reads, directly or through the notebook's functions.

    `count` is the cell's number in the notebook.

    Raises
    ------
    CaptureError
        If the cell itself reads a variable that cannot be pickled.
    """
    file = shell.compile.cache(code.text, count)
    namespace = shell.user_ns
    table = Table(namespace, shares_files=options.is_local)
    collector = _Collector(shell, table)
    collector.collect(code)
    packer = collector.packer
    names = [name for name in packer.probes if Kind.VARIABLE.includes(name)]
    texts = [*code.texts, *collector.texts]

    stored, private = environment.split(_environment(lineage, options.allowed), options.allowed)
    imports = _imports(shell, lineage)
    digests = {name: probe.digest for name, probe in packer.probes.items()}
    environ = environment.named_in(texts) | stored | private
    identity = identify_inputs(digests, namespace, lineage, imports=imports, environ=environ)
    identity["beside"] = _add_beside(packer, names, namespace, lineage)

    # Variables that a new kernel may lack come last, so that they do not change the numbers of other objects.
    parcel = packer.pack(last=packer.probes.keys() - collector.firm)
    left = {name: why for name, why in packer.refused.items() if Kind.VARIABLE.includes(name)}
    required = code.reads.keys() & collector.firm
    if options.is_automatic and not collector.firm.isdisjoint(left):
        raise KernelVariable(min(collector.firm.intersection(left)))
    _check_sent(required, left, code)

    values = [namespace[name] for name in names]
    texts += [str(value) for value in values if issubclass(type(value), (str, PurePath))]
    held = [*texts, *collector.codes, *values]
    python = [code.text, *code.inner]
    shipment = None
    modules = {}
    if options.is_hosted:
        shipment = Shipment(Path.cwd(), held, python)
        identity["shipment"] = shipment.identity()
    elif not options.is_local:
        modules = loaded_sources(Path.cwd(), held, python)
    cell = Cell(
        format=FORMAT,
        records=records_to_stored(parcel.records),
        required=[name for name in names if name in required],
        firm=sorted(packer.probes.keys() if code.reads_any else collector.firm),
        assigned_here=lineage.variables.assigned_here(collector.firm),
        deletes=sorted(code.deletes & namespace.keys()),
        sources=_sources(shell, {file, *(each.co_filename for each in collector.codes)}),
        texts=sorted({text for text in texts if len(text) < LONGEST_PATH and text.isprintable()}),
        imports=imports,
        modules=modules,
        environment=stored,
        private=sorted(private),
        machine=None if options.is_hosted else machine_id(),
        folder=str(Path.cwd()),
        path=_import_path(),
        python=sys.prefix,
        prefixes=[*site.getsitepackages(), site.getusersitepackages(), sys.base_prefix + os.sep + "lib"],
        identity=identity,
        code=code.text,
        file=file,
        count=count,
        flags=shell.compile.flags,
        is_quiet=code.is_quiet,
        own_imports=code.imports,
        may_retry=options.may_retry,
    )
    sent = [name for name in names if name not in left]
    used = _used_modules(code, collector, shell.compile.flags & FUTURES)
    return Inputs(table, parcel, sent, left, cell, private, shipment, used)


def _add_beside(
    packer: Packer, names: list[str], namespace: dict[str, Any], lineage: Lineage
) -> dict[str, bytes]:
    """Add the variables that share random numbers with `names`, as far as they fit. Return their origins."""
    origins = {}
    room = BESIDE_BYTES
    for name, entry in lineage.variables.drawn_with(names).items():
        probe = packer.add(Kind.BESIDE.name_for(name), namespace[name], limit=room, loose=True)
        if probe is not None:
            room -= probe.size
            origins[name] = entry.origin
    return origins


def _check_sent(required: Collection[str], left: dict[str, str], code: Code) -> None:
    """Raise for the first line that needs a variable which is not sent."""
    missing = [name for name in left if name in required]
    if missing:
        name = min(missing, key=code.reads.__getitem__)
        raise CaptureError(
            f"line {code.reads[name]} uses `{name}`, which cannot be sent to the worker: {left[name]}. "
            f"Create `{name}` in this cell, or run the cell without %%lakeshore."
        )


def _used_modules(code: Code, collector: _Collector, flags: int) -> set[str]:
    """Return `Inputs.used`. Library settings and the notebook's other imports are optional on the worker."""
    probes = [
        probe
        for name, probe in collector.packer.probes.items()
        if name in collector.firm and (Kind.VARIABLE.includes(name) or Kind.MODULE.includes(name))
    ]
    with warnings.catch_warnings(action="ignore"):  # they were shown when the cell was read
        own = compile_tree(code.tree, flags)
    codes = [own, *(each for probe in probes for each in probe.codes)]
    pickled = {name for probe in probes for name in probe.used if name in sys.modules}
    return pickled.union(*map(imports_of, codes))


class _Collector:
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
    """

    def __init__(self, shell: Any, table: Table) -> None:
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
        self.firm: set[str] = set()

    def collect(self, code: Code) -> None:
        for name, value in read_settings(self._shell).items():
            self._add(name, value, loose=True)
        self._own = code.own
        for name in code.reads:
            self._want(name)
        for name in code.imports:
            self._want_module(name)
        self.firm = {*self.packer.probes, *self.packer.refused}
        # What follows is sent in case the cell reads it.
        self._own = set()
        for name in sorted(self._postponed):
            self._want(name)
        for name in code.mentions:
            self._want(name, GUESSED_BYTES)
        if code.reads_any or self._reads_any:
            self._want_all(code)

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
            self._add(name, self._variables[name], limit=limit)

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
        self.texts |= probe.files
        for module in sorted(probe.modules):
            self._want_module(module)
        for code in probe.codes - self.codes:
            self.codes.add(code)
            self.texts |= bytecode.string_constants(code)
            if dynamic.reads_any_global(code):
                self._reads_any = True
            for each in bytecode.globals_read(code):
                self._want(each, limit)


@functools.cache
def _environment_at_start() -> dict[str, str]:
    try:
        return dict(importlib.import_module("psutil").Process().environ())  # ipykernel depends on psutil
    except Exception:  # noqa: BLE001 - not available on this system; the errors have no common base
        return dict(os.environ)


def _environment(lineage: Lineage, allowed: list[str]) -> environment.Changes:
    """Return the environment variables that the notebook has set, plus those in `allowed`."""
    changes = environment.changes(_environment_at_start(), lineage.set_by_imports)
    return changes | {name: os.environ.get(name) for name in allowed}


def _imports(shell: Any, lineage: Lineage) -> list[str]:
    """Return the modules that the notebook has imported; an import may have side effects that cells need."""
    names = dict(lineage.imports)
    for value in variables_in(shell.user_ns).values():  # these include the imports before `%load_ext`
        if issubclass(type(value), ModuleType):
            names[namespace_of(value).get("__name__", "")] = None
    return [name for name in names if name in sys.modules and not name.startswith(("google.colab", "__"))]


def _import_path() -> list[str]:
    """Return the entries of `sys.path` that are paths. Other code may put any object there."""
    entries = (entry for entry in sys.path if issubclass(type(entry), (str, PurePath)))
    return [str(entry) for entry in entries]


def _sources(shell: Any, files: set[str]) -> dict[str, list[Any]]:
    """Return `Cell.sources` for the files whose text is available."""
    numbers = getattr(shell.compile, "_filename_map", {})
    sources = {}
    for file in files:
        text = "".join(linecache.getlines(file)).removesuffix("\n")
        if text:
            sources[file] = list(CellSource(numbers.get(file), text))
    return sources
