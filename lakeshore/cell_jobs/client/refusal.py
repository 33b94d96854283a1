"""Refuse a job that would run without something that the notebook has, and give another result.

Only what the job's code leads to, and what is known to differ, is a reason. A connection, a log file or a
progress bar that a module creates for itself is none, since the job's import creates its own.
"""

from __future__ import annotations

import functools
import re
import sqlite3
import sys
from collections.abc import Callable, Iterator
from io import IOBase
from types import CodeType, FunctionType, MethodType
from typing import Any, Final

from lakeshore.analysis import bytecode
from lakeshore.analysis.module_source import modules_imported
from lakeshore.analysis.modules import is_users_definition
from lakeshore.analysis.parsing import compile_source
from lakeshore.analysis.parts import attributes_of_class, instance_dict
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Role
from lakeshore.cell_jobs.client.code import Code
from lakeshore.cell_jobs.client.collector import Collector
from lakeshore.cell_jobs.client.modules import Modules
from lakeshore.cells.clients import sqlite
from lakeshore.cells.clients.kinds import CLIENTS
from lakeshore.cells.module_state import lost_places
from lakeshore.cells.pickling.picklers import can_pickle
from lakeshore.cells.set_up import record
from lakeshore.cells.trained.left_behind import left_behind_note
from lakeshore.errors import CaptureError
from lakeshore.functions.project import guesses
from lakeshore.functions.project.module_origins import Origin, Place
from lakeshore.functions.project.module_places import ABSENT, is_data, survives_copying
from lakeshore.wire.parcel_records import Kind

_CONFIGURABLE: Final = re.compile(rb"^\s*@[\w.]*\bconfigur", re.MULTILINE)
_STAND_IN: Final = re.compile(r"the (?:hook `|attribute `\w+\.(\w+)`)")


def refuse_losses(collector: Collector, modules: Modules, code: Code, *, is_call: bool = False) -> list[str]:
    """Raise `CaptureError` for what is known to stay behind. Return notes on what the job may not need."""
    job = _Job(collector, modules, code)
    losses = [*job.of_modules(), *job.of_models(), *job.of_pickles(), *job.of_configurations()]
    if losses:
        raise CaptureError(" ".join(dict.fromkeys(losses)))
    labels = (label for label in collector.packer.left_behind if not _STAND_IN.match(label))
    notes = [left_behind_note(label, "notebook") for label in labels]
    omitted = job.omitted_set_up if is_call else ()  # a cell's job names it when a statement needs it
    advice = "If the job depends on that, repeat it in the job's function"
    return [*notes, *(f"{label} could not be copied. {advice}" for label in omitted)]


class _Job:
    """What a job gets. Each public method yields a message for each loss of one kind."""

    def __init__(self, collector: Collector, modules: Modules, code: Code) -> None:
        self._collector = collector
        self._code = code
        self._origins = [modules.origins[name] for name in sorted(collector.modules)]
        self._probes = [probe for name, probe in collector.packer.probes.items() if name in collector.firm]
        self._objects = [obj for probe in self._probes for index, obj in probe.seen.values() if index]

    def _names(self, given: set[str], keys_of: Callable[[CodeType], list[str]]) -> set[str]:
        """Return the names in the job's code, and in each function that has one of them among its keys."""
        for code in filter(None, (self._code.compiled, *map(compile_source, self._code.inner))):
            given |= bytecode.identifiers(code)
        tops = [origin.code for origin in self._origins if origin.code]
        left = self._collector.codes.union(*map(bytecode.nested_codes, tops))
        while reached := {code for code in left if not given.isdisjoint(keys_of(code))}:
            left -= reached
            given.update(*map(bytecode.own_identifiers, reached))
        return given

    @functools.cached_property
    def _possible_names(self) -> set[str]:
        """The names that the job may use, if libraries call any method of the classes that it has."""
        definitions = (each for each in self._objects if issubclass(type(each), (type, FunctionType)))
        names = {each.__name__ for each in definitions if is_users_definition(each)}
        names.update(*map(bytecode.identifiers, self._collector.codes))
        return self._names(names, lambda code: code.co_qualname.split(".")[:1])

    @functools.cached_property
    def _called_names(self) -> set[str]:
        """The names in the methods that the job's own code calls."""
        roots = (probe.root for probe in self._probes if type(probe.root) in (FunctionType, MethodType))
        names = {"forward", "__call__", *(getattr(each, "__name__", "") for each in roots)}
        return self._names(names, lambda code: [] if code.co_name == "__init__" else [code.co_name])

    def of_modules(self) -> Iterator[str]:
        packer = self._collector.packer
        for origin in self._origins:
            if why := packer.refused.get(Kind.MODULE.name_for(origin.name)):
                yield f"The module {origin.name} cannot be sent: {why}. Create that value in the job's code."
            can_send = functools.partial(can_pickle, table=packer.table)
            for place in lost_places(origin, can_send) if origin.was_changed else ():
                name = place.path.removesuffix(".__defaults__").split(".")[-1]
                if _is_loss(origin, place, name) and name in self._possible_names:
                    yield (
                        f"The job uses `{origin.name}.{place.path}`, which has changed since its import and "
                        "cannot be pickled. Make that change in the job's own code instead, after restoring "
                        "the value or restarting the kernel."
                    )

    @functools.cached_property
    def omitted_set_up(self) -> dict[str, str]:
        """The unrepeated statements that may have set up the job's libraries, with their packages."""
        used = [name for probe in self._probes for name in probe.used]
        used += [name for code in self._collector.codes for name in modules_imported(code)]
        used += [name for origin in self._origins for name in origin.imports]
        packages = set(map(registry.package_of, used)) - sys.stdlib_module_names - self._collector.modules
        return {
            label: omission.package
            for label, omission in record.current.omissions.items()
            if omission.package in packages and "seed" not in label.lower()
            if label.rstrip("`").rpartition(".")[2] not in self._possible_names
        }

    def of_configurations(self) -> Iterator[str]:
        """Yield the omitted set-up of an unknown library whose decorator supplies arguments."""
        configured = (
            each for each in self._origins if record.current.omissions and _CONFIGURABLE.search(each.source)
        )
        packages = {name for origin in configured for name in origin.imports}.difference(registry.packages())
        for label, package in self.omitted_set_up.items() if packages else ():
            if package in packages:
                yield (
                    f"The job cannot get {label}, so the functions that {package} configures would use their "
                    "defaults. Repeat that set-up in the job's code."
                )

    def of_models(self) -> Iterator[str]:
        """Yield the stand-ins that would raise an error in the middle of the job."""
        for label in sorted({label for probe in self._probes for label in probe.left_behind}):
            match = _STAND_IN.match(label)
            if match and (match[1] is None or match[1] in self._called_names):
                yield f"The job needs {label}, which cannot be pickled. Remove it, and add it in the job."

    def of_pickles(self) -> Iterator[str]:
        """Yield the settings that ``__getstate__`` omits, and that would silently get a class's default."""
        kinds = {id(kind): kind for kind in map(type, self._objects)}
        omitting = {key for key, kind in kinds.items() if _may_omit(kind)}
        for obj in (each for each in self._objects if id(type(each)) in omitting) if omitting else ():
            state = obj.__getstate__()
            for name, value in instance_dict(obj).items() if type(state) is dict else ():
                default = getattr(type(obj), name, None)
                is_setting = name[:1] != "_" and {type(default), type(value)} <= {int, float, str}
                if is_setting and name not in state and value != default and name in self._possible_names:
                    yield (
                        f"`{type(obj).__name__}.__getstate__` omits `{name}`, so the job would use the "
                        "default of the class. Add the attribute to that state, or delete it from the object."
                    )


def _may_omit(kind: type) -> bool:
    has_own = any(
        "__getstate__" in attributes_of_class(base) for base in filter(is_users_definition, kind.__mro__)
    )
    return has_own and not hasattr(kind, "__setstate__")


def _is_loss(origin: Origin, place: Place, name: str) -> bool:
    """Return whether a job that starts from the import's value of a changed place would behave otherwise."""
    imported, value = origin.as_imported(place.path), place.value
    uses = guesses.uses_so_far(())
    if origin.is_rebound(place):  # otherwise a module or a library has created it when it was first needed
        had_value = imported is not None and imported is not ABSENT and is_data(imported)
        return name in uses.written or (had_value and not _is_handle(value))
    if _is_handle(value) or (type(imported) in (list, set) and not imported):
        return name in uses.written
    return survives_copying(place.owner, value) or name in uses.mentioned


def _is_handle(value: Any) -> bool:
    """Return whether a value changes by mere use, and has no data that another process lacks."""
    if issubclass(type(value), sqlite3.Connection):
        return not sqlite.is_in_memory(value)
    kind = type(value)
    return (
        bool(CLIENTS.for_class(kind))
        or registry.has_role(kind, Role.PROGRESS_BAR)
        or issubclass(kind, IOBase)
    )
