"""Collect what a cell needs on the worker."""

from __future__ import annotations

import linecache
import os
import site
import sys
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path, PurePath
from types import CodeType
from typing import Any, Final, NamedTuple

from lakeshore.analysis import lazy_imports
from lakeshore.analysis.bytecode import string_constants
from lakeshore.analysis.editable import is_editable, version_of
from lakeshore.analysis.excerpts import excerpt
from lakeshore.analysis.module_source import digests_of, modules_imported
from lakeshore.analysis.modules import find_in, find_own, is_own, location_of
from lakeshore.analysis.parsing import compile_source
from lakeshore.base.file_names import is_usable_path
from lakeshore.cell_jobs.client.code import Code
from lakeshore.cell_jobs.client.collector import Collector
from lakeshore.cell_jobs.client.hashes import kernel_seed
from lakeshore.cell_jobs.client.modules import Modules
from lakeshore.cell_jobs.client.refusal import refuse_losses
from lakeshore.cell_jobs.client.session import session_of
from lakeshore.cell_jobs.held.job_inputs import JobInputs, base_name
from lakeshore.cell_jobs.held.variables import HeldVariables, Link
from lakeshore.cell_jobs.reuse.cell_identity import identify_inputs
from lakeshore.cell_jobs.reuse.light_record import LightRecord
from lakeshore.cells.clients import lending
from lakeshore.cells.ending import variables_in
from lakeshore.cells.parcel import Packer, Parcel, references_digest
from lakeshore.cells.pickling.table import Table, without_collections
from lakeshore.cells.request import FORMAT, HELD_FORMAT, Cell, CellSource
from lakeshore.cells.settings import arguments, environment, of_notebook, process_settings
from lakeshore.cells.shell import read_settings
from lakeshore.errors import CaptureError
from lakeshore.functions.project.module_origins import Origin
from lakeshore.functions.project.module_versions import edited_versions
from lakeshore.functions.uses import imports_of, versions_behind
from lakeshore.operations.records import Usage
from lakeshore.planes.place import machine_id
from lakeshore.shipping import standby
from lakeshore.shipping.manifest import SentModule
from lakeshore.shipping.module_sources import loaded_sources
from lakeshore.shipping.project import Wanted
from lakeshore.shipping.shipment import Shipment
from lakeshore.shipping.standby import limits_for
from lakeshore.tracking.accesses import LONGEST_PATH
from lakeshore.wire.last_changes import LastChange
from lakeshore.wire.parcel_records import Kind, label_of, records_to_stored

_LONGEST_SCRIPT: Final = 16 * 1024


class JobOptions(NamedTuple):
    """What the magic's line and the plane determine about a cell's job.

    Attributes
    ----------
    allowed : collection of str
        Environment variables to store with the job even if they look like credentials.
    may_retry : bool
        Whether the job is retried after an error.
    is_hosted : bool
        Whether the plane is that of an agent, whose jobs get the files that they name.
    without : frozenset of str
        Spare variables to leave out.
    wanted : Wanted or None
        The files that the cell's earlier jobs have lacked on a host.
    shares_files : bool
        Whether it is one of a sweep whose jobs share a directory, which must not have links to other data.
    pins_imports : bool
        Whether the job also gets the present source of the user's modules that only it will import.
    """

    allowed: Collection[str] = ()
    may_retry: bool = False
    is_hosted: bool = False
    without: frozenset[str] = frozenset()
    wanted: Wanted | None = None
    shares_files: bool = False
    pins_imports: bool = False


@dataclass(slots=True)
class Inputs:
    """The data that is sent to the worker with a cell.

    Attributes
    ----------
    table : Table
        The notebook's objects that are sent, numbered as in the job.
    values : dict
        The values of the parcel that have those objects, by their names in the parcel.
    names : list of str
        The variables that the job gets.
    left : dict
        For each variable that the cell may read but that is not sent, the reason.
    cell : Cell
        The `cell` argument of `lakeshore.cells.job.run_cell`.
    private : dict
        The environment variables that are not stored.
    shipment : Shipment or None
        The files and modules for the host of an agent, or the standby files.
    used : set of str
        The modules that the cell imports, or that the variables which it needs refer to.
    usage : Usage
        What the job's record needs.
    codes, reads_any
        See `Collector`.
    references : dict
        See `Packer.references`.
    last_changes : dict
        The earlier jobs that last changed the variables which the cell reads.
    notes : list of str
        Sentences for the status line.
    """

    table: Table
    parcel: Parcel
    values: dict[str, Any]
    names: list[str]
    left: dict[str, str]
    cell: Cell
    private: environment.Changes
    shipment: Shipment | None
    used: set[str]
    usage: Usage
    codes: set[CodeType]
    reads_any: bool
    references: dict[str, list[int]]
    job_inputs: JobInputs
    last_changes: dict[str, LastChange]
    notes: list[str]


def collect_reachable(
    held_variables: HeldVariables,
    link: Link,
    code: Code,
    count: int,
    options: JobOptions,
    *,
    fetches_all: bool = False,
) -> Inputs:
    """Return a cell's inputs. Fetch the held groups that a job cannot get otherwise, or all that it needs."""
    light = session_of(held_variables.shell).light
    while True:
        job_inputs = JobInputs(held_variables, link, overwritten={*code.own, *code.deletes})
        inputs = collect(held_variables.shell, light, code, count, options, job_inputs)
        has_fetched = job_inputs.fetch_unreachable() or (fetches_all and job_inputs.fetch_all())
        if not has_fetched:
            return inputs


@without_collections()
def collect(
    shell: Any, light: LightRecord, code: Code, count: int, options: JobOptions, job_inputs: JobInputs
) -> Inputs:
    """Pack a cell's settings and the variables that it reads, directly or through the notebook's functions.

    `count` is the cell's number in the notebook. The held groups that it needs are added to `job_inputs`.

    Raises
    ------
    CaptureError
        If the cell itself reads a variable that cannot be pickled.
    """
    file = shell.compile.cache(code.text, count)
    namespace = shell.user_ns
    table = Table(namespace, shares_files=job_inputs.link.is_local)
    table.hands_over_keys |= standby.has_own_workers_here(job_inputs.link.plane)
    own = Modules.of(shell, code)
    collector = Collector(shell.user_ns_hidden, table, job_inputs, own.origins)
    lookups = collector.collect(code, options.without, read_settings(shell))
    packer = collector.packer
    names = [name for name in packer.probes if Kind.VARIABLE.includes(name)]
    texts = [*code.texts, *collector.texts]

    changed = of_notebook.variables(light.set_by_imports, options.allowed)
    stored, private = of_notebook.split(changed, options.allowed)
    imports = of_notebook.imports(light.imports, variables_in(namespace).values())
    digests = {name: probe.digest for name, probe in packer.probes.items()}
    environ = environment.named_in(texts) | stored | private
    if kernel_seed() is not None:
        environ["PYTHONHASHSEED"] = kernel_seed()
    held = job_inputs.held_digests(digests)
    identity = identify_inputs(digests, light, imports=imports, environ=environ, held=held)
    own.identify(identity, collector.modules, packer)

    # Variables that a new kernel may lack come last, so that they do not change the numbers of other objects.
    bases = set(map(base_name, job_inputs.groups))
    optional = packer.probes.keys() - collector.firm - bases
    parcel = packer.pack(last=optional, anchors=job_inputs.memory_of_bases())
    numbered_alike = packer.references.keys() & collector.firm & set(names)
    identity["references"] = {name: references_digest(packer.references[name]) for name in numbered_alike}
    job_inputs.check_bases(packer.refused)
    left = {name: why for name, why in packer.refused.items() if Kind.VARIABLE.includes(name)}
    required = code.reads.keys() & collector.firm
    _check_sent(required, left, code)
    notes = refuse_losses(collector, own, code)
    if options.is_hosted and not job_inputs.link.is_local:
        check_far_clients(packer, required.intersection(names))
    lending.lend(table.numbers)

    in_code = list(texts)
    values = [namespace[name] for name in names]
    texts += [str(value) for value in values if issubclass(type(value), (str, PurePath))]
    # The code itself shows how it uses its strings. Open files and the code that stays with a worker remain.
    without_code = collector.texts.difference(*map(string_constants, collector.codes))
    mentioned = [*without_code, *collector.codes, *values, *collector.held_modules()]
    python = [code.text, *code.inner]
    shipment = None
    modules = own.sources({*collector.modules, *own.rewritten})
    plane = job_inputs.link.plane
    if options.is_hosted or (options.wanted is not None and standby.is_needed(plane)):
        can_ask = options.wanted is not None and options.wanted.can_ask and not job_inputs.groups
        history = shell.history_manager.input_hist_raw if can_ask else None
        ship = partial(Shipment, Path.cwd(), mentioned, python, wanted=options.wanted, history=history)
        if options.is_hosted:
            shipment = ship(plane=plane)
        else:
            limits = limits_for(plane, job_inputs.link.queue, Path.cwd())
            if options.shares_files:
                limits = limits._replace(accounts=None)
            shipment = ship(standby=limits)
        identity["shipment"] = shipment.identity()
        own.ship(shipment, identity)
    if not (options.is_hosted or job_inputs.link.is_local):
        modules |= own.sources(loaded_sources(Path.cwd(), mentioned, python))
    editable = {name: modules.pop(name) for name in list(modules) if is_editable(name)}
    refused_modules = [label_of(name) for name in packer.refused if Kind.MODULE.includes(name)]
    cell = Cell(
        format=HELD_FORMAT if job_inputs.groups else FORMAT,
        records=records_to_stored(parcel.records),
        required=[name for name in names if name in required],
        firm=sorted((packer.probes.keys() if collector.reads_any else collector.firm) - bases),
        assigned_here=light.assigned_here(collector.firm),
        deletes=sorted(code.deletes & namespace.keys()),
        sources=_sources(shell, file, collector, in_code),
        texts=[packer.hidden.redacted(line, ()) if packer.hidden else line for line in _lines_of(texts)],
        imports=imports,
        import_arguments=arguments.of_imports(imports),
        modules={} if options.is_hosted else modules,
        unsent_modules=[*refused_modules, *collector.incomplete_modules],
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
        lookups=lookups,
    )
    used = used_modules(code, collector)
    codes = [code.compiled, *filter(None, map(compile_source, code.inner)), *collector.codes]
    use = EditableUse(used.union(collector.modules, *map(modules_imported, codes)), own.origins)
    use.add_to(cell, editable)
    for name, (path, text) in use.plain.items() if options.pins_imports and not options.is_hosted else ():
        modules.setdefault(name, [path and path.replace(os.sep, "/"), text])
    sources, generators = use.used | use.plain, list(identity["generators"])
    usage = Usage(
        sources, [*used, *imports], cell["texts"], versions_behind([*used, *generators], sources), generators
    )
    if pending := lazy_imports.pending():
        cell["pending_imports"] = pending
    notes += process_settings.take_notes("notebook", "job")
    notes += collector.notes
    notes += own.notes(collector.modules)
    sent = list(dict.fromkeys(name for name in (*names, *job_inputs.claims) if name not in left))
    return Inputs(
        table=table,
        parcel=parcel,
        values=packer.shared_values(),
        names=sent,
        left=left | collector.unavailable,
        cell=cell,
        private=private | (packer.hidden.for_private_file() if packer.hidden else {}),
        shipment=shipment,
        used=used,
        usage=usage,
        codes=collector.codes,
        reads_any=collector.reads_any,
        references=packer.references,
        job_inputs=job_inputs,
        last_changes=light.last_changes({*collector.firm, *job_inputs.claims}),
        notes=notes,
    )


def _lines_of(texts: list[str]) -> list[str]:
    """Return `Cell.texts`. A query or a script has several lines, whereas a long text is data."""
    lines = (line.strip() for text in texts if len(text) < _LONGEST_SCRIPT for line in text.splitlines())
    return sorted({line for line in lines if len(line) < LONGEST_PATH and is_usable_path(line)})


def _check_sent(required: Collection[str], left: dict[str, str], code: Code) -> None:
    """Raise for the first line that needs a variable which is not sent."""
    missing = [name for name in left if name in required]
    if missing:
        name = min(missing, key=code.reads.__getitem__)
        raise CaptureError(
            f"line {code.reads[name]} uses `{name}`, which cannot be sent to the worker: {left[name]}. "
            f"Create `{name}` in this cell or in an earlier job, or run the cell without %%lakeshore."
        )


def check_far_clients(packer: Packer, names: set[str]) -> None:
    """Raise for a client that another machine cannot create."""
    for name in sorted(names & packer.probes.keys()):
        for reference in packer.hidden.used[name] if packer.hidden else ():
            if reference.is_only_here():
                label = reference.label
                raise CaptureError(
                    f"`{name}` cannot be sent to another machine, because its {label} is a credential, which "
                    "is never stored. Put it into an environment variable on both machines, and create the "
                    "client from that variable."
                )


def used_modules(code: Code, collector: Collector) -> set[str]:
    """Return `Inputs.used`. Library settings and the notebook's other imports are optional on the worker."""
    probes = [
        probe
        for name, probe in collector.packer.probes.items()
        if name in collector.firm and (Kind.VARIABLE.includes(name) or Kind.MODULE.includes(name))
    ]
    codes = [code.compiled, *(each for probe in probes for each in probe.codes)]
    pickled = {name for probe in probes for name in probe.used if name in sys.modules}
    held = (group.description["code"]["used"] for group in collector.job_inputs.groups)
    pickled.update(name for used in held for name in used if name in sys.modules)
    return pickled.union(*map(imports_of, codes))


def _import_path() -> list[str]:
    """Return the entries of `sys.path` that are paths. Other code may put any object there."""
    entries = (entry for entry in sys.path if issubclass(type(entry), (str, PurePath)))
    return [str(entry) for entry in entries]


def _sources(shell: Any, own_file: str, collector: Collector, used: list[str]) -> dict[str, list[Any]]:
    """Return `Cell.sources`: the cell itself, and the definitions that it needs from other cells."""
    numbers = getattr(shell.compile, "_filename_map", {})
    packer = collector.packer
    codes: dict[str, set[CodeType]] = {own_file: set()}
    for code in collector.codes:
        codes.setdefault(code.co_filename, set()).add(code)
    whole = {own_file}
    if collector.job_inputs.groups:  # they may have any function of the jobs that have made them
        whole |= collector.job_inputs.link.stored_cells
    sources = {}
    for file, needed in codes.items():
        text = "".join(linecache.getlines(file)).removesuffix("\n")
        if file not in whole:
            text = excerpt(text, frozenset(needed))
        if packer.hidden:  # a definition may also create a client
            text = packer.hidden.redacted(text, used)
        if text:
            sources[file] = list(CellSource(numbers.get(file), text))
    return sources


class EditableUse:
    """The editable code to which some modules lead by their imports, whether the kernel has loaded it or not.

    Attributes
    ----------
    used : dict
        The modules of the user's own editable packages.
    plain : dict
        The user's other modules among them, such as those beside the notebook.
    libraries : set of str
        The other editable packages, which are too large to send.
    """

    def __init__(self, names: Collection[str], origins: Mapping[str, Origin]) -> None:
        self.used: dict[str, SentModule] = {}
        self.plain: dict[str, SentModule] = {}
        self.libraries: set[str] = set()
        self._origins = origins
        self._folders: dict[str, tuple[str, ...]] = {}
        self._editable: set[str] = set()
        self._waiting = list(names)
        while self._waiting:
            self._add(self._waiting.pop())

    def _add(self, name: str) -> None:
        if name in self._folders or not name:
            return
        self._folders[name] = ()
        parent, _, leaf = name.rpartition(".")
        self._add(parent)
        if parent in self._editable if parent else is_editable(name):
            self._editable.add(name)
        if name in self._origins:
            origin = self._origins[name]
            self._folders[name] = location_of(sys.modules[name]).folders
            self._use(name, origin.file, origin.source)
            self._waiting += origin.imports
            return
        location = find_in(self._folders[parent], leaf) if parent else find_own(name)
        if location is not None and name not in sys.modules:
            self._folders[name] = location.folders
            self._read(name, location.file, package=name if location.folders else parent)
        elif not parent and name in self._editable:
            self.libraries.add(name)

    def _read(self, name: str, file: str | None, package: str) -> None:
        try:
            source = Path(file).read_bytes() if file and file.endswith(".py") else b""
        except OSError:  # the job reports the missing module
            return
        self._use(name, file, source)
        code = compile_source(source)
        if code is not None:
            self._waiting += modules_imported(code, package)

    def _use(self, name: str, file: str | None, source: bytes) -> None:
        if file is None or file.endswith(".py"):
            (self.used if name in self._editable else self.plain)[name] = SentModule(file, source)

    def add_to(self, cell: Cell, loaded: Mapping[str, list[Any]]) -> None:
        """Give a cell these modules, and the `loaded` ones that its job may import without using them."""
        versions = {name: version_of(name) for name in self.libraries}
        sent = dict(self.used)
        for name, edited in edited_versions().items():
            if not is_own(sys.modules[name]):
                sent[name] = SentModule(edited.file, edited.source or b"")
        digests = versions | {name: digests_of(each.source).whole for name, each in self.used.items()}
        for name in sorted(sent.keys() - self.used.keys()):
            package = name.partition(".")[0]
            if package in versions:
                digests[package] += digests_of(sent[name].source).whole
        cell["identity"]["editable"] = digests
        cell["editable_libraries"] = versions
        cell["editable"] = dict(loaded)
        for name, (file, source) in sent.items():
            cell["editable"][name] = [file and file.replace(os.sep, "/"), source]
