"""Runs a call that a release up to 0.6.0 has stored, in a process that ends after the job.

Those releases pickled uninstalled code by value, into a *copy* of its module, which may lack globals. The
job imports the user's other modules from a *bundle* of sources, and then applies the submitter's *changes*.
``functions/project/record.py`` of 0.6.0 describes the fields of ``fn["project"]``.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import importlib
import importlib.util
import logging
import operator
import os
import sys
import warnings
import zlib
from collections import ChainMap
from collections.abc import Callable, Iterator, Mapping
from importlib.machinery import BuiltinImporter, ModuleSpec
from pathlib import Path
from types import FunctionType, ModuleType
from typing import TYPE_CHECKING, Any, Final

from lakeshore import wire
from lakeshore.analysis.bytecode import own_identifiers
from lakeshore.base.integrations.imports import patched
from lakeshore.cells import generators
from lakeshore.cells.clients import credentials, releasing, standard
from lakeshore.cells.set_up import record
from lakeshore.cells.settings import call_variables as variables
from lakeshore.cells.settings import environment, loggers, process_settings
from lakeshore.cells.settings.base import RECORDERS
from lakeshore.errors import ClaimLost, JobCancelled, RuntimeMismatch, TransportError
from lakeshore.functions import pickler, submitter
from lakeshore.functions.pickler import loads
from lakeshore.functions.project import module_origins
from lakeshore.functions.project.bundle import Bundle, bundle_in, read
from lakeshore.functions.project.locations import Locations
from lakeshore.functions.project.module_origins import origin_of
from lakeshore.functions.project.module_places import ABSENT, owners_in, put
from lakeshore.functions.reference import from_registry
from lakeshore.planes.paths import has_files_of
from lakeshore.shipping.job_imports import SentImporter, show_edited
from lakeshore.shipping.manifest import SentModule
from lakeshore.shipping.moved_paths import moved
from lakeshore.wire.earlier import project_of
from lakeshore.worker.running import loading

if TYPE_CHECKING:
    from lakeshore.shipping.git_trees.mount import Mount
    from lakeshore.shipping.moved_values import MoveBack, MoveCall
    from lakeshore.worker.running.state import RunState

_COPY: Final = "__lakeshore_copy__"
_WHOLE: Final = "__lakeshore_whole__"
_CHANGES: Final = "__lakeshore_changes__"
_needed: Final[set[str]] = set()
"""The modules of the bundle that the job's import statements lead to."""


class Earlier:
    """One attempt at such a call. See `loading.Call` for the methods."""

    def __init__(self, state: RunState) -> None:
        self._state = state
        # Every part of a project can make the worker run code.
        self._project = project_of(state.envelope) if state.rules.allow_pickled else {}
        self._ending = contextlib.ExitStack()
        self._surroundings = Surroundings(state, self._project, self._ending)
        self._importer = _Importer({}, set(), records_origins=False)
        self._copies: dict[str, ModuleType] = {}

    def load(
        self, fn: Mapping[str, Any], mount: Mount | None, *, may_move: bool
    ) -> tuple[Callable[..., Any], list[Any], dict[str, Any]]:
        """Prepare the process, and return the function and its arguments."""
        state, rules = self._state, self._state.rules
        self._open(mount)
        if fn.get("module") in self._importer.sent:  # a function with its source is as good as a pickle
            rules = dataclasses.replace(rules, trusted=True, runtime_policy="off", known={})
        return loading.function(fn, rules, mount, state.open), *loading.arguments(state.envelope, state.open)

    def _open(self, mount: Mount | None) -> None:
        """Give the process what the loading of the call needs."""
        project, envelope, registry = self._project, self._state.envelope, self._state.rules.registry
        self._surroundings.open()
        is_workers = registry and not envelope.fn.get("bound") and from_registry(registry, envelope.fn)
        if is_workers or "submitter" not in project or (mount is None and "code" in envelope.cfg):
            return
        is_hosted = "directory" in envelope.cfg.get("origin", ()) or moved.get() is not None
        if mount is None and not is_hosted and has_files_of(project["machine"]):
            path = list(map(os.fsdecode, project["path"]))
            n_first = project.get("n_first", len(path))
            sys.path[:] = dict.fromkeys([*path[:n_first], *sys.path, *path[n_first:]])
        if "bundle" in project:
            self._open_bundle(bundle_in(project["bundle"], self._state.open), mount)
        for name in project.get("copied", ()):
            self._add_copy(name)
        pickler.make_module = self._make_module
        if "changes" in project and project.get("python") in ("", sys.implementation.cache_tag):
            pickler.loads(read(project["changes"], self._state.open))
        elif "changes" in project:
            self._state.note("this job lacks your changes to its modules: its worker runs another Python")

    def _open_bundle(self, bundle: Bundle, mount: Mount | None) -> None:
        places = Locations(bundle, mount)
        modules = {
            name: SentModule(places.file_of(name, each.file), each.source)
            for name, each in bundle.modules.items()
        }
        sys.path += {root for name in modules if "." not in name and (root := places.root_of(name))}
        for name in modules:
            sys.modules.pop(name, None)
        show_edited(modules, is_final=True)
        _needed.update(bundle.needed)
        imported = {name for name, each in bundle.modules.items() if each.mark}
        self._importer = _Importer(modules, imported, records_origins="unsent" in self._project)
        sys.meta_path.insert(0, self._importer)

    def _add_copy(self, name: str) -> None:
        module = self._copies[name] = sys.modules[name] = ModuleType(name)
        if name == "__main__":  # with this spec, a spawned process does not run the submitter's script
            module.__spec__ = ModuleSpec(name, BuiltinImporter())
            submitter.of_job.main = module
        elif name in self._importer.sent:
            self._locate(module, str(self._importer.sent[name].file))

    def _locate(self, copy: ModuleType, file: str) -> None:
        spec: Any = importlib.util.spec_from_file_location(copy.__name__, file)
        rest = _Rest(copy, self._importer.sent.get(copy.__name__))
        vars(copy).update(vars(importlib.util.module_from_spec(spec)), __getattr__=rest)

    def _make_module(self, name: str, names: dict[str, Any]) -> ModuleType:
        """Return the module for one that a pickle has by value."""
        if name == _CHANGES:
            for module, values in names.items():
                self._importer.changes.setdefault(module, {}).update(values)
        if _COPY not in names:
            return pickler.new_module(name, names)
        if name not in self._copies:
            self._add_copy(name)
        copy = self._copies[name]
        if name == "__main__":
            vars(copy).update({key: value for key, value in names.items() if key != _COPY})
        elif copy.__spec__ is None:
            self._locate(copy, _on_host(names.get("__file__") or f"{names['__path__'][0]}/__init__.py"))
        return copy

    def moved(self, relocate: MoveCall, parts: list[Any]) -> MoveBack:
        """Give the call, the copies and the changes the paths of the host."""
        for name in self._copies:  # `relocate` leaves imported modules alone
            del sys.modules[name]
        try:
            return relocate([*parts, *map(vars, self._copies.values()), self._importer.changes])
        finally:
            sys.modules.update(self._copies)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Finish the preparation, and run the function in the block."""
        project = self._project
        for copy in self._copies.values():
            if copy.__spec__ is not None and copy.__spec__.origin is not None:
                copy.__file__ = copy.__spec__.origin  # a host has moved it like the other paths
            if vars(copy).pop(_WHOLE, False) and type(vars(copy).get("__getattr__")) is _Rest:
                del vars(copy)["__getattr__"]
        for name in project.get("registering", ()):
            with self._surroundings.trying(f"the set-up of the module {name}"):
                importlib.import_module(name)
        self._importer.apply_changes()
        if "spares" in project and self._copies:
            self._load_spares(read(project["spares"], self._state.open))
        self._surroundings.begin()
        yield

    def _load_spares(self, spares: dict[str, bytes]) -> None:
        """Load the notebook's definitions that the call may look up by name. Present globals stay."""
        for pickled in spares.values():
            before = [(vars(copy), vars(copy).copy()) for copy in self._copies.values()]
            with contextlib.suppress(Exception):  # the job may not need it
                pickler.loads(pickled)
            for names, saved in before:
                names.update({key: value for key, value in saved.items() if not key.startswith("__")})

    def modules(self) -> list[ModuleType]:
        """Return the modules whose objects end with the job."""
        return list(self._copies.values())

    def close(self) -> None:
        """Release the clients."""
        self._ending.close()


def after_pickles() -> None:
    """Apply the changes that came with the tasks of joblib, which the job's function has unpickled."""
    for finder in sys.meta_path:
        if type(finder) is _Importer:
            finder.apply_changes()


def _on_host(stored: bytes | str) -> str:
    file, move = os.fsdecode(stored), moved.get()
    return os.path.normpath(file if move is None else Path(move.new, os.path.relpath(file, move.old)))


class _Importer(SentImporter):
    """Imports the bundle, and applies the `changes`. The submitter had `imported` some of the modules."""

    def __init__(self, sent: dict[str, SentModule], imported: set[str], *, records_origins: bool) -> None:
        super().__init__(sent)
        self.sent = sent
        self.changes: dict[str, dict[str, Any]] = {}
        self._imported = imported
        self._records_origins = records_origins
        self._importing: list[str] = []

    def exec_module(self, module: ModuleType) -> None:
        name = module.__name__
        self._importing.append(name)
        try:
            # The submitter ran this top level long ago, so a seed that it sets must not start again.
            with generators.kept() if name in self._imported else contextlib.nullcontext():
                super().exec_module(module)
        finally:
            self._importing.remove(name)
        if self._imported.isdisjoint(self._importing):  # the submitter has imported those before any change
            self.apply_changes()

    def apply_changes(self) -> None:
        """Put the changed values into the modules that have been imported since the last call."""
        for name in (self.changes.keys() & sys.modules.keys()).difference(self._importing):
            if self._records_origins:  # a repeated set-up call may need the imported values
                module_origins.origin_of(name)
            owners = owners_in(sys.modules[name])
            for path, value in self.changes.pop(name).items():
                start, dot, attribute = path.rpartition(".")
                if start + dot in owners:  # a module may define a class only on some machines
                    put(owners[start + dot], attribute, value)


class _Rest:
    """The ``__getattr__`` of a copy. It runs the module's source for a global that was not sent."""

    def __init__(self, copy: ModuleType, sent: SentModule | None) -> None:
        self._copy, self._sent = copy, sent

    def __reduce__(self) -> tuple[Any, ...]:
        return functools.partial, (getattr, None)  # a result may have the module by value

    def __call__(self, attribute: str) -> Any:
        names, name = vars(self._copy), self._copy.__name__
        if attribute == "__all__" or not attribute.startswith("__"):  # the first starts ``import *``
            file = Path(names["__spec__"].origin)
            source = self._sent.source if self._sent else file.read_bytes() if file.is_file() else b""
            code = compile(source, file, "exec", dont_inherit=True)
            is_open = b"import *" in source and not attribute.startswith("_")
            # Libraries ask all modules for names.
            if attribute in ("__all__", *own_identifiers(code)) or is_open:
                del names["__getattr__"]
                sent = {key: value for key, value in names.items() if key != "__doc__"}
                try:
                    with generators.kept():
                        exec(code, names, _Scope(names))  # noqa: S102 - the job's own module
                finally:
                    names.update(sent)
            if f"{name}.{attribute}" in sys.modules:
                names.setdefault(attribute, sys.modules[f"{name}.{attribute}"])
        if attribute not in names:
            raise AttributeError(f"module {name!r} has no attribute {attribute!r}")
        return names[attribute]


class _Scope(ChainMap[str, Any]):
    """The scope of a top level in which the copied classes and functions keep their names."""

    def __init__(self, names: dict[str, Any]) -> None:
        super().__init__(names)
        self._kept = {name for name, value in names.items() if issubclass(type(value), (type, FunctionType))}

    def __setitem__(self, name: str, value: object) -> None:
        if name not in self._kept:
            super().__setitem__(name, value)


def of_job(id: str, module: str, name: str | None, pickled: bytes) -> Any:
    """Return the job's own version of a class in a stored setting, or else a copy."""
    found = pickler.made_classes.get(id)
    if found is None and name is not None and (module in _needed or module in sys.modules):
        with contextlib.suppress(AttributeError):
            found = operator.attrgetter(name)(importlib.import_module(module))
    return pickler.loads(pickled) if found is None else found


def _read(state: RunState, stored: bytes | str) -> bytes:
    """Return a part of a project. A string is the name of content."""
    return bytes(state.open(stored) if isinstance(stored, str) else stored)


class Surroundings:
    """What a call has from its notebook. A part that fails gives a note, and the job still runs."""

    def __init__(self, state: RunState, project: dict[str, Any], ending: contextlib.ExitStack) -> None:
        self._state = state
        self._project = project
        self._ending = ending
        self._stored = project.get("surroundings")
        self._settings: list[Any] = ["", [], [], [], [], []]

    @contextlib.contextmanager
    def trying(self, subject: str) -> Iterator[None]:
        """Turn an error of the block into a note."""
        try:
            yield
        except (ClaimLost, JobCancelled):
            raise
        except Exception as error:  # noqa: BLE001 - another version of a library may raise anything
            self._state.note(f"{subject} could not be applied ({type(error).__name__}: {error})")

    def open(self) -> None:
        """Apply what the loading of the call may depend on."""
        state, stored = self._state, self._stored
        if stored is not None:
            self._settings = wire.unpack(zlib.decompress(_read(state, stored["settings"])))[:6]
            is_automatic = state.rules.is_own_worker_of(stored["kernel"])
            changes, notes = variables.for_child(
                _read(state, stored["variables"]), stored["file"], is_automatic=is_automatic
            )
            environment.apply(changes)
            for text in (*notes, *self._settings[5]):
                state.note(text)
        elif "surroundings" in project_of(state.envelope):
            state.note("this job lacks the notebook's settings, because its worker lacks --allow-pickled")
        if state.rules.allow_pickled:
            self._open_clients(state.envelope.fn.get("clients", {}).get("file"))
        self._put_values(is_early=True)
        if state.envelope.fn.get("kind") == "ref":  # a seed that its module sets may depend on the rank
            self._seed()

    def _open_clients(self, file: str | None) -> None:
        for name, text in environment.read(file)["private"].items():
            digest = name.removeprefix(credentials.HANDED_OVER).removesuffix(environment.OF_VARIABLE)
            credentials.memory.texts[digest] = text or ""
        self._ending.enter_context(patched(RECORDERS, standard.PATCHES))
        self._ending.enter_context(releasing.at_end(self._state.note))

    def begin(self) -> None:
        """Apply the rest, once the call has been loaded."""
        _, _, steps, configured, filters, _ = self._settings
        process_settings.import_all(self._project.get("required_preloads", []))
        for kind, package, subject, _, pickled in steps:
            self._take_step(kind, package, subject, pickled)
        self._put_values(is_early=False)
        for name, level, propagates, handlers in configured:
            logger = logging.getLogger(name)
            logger.setLevel(level)
            logger.propagate = logger.propagate and propagates
            forms = [
                (os.fsdecode(to), at, *form, *(None, None, "%")[len(form) :]) for to, at, _, form in handlers
            ]
            if forms:  # otherwise a library keeps its own handler
                loggers.write({name: (level, logger.propagate, forms)})
        for action, message, home, name, module, line in reversed(filters):
            if isinstance(category := getattr(sys.modules.get(home), name, None), type):
                warnings.filterwarnings(action, message, category, module, line)
        if self._state.envelope.fn.get("kind") != "ref":
            self._seed()

    def _seed(self) -> None:
        if (packed := self._state.envelope.cfg.get("random_states")) is not None:
            states = wire.unpack(packed)
            process_settings.import_all([name for name in states if name in generators.GENERATORS])
            generators.restore(states)

    def _load(self, pickled: bytes) -> Any:
        if b"cloudpickle" in pickled and self._settings[0] != sys.implementation.cache_tag:
            raise RuntimeMismatch("it has code for another version of Python")
        return loads(pickled)

    def _put_values(self, *, is_early: bool) -> None:
        for name, module, pickled in self._settings[1]:
            process_settings.import_all([module])
            if module in sys.modules:  # the worker may lack a library that only the notebook uses
                with self.trying(f"the {name}"):
                    if process_settings.find(name)[1].is_early or not is_early:
                        process_settings.put(name, self._load(pickled))

    def _take_step(self, kind: str, package: str, subject: str, pickled: bytes) -> None:
        """Repeat an import, a call or an assignment with which the notebook has set a package up."""
        if kind == "import":
            process_settings.import_all([subject])
        elif kind == "omission":
            known = self._project.get("configuring", {}).get(package)
            text = f"{subject} could not be copied to this job. Repeat that set-up in the job's function"
            if known is not None and subject.rstrip("`").rpartition(".")[2] not in known:
                raise TransportError(text)  # the functions that it configures would use their defaults
            self._state.note(text)
        else:
            with self.trying(subject):
                change = self._load(pickled)
                if kind == "call" and change.has_state:  # it must restore only what was not sent
                    process_settings.import_all([each.module for each in change.libraries.values()])
                    for name in self._project.get("unsent", {}).keys() & sys.modules.keys():
                        origin_of(name).outdated = dict.fromkeys(self._project["unsent"][name], ABSENT)
                record.current.write(([change], []) if kind == "call" else ([], [change]))
            for label in record.current.take_missing():
                self._state.note(f"{label} could not be applied")
