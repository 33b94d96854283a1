"""Collect what a cell needs on the worker, and describe it so that a later kernel can recognize the job."""

from __future__ import annotations

import ast
import contextlib
import functools
import importlib
import linecache
import math
import os
import site
import sys
import warnings
from dataclasses import dataclass
from pathlib import Path, PurePath
from types import CodeType, ModuleType
from typing import Any, Final

from blake3 import blake3

from lakeshore.cells import environment, generators, surroundings
from lakeshore.cells.ending import variables_in
from lakeshore.cells.job import BESIDE, SHELL, read_settings
from lakeshore.cells.parcel import Packer, Parcel
from lakeshore.cells.picklers import digest_of, globals_read, is_own
from lakeshore.cells.stored import FORMAT
from lakeshore.cells.table import Table, without_collections
from lakeshore.errors import CaptureError
from lakeshore.functions.source import nested_codes
from lakeshore.functions.uses import imports_of
from lakeshore.notebook.run.code import ANY_NAME, Code
from lakeshore.notebook.run.lineage import WORD, Lineage
from lakeshore.notebook.source import FUTURES
from lakeshore.planes.place import machine_id
from lakeshore.shipping import own_modules
from lakeshore.shipping.shipment import Shipment

GUESSED_BYTES: Final = 32 * 1024 * 1024
"""The size limit for a variable that is sent although the cell does not name it, for example for `eval`."""
BESIDE_BYTES: Final = 16 * 1024 * 1024
"""The total size limit for variables that are stored because they share random numbers with the inputs."""
_SOURCE_BYTES: Final = 256 * 1024 * 1024
"""The size limit for a variable whose content is compared because a random input was derived from it."""
_MODULE: Final = "module:"
_OF_IPYTHON: Final = frozenset({"open", "In", "Out", "_ih", "_oh", "_dh"})
_SET_BY_THE_KERNEL: Final = ("TERM", "CLICOLOR", "CLICOLOR_FORCE", "FORCE_COLOR", "PAGER", "GIT_PAGER")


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
    cell : dict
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
    cell: dict[str, Any]
    private: environment.Changes
    shipment: Shipment | None
    used: set[str]


@without_collections()
def collect(
    shell: Any,
    lineage: Lineage,
    code: Code,
    *,
    file: str,
    allowed: list[str],
    is_local: bool,
    is_hosted: bool,
) -> Inputs:
    """Pack a cell's settings and the variables that it reads, directly or through the notebook's functions.

    Parameters
    ----------
    file : str
        The file name under which the shell has cached the cell's source.
    allowed : list of str
        Environment variables to store with the job even if they look like credentials.
    is_local : bool
        Whether all workers are on this machine.
    is_hosted : bool
        Whether the plane is that of an agent, whose jobs get the files that they name.

    Raises
    ------
    CaptureError
        If the cell itself reads a variable that cannot be pickled.
    """
    table = Table(shell.user_ns, shares_files=is_local)
    collector = _Collector(shell, table)
    collector.collect(code)
    packer = collector.packer
    names = [name for name in packer.probes if ":" not in name]
    stored, private = environment.split(_environment(lineage, allowed), allowed)
    imports = _imports(shell, lineage)
    named = environment.named_in([*code.texts, *collector.texts])
    identity = _identity(lineage, packer, table.namespace, imports, named | stored | private)
    room = BESIDE_BYTES
    for name in drawn_with(names, lineage):
        if (probe := packer.add(BESIDE + name, table.namespace[name], limit=room, loose=True)) is not None:
            room -= probe.size
            identity["beside"][name] = lineage.entries[name].origin
    # Variables that a new kernel may lack come last, so that they do not change the numbers of other objects.
    parcel = packer.pack(last=packer.probes.keys() - collector.firm)
    left = {name: why for name, why in packer.refused.items() if ":" not in name}
    for name in sorted(left.keys() & code.reads.keys() & collector.firm, key=code.reads.__getitem__):
        raise CaptureError(
            f"line {code.reads[name]} uses `{name}`, which cannot be sent to the worker: {left[name]}. "
            f"Create `{name}` in this cell, or run the cell without %%lakeshore."
        )
    values = (table.namespace[name] for name in names)
    texts = [
        *code.texts,
        *collector.texts,
        *(str(each) for each in values if isinstance(each, (str, PurePath))),
    ]
    shipment = None
    if is_hosted:
        used = [*texts, *collector.codes, *(table.namespace[name] for name in names)]
        shipment = Shipment(Path.cwd(), used, [code.text, *code.inner])
        identity["shipment"] = shipment.identity()
    cell = {
        "format": FORMAT,
        "records": parcel.listed(),
        "required": [name for name in names if name in code.reads and name in collector.firm],
        "firm": sorted(packer.probes.keys() if code.reads_any else collector.firm),
        "deletes": sorted(code.deletes & table.namespace.keys()),
        "sources": _sources(shell, {file, *(each.co_filename for each in collector.codes)}),
        "texts": sorted({text for text in texts if len(text) < 1024 and text.isprintable()}),
        "imports": imports,
        "modules": {} if is_local or is_hosted else own_modules.texts(),
        "environment": stored,
        "private": sorted(private),
        "machine": None if is_hosted else machine_id(),
        "folder": str(Path.cwd()),
        "path": [entry for entry in map(os.fspath, sys.path) if isinstance(entry, str)],
        "python": sys.prefix,
        "prefixes": [*site.getsitepackages(), site.getusersitepackages(), sys.base_prefix + os.sep + "lib"],
        "identity": identity,
    }
    modules = _used_modules(code, collector, shell.compile.flags & FUTURES)
    return Inputs(
        table, parcel, [name for name in names if name not in left], left, cell, private, shipment, modules
    )


def _used_modules(code: Code, collector: _Collector, flags: int) -> set[str]:
    """Return `Inputs.used`. Library settings and the notebook's other imports are optional on the worker."""
    probes = [
        probe
        for name, probe in collector.packer.probes.items()
        if name in collector.firm and (":" not in name or name.startswith(_MODULE))
    ]
    with warnings.catch_warnings(action="ignore"):  # they were shown when the cell was read
        own = compile(code.tree, "<cell>", "exec", flags | ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, dont_inherit=True)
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
        if self._variables.get("open") is shell.user_ns_hidden.get("open"):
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
        self.firm, self._own = {*self.packer.probes, *self.packer.refused}, set()
        for name in sorted(self._postponed):
            self._want(name)
        for name in code.mentions:
            self._want(name, GUESSED_BYTES)
        if code.reads_any or self._reads_any:
            for name in {word for text in (*code.texts, *self.texts) for word in WORD.findall(text)}:
                self._want(name)
            hidden = self._shell.user_ns_hidden
            for name, value in self._variables.items():
                is_history = name in _OF_IPYTHON or (name.startswith("_") and hidden.get(name, self) is value)
                if not is_history and name != "_lakeshore":
                    self._want(name, GUESSED_BYTES)

    def _want(self, name: str, limit: float = math.inf) -> None:
        if name in self._own:
            self._postponed.add(name)
        elif name in self._variables and name not in self.packer.probes and limit > self._limits.get(name, 0):
            self._limits[name] = limit
            self._add(name, self._variables[name], limit=limit)

    def _want_module(self, name: str) -> None:
        if _MODULE + name not in self._limits and is_own(module := sys.modules.get(name)):
            self._limits[_MODULE + name] = math.inf
            self._add(_MODULE + name, module)

    def _add(self, name: str, value: object, *, limit: float = math.inf, loose: bool = False) -> None:
        probe = self.packer.add(name, value, limit=limit, loose=loose)
        if probe is None:
            return
        self.texts |= probe.files
        for module in sorted(probe.modules):
            self._want_module(module)
        for code in probe.codes - self.codes:
            self.codes.add(code)
            constants = (const for each in (code, *nested_codes(code)) for const in each.co_consts)
            self.texts.update(const for const in constants if type(const) is str)
            names = globals_read(code)
            self._reads_any = self._reads_any or not names.isdisjoint(ANY_NAME & {"eval", "exec", "globals"})
            for each in names:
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
    modules = (value for value in variables_in(shell.user_ns).values() if issubclass(type(value), ModuleType))
    names = dict.fromkeys([*lineage.imports, *(module.__name__ for module in modules)])
    return [name for name in names if name in sys.modules and not name.startswith(("google.colab", "__"))]


def _sources(shell: Any, files: set[str]) -> dict[str, list[Any]]:
    numbers = getattr(shell.compile, "_filename_map", {})
    texts = {file: "".join(linecache.getlines(file)).removesuffix("\n") for file in files}
    return {file: [numbers.get(file), text] for file, text in texts.items() if text}


def drawn_with(names: list[str], lineage: Lineage) -> list[str]:
    """Return the other variables that depend on the same unseeded random numbers, such as a test set."""
    entries = {name: entry for name in lineage.entries if (entry := lineage.entry(name)) is not None}
    draws = frozenset[bytes]().union(*(entries[name].draws for name in names if name in entries))
    related = (name for name, entry in entries.items() if not entry.draws.isdisjoint(draws))
    return [name for name in related if name not in names and not name.startswith("_")]


def _identity(
    lineage: Lineage,
    packer: Packer,
    namespace: dict[str, Any],
    imports: list[str],
    environ: environment.Changes,
) -> dict[str, Any]:
    """Return what `lakeshore.notebook.run.earlier` compares."""
    variables: dict[str, dict[str, Any]] = {}
    sources = {}
    for name, probe in packer.probes.items():
        entry = lineage.entry(name)
        if entry is None:
            if name != SHELL and not name.startswith(surroundings.PREFIX):
                variables[name] = {"content": probe.digest}
            continue
        is_drawn = bool(entry.draws) and not entry.is_opaque
        variables[name] = {
            "content": probe.digest,
            "origin": entry.origin,
            "history": entry.history,
            "drawn": is_drawn,
        }
        for other, source in entry.sources.items():
            if source.content is None and (now := lineage.entry(other)) and now.origin == source.origin:
                source.content = digest_of(namespace[other], namespace, _SOURCE_BYTES) or b""
            if source.content:
                sources[other] = source.content
    digests = {name.removeprefix(surroundings.PREFIX): probe.digest for name, probe in packer.probes.items()}
    stored, private = environment.split(environ)
    values = {
        **stored,
        **{name: environment.slow_digest(name, value or "") for name, value in private.items()},
    }
    tops = {name.partition(".")[0] for name in imports}
    versions = {name: vars(sys.modules[name]).get("__version__") for name in tops if name in sys.modules}
    return {
        "variables": variables,
        "sources": sources,
        "environment": {name: value for name, value in values.items() if name not in _SET_BY_THE_KERNEL},
        "modules": _module_digests(),
        "versions": {name: str(version) for name, version in versions.items() if isinstance(version, str)},
        "settings": {
            name: digests[name]
            for name, each in surroundings.SETTINGS.items()
            if each.is_input and name in digests
        },
        "generators": {
            name: [digests[f"{name} generator"], lineage.is_seeded(name)]
            for name in generators.GENERATORS
            if f"{name} generator" in digests
        },
        "beside": {},
    }


def _module_digests() -> dict[str, bytes]:
    digests = {}
    for name in own_modules.loaded():
        with contextlib.suppress(OSError, TypeError):  # it has no file
            digests[name] = blake3(Path(vars(sys.modules[name]).get("__file__")).read_bytes()).digest(16)  # type: ignore[arg-type]
    return digests
