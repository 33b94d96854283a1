"""Serialize the variables and the other state of a kernel, restore them, and name what is lost."""

from __future__ import annotations

import contextlib
import functools
import os
import pickle
import re
import subprocess
import sys
import textwrap
import threading
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from importlib.util import find_spec
from itertools import chain
from pathlib import Path
from types import CodeType
from typing import Any, Final, NamedTuple, cast

import psutil

from lakeshore.analysis import bytecode, syntax
from lakeshore.analysis.primitives import ATOMS
from lakeshore.base import panics
from lakeshore.base.integrations.libraries import version_of
from lakeshore.base.patching import Assigned, tolerating
from lakeshore.base.processes import exemptions, tree
from lakeshore.cells import arrays, module_state
from lakeshore.cells.clients import kinds
from lakeshore.cells.opened import writers
from lakeshore.cells.opened.written import Versions
from lakeshore.cells.parcel import Parcel, unpack
from lakeshore.cells.pickling import passes, set_order
from lakeshore.cells.pickling.changes import fast_hash, try_to_read
from lakeshore.cells.pickling.deferred import chunks_of
from lakeshore.cells.pickling.picklers import Probe, can_pickle
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.request import CellSource
from lakeshore.cells.resident.job_variables import defining
from lakeshore.cells.resume import live
from lakeshore.cells.resume.aspects import Aspect, Session
from lakeshore.cells.resume.files import temporary
from lakeshore.cells.resume.files.memory_maps import MemoryMaps
from lakeshore.cells.resume.obstacles import CannotResume, Obstacle
from lakeshore.cells.resume.process.activity import Activity
from lakeshore.cells.resume.process.attributes import Attributes
from lakeshore.cells.resume.process.omissions import check_caches, check_pickles, has_graph
from lakeshore.cells.resume.session import described, lasting_aspects
from lakeshore.cells.resume.variables import name_of
from lakeshore.cells.set_up.record import current as set_up
from lakeshore.cells.settings import early_settings
from lakeshore.cells.shell import apply_settings, read_settings
from lakeshore.functions.finalizers import disarm
from lakeshore.functions.project import module_origins
from lakeshore.inventory import current_inventory, distributions_in
from lakeshore.kernel.options import ORIGIN
from lakeshore.kernel.process.job_setup import DefaultPlane, lost_workers
from lakeshore.kernel.saving import attempt, completed, history, scratch, unloaded
from lakeshore.kernel.saving.features import DEFAULT_DATABASES
from lakeshore.kernel.saving.head import MADE_WITH, latest
from lakeshore.kernel.saving.index import Damaged, Moment
from lakeshore.kernel.saving.leftovers import Leftovers
from lakeshore.kernel.saving.packing import Crashes, Pickled, WholePacker, WholeTable, identities
from lakeshore.kernel.saving.process_state import ProcessFacts, ProcessState
from lakeshore.kernel.saving.secrets import Secrets
from lakeshore.kernel.saving.shell_state import RESULT, ShellState
from lakeshore.kernel.saving.store import Store
from lakeshore.kernel.saving.unloaded import UNLOADED, Unloaded
from lakeshore.shipping.moved_paths import Move, moved
from lakeshore.shipping.moved_values import MovedValues
from lakeshore.wire.parcel_records import SHELL, Kind, Record, label_of
from lakeshore.worker.children import gpu_use

FACTS: Final = Kind.CELL.name_for("facts")
PART: Final = "a part of "
GRAPH: Final = "the autograd graph of "
"""With the names of variables, these are keys of `Save.missing`."""
WRITTEN: Final = "written"
"""The key of `Packer.written` in `Facts.aspects`, where earlier releases ignore it."""
_FORMAT: Final = 1
_SET_UP_AGAIN: Final = "it is in the library's own state, so run its statement again if you need it"
_TOP_MODULE: Final = re.compile(r"^(\w+)(?:/__init__\.py|\.py|\.[^/,]+\.so),", re.MULTILINE)
STILL_RUNNING: Final = "it was still running"
_MARK: Final = "JPY_PARENT_PID"
"""Programs inherit this variable, so it identifies one that has left the kernel's session with ``setsid``."""
_MOST_CHARACTERS: Final = 1000


@functools.cache
def _lasting() -> Mapping[type[Aspect], str]:
    """Return the aspects that are not about one cell, with what messages call them."""
    databases = {kind: str(kind.SUBJECT) for kind in DEFAULT_DATABASES.declared()}
    return {**lasting_aspects(), **databases, DefaultPlane: "the choice of a plane"}


class Facts(NamedTuple):
    """What is needed before the values are loaded. `position` describes the running cell, if any."""

    format: int
    python: tuple[int, int]
    process: ProcessFacts
    aspects: dict[str, Any]
    position: Any
    versions: Mapping[str, str] = {}
    assignments: Mapping[str, str] = {}


@dataclass(slots=True)
class Losses:
    """The reason for each loss.

    Attributes
    ----------
    values, parts : dict
        The values that are absent, and those that are incomplete, by their names in a parcel.
    others : dict
        Any other state, by what a message calls it.
    packages : list of str
        The packages whose versions differ from those of the save.
    """

    values: dict[str, str] = field(default_factory=dict)
    parts: dict[str, str] = field(default_factory=dict)
    others: dict[str, str] = field(default_factory=dict)
    packages: list[str] = field(default_factory=list)

    @contextlib.contextmanager
    def noting(self, name: str) -> Iterator[None]:
        """Count an error in the block as the loss of a value."""
        try:
            yield
        except panics.or_errors() as error:  # the user's code and libraries may raise anything
            self.values.setdefault(name, _reason(error))

    def missing(self) -> dict[str, str]:
        """Return `Save.missing`. The advice for a running cell, which follows a reason, is left out."""
        missing = {}
        for prefix, reasons in (("", self.values), (PART, self.parts)):
            for name, why in reasons.items():
                subject = subject_of(name)
                if subject is not None:
                    missing[prefix + subject] = why.partition(". ")[0]
        return missing | self.others


def subject_of(name: str) -> str | None:
    """Return what a message calls a value, or None for an earlier result or a part of a running cell."""
    if name == SHELL:
        return "the display settings"
    if Kind.CELL.includes(name):
        subjects = {**_lasting(), ShellState: "the extensions and magics"}
        return {Kind.CELL.name_for(kind.__name__): each for kind, each in subjects.items()}.get(name)
    if Kind.MODULE.includes(name):
        return f"the module {label_of(name)}"
    return f"the {label_of(name)}" if Kind.SETTING.includes(name) else name


def _reason(error: Exception) -> str:
    return str(error) if isinstance(error, (Obstacle, CannotResume)) else described(error)


class Packed(NamedTuple):
    """A parcel that refers to the kernel's memory. `digests` is empty unless other threads are running."""

    parcel: Parcel
    packer: WholePacker
    losses: Losses
    digests: dict[str, bytes | None]


class Image:
    """Reads and writes the whole state. It is the session of the lasting aspects, which need little."""

    def __init__(self, shell: Any, store: Store, note: Callable[[str], None]) -> None:
        self.namespace: dict[str, Any] = shell.user_ns
        self.note = note
        self.store = store
        self.moment: Moment | None = None
        self.secrets = Secrets()
        session = cast("Session", self)
        self.shell_state = ShellState(session, shell, self.secrets)
        self.process = ProcessState(self.secrets, self.shell_state.sources)
        self.assignments = Assignments(self.namespace, self.shell_state.sources)
        self.aspects = [self.shell_state, *(kind(session) for kind in _lasting())]
        self.activity = next(each for each in self.aspects if isinstance(each, Activity))
        self._reducers: list[Any] = [MemoryMaps(0), Attributes(session), Leftovers(session)]
        self._shell = shell
        self._refusal: str | None = None
        self._unloaded: list[Unloaded] = []
        self._written: dict[str, Versions] = {}
        self._pickled: dict[str, Pickled] = {}
        self._crashes = Crashes(store.folder / "crashes")

    def is_changing(self) -> bool:
        """Return whether the user's code is running beside this thread."""
        running = self.activity.running()
        return any(isinstance(each, threading.Thread) for each in running) or bool(
            attempt.background_frames(running)
        )

    def running(self) -> dict[str, str]:
        """Return the losses that go away by themselves: the threads, tasks and programs."""
        running = self.activity.running()
        own = [what for each, what in running.items() if not isinstance(each, subprocess.Popen)]
        return dict.fromkeys(own, STILL_RUNNING) | running_programs()

    def packer(self, aspects: Sequence[Aspect], pickled: dict[str, Pickled] | None = None) -> WholePacker:
        """Return a packer for one save."""
        check_gpu()
        if self._refusal is not None:
            raise Obstacle(self._refusal)
        self.secrets.read_environment()
        code = self._shell.history_manager.input_hist_raw
        return WholePacker(self._table(aspects), self._crashes, self.secrets, code, pickled)

    def _table(self, aspects: Sequence[Aspect]) -> Table:
        return WholeTable(self.namespace, [*aspects, *self._reducers])

    def pack(self, aspects: Sequence[Aspect], more: Mapping[str, Any]) -> Packed:
        """Pickle the variables, the settings, the objects of the aspects, and `more` values."""
        digests = self._digests(self.shell_state.variables()) if self.is_changing() else {}
        losses = Losses()
        values = self.shell_state.variables()
        for name in [name for name in values if not Kind.VARIABLE.includes(name)]:
            losses.others[name] = "its name contains a colon"
            del values[name]
        values |= {**self.shell_state.results(), **read_settings(self._shell), **more}
        module_origins.record_new()
        can_save = functools.partial(can_pickle, table=self._table(aspects))
        for module in list(module_origins.recorded_origins()):
            values[Kind.MODULE.name_for(module)] = sys.modules[module]
            for place in module_state.left_behind(module, can_save):
                losses.others[place] = "it cannot be pickled"
        for aspect in aspects:
            passes.step()
            with losses.noting(name_of(aspect)):
                values[name_of(aspect)] = aspect.objects()
        # A thread could change a value while it is being pickled, and change it back unnoticed.
        packer = self.packer(aspects, None if digests else self._pickled)
        parcel = packer.pack_all(values)
        losses.values |= packer.refused
        self._add_omissions(packer, losses)
        return Packed(parcel, packer, losses, digests)

    def _add_omissions(self, packer: WholePacker, losses: Losses) -> None:
        probes = {name: probe for name, probe in packer.probes.items() if name not in packer.small}
        for name, probe in probes.items():
            if probe.left_behind:
                losses.parts[name] = f"{min(probe.left_behind)} cannot be pickled"
            try:
                check_pickles(packer.objects_of(name) if Kind.VARIABLE.includes(name) else ())
                check_caches(packer.objects_of(name) if Kind.VARIABLE.includes(name) else ())
                for client, kind in kinds.with_kinds(packer.clients_in(name)):
                    kind.check_whole(client)
            except Obstacle as obstacle:
                losses.parts[name] = str(obstacle)
        variables = filter(Kind.VARIABLE.includes, probes)
        computed = ", ".join(name for name in variables if has_graph(packer.objects_of(name)))
        if computed:
            losses.others[GRAPH + computed] = "only the values of tensors are saved"
        for name in self.process.private():
            losses.others[f"os.environ[{name!r}]"] = "it may be a credential, which is never stored"
        losses.others |= self.running()
        cells = self._shell.history_manager.input_hist_raw
        losses.others |= scratch.files(self.store.folder, packer.originals.values(), cells)
        losses.others |= dict.fromkeys(set_up.unsaved(), _SET_UP_AGAIN)
        losses.others |= lost_workers()
        if attempt.has_widget_callbacks():
            losses.others["the widgets"] = "they work again when you run their cells"

    def _digests(self, values: Mapping[str, Any]) -> dict[str, bytes | None]:
        this_pass = passes.current()
        assert this_pass is not None
        this_pass.refreshed.clear()
        self._crashes.open()
        digests = {}
        for name, value in values.items():
            if not self._crashes.is_fatal(name, value):
                probe = Probe(self._table(self.aspects), arrays.Anchors(), hasher=_HashInSteps())
                with self._crashes.suspecting(name, value):
                    digests[name] = probe.digest if try_to_read(probe, value) else None
        return digests

    def put(self, packed: Packed, aspects: Sequence[Aspect], position: object = None) -> str:
        """Write the content of a save, and return the name of its index. This may add to its losses."""
        check_gpu()  # another thread may have broken it meanwhile
        process = self.process.read()
        packages = read_versions(process["modules"])
        sentences = {name: self.secrets.redacted(each) for name, each in self.assignments.sentences.items()}
        self._written = {
            name: each for name, each in packed.packer.written.items() if name in packed.packer.probes
        }
        facts = Facts(
            _FORMAT, sys.version_info[:2], process, {WRITTEN: self._written}, position, packages, sentences
        )
        for aspect in aspects:
            with packed.losses.noting(name_of(aspect)):
                facts.aspects[name_of(aspect)] = aspect.facts()
        data = memoryview(pickle.dumps(facts))
        record = Record(FACTS, [len(data)], [], b"")
        carried = unloaded.packed(self._still_unloaded())
        records = [*packed.parcel.records, *carried.records, record]
        parts = [*packed.parcel.parts, *carried.parts, data]
        index_name = self.store.put(Parcel(records, parts, packed.parcel.renumbered), self.moment)
        if packed.digests:
            # What is equal before and after the save had that value when the namespace was copied.
            values = packed.packer.originals
            names = filter(Kind.VARIABLE.includes, packed.packer.probes)
            mutable = {name: values[name] for name in names if type(values[name]) not in ATOMS}
            for name, digest in self._digests(mutable).items():
                if digest != packed.digests.get(name):
                    packed.losses.parts[name] = "a thread was changing it during the save"
        return index_name

    def missing(self, losses: Losses) -> dict[str, str]:
        """Return `Save.missing`, with the statements of variables. An object's error may quote a secret."""
        made = self.assignments.sentences
        texts = {
            name: f"{why}. {made[name]}" if made.get(name) else why for name, why in losses.missing().items()
        }
        return {name: self.secrets.redacted(text) for name, text in texts.items()}

    def load(self, parcel: Parcel, aspects: Sequence[Aspect]) -> tuple[dict[str, Any], Losses]:
        """Restore the state in a parcel as far as possible. Return its values, and what has failed."""
        facts = facts_of(parcel)
        with with_own_paths(self.store.folder, facts.process, self.namespace):
            return self._load(parcel, facts, aspects)

    def _load(self, parcel: Parcel, facts: Facts, aspects: Sequence[Aspect]) -> tuple[dict[str, Any], Losses]:
        if live.is_trial.get():  # the running kernel needs the memory of its GPUs
            facts.process["environment"]["CUDA_VISIBLE_DEVICES"] = ""
        losses = Losses(self.process.recover_keys(facts.process), others=self.process.write(facts.process))
        for aspect in aspects:
            if name_of(aspect) in facts.aspects:
                with losses.noting(name_of(aspect)):
                    aspect.prepare(facts.aspects[name_of(aspect)])
        early_settings.apply(parcel)
        (passes.current() or passes.Pass()).accepted |= completed.read(self.store.folder)
        values = {}
        with live.resuming():
            for name, value, error in defining(unpack(parcel, Table(self.namespace)), self.namespace):
                self.note_reordered(name, value)
                if error is None:
                    values[name] = value
                elif not name.startswith(RESULT):
                    losses.values[name] = _reason(error)
        self._written = {
            name: each for name, each in facts.aspects.get(WRITTEN, {}).items() if name in values
        }
        self.assignments.restore(facts.assignments, facts.assignments)
        self.shell_state.restore_results(values)
        apply_settings(self._shell, values)  # the workers of a data loader inherit them
        for aspect in reversed(aspects):
            if name_of(aspect) in values:
                with losses.noting(name_of(aspect)):
                    aspect.restore(values[name_of(aspect)])
        problems = apply_settings(self._shell, values)  # again, since restoring may draw random numbers
        losses.packages = changed_versions(facts.versions)
        if live.is_trial.get():  # it lacks the devices, and with them their settings
            return values, losses
        failed = set(filter(Kind.VARIABLE.includes, losses.values))
        if failed or losses.packages:
            self.keep_save(losses.packages)
        self._unloaded = values.get(UNLOADED, [])
        self._retry_unloaded(losses)
        self._unloaded += [unloaded.extracted(parcel, failed)] if failed else []
        losses.values |= dict.fromkeys(set_up.take_missing(), _SET_UP_AGAIN)
        if problems:
            losses.others["some settings"] = "; ".join(problems)
        if any(library.lacks_devices() for library in gpu_use.GPU_LIBRARIES.active()):
            losses.others["the devices of some tensors"] = "this machine lacks them"
        return values, losses

    def expect_exit(self) -> None:
        """Announce that the writers of the newest save are about to complete their files."""
        if self._written:
            found = writers.within(map(self.namespace.get, self._written), without=[self.namespace])
            # The saved object still has what its exit appends, so it does not fit the file afterwards.
            appended = {path for writer, paths in found if writers.appends(writer) for path in paths}
            paths = set(chain.from_iterable(self._written.values()))
            completed.record_at_exit(self.store.folder, paths - appended)

    def note_reordered(self, name: str, value: object) -> None:
        """Name a loaded value whose sets lack their order. That is no loss for which an idle kernel stays."""
        if set_order.has_reordered(value) and Kind.VARIABLE.includes(name):
            self.note(f"A set in `{name}` has the same items as before, but may have another order.")

    def keep_save(self, packages: Sequence[str] = ()) -> None:
        """Keep the newest save from being replaced by the worse ones of this process, and say so."""
        if packages:
            self.note(
                f"the variables were saved with {', '.join(packages)}. Objects of these packages may fail or "
                "behave differently."
            )
        if self.copy_save():
            self.note(
                "the last save has not come back as it was, so a copy of it is kept. To load that again, "
                f"as after reinstalling a package, run:{history.commands(self.store.folder)}"
            )

    def copy_save(self) -> bool:
        """Keep a copy of the newest save, or else prevent all further saves. Return whether there is one."""
        save = latest(self.store.folder)
        if save is not None:
            try:
                history.keep_copy(self.store.folder, save.saved_at)
            except OSError:
                self._refusal = (
                    "its last save did not load whole, and there was no room to keep a copy of it. Free some "
                    "disk space, and run `%lakeshore kernel stop`"
                )
                return False
        return save is not None

    def _still_unloaded(self) -> list[Unloaded]:
        """Forget the unloaded variables that the user has assigned again, and return the others."""
        for each in self._unloaded:
            each.names.difference_update(self.namespace)
        self._unloaded = [each for each in self._unloaded if each.names]
        return self._unloaded

    def _retry_unloaded(self, losses: Losses) -> None:
        this_pass = passes.current() or passes.Pass()
        this_pass.accepted.clear()  # those versions do not belong to older saves
        for names, parcel in self._unloaded:
            loaded = []
            with live.resuming():
                this_pass.revived.clear()
                for each in unpack(parcel, Table(self.namespace)):
                    loaded.append(each)
                    disarm(() if each.name in names else this_pass.revived)
                    this_pass.revived.clear()
            temporary.disown()  # the copies of other variables are about to be dropped
            for name, _, error in defining((each for each in loaded if each.name in names), self.namespace):
                if error is None:
                    names.remove(name)
                    self.note(f"{name} has loaded this time, but shares no objects with other variables.")
                else:
                    losses.values[name] = _reason(error)


def check_gpu() -> None:
    """Raise `Obstacle` if a save would replace the last good one with one that lacks the GPU's tensors."""
    failure = gpu_use.failure()
    if failure is not None:
        raise Obstacle(
            f"{failure}. To get the variables of the last save and a working GPU, restart the kernel, and "
            "then run `%lakeshore kernel restore`"
        )


def facts_of(parcel: Parcel) -> Facts:
    """Return the facts of a save, or raise `Damaged` if this process cannot load it."""
    if not parcel.parts[-1]:
        raise Damaged("a file of the save is damaged")
    facts: Facts = pickle.loads(parcel.parts[-1])  # noqa: S301 - the kernel's own file
    if facts.format != _FORMAT:
        raise Damaged("a later version of lakeshore has saved it")
    return facts


class _HashInSteps:
    _STEP_BYTES: Final = 16 << 20

    def __init__(self) -> None:
        self._hash = fast_hash()

    def update(self, data: Any, /) -> None:
        for chunk in chunks_of(data):
            for start in range(0, len(chunk), self._STEP_BYTES):
                passes.step()
                self._hash.update(chunk[start : start + self._STEP_BYTES])

    def digest(self) -> bytes:
        return self._hash.digest()


@contextlib.contextmanager
def with_own_paths(saves: Path, facts: ProcessFacts, namespace: dict[str, Any]) -> Iterator[None]:
    """Adapt the facts of a save that another kernel has made, and the variables that the block loads."""
    new = str(Path.cwd())
    old = facts.get("first_folder", new)
    if old == new or not (saves / ORIGIN).exists():
        yield
        return
    is_mirrored = new.endswith(old) or old.endswith(new)  # the host then has the parent directory too
    move = Move(old, new, ".." if is_mirrored else ".")
    values = MovedValues(move)
    values.to_host(facts)
    for name, (file, _) in list(facts["sources"].items()):
        package = name.partition(".")[0]
        if not os.path.lexists(file) and (package in sys.modules or find_spec(package)):
            del facts["sources"][name]  # this machine has the package in another place
    with Assigned(moved, move):
        yield
    values.to_host(namespace)


def read_versions(modules: Iterable[str]) -> dict[str, str]:
    """Return the package and the version of each installed top-level module, as in ``"pillow 11.0"``."""
    inventory = current_inventory()
    packages = _packages_by_module(inventory.paths, inventory.digest)
    versions = {}
    for module in packages.keys() & modules:
        package = packages[module]
        # The module's own version comes first, since pip may have replaced its files after the import.
        versions[module] = f"{package} {version_of(module) or inventory.packages.get(package)}"
    return versions


def changed_versions(saved: Mapping[str, str]) -> list[str]:
    """Describe the packages of a save that this process has in another version, or could not import."""
    now = read_versions(sys.modules)
    changed = {before: now.get(module) for module, before in saved.items() if now.get(module) != before}
    return sorted(f"{before} (now {after or 'unavailable'})" for before, after in changed.items())


@functools.lru_cache(maxsize=1)
def _packages_by_module(folders: tuple[str, ...], _digest: str) -> dict[str, str]:
    """Do the work of `importlib.metadata.packages_distributions`, which takes seconds."""
    packages: dict[str, str] = {}
    for folder in reversed(folders):
        for package, (_, metadata) in distributions_in(folder).items():
            modules = [package.replace("-", "_")]
            if not metadata.with_name(modules[0]).exists():
                with contextlib.suppress(OSError, ValueError):
                    modules += _TOP_MODULE.findall((metadata / "RECORD").read_text("utf-8"))
            packages |= dict.fromkeys(modules, package)
    return packages


def running_programs() -> dict[str, str]:
    """Return the entries of `Save.missing` for the programs, without those that these have started."""
    found = tree.programs_among(tree.newer_processes(), is_marked=_is_of_kernel, is_exempt=_starts_on_demand)
    pids = {process.pid for process in found}
    missing = {}
    for process in found:
        with tree.UNLESS_UNREADABLE:
            words = process.cmdline()
            if words and process.ppid() not in pids:
                # The other arguments may contain a secret.
                scripts = (Path(word).name for word in words if re.fullmatch(r"\S+\.(py|sh)", word))
                name = next(scripts, process.name())
                missing[f"the program {name} (process {process.pid})"] = STILL_RUNNING
    return missing


def without_newest(missing: dict[str, str]) -> dict[str, str]:
    """Return `Save.missing` without the program for which the cell is waiting."""
    newest: tuple[str, ...] = ()
    with tree.UNLESS_UNREADABLE:
        newest = tuple(f"(process {child.pid})" for child in tree.children()[-1:])
    return {subject: why for subject, why in missing.items() if not subject.endswith(newest)}


def _is_of_kernel(process: psutil.Process) -> bool:
    return os.getsid(process.pid) == os.getpid() or process.environ().get(_MARK) == str(os.getppid())


def _starts_on_demand(process: psutil.Process) -> bool:
    return exemptions.starts_on_demand(tree.command_of(process))


class Assignments:
    """Compares the namespace around each statement, so that a failed or skipped assignment does not count.

    Attributes
    ----------
    sentences : dict
        For the name of each variable, the sentences that quote its statements.
    """

    def __init__(self, namespace: dict[str, Any], cells: Mapping[str, CellSource]) -> None:
        self.sentences: dict[str, str] = {}
        self._namespace = namespace
        self._cells = cells
        self._before: dict[str, int] = {}

    def _ids(self) -> dict[str, int]:
        """Identify the values without keeping them alive."""
        variables = self._namespace.copy()
        return dict(zip(variables, identities(variables.values()), strict=True))

    async def recording(self, code: CodeType, statement: Awaitable[Any]) -> Any:
        """Run a statement that was compiled to `code`."""
        self._before = self._ids()
        try:
            return await statement
        finally:
            with tolerating("record the assignments of a statement"):
                before = self._before
                assigned = [name for name, identity in self._ids().items() if before.get(name) != identity]
                sentence = self._sentence_for(code) if assigned else ""
                self.sentences |= {name: self._needed_by(code, name) + sentence for name in assigned}

    def _needed_by(self, code: CodeType, name: str) -> str:
        """Return the earlier sentences for a statement such as ``x = x.filter(...)``, up to a limit."""
        earlier = self.sentences.get(name, "")
        is_needed = name in bytecode.global_uses(code).now and 0 < len(earlier) < _MOST_CHARACTERS
        return earlier + ("\n    " if "\n" in earlier else ". ") if is_needed else ""

    def _sentence_for(self, code: CodeType) -> str:
        cell = self._cells.get(code.co_filename)
        trees = syntax.statements_of(code)
        if cell is None or not trees:
            return ""
        text = syntax.source_of(trees[-1], cell.text.splitlines(keepends=True))
        if len(text) > _MOST_CHARACTERS:
            return f"Cell [{cell.number}] {MADE_WITH} its statement at line {trees[-1].lineno}"
        quoted = ":\n" + textwrap.indent(text, 6 * " ") if "\n" in text else f" `{text}`"
        return f"Cell [{cell.number}] {MADE_WITH}{quoted}"

    def restore(self, saved: Mapping[str, str], names: Iterable[str]) -> None:
        """Take the sentences of loaded variables from their save, instead of from the running statement."""
        self.sentences |= {name: saved.get(name, "") for name in names}
        self._before = self._ids()
