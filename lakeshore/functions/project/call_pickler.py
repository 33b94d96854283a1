"""Pickles a call together with what it reaches only by name: imported modules, their changes, and spares."""

from __future__ import annotations

import contextlib
import io
import operator
import sys
from collections.abc import Callable, Iterable
from types import FunctionType
from typing import Any, Final, NamedTuple, Self, TypeVar

from cloudpickle import cloudpickle as engine

from lakeshore import wire
from lakeshore.analysis.bytecode import identifiers
from lakeshore.analysis.modules import (
    is_own,
    is_standard_or_ours,
    is_users_module,
    names_installed_module,
    namespace_of,
)
from lakeshore.analysis.parsing import WORD
from lakeshore.analysis.source_scan import depends_on_machine, has_set_up, words_in
from lakeshore.base.credentials import is_certain_credential, is_credential_name, is_possible_credential
from lakeshore.base.integrations.registry import package_of
from lakeshore.base.text import size, some
from lakeshore.base.warning import warn_user
from lakeshore.functions.pickler import BoundedFile, Culprit, try_load
from lakeshore.functions.project import cached_results, changes, guesses, imported_data, running, sources
from lakeshore.functions.project.configuring import libraries_configuring, libraries_set_up_by
from lakeshore.functions.project.copying import Step
from lakeshore.functions.project.fingerprints import Known, remembering
from lakeshore.functions.project.importing import (
    ImportingPickler,
    in_own_library,
    neighbors,
    packages_imported_with,
    trial_pickler,
    why_not_imported,
)
from lakeshore.functions.project.mentions import (
    IMPORTS_BY_NAME,
    INSPECTS_MODULES,
    READS_PACKAGE_DATA,
    Mentions,
    parts_of,
    strings_among,
)
from lakeshore.functions.project.module_origins import origin_of, recorded_origins
from lakeshore.functions.project.module_places import is_data
from lakeshore.functions.project.needs import Needs
from lakeshore.functions.project.plain_data import is_small_data
from lakeshore.functions.project.record import CHANGES, WHOLE
from lakeshore.functions.project.spares import SPARE_BYTES, spares_for
from lakeshore.functions.uses import third_party
from lakeshore.queues.differences import EnvironmentWarning

T = TypeVar("T")

CHANGE_BYTES: Final = 64 * 1024 * 1024
"""How much larger than after the import a changed value may be. This is also the size limit for a guess."""


_COMPUTES_NAMES: Final = IMPORTS_BY_NAME | {"getattr", "vars"}
_LISTS_NAMES: Final = _COMPUTES_NAMES | {"dir", "__dict__", "getmembers", "hasattr", "eval", "exec"}
_MOST_NAMED: Final = 20
_OF_FUNCTIONS: Final = ("cell_contents", "__defaults__", "__kwdefaults__")


class Manner(NamedTuple):
    """How much a pickle contains.

    Attributes
    ----------
    has_whole_modules : bool
        Whether a module object gets all of its globals, instead of those that the code names.
    has_extras : bool
        Whether the pickle has values that the call does not refer to.
    imports_modules : bool
        Whether the job imports the user's modules, as that of a `run` cell does, instead of getting copies.
    """

    has_whole_modules: bool = True
    has_extras: bool = True
    imports_modules: bool = False


MANNERS: Final = (
    Manner(),
    Manner(has_extras=False),
    Manner(has_whole_modules=False),
    Manner(imports_modules=True),
)


class _Offer(NamedTuple):
    """The values that a module must get, those that it gets on a guess, and those that it gets if small.

    The `checked` values are known to fit.
    """

    required: dict[str, Any]
    guessed: dict[str, Any]
    optional: dict[str, Any]
    checked: dict[str, Any]


def in_first_manner(pickle_in: Callable[[Manner], T], failure: type[Exception]) -> T:
    """Return the result of the first manner that works, or raise the error of the first."""
    try:
        return pickle_in(MANNERS[0])
    except failure:
        for manner in MANNERS[1:]:
            with contextlib.suppress(failure):
                return pickle_in(manner)
        raise


class CallPickler(ImportingPickler):
    """The pickler of a submitted call.

    `strings` are the `names_in` the arguments that are not in the pickle.
    """

    def __init__(
        self, *args: Any, strings: frozenset[str] = frozenset(), manner: Manner = MANNERS[0], **kwargs: Any
    ) -> None:
        super().__init__(*args, **kwargs)
        self.strings = strings
        self.manner = manner
        if manner.imports_modules:
            self.imported = packages_imported_with(neighbors())
        self.needs = Needs()
        self.left_out: set[str] = set()
        self.withheld: set[str] = set()
        self._held_back: dict[str, set[str]] = {}  # the credentials in each module that is copied whole
        self._deleted: set[str] = set()
        self._changed_caches: set[str] = set()
        self._carried: set[str] = set()  # the full names of the places in `CHANGES`
        self._fingerprints: Known = {}
        self._mentions = Mentions()
        self._n_read = 0  # the number of `functions` that are in `_mentions`
        self._held: list[object] = []  # the call and the globals that it captures
        self._parts: list[object] = []
        self._partial: set[str] = set()
        self._tried: set[tuple[str, str]] = set()

    def fresh(self, *args: Any, **kwargs: Any) -> Self:
        """Return a new pickler with the same rules."""
        return super().fresh(*args, strings=self.strings, manner=self.manner, **kwargs)

    def result(self) -> Needs:
        """Return the needs of the complete pickle, and warn of the changes that it lacks."""
        if self.left_out:
            names = some(sorted(self.left_out), _MOST_NAMED)
            warn_user(
                f"the job lacks your changes to {names}, because the values cannot be pickled or have grown "
                f"by more than {size(CHANGE_BYTES)}. Make these changes in the job's function",
                EnvironmentWarning,
            )
        if withheld := set(filter(self._is_missing, self.withheld)):
            names = some(sorted(withheld), _MOST_NAMED)
            warn_user(
                f"the job lacks any changes to {names}. These values may differ from the import, but they "
                "cannot be pickled, may contain a credential, may be specific to this machine, or exceed "
                f"{size(CHANGE_BYTES)}. If you have changed them, make the changes in the job's function too",
                EnvironmentWarning,
            )
        if self._deleted:
            warn_user(
                f"the job may still have {some(sorted(self._deleted), _MOST_NAMED)}, which you have deleted, "
                "because the job imports the module again. Delete these in the job's function too",
                EnvironmentWarning,
            )
        for warning in filter(None, map(why_not_imported, self.sent)):
            warn_user(warning, EnvironmentWarning)
        # A cached function is copied as the function that it wraps, whose name leads to it or to its class.
        copied = (each.__globals__.get(each.__qualname__.partition(".")[0]) for each in self.functions)
        self._changed_caches.update(cached_results.changed_among(copied))
        if caches := set(filter(self._is_called, self._changed_caches)):
            warn_user(cached_results.note_for(caches), EnvironmentWarning)
        return self.needs

    def _is_missing(self, full_name: str) -> bool:
        """Return whether the job lacks a place, since the call does not carry it for another reason."""
        copied = (f"{name}.{key}." for name, keys in self.sent.items() for key in keys)
        return full_name not in self._carried and not f"{full_name}.".startswith(tuple(copied))

    def framed(self, value: object) -> object:
        """Return what loads as `value`, and then takes the remaining steps."""
        self._held.append(value)
        return super().framed(value)

    def _dynamic_function_reduce(self, func: FunctionType) -> Any:
        # ``%autoreload`` updates the notebook's function in place. A copy would lack the module's globals.
        successor = None if self.original(func.__module__) else changes.successor_of(func)
        if successor is not None and successor.__code__ is func.__code__:
            return operator.getitem, ((successor,), 0)
        reduced = super()._dynamic_function_reduce(func)
        return in_own_library(func, reduced, is_required=self.manner.imports_modules)

    def _state_of(self, name: str, names: dict[str, Any]) -> dict[str, Any]:
        if not self.manner.has_whole_modules:
            self._partial.add(name)
            return {}
        state = super()._state_of(name, names)
        # `config.LR` sends all of `config`, but a credential there follows only if some code reads it.
        secrets = {key for key, value in state.items() if is_small_data(value) and _is_secret(key, value)}
        if secrets:
            self._held_back[name] = secrets
        return {key: value for key, value in state.items() if key not in secrets}

    def _next_steps(self) -> list[Step]:
        """Return further steps. Those may contain functions, which may need more in their turn."""
        if steps := super()._next_steps():
            return steps
        self._read_functions()
        for name in sorted(self._partial):
            if values := self._unsent(name, self._mentions.names | self.needs.strings):
                self.add_globals(name, values)
        self._choose_bundle()
        self._add_read_secrets()
        if self.manner.has_extras:
            self._add_open_modules()
            self._add_imported_globals()
        steps = super()._next_steps() or self._steps_of_changes() or super()._next_steps()
        if not steps:
            self._finish()
        return steps

    def _add_read_secrets(self) -> None:
        """Add the credentials that the copies of whole modules lack, if the call may read them."""
        reads_all = not _LISTS_NAMES.isdisjoint(self._mentions.names)
        for name, keys in self._held_back.items():
            if values := self._unsent(name, keys if reads_all else filter(self._is_read, keys)):
                self.add_globals(name, values)

    def _read_functions(self) -> None:
        for function in self.functions[self._n_read :]:
            names = function.__globals__
            home = names.get("__name__")
            if self.original(home) is not None or is_users_module(home) or not names_installed_module(home):
                self._mentions.add(function)
                self._held += map(names.get, identifiers(function.__code__) & self.sent.get(str(home), set()))
                self._held += filter(None, (function.__closure__, function.__defaults__))
        self._n_read = len(self.functions)
        parts = parts_of(self._held)
        self._held = []
        self._parts += parts
        self.needs.strings |= self._mentions.strings | self.strings | strings_among(parts)

    def _choose_bundle(self) -> None:
        """Choose the sources. A call that can import none of the user's modules stores none."""
        mentions = self._mentions
        strings = self.needs.strings
        # A job that writes a module before it imports it must not get an earlier version.
        imports = {name for name in mentions.imports if f"{name.partition('.')[0]}.py" not in strings}
        imports = {name for name in imports if not _is_of_library(name)}
        named = {name for name in self.used - self.sent.keys() if _is_own(name)}
        packages = {name.partition(".")[0] for name in third_party(self.used | mentions.imports)}
        registering = sources.registering_with(packages, self.sent) | self._configuring(packages, imports)
        if registering:
            self.needs.fields["registering"] = sorted(registering)
            named |= registering
        imports_by_name = not IMPORTS_BY_NAME.isdisjoint(mentions.names)
        reads_data = not READS_PACKAGE_DATA.isdisjoint([*mentions.names, *".".join(self.used).split(".")])
        possible = strings if imports_by_name or reads_data else sources.named_by(strings)
        inspects = mentions.may_unpickle or not INSPECTS_MODULES.isdisjoint(mentions.names)
        reasons = (imports, named, possible, imports_by_name, reads_data, inspects, mentions.open_modules)
        if not any(reasons) and not self._partial:
            return
        possible = {text.replace(":", ".") for text in possible} | self.sent.keys() - {"__main__"}
        wanted = sources.Wanted(frozenset(imports | named), frozenset(possible), imports_by_name, reads_data)
        self.needs.bundle = sources.bundle_for(wanted)
        self.needs.is_lasting = False

    def _configuring(self, packages: set[str], imports: set[str]) -> set[str]:
        """Return the modules that the job imports before it gets the notebook's settings, for their set-up.

        They set one of these packages up, or are among the `imports` of the call's functions.
        """
        found = set()
        for name, origin in dict(recorded_origins()).items():
            # These tests are cheap, since each call of a sweep makes them for each module.
            is_wanted = name in imports or not packages.isdisjoint(words_in(origin.source))
            module = sources.source_of(name) if is_wanted and name not in self.sent else None
            if module is None or module.is_editable or not module.mark:
                continue
            if not module.imports(name).isdisjoint(self.sent):
                continue
            used = set(map(package_of, module.imports(name)))
            wanted = used if name in imports else used & packages
            if wanted and not wanted.isdisjoint(libraries_set_up_by(name)) and not why_not_imported(name):
                found.add(name)
        return found

    def _unsent(self, name: str, wanted: Iterable[str]) -> dict[str, Any]:
        """Return those of some globals that the copy of a module lacks, and that were not tried before."""
        names = self.original(name) or {}
        keys = (names.keys() & wanted) - self.sent.get(name, set())
        keys = {key for key in keys if not key.startswith("__") and (name, key) not in self._tried}
        self._tried.update((name, key) for key in keys)
        return {key: names[key] for key in sorted(keys)}

    def _add_fitting(self, name: str, values: dict[str, Any], limit_bytes: int = SPARE_BYTES) -> None:
        if fitting := _fitting(values, limit_bytes, self.imported):
            self.add_globals(name, fitting)

    def _add_open_modules(self) -> None:
        """Add what code such as ``globals()[name]`` may look up. Of the notebook, that is only named data."""
        for name in sorted(self._mentions.open_modules):
            names = self.original(name) or {}
            is_notebook = name == "__main__"
            values = self._unsent(name, self.needs.strings if is_notebook else names.keys())
            for key in [key for key, value in values.items() if self._is_withheld(key, value)]:
                del values[key]
                full_name = key if is_notebook else f"{name}.{key}"
                self.needs.fields.setdefault("withheld", {})[full_name] = [full_name]
            self._add_fitting(name, values, CHANGE_BYTES if is_notebook else SPARE_BYTES)

    def _is_withheld(self, key: str, value: object) -> bool:
        """Return whether a global of an open module stays behind. One that a string names is no guess."""
        if key in self.needs.strings:  # but "API_KEY" more likely names an environment variable
            return is_credential_name(key) and is_certain_credential(key, value)
        return is_possible_credential(key, value)

    def _add_imported_globals(self) -> None:
        """Add the globals that the job may take from a module that it imports, so that no source runs."""
        bundle = self.needs.bundle
        loaded = [name for name in sorted(bundle.modules) if self.original(name) is not None]
        loaded = [name for name in loaded if WHOLE not in self.sent.get(name, ())]
        if not loaded:
            return
        targets = sources.named_by(self.needs.strings)
        direct = {part for each in self._mentions.imports | targets for part in sources.with_parents(each)}
        must_run = self._must_run() if not self.sent.keys() >= direct.intersection(loaded) else set()
        words = self._mentions.names | {word for each in self.needs.strings for word in WORD.findall(each)}
        to_copy = direct.intersection(loaded) - must_run
        for name in self._imported_through(direct | self.used, to_copy):
            words |= words_in(bundle.modules[name].source)
            direct |= bundle.modules[name].imports(name)
        for name in loaded:
            if name in to_copy or (name in direct and name in self.sent):
                self._add_named(name, words)

    def _must_run(self) -> set[str]:
        """Return the modules whose import does something that a copy would not."""
        modules = self.needs.bundle.modules
        others = {name: module.source for name, module in modules.items() if name not in self.sent}
        active = [name for name, source in others.items() if depends_on_machine(source) or has_set_up(source)]
        found = sources.dependents(active, modules)
        return {name for name in modules if not found.isdisjoint(sources.with_parents(name))}

    def _imported_through(self, names: set[str], to_copy: set[str]) -> set[str]:
        """Return the modules whose source runs if a job imports these names."""
        modules = self.needs.bundle.modules
        uncopied = modules.keys() - self.sent.keys() - to_copy
        found: set[str] = set()
        while new := uncopied.intersection(names) - found:
            found |= new
            imported = {each for name in new for each in modules[name].imports(name)}
            names = {part for each in imported for part in sources.with_parents(each)}
        return found

    def _add_named(self, name: str, words: set[str]) -> None:
        values = {
            key: value for key, value in self._unsent(name, words).items() if not _is_submodule(name, value)
        }
        if depends_on_machine(self.needs.bundle.modules[name].source):
            values = {key: value for key, value in values.items() if not is_data(value)}
        if name in self.sent:
            self._add_fitting(name, values)
        elif values and _fits(values, SPARE_BYTES, self.imported):
            self.add_globals(name, values)

    def _steps_of_changes(self) -> list[Step]:
        """Return the step that carries the submitter's changes to the modules in the bundle."""
        fields = self.needs.fields
        by_module: dict[str, dict[str, Any]] = {}
        with remembering(self._fingerprints):
            offers = self._changes()
        for name, offer in offers.items():
            values = self._choose(name, offer)
            if values and name in self.sent:
                self.add_globals(name, values)
            elif values:
                by_module[name] = values
                self._carried.update(f"{name}.{path}" for path in values)
                fields["changed"] = sorted({*fields.get("changed", ()), *map(_first_name, values)})
        return [Step(engine.dynamic_subimport, CHANGES, by_module)] if by_module else []

    def _choose(self, name: str, offer: _Offer) -> dict[str, Any]:
        """Return those values of a module that can be sent, and note the others."""
        if name in self.sent:  # the places within a copied class or function come with it
            offer = _Offer(self._tops_of(name, offer.required), self._tops_of(name, offer.guessed), {}, {})
        required, guessed, optional, checked = (self._untried(name, each) for each in offer)
        values = {}
        if self.manner.has_extras:
            optional_bytes = CHANGE_BYTES if self.is_imported(name) else SPARE_BYTES
            values = checked | _fitting(optional, optional_bytes, self.imported)
            values |= {path: value for path, value in guessed.items() if _loads(value, self.imported)}
            values |= _fitting_changes(name, required, self.imported)
        for offered, unsent in ((required, self.left_out), (guessed, self.withheld)):
            lost = offered.keys() - values.keys()
            unsent.update(f"{name}.{path}" for path in lost if self._is_missed(name, path, offered[path]))
        self._note_unsent(name, (required.keys() | guessed.keys()) - values.keys())
        return values

    def _tops_of(self, name: str, paths: Iterable[str]) -> dict[str, Any]:
        """Return the globals in which some places are, unless the copy of their module has them already."""
        names = self.original(name) or {}
        tops = (set(map(_first_name, paths)) & names.keys()) - self.sent[name]
        return {top: names[top] for top in sorted(tops)}

    def _is_missed(self, name: str, path: str, value: object) -> bool:
        """Return whether the job may miss a value that is not sent."""
        if not self._is_read(path):
            return False
        if path in self._mentions.names or not _is_private_and_starts_empty(name, path):
            return True
        # What has no pickle there is typically a connection, which the job opens again.
        return isinstance(_error_of(value, CHANGE_BYTES, self.imported), OverflowError)

    def _untried(self, name: str, values: dict[str, Any]) -> dict[str, Any]:
        new = {
            path: value for path, value in values.items() if (CHANGES, f"{name}:{path}") not in self._tried
        }
        self._tried.update((CHANGES, f"{name}:{path}") for path in new)
        return new

    def _changes(self) -> dict[str, _Offer]:
        """Return the values for each module."""
        modules = self.needs.bundle.modules
        job = running.current()
        if job is not None:  # a job passes on what it has received
            return {
                name: _Offer(values, {}, {}, {}) for name, values in job.changes.items() if name in modules
            }
        loaded = [name for name, module in modules.items() if module.mark]
        states = {name: changes.state_of(name) for name in loaded if WHOLE not in self.sent.get(name, ())}
        held = set(map(id, self._parts))
        held.update(id(value) for state in states.values() for value in state.changed.values())
        differing = {
            name: names
            for name, state in states.items()
            if (names := {*map(_first_name, state.changed), *origin_of(name).reloaded})
        }
        found = {}
        for name, state in states.items():
            shared = {path: value for path, value in state.objects.items() if id(value) in held}
            optional = state.opaque | shared
            sources_of_values = modules[name].imports(name) & differing.keys() if differing else ()
            if any(differing[each] & words_in(modules[name].source) for each in sources_of_values):
                optional |= changes.constants_of(name)
            secrets = {path for path, value in state.changed.items() if self._is_unread_secret(path, value)}
            required = {path: value for path, value in state.changed.items() if path not in secrets}
            if not _COMPUTES_NAMES.isdisjoint(self._mentions.names):
                self.withheld.update(f"{name}.{path}" for path in secrets)
            checked = self._data_of_import(name, state)
            if required or state.guessed or optional or checked:
                found[name] = _Offer(required, state.guessed, optional, checked)
            self.withheld.update(
                f"{name}.{path}" for path in state.withheld if self._is_missed(name, path, None)
            )
            self._deleted.update(f"{name}.{path}" for path in state.deleted if self._is_read(path))
            self._changed_caches.update(cached_results.changed_in(name))
            self._note_state(name, state)
            self._note_unsent(name, state.unchecked | state.withheld | secrets)
        return found

    def _data_of_import(self, name: str, state: changes.State) -> dict[str, Any]:
        """Return what a copy of an imported module would have. Each module is examined only once."""
        if not self.is_imported(name) or not self.manner.has_extras or (name, CHANGES) in self._tried:
            return {}
        self._tried.add((name, CHANGES))
        data = imported_data.data_of(name, lambda value: _loads(value, self.imported))
        fields = self.needs.fields
        if imported_data.may_change_itself(name, data | state.changed):
            fields["written"] = sorted({*fields.get("written", ()), name})
        return data

    def _is_unread_secret(self, path: str, value: object) -> bool:
        return not self._is_read(path) and _is_secret(path, value)

    def _is_read(self, path: str) -> bool:
        """Return whether code that the call needs has the name of a place."""
        bundle = self.needs.bundle
        name = next((each for each in reversed(path.split(".")) if each not in _OF_FUNCTIONS), path)
        in_sources = (name in words_in(bundle.modules[each].source) for each in bundle.needed)
        return name in self._mentions.names or name in self.needs.strings or any(in_sources)

    def _is_called(self, full_name: str) -> bool:
        """Return whether code that the call needs may call a function of a module."""
        bundle = self.needs.bundle
        is_named = full_name.rpartition(".")[2] in self._mentions.names
        return is_named or cached_results.is_called_in(
            (bundle.modules[each].source for each in bundle.needed), full_name
        )

    def _note_state(self, name: str, state: changes.State) -> None:
        """Record what tells a thread whether the job can share a module with its process."""
        fields = self.needs.fields
        if state.digest:
            fields.setdefault("states", {})[name] = state.digest
        may_write = self._mentions.assigned or self._mentions.changes_containers
        if may_write and changes.may_be_written(name, state, self._mentions, self._parts):
            fields["written"] = sorted({*fields.get("written", ()), name})

    def _note_unsent(self, name: str, paths: set[str]) -> None:
        """Record places of an editable module that the job does not get. The record exists even if empty."""
        if self.needs.bundle.modules[name].is_editable:
            unsent = self.needs.fields.setdefault("unsent", {})
            if paths:
                unsent[name] = sorted(paths.union(unsent.get(name, ())))

    def _finish(self) -> None:
        if lost := sorted(name for name in self.left_out if package_of(name) in self.imported):
            # A copy would be refused too. The value of a new import must not take the place of the user's.
            raise Culprit(
                f"the present value of {some(lost, _MOST_NAMED)} cannot be pickled, or is too large"
            )
        self.needs.imports = self._mentions.imports
        self.needs.steers_imports = self._mentions.steers_imports
        self.needs.may_keep = "once" in self._mentions.names
        self.needs.may_seed = self._mentions.may_seed
        fields = self.needs.fields
        imported = list(filter(self.is_imported, sorted(self.needs.bundle.needed)))
        if configuring := libraries_configuring(imported, self._mentions.names):
            fields["configuring"] = configuring
        copied = set(self.sent)
        reads_globals = "__main__" in self._mentions.open_modules
        has_target = any(text.startswith("__main__") for text in self.needs.strings)
        if self.manner.has_extras and (reads_globals or has_target or self._mentions.may_unpickle):
            has_functions = reads_globals or has_target
            spares = spares_for(
                self.sent, self.needs.strings, has_functions=has_functions, imported=self.imported
            )
            self.needs.spares = spares.pickles
            self.needs.is_lasting = False
            copied |= spares.copied
            if spares.withheld:
                fields.setdefault("withheld", {}).update(spares.withheld)
                copied.add("__main__")  # its copy reports the lookups
            fields["reads_globals"] = reads_globals
        for name, keys in self._held_back.items():
            for key in sorted(keys - self.sent[name]):
                fields.setdefault("withheld", {})[f"{name}.{key}"] = [f"{name}.{key}"]
        if copied:
            fields["copied"] = sorted(copied)
        if self.needs.bundle.modules and self._mentions.assigned:
            fields["assigned"] = sorted(self._mentions.assigned)


def needs_of_module(name: str, strings: frozenset[str]) -> Needs:
    """Return the needs of a function that the worker imports from this module."""
    file = io.BytesIO()
    pickler = CallPickler(file, "", strings=strings)
    pickler.used.add(name)
    pickler.dump(pickler.framed(None))
    needs = pickler.result()
    if "changed" in needs.fields or pickler.sent:
        needs.fields["changes"] = wire.pack(file.getvalue())
        needs.fields["python"] = sys.implementation.cache_tag if pickler.functions else ""
    return needs


def _is_own(name: str) -> bool:
    job = running.current()
    return (job is not None and name in job.bundle.modules) or is_own(sys.modules.get(name))


def _is_of_library(name: str) -> bool:
    top = name.partition(".")[0]
    return is_standard_or_ours(top) or (names_installed_module(top) and not _is_own(top))


def _is_submodule(name: str, value: object) -> bool:
    return str(namespace_of(value).get("__name__")).startswith(f"{name}.")


def _first_name(path: str) -> str:
    return path.partition(".")[0]


def _is_secret(path: str, value: object) -> bool:
    """Return whether a module's value stays behind unless it is read. A mere suspicion is not enough."""
    if not is_possible_credential(path, value):
        return False
    return is_credential_name(path) or is_certain_credential(path, value)


def _is_private_and_starts_empty(name: str, path: str) -> bool:
    if not path.startswith("_"):
        return False
    origin = recorded_origins().get(name)
    if origin is None or path not in origin.paths() or guesses.is_assigned(origin, path):
        return True
    imported = origin.as_imported(path)
    return imported is None or (type(imported) in (list, set, dict) and not imported)


def _fitting_changes(name: str, values: dict[str, Any], imported: frozenset[str]) -> dict[str, Any]:
    """Return the changed values that can be pickled, and have not grown too much."""
    fitting = _fitting(values, CHANGE_BYTES, imported)
    origin = recorded_origins().get(name)
    recorded = {} if origin is None else origin.fingerprints
    for path in values.keys() - fitting.keys():
        imported_bytes = getattr(recorded.get(path), "size_bytes", 0)  # an older record has none
        if imported_bytes and _fits(values[path], CHANGE_BYTES + imported_bytes, imported):
            fitting = {**fitting, path: values[path]}
    return {path: value for path, value in values.items() if path in fitting}


def _loads(value: object, imported: frozenset[str]) -> bool:
    """Return whether a guess is small enough and loads. Otherwise it would take the other changes with it."""
    file = BoundedFile(CHANGE_BYTES, OverflowError)
    pickler = trial_pickler(file, imported)
    try:
        pickler.dump(value)
        if pickler.risky:
            try_load(file.getvalue())
    except Exception:  # noqa: BLE001 - a user's object may raise anything
        return False
    return True


def _error_of(value: object, limit_bytes: int, imported: frozenset[str]) -> Exception | None:
    """Return why a value cannot be pickled. Exceeding the limit is an `OverflowError`."""
    try:
        trial_pickler(BoundedFile(limit_bytes, OverflowError), imported).dump(value)
    except Exception as error:  # noqa: BLE001 - a user's object may raise anything
        return error.with_traceback(None)
    return None


def _fits(value: object, limit_bytes: int, imported: frozenset[str]) -> bool:
    return _error_of(value, limit_bytes, imported) is None


def _fitting(values: dict[str, Any], limit_bytes: int, imported: frozenset[str]) -> dict[str, Any]:
    """Return the values that can be pickled, each within a limit."""
    if not values or _fits(values, limit_bytes, imported):
        return values
    return {name: value for name, value in values.items() if _fits(value, limit_bytes, imported)}
