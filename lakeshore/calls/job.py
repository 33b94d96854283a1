"""The job's side: give the process what the submitter's had, and load the call."""

from __future__ import annotations

import contextlib
import importlib.util
import os
import re
import sys
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib.machinery import BuiltinImporter, ModuleSpec, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType
from typing import TYPE_CHECKING, Any

from lakeshore.analysis import lazy_imports
from lakeshore.analysis.editable import loaded_editable_modules
from lakeshore.analysis.modules import is_standard_or_ours, loaded_own_modules, location_of
from lakeshore.base.file_version import modified_at
from lakeshore.base.integrations.imports import ImportHook, patched
from lakeshore.base.patching import Assigned, tolerating
from lakeshore.base.posix import read_file
from lakeshore.base.text import some
from lakeshore.calls.head import Head, StoredRecord
from lakeshore.cells import randomness, rebuild
from lakeshore.cells.call_changes import Changed, watched
from lakeshore.cells.clients import kinds, lending, releasing, standard
from lakeshore.cells.parcel import Parcel, unpack
from lakeshore.cells.pickling.table import MISSING, Table, without_collections
from lakeshore.cells.set_up import record as set_up
from lakeshore.cells.settings import call_variables as variables
from lakeshore.cells.settings import early_settings, environment, process_settings
from lakeshore.cells.settings.base import RECORDERS
from lakeshore.errors import DispatchError, PickleRefused
from lakeshore.functions import submitter, transport
from lakeshore.functions.body import BodyWrapper
from lakeshore.functions.project import bundle, module_origins
from lakeshore.functions.project.bundle import Bundle
from lakeshore.functions.project.import_path import stamp_of
from lakeshore.functions.project.locations import Locations
from lakeshore.functions.project.module_versions import edited_versions
from lakeshore.functions.source import show_texts
from lakeshore.job_files.patches import is_recorded
from lakeshore.planes.paths import has_files_of
from lakeshore.planes.place import working_folder
from lakeshore.shipping.job_imports import show_source
from lakeshore.shipping.moved_paths import moved
from lakeshore.shipping.moved_values import moved_code
from lakeshore.shipping.sent_versions import SentLoader
from lakeshore.wire.origin import is_submitted_call
from lakeshore.wire.parcel_calls import FUNCTION, CallParcel, kernel_of
from lakeshore.wire.parcel_records import Kind, Record, label_of
from lakeshore.worker.children.outdated import OutdatedProcess
from lakeshore.worker.running import loading
from lakeshore.worker.running.state import RunState
from lakeshore.worker.spares import plan
from lakeshore.worker.spares.plan import Conditions

if TYPE_CHECKING:
    from lakeshore.shipping.git_trees.mount import Mount
    from lakeshore.shipping.moved_values import MoveBack, MoveCall

_last_state = b""
"""The `Head.state` of the previous job of this process."""
_last_project: tuple[list[str], object] | None = None
"""Its import path and the files that were sent with it, which a module may have read."""


class ParcelCall:
    """One attempt at a call. See `loading.Call` for the methods.

    The job has its process to itself. Only the calls of one submitter follow each other in a process.
    """

    def __init__(self, state: RunState) -> None:
        self._state = state
        self._option: CallParcel = state.envelope.fn["parcel"]
        self._ending = contextlib.ExitStack()
        self._main = ModuleType("__main__")
        self._records: list[StoredRecord] = []

    def _open(self, mount: Mount | None, *, may_move: bool) -> None:
        """Prepare the process. This runs none of the job's code.

        Raises
        ------
        OutdatedProcess
            If the job `may_move` to a new process, and needs one.
        """
        global _last_project
        state, option = self._state, self._option
        fn = state.envelope.fn
        if "runtime" in fn and state.rules.runtime_policy != "off":
            transport.check_runtime(
                fn["qualname"], fn["runtime"], exact=state.rules.runtime_policy == "strict"
            )
        self._head: Head = bundle.read(option["head"], state.open)
        head = self._head
        is_near = moved.get() is None and mount is None and has_files_of(head["machine"])
        path = list(map(os.fsdecode, head["path"])) if is_near else []
        self._modules = SubmittedModules(bundle.bundle_in(option.get("modules"), state.open), mount)
        project = path, state.envelope.cfg.get("files")
        is_elsewhere = _last_project not in (None, project) and bool(loaded_own_modules())
        if may_move and (is_elsewhere or self._modules.is_outdated()):
            raise OutdatedProcess("the process has another version of the job's modules")
        _last_project = project
        last = path[head["n_first"] :] + ([] if state.rules.rank is None else [os.getcwd()])  # noqa: PTH109
        self._ending.enter_context(self._modules.importing(path[: head["n_first"]], last))
        self._take_environment()
        self._become_submitter(head)
        self._table = Table(vars(self._main), shares_files=is_near)

    def _take_environment(self) -> None:
        state, option = self._state, self._option
        if (sent := option.get("environment")) is not None:
            kernel = kernel_of(state.envelope.fn)
            conditions = Conditions(sent["variables"].decode(), sent["file"], working_folder() or "", kernel)
            libraries = [] if "code" in state.envelope.cfg else option["preloads"]
            set_by_imports = plan.begin_job(libraries, conditions, self._modules.bundle.modules, state.rules)
            is_automatic = state.rules.is_own_worker_of(kernel)
            changes, notes = variables.for_child(sent["variables"], sent["file"], is_automatic=is_automatic)
            environment.apply(changes | set_by_imports)
            for note in notes:
                state.note(note)
        environment.apply(environment.read(option.get("keys"))["private"])

    def _become_submitter(self, head: Head) -> None:
        ending = self._ending
        # With this spec, a spawned process does not run the submitter's script.
        self._main.__spec__ = ModuleSpec("__main__", BuiltinImporter())
        vars(self._main).update(head["main"], __builtins__=sys.modules["builtins"])
        ending.callback(sys.modules.__setitem__, "__main__", sys.modules["__main__"])
        sys.modules["__main__"] = self._main
        ending.callback(setattr, sys, "argv", sys.argv)
        sys.argv = list(head["argv"])
        show_texts(head["sources"])
        job = submitter.of_job
        ending.callback(vars(job).update, dict(vars(job)))
        job.kernel, job.main = kernel_of(self._state.envelope.fn), self._main
        job.modules = self._modules.bundle.modules
        job.environment, job.imports = self._option.get("environment"), head["imports"]
        # ``from sqlalchemy import create_engine`` must find the recorder, so that a snapshot has the client.
        ending.enter_context(patched(RECORDERS, standard.PATCHES))
        ending.enter_context(lending.in_job(list(head["sources"].values())))
        ending.enter_context(releasing.at_end(self._state.note))

    def load(
        self, fn: Mapping[str, Any], mount: Mount | None, *, may_move: bool
    ) -> tuple[Callable[..., Any], list[Any], dict[str, Any]]:
        """Prepare the process, and return the function and its arguments."""
        self._open(mount, may_move=may_move)
        if fn["kind"] == "ref" and fn["module"] not in self._modules.bundle.modules:
            loading.function(fn, self._state.rules, mount, None)  # the worker's rules apply to installed code
        head, option = self._head, self._option
        process_settings.import_all(head["imports"], head["import_arguments"])
        lazy_imports.declare(head["pending_imports"])
        with tolerating("record the job's modules"):
            module_origins.record_new()
        stored = [*head["records"], *(bundle.read(each, self._state.open) for each in option["records"])]
        self._records = sorted((StoredRecord(*each) for each in stored), key=lambda each: each.index)
        values = self._values()
        args, kwargs = loading.arguments(self._state.envelope, self._state.open)
        for place, name in option["places"].items():
            if place.startswith("="):
                kwargs[place[1:]] = values[name]
            elif place != FUNCTION:
                args[int(place)] = values[name]
        settings = {label_of(name): value for name, value in values.items() if Kind.SETTING.includes(name)}
        for note in process_settings.write(settings):
            self._state.note(note)
        for label in sorted(set_up.current.missing.keys() - set_up.current.omissions.keys()):
            self._state.note(f"{label} could not be repeated in this job")
        id = option.get("repeats", self._state.envelope.id)
        is_scheduled = option["id"] != id
        if is_scheduled or option["number"]:
            numbers = (n for each in self._records if each.is_shared or is_scheduled for n in each.generators)
            branch = id if is_scheduled else option["number"]
            randomness.move_on(map(self._table.objects.__getitem__, numbers), branch)
        function = values[option["places"][FUNCTION]]
        return function.fn if isinstance(function, BodyWrapper) else function, args, kwargs

    @without_collections()
    def _values(self) -> dict[str, Any]:
        """Load the records. Define each variable at once, since loading the next value may read it."""
        global _last_state
        head, table = self._head, self._table
        parcels = [Parcel([Record(*each.fields)], each.parts) for each in self._records]
        early_settings.apply(
            Parcel([each.records[0] for each in parcels], [p for each in parcels for p in each.parts])
        )
        roots = set(self._option["places"].values())
        keeps_state, _last_state = _last_state == head["state"], head["state"]
        values = {}
        for stored, parcel in zip(self._records, parcels, strict=True):
            table.objects += [MISSING] * (stored.first - len(table.objects))  # those of the other calls
            name = parcel.records[0].name
            is_lasting = keeps_state and Kind.MODULE.includes(name) and label_of(name) in head["lasting"]
            with rebuild.keeping_modules() if is_lasting else contextlib.nullcontext():
                ((_, value, error),) = unpack(parcel, table)
            if error is None and name.isidentifier():
                table.namespace[name] = value
            elif error is None:
                values[name] = value
            elif name in roots or (name in head["firm"] and not Kind.SETTING.includes(name)):
                if isinstance(error, (DispatchError, PickleRefused)):  # from fetching another job's result
                    raise error
                raise transport.load_error(self._state.envelope.fn, error) from error
            elif name in head["firm"] and not isinstance(error, ImportError):
                self._state.note(process_settings.not_applied(label_of(name), error))
            stored.parts.clear()
        return values

    def moved(self, relocate: MoveCall, call: list[Any]) -> MoveBack:
        """Give the call, its globals and the user's modules the paths of the host."""
        modules = [vars(sys.modules[name]) for name in loaded_own_modules()]
        return relocate([*call, self._table.namespace, *modules])

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Run the function in the block. For the magic, store the notebook's variables that it changes."""
        state = self._state
        changed = None
        if is_submitted_call(state.envelope.cfg) and not state.rules.rank:
            names = {name: n for each in self._records for name, n in each.variables.items()}
            changed = Changed(self._table, names)
        else:
            self._table.truncate(1)  # the function may free its arguments
        try:
            with Assigned(watched, changed):
                yield
            # The tasks of a pool may share a module's connection, and a later one may commit.
            lending.check_committed(None if is_submitted_call(state.envelope.cfg) else kinds.collected.get())
        except Exception as error:
            self._explain(error)
            raise
        finally:
            if edited := self._modules.edited_after(self._head["at"]):
                state.note(
                    f"the module {some(edited)} was edited after this job was submitted, and the job may "
                    "have used the edited file. A module is sent only if the notebook or the job's code "
                    "imports it by name, and if its package is neither large nor compiled"
                )
            if changed is not None and not state.is_forked() and state.cancel.reason is None:
                with tolerating("store the variables that the job has changed"):
                    changed.store(state.sink)

    def _explain(self, error: Exception) -> None:
        """Explain an error that a missing variable has caused."""
        *_, (frame, _) = traceback.walk_tb(error.__traceback__)
        name = str(error.name if isinstance(error, NameError | AttributeError) else (*error.args, "")[0])
        if unpickled := re.match(r"Can't get attribute '(\w+)'", str(error.args[:1] and error.args[0])):
            name = unpickled[1]
        sent = self._option.get("environment")
        if type(error) is KeyError and frame.f_globals is vars(os):
            if sent is not None and name not in variables.unpacked(sent["variables"]).withheld:
                self._state.note(
                    f"the job has no environment variable {name}. If the notebook has it, store it with the "
                    f"job by using `%%lakeshore submit --env {name}`"
                )
        elif name in self._head["unsent"]:
            self._state.note(f"`{name}` was not sent to the worker: {self._head['unsent'][name]}")

    def modules(self) -> list[ModuleType]:
        """The modules whose objects end with the job."""
        return [self._main]

    def close(self) -> None:
        """Undo `load`, and let go of the call's objects."""
        self._ending.close()
        if hasattr(self, "_table"):
            self._table.truncate(1)
            if not is_submitted_call(self._state.envelope.cfg):  # the next job compares its sources
                with tolerating("record the job's modules"):
                    module_origins.record_new()


class _Loader(SentLoader):
    """Uses cached bytecode where that is safe, since each job imports its modules anew."""

    def get_code(self, fullname: str) -> CodeType:
        """Return the compiled source, with the paths of the job's host."""
        code = SourceFileLoader.get_code(self, fullname) if self._has_bytecode() else None
        return moved_code(code or super().get_code(fullname))

    def _has_bytecode(self) -> bool:
        """Return whether the cached bytecode is newer than the file. Python compares only whole seconds."""
        of_source = stamp_of(self.path)
        of_cache = stamp_of(importlib.util.cache_from_source(self.path))
        if of_source is None or of_cache is None:
            return False
        edited_ns = max(of_source.portable.modified_ns, of_source.changed_ns)
        return of_cache.portable.modified_ns > edited_ns and read_file(self.path) == self.source


class SubmittedModules:
    """A finder for the modules of a bundle."""

    def __init__(self, bundle: Bundle, mount: Mount | None) -> None:
        self.bundle = bundle
        self._locations = Locations(bundle, mount)

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return how to import a module. A `target` is being reloaded, and so gets the present file."""
        version = self.bundle.modules.get(name)
        if version is None or is_standard_or_ours(name):
            return None
        file = self._locations.file_of(name, version.file)
        source = (None if target is None else read_file(file)) or version.source
        show_source(file, source, is_final=True)
        return importlib.util.spec_from_file_location(name, file, loader=_Loader(name, file, source))

    def is_outdated(self) -> bool:
        """Return whether this process has imported another version of a module than the job would."""
        for name in loaded_own_modules():
            origin = module_origins.origin_of(name)
            version = self.bundle.modules.get(name)
            wanted = origin.file, read_file(origin.file or "")
            if version is not None:
                wanted = self._locations.file_of(name, version.file), version.source
            if origin.file is not None and wanted != (origin.file, origin.source):
                return True
        return not edited_versions().keys() <= self.bundle.modules.keys()

    def edited_after(self, at: float) -> list[str]:
        """Return the modules that were not sent, and that this process has imported from a later edit."""
        names = {*loaded_own_modules(), *loaded_editable_modules()} - self.bundle.modules.keys()
        files = {name: location_of(sys.modules[name]).file for name in sorted(names)}
        edited = (name for name, file in files.items() if file and modified_at(Path(file), 0.0) > at)
        return [name for name in edited if not is_recorded(files[name] or "")]

    @contextlib.contextmanager
    def importing(self, first: Sequence[str], last: Sequence[str]) -> Iterator[None]:
        """Import from the bundle in the block, with these entries around the worker's import path."""
        before = list(sys.path)
        # New processes need the directories of the modules that are not where the submitter has them.
        tops = [name for name in self.bundle.modules if "." not in name]
        sys.path[:] = dict.fromkeys(
            [*first, *filter(None, map(self._locations.root_of, tops)), *before, *last]
        )
        hooks = [each for each in sys.meta_path if type(each) is ImportHook]  # it asks the others
        sys.meta_path = [*hooks, self, *(each for each in sys.meta_path if each not in hooks)]
        try:
            yield
        finally:
            sys.meta_path = [each for each in sys.meta_path if each is not self]
            sys.path[:] = before
            sys.path_importer_cache.pop("", None)  # it stands for this job's directory
