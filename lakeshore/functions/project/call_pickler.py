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
from lakeshore.base.text import size, some
from lakeshore.base.warning import warn_user
from lakeshore.functions.pickler import BoundedFile, Pickler
from lakeshore.functions.project import changes, running, sources
from lakeshore.functions.project.copying import CopyingPickler, Step
from lakeshore.functions.project.mentions import (
    IMPORTS_BY_NAME,
    INSPECTS_MODULES,
    READS_PACKAGE_DATA,
    Mentions,
    parts_of,
    strings_among,
)
from lakeshore.functions.project.module_origins import origin_of
from lakeshore.functions.project.module_places import is_data
from lakeshore.functions.project.needs import Needs
from lakeshore.functions.project.record import CHANGES, WHOLE
from lakeshore.functions.project.spares import SPARE_BYTES, is_secret, spares_for
from lakeshore.functions.uses import third_party
from lakeshore.queues.differences import EnvironmentWarning

T = TypeVar("T")

CHANGE_BYTES: Final = 64 * 1024 * 1024
"""The size limit for a value which the submitter has put into a module that the job imports."""


class Manner(NamedTuple):
    """How much a pickle contains.

    Attributes
    ----------
    has_whole_modules : bool
        Whether a module object gets all of its globals, instead of those that the code names.
    has_extras : bool
        Whether the pickle has values that the call does not refer to.
    """

    has_whole_modules: bool = True
    has_extras: bool = True


MANNERS: Final = (Manner(), Manner(has_extras=False), Manner(has_whole_modules=False))


def in_first_manner(pickle_in: Callable[[Manner], T], failure: type[Exception]) -> T:
    """Return the result of the first manner that works, or raise the error of the first."""
    try:
        return pickle_in(MANNERS[0])
    except failure:
        for manner in MANNERS[1:]:
            with contextlib.suppress(failure):
                return pickle_in(manner)
        raise


class CallPickler(CopyingPickler):
    """The pickler of a submitted call.

    `strings` are the `names_in` the arguments that are not in the pickle.
    """

    def __init__(
        self, *args: Any, strings: frozenset[str] = frozenset(), manner: Manner = MANNERS[0], **kwargs: Any
    ) -> None:
        super().__init__(*args, **kwargs)
        self.strings = strings
        self.manner = manner
        self.needs = Needs()
        self.left_out: set[str] = set()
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
            warn_user(
                f"the job lacks your changes to {some(sorted(self.left_out))}, because the values cannot be "
                f"pickled or exceed {size(CHANGE_BYTES)}. Make these changes in the job's function",
                EnvironmentWarning,
            )
        return self.needs

    def framed(self, value: object) -> object:
        """Return what loads as `value`, and then takes the remaining steps."""
        self._held.append(value)
        return super().framed(value)

    def _dynamic_function_reduce(self, func: FunctionType) -> Any:
        # ``%autoreload`` updates the notebook's function in place. A copy would lack the module's globals.
        successor = None if self.original(func.__module__) else changes.successor_of(func)
        if successor is not None and successor.__code__ is func.__code__:
            return operator.getitem, ((successor,), 0)
        return super()._dynamic_function_reduce(func)

    def _state_of(self, name: str, names: dict[str, Any]) -> dict[str, Any]:
        if self.manner.has_whole_modules:
            return super()._state_of(name, names)
        self._partial.add(name)
        return {}

    def _next_steps(self) -> list[Step]:
        """Return further steps. Those may contain functions, which may need more in their turn."""
        if steps := super()._next_steps():
            return steps
        self._read_functions()
        for name in sorted(self._partial):
            if values := self._unsent(name, self._mentions.names | self.needs.strings):
                self.add_globals(name, values)
        self._choose_bundle()
        if self.manner.has_extras:
            self._add_open_modules()
            self._add_imported_globals()
        steps = super()._next_steps() or self._steps_of_changes() or super()._next_steps()
        if not steps:
            self._finish()
        return steps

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
        if registering := sources.registering_with(packages, self.sent):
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

    def _unsent(self, name: str, wanted: Iterable[str]) -> dict[str, Any]:
        """Return those of some globals that the copy of a module lacks, and that were not tried before."""
        names = self.original(name) or {}
        keys = (names.keys() & wanted) - self.sent.get(name, set())
        keys = {key for key in keys if not key.startswith("__") and (name, key) not in self._tried}
        self._tried.update((name, key) for key in keys)
        return {key: names[key] for key in sorted(keys)}

    def _add_fitting(self, name: str, values: dict[str, Any], limit_bytes: int = SPARE_BYTES) -> None:
        if fitting := _fitting(values, limit_bytes):
            self.add_globals(name, fitting)

    def _add_open_modules(self) -> None:
        """Add what code such as ``globals()[name]`` may look up. Of the notebook, that is only named data."""
        for name in sorted(self._mentions.open_modules):
            names = self.original(name) or {}
            wanted = {key for key, value in names.copy().items() if not is_secret(str(key), value)}
            if name == "__main__":
                self._add_fitting(name, self._unsent(name, wanted & self.needs.strings), CHANGE_BYTES)
            else:
                self._add_fitting(name, self._unsent(name, wanted))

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
        elif values and _fits(values, SPARE_BYTES):
            self.add_globals(name, values)

    def _steps_of_changes(self) -> list[Step]:
        """Return the step that carries the submitter's changes to the modules in the bundle."""
        fields = self.needs.fields
        by_module: dict[str, dict[str, Any]] = {}
        for name, (required, optional) in self._changes().items():
            if name in self.sent:  # the places within a copied class or function come with it
                names = self.original(name) or {}
                tops = {path.partition(".")[0] for path in required} & names.keys() - self.sent[name]
                required, optional = {top: names[top] for top in sorted(tops)}, {}
            required, optional = self._untried(name, required), self._untried(name, optional)
            values = {}
            if self.manner.has_extras:
                values = _fitting(optional, SPARE_BYTES) | _fitting(required, CHANGE_BYTES)
            # A private global is typically a cache or a connection, which the job creates again.
            lost = [path for path in required.keys() - values.keys() if not path.startswith("_")]
            self.left_out.update(f"{name}.{path}" for path in lost if self._is_read(path))
            self._note_unsent(name, required.keys() - values.keys())
            if values and name in self.sent:
                self.add_globals(name, values)
            elif values:
                by_module[name] = values
                fields["changed"] = sorted({*fields.get("changed", ()), *map(_first_name, values)})
        return [Step(engine.dynamic_subimport, CHANGES, by_module)] if by_module else []

    def _untried(self, name: str, values: dict[str, Any]) -> dict[str, Any]:
        new = {
            path: value for path, value in values.items() if (CHANGES, f"{name}:{path}") not in self._tried
        }
        self._tried.update((CHANGES, f"{name}:{path}") for path in new)
        return new

    def _changes(self) -> dict[str, tuple[dict[str, Any], dict[str, Any]]]:
        """Return the values that each module must get, and those that it gets if they are small."""
        modules = self.needs.bundle.modules
        job = running.current()
        if job is not None:  # a job passes on what it has received
            return {name: (values, {}) for name, values in job.changes.items() if name in modules}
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
            required = {
                path: value
                for path, value in state.changed.items()
                if not is_secret(path, value) or self._is_read(path)
            }
            if required or optional:
                found[name] = required, optional
            self._note_state(name, state)
            self._note_unsent(name, state.unchecked | state.changed.keys() - required.keys())
        return found

    def _is_read(self, path: str) -> bool:
        """Return whether code that the call needs has the name of a place."""
        bundle = self.needs.bundle
        name = path.rpartition(".")[2]
        in_sources = (name in words_in(bundle.modules[each].source) for each in bundle.needed)
        return name in self._mentions.names or any(in_sources)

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
        fields = self.needs.fields
        copied = set(self.sent)
        reads_globals = "__main__" in self._mentions.open_modules
        has_target = any(text.startswith("__main__") for text in self.needs.strings)
        if self.manner.has_extras and (reads_globals or has_target or self._mentions.may_unpickle):
            self.needs.spares, of_spares = spares_for(self.sent, has_functions=reads_globals or has_target)
            self.needs.is_lasting = False
            copied |= of_spares
            fields["reads_globals"] = reads_globals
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


def _fits(value: object, limit_bytes: int) -> bool:
    try:
        Pickler(BoundedFile(limit_bytes, OverflowError), "").dump(value)
    except Exception:  # noqa: BLE001 - a user's object may raise anything
        return False
    return True


def _fitting(values: dict[str, Any], limit_bytes: int) -> dict[str, Any]:
    """Return the values that can be pickled, each within a limit."""
    if not values or _fits(values, limit_bytes):
        return values
    return {name: value for name, value in values.items() if _fits(value, limit_bytes)}
