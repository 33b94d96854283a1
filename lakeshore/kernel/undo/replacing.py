"""`Replacement`: load the values in which an earlier save differs from the running process."""

from __future__ import annotations

import asyncio
import builtins
import contextlib
import ctypes
import functools
import gc
import sys
from bisect import bisect_right
from collections.abc import Collection, Iterator, Mapping
from itertools import chain, filterfalse
from types import CellType, FunctionType, ModuleType
from typing import Any, Final, NamedTuple

from lakeshore.analysis.parts import CONTENTS, attributes_of_class, held_by, is_of_the_process
from lakeshore.analysis.referents import referents_of
from lakeshore.analysis.search import DEFINITIONS, Search
from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Role
from lakeshore.base.text import size
from lakeshore.cells import arrays, module_state, rebuild
from lakeshore.cells.opened import writers, written
from lakeshore.cells.parcel import Parcel, unpack
from lakeshore.cells.pickling import passes
from lakeshore.cells.pickling.table import MISSING, Table
from lakeshore.cells.resident.job_variables import defining
from lakeshore.cells.resume import live
from lakeshore.cells.resume.files import temporary
from lakeshore.cells.resume.process.user_code import home_of, is_users
from lakeshore.cells.resume.session import described
from lakeshore.cells.resume.variables import name_of
from lakeshore.cells.shell import apply_settings
from lakeshore.functions.finalizers import disarm
from lakeshore.functions.project import module_origins
from lakeshore.kernel.saving import attempt
from lakeshore.kernel.saving.attempt import Interrupts, keeping_random_states, silenced, transient_pass
from lakeshore.kernel.saving.features import default_databases
from lakeshore.kernel.saving.head import Head
from lakeshore.kernel.saving.image import (
    FACTS,
    GRAPH,
    PART,
    WRITTEN,
    Facts,
    Image,
    Losses,
    Packed,
    facts_of,
    subject_of,
)
from lakeshore.kernel.saving.index import Index, index_of
from lakeshore.kernel.saving.shell_state import RESULT
from lakeshore.kernel.saving.unloaded import UNLOADED
from lakeshore.kernel.undo.features import FROZEN, GUARDS, WRITTEN_THROUGH, Revoke
from lakeshore.metrics.memory import free_memory
from lakeshore.wire.parcel_records import Kind, Record, label_of, numbers_of

_UNAFFECTED: Final = (Role.PROGRESS_BAR,)
_TABLES: Final = (Role.TABLE, Role.COLUMN)
"""A table shares parts with its copies, but changes only in the arrays that are `WRITTEN_THROUGH`."""


class Replacement:
    """The way from the `present` save, which is None if saving has failed, to the `wanted` one.

    Attributes
    ----------
    restored, removed : list of str
        The variables that get their earlier values, and those that did not exist then. After `load`,
        the former include the default databases of libraries.
    outdated : list of str
        The values that stay as they are, since they have a writer whose file has changed.
    """

    def __init__(self, image: Image, shell: Any, wanted: Head, present: Head | None) -> None:
        self._image = image
        self._shell = shell
        self._wanted = wanted
        self._present = present
        values = without_unused(values_of(index_of(wanted)), (RESULT, UNLOADED, FACTS))
        known = {} if present is None else values_of(index_of(present))
        variables = image.shell_state.variables().keys()
        self.removed = sorted(variables - values.keys() - wanted.save.missing.keys())
        self._written = self._facts.aspects.get(WRITTEN, {})
        fitting = {
            name: each
            for name, each in values.items()
            if not (name in self._written and written.changed(self._written[name]))
        }
        self.outdated = list(changed(values, fitting))
        self._live = {name: known[name] for name in self.outdated if name in known}
        values = {name: each for name, each in values.items() if name not in self.outdated}
        self._changed = changed(values, known)
        self._shared: dict[Link, Any] = {}
        if self._links_to_live_objects():
            self._find_shared(values, known)
        self.restored = sorted(filter(Kind.VARIABLE.includes, self._changed))

    def _links_to_live_objects(self) -> set[Link]:
        links = {link for value in self._changed.values() for link in value.links}
        return {link for link in links if link.owner and link.owner not in self._changed}

    def _find_shared(self, values: dict[str, Value], known: dict[str, Value]) -> None:
        """Number the live objects as their save did. If one cannot be shared, its owner is loaded too."""
        variables = set(map(id, self._image.namespace.values()))
        with transient_pass(), silenced(), keeping_random_states():
            parcel, packer, _, _ = self._image.pack(self._image.aspects, {})
            layouts = {record.name: _layout(record) for record in parcel.records}
            numbers = dict(zip(layouts, numbers_of(parcel.records), strict=False))
            unfit = {name for name, value in known.items() if layouts.get(name) != _layout(value.record)}
            while True:
                known = {name: value for name, value in known.items() if name not in unfit}
                self._changed = changed(values, known)
                links = self._links_to_live_objects()
                self._shared = {
                    link: packer.numbered(numbers[link.owner].start + link.place) for link in links
                }
                # An array within a value may be only a copy, as of the memory of a GPU.
                inner = (link for link in links if id(self._shared[link]) not in variables)
                unfit = {link.owner for link in inner if arrays.has_views(self._shared[link])}
                if not unfit:
                    return

    def losses(self) -> Iterator[str]:
        """Yield what `load` would lose for good, or put at risk."""
        subjects = list(filter(None, map(subject_of, self._changed)))
        if self._present is None:
            yield "the present values: they could not be saved"
        else:
            yield from _gaps_in(self._present, [*subjects, *self.removed])
        yield from _gaps_in(self._wanted, subjects)
        for name, value in self._live.items():
            for owner in sorted({link.owner for link in value.links}.intersection(self.restored)):
                yield f"the link between {owner} and {subject_of(name)}, whose file has changed"
        if (self.restored or self.removed) and self._image.is_changing():
            yield "the work of a running thread or task: it would go on with the present objects"
        size_bytes = sum(value.record.size_bytes for value in self._changed.values())
        if size_bytes > free_memory():
            yield f"possibly the kernel: {size(size_bytes)} do not fit into memory beside the present values"

    def detached(self, now: Ties, earlier_sharers: dict[int, set[str]]) -> Iterator[str]:
        """Yield the links to unsaved objects that `load` would cut.

        The sharers of the wanted save count too, since a cell may have given a variable another object.
        """
        replaced = {*self._changed, *self.removed}
        for key, names in (*earlier_sharers.items(), *now.sharers.items()):
            holder = now.holders.get(key)
            if holder is not None and now.sharers.get(key, set()) <= replaced:
                for subject in map(subject_of, (names & self._changed.keys()) - {holder}):
                    yield f"the link between {subject} and {holder}: the latter keeps the old object"

    def load(self, *, is_forced: bool) -> dict[str, str]:
        """Replace the values, and return those that have failed to load, with the reasons.

        A failure or an interrupt changes nothing, unless this `is_forced`. The present values are then freed
        first, so that a GPU need not hold both.
        """
        temporary.disown()  # an object that is replaced must not delete its files
        guards = guard_graphs(self._image, self._present, self._changed)
        with transient_pass() as this_pass, silenced(), contextlib.ExitStack() as on_failure:
            for revoke in guards:
                on_failure.callback(revoke)
            replaced = self._replaced_writers()
            if is_forced:
                disarm(replaced)
                replaced.clear()
                self._delete([*self.restored, *self.removed])
                gc.collect()
            else:
                self._prepare_rollback(on_failure)
                on_failure.callback(disarm, this_pass.revived)
            # This comes first, since ``lazy from`` takes the member at once if its module is loaded.
            self._image.process.undo_lazy_imports(self._facts.process, on_failure)
            values, losses = self._unpack()
            if losses.missing() and not is_forced:
                return self._image.missing(losses)
            with Interrupts():
                on_failure.pop_all()
                disarm(replaced)
                self._delete(self.removed)
                self._apply(values, losses)
        for subject, why in self._image.missing(losses).items():
            self._image.note(f"{subject} could not be restored: {why}.")
        self.restored = [name for name in self.restored if name in values]
        self._image.assignments.restore(self._facts.assignments, self.restored)
        self.restored += [subject for name, subject in default_databases().items() if name in values]
        return {}

    @functools.cached_property
    def _facts(self) -> Facts:
        return facts_of(self._image.store.read(self._wanted, {FACTS})[0])

    def _replaced_writers(self) -> list[Any]:
        """Return the live writers whose files the loaded ones take over."""
        records = [self._written[name].keys() for name in self._changed if name in self._written]
        values = map(self._image.namespace.get, [*self.restored, *self.removed] if records else ())
        found = writers.within(values, without=[self._image.namespace, *self._shared.values()])
        return [obj for obj, paths in found if any(paths <= each for each in records)]

    def _delete(self, names: list[str]) -> None:
        for name in names:
            self._image.namespace.pop(name, None)

    def _prepare_rollback(self, stack: contextlib.ExitStack) -> None:
        namespace = self._image.namespace
        stack.callback(namespace.update, {name: namespace[name] for name in namespace.keys() & self.restored})
        stack.callback(self._delete, self.restored)
        stack.callback(temporary.disown)
        modules = set(map(label_of, filter(Kind.MODULE.includes, self._changed)))
        for name in modules.intersection(module_origins.recorded_origins()):
            stack.callback(module_state.put_back, name, module_state.values_of(name))

    def _unpack(self) -> tuple[dict[str, Any], Losses]:
        parcel, damaged = self._image.store.read(self._wanted, self._changed)
        table = Table(self._image.namespace)
        values = {}
        losses = Losses(dict.fromkeys(damaged, "its file is damaged"))
        with live.resuming(), keeping_random_states(), self._keeping_edited_modules():
            for position, (record, parts) in enumerate(parcel.by_record()):
                if record.name not in self._changed:
                    for place in range(record.n_objects):
                        table.add(self._shared.get(Link(record.name, place), MISSING))
                    continue
                single = Parcel([record], parts, {0: parcel.renumbered[position]})
                ((name, value, error),) = defining(unpack(single, table), self._image.namespace)
                self._image.note_reordered(name, value)
                if error is None:
                    values[name] = value
                else:
                    losses.values.setdefault(name, described(error))
        return values, losses

    def _keeping_edited_modules(self) -> contextlib.AbstractContextManager[None]:
        """Keep the globals of an earlier source from overwriting those of a module that was reloaded."""
        origins = module_origins.recorded_origins()
        sources = self._facts.process["sources"].items()
        edited = [name for name, (_, source) in sources if name in origins and origins[name].source != source]
        for name in edited:
            self._image.note(
                f"the module {name} has been reloaded, so it keeps its present globals. Restored variables "
                "no longer share objects with it."
            )
        return rebuild.keeping_modules(edited)

    def _apply(self, values: dict[str, Any], losses: Losses) -> None:
        """Hand the values that are no variables to the shell and the libraries."""
        image = self._image
        with keeping_random_states():
            for aspect in reversed(image.aspects):
                with losses.noting(name_of(aspect)):
                    if name_of(aspect) in values:
                        aspect.restore(values[name_of(aspect)])
                    elif aspect.STARTS_PROCESSES:  # for the iterators among the loaded variables
                        aspect.restore(aspect.objects())
        for problem in apply_settings(self._shell, values):
            image.note(f"{problem}.")


def _layout(record: Record) -> Record:
    """Return a record without the sizes of its buffers, which are only estimates until they are stored."""
    return record._replace(sizes=record.sizes[:1])


def _gaps_in(head: Head, subjects: list[str]) -> Iterator[str]:
    """Yield what a save lacks of some values."""
    for subject, why in missing_without_graphs(head).items():
        if subject.removeprefix(PART) in subjects:
            yield f"{subject}: {why}"


class Link(NamedTuple):
    """An object, by the first value that has it and its place in that. The namespace's `owner` is empty."""

    owner: str
    place: int


class Value(NamedTuple):
    """A saved value, with the objects of earlier values that it refers to."""

    record: Record
    digest: bytes
    links: list[Link]


def values_of(index: Index) -> dict[str, Value]:
    """Return the values of a save by their names, in their order."""
    starts = [0, *(numbers.start for numbers in numbers_of(index.records))]
    names = ["", *(record.name for record in index.records)]

    def link_to(number: int) -> Link:
        position = bisect_right(starts, number) - 1
        return Link(names[position], number - starts[position])

    rows = zip(index.records, index.digests, index.references, strict=True)
    return {record.name: Value(record, digest, list(map(link_to, used))) for record, digest, used in rows}


def without_unused(values: dict[str, Value], prefixes: tuple[str, ...]) -> dict[str, Value]:
    """Leave out the values whose names have one of the prefixes, unless the others refer to them."""
    used = {name for name in values if not name.startswith(prefixes)}
    for name, value in reversed(values.items()):
        if name in used:
            used.update(link.owner for link in value.links)
    return {name: value for name, value in values.items() if name in used}


def changed(wanted: dict[str, Value], present: dict[str, Value]) -> dict[str, Value]:
    """Return the wanted values that differ from the present ones, or refer to such a value."""
    found: dict[str, Value] = {}
    for name, value in wanted.items():
        if present.get(name) != value or any(link.owner in found for link in value.links):
            found[name] = value
    return found


# Keep `backward` from silently giving its gradients to the tensors that an undo has replaced. No save has an
# autograd graph, but most graphs are never used, so an undo neither refuses nor warns for them. Only a later
# `backward` fails: at a restored tensor that lacks its graph, or at a replaced one.


def missing_without_graphs(head: Head) -> dict[str, str]:
    """Return what a save lacks, apart from autograd graphs."""
    return {subject: why for subject, why in head.save.missing.items() if not subject.startswith(GRAPH)}


def guard_graphs(image: Image, present: Head | None, replaced: Collection[str]) -> list[Revoke]:
    """Make the existing graphs fail at the tensors of some values. Return the functions that revoke this."""
    if present is None or not replaced or missing_without_graphs(present) == present.save.missing:
        return []
    with transient_pass(), silenced(), keeping_random_states():
        packer = image.pack(image.aspects, {}).packer
        names = {name for name in packer.probes if Kind.VARIABLE.includes(name) or Kind.MODULE.includes(name)}
        kept = {id(obj) for name in names.difference(replaced) for obj in packer.objects_of(name)}
        leaving = (obj for name in names.intersection(replaced) for obj in packer.objects_of(name))
        objects = [obj for obj in leaving if id(obj) not in kept]
    return [revoke for guard_tensors in GUARDS.active() for revoke in guard_tensors(objects)]


# Find the mutable objects that saved values share with unsaved ones. An undo gives a variable new objects. An
# unsaved *holder* would keep the old ones, and go on changing those.


class Ties(NamedTuple):
    """What was shared at the time of one save. Both fields have the results of `_key_of` as their keys.

    Attributes
    ----------
    holders : dict
        What a message calls the holder of each object.
    sharers : dict
        For those of the objects that the save has too, the names of its values that have them.
    """

    holders: dict[int, str]
    sharers: dict[int, set[str]]


def ties_in(packed: Packed, image: Image, limit: float) -> Ties:
    """Return the ties of a save, from about `limit` objects of each holder."""
    search = Search(limit, code=_state_of, skips=_is_closed, without=[image.namespace], follows_links=True)
    table = Table(image.namespace)
    holders: dict[int, str] = {}
    for holder, roots in _holders(packed, image):
        for kind, objects in search.by_class(roots):
            passes.step()
            changeable = _changeable(kind, objects, table)
            if arrays_of := WRITTEN_THROUGH.for_class(kind):
                changeable = [*changeable, *chain.from_iterable(map(arrays_of, objects))]
            holders |= dict.fromkeys(map(_key_of, changeable), holder)
    sharers: dict[int, set[str]] = {}
    for name, probe in packed.packer.probes.items() if holders else ():
        if Kind.VARIABLE.includes(name) or Kind.MODULE.includes(name):
            with_memory = (obj for obj in packed.packer.objects_of(name) if CONTENTS.for_class(type(obj)))
            for key in (holders.keys() & probe.seen.keys()) | (holders.keys() & map(_key_of, with_memory)):
                sharers.setdefault(key, set()).add(name)
    return Ties(holders, sharers)


def _holders(packed: Packed, image: Image) -> Iterator[tuple[str, list[Any]]]:
    """Yield everything that an undo leaves as it is, although no save has all of it."""
    lacking = packed.losses.values | packed.losses.parts
    for name, value in packed.packer.originals.items():
        # Of a block of shared memory, a save has only the name.
        if Kind.VARIABLE.includes(name) and (
            name in lacking or home_of(value).startswith("multiprocessing.")
        ):
            yield name, [value]
    for module in module_origins.recorded_origins():
        places: Mapping[str, Any] = module_state.values_of(module)
        for path in places:
            if f"{module}.{path}" in packed.losses.others:
                yield f"{module}.{path}", [places[path]]
    yield "a widget", attempt.widgets()
    yield attempt.TIMER, attempt.timers()
    yield from ((what, [each]) for each, what in image.activity.running().items())


def _state_of(definition: Any) -> list[Any]:
    """Return the state of a function or a class. Code finds a global by its name, even after an undo."""
    if type(definition) is FunctionType:
        return held_by(definition)
    if issubclass(type(definition), ModuleType) or issubclass(definition, tuple) or not is_users(definition):
        return []
    data = (each for name, each in attributes_of_class(definition).items() if not name.endswith("_"))
    return [*definition.__bases__, *filterfalse(callable, data)]


def _is_closed(kind: type, roles: tuple[Role, ...] = (*_UNAFFECTED, *_TABLES)) -> bool:
    """Return whether the parts of an instance are of no concern. An event loop leads to the whole kernel."""
    is_shared = is_of_the_process(kind, "lakeshore.") or issubclass(kind, asyncio.AbstractEventLoop)
    return is_shared or bool(FROZEN.for_class(kind)) or any(registry.has_role(kind, role) for role in roles)


def _changeable(kind: Any, objects: list[Any], table: Table) -> list[Any]:
    """Return the instances of a class for which it matters if one of two references gets a copy instead."""
    if kind is CellType:  # a method that calls `super` has its class in one
        return [cell for cell in objects if not all(map(callable, referents_of(kind, cell)))]
    if (
        kind is object
        or issubclass(kind, DEFINITIONS)
        or table.is_constant(kind)
        or _is_closed(kind, _UNAFFECTED)
    ):
        return []
    # https://docs.python.org/3/reference/datamodel.html#object.__hash__ reserves this for immutable values.
    # The method of `ctypes` only raises an error.
    has_own_hash = kind.__hash__ not in (None, object.__hash__, ctypes.Array.__hash__)
    has_hash = has_own_hash and not CONTENTS.for_class(kind)
    if is_users(kind):
        return [] if has_hash and kind.__setattr__ is not object.__setattr__ else objects
    if has_hash or hasattr(kind, "__get__"):
        return []
    home = sys.modules.get(getattr(kind, "__module__", ""), builtins)  # some of SWIG's types have none
    return [obj for obj in objects if table.name_in(home, obj) is None]  # the others are pickled by name


def _key_of(obj: Any) -> int:
    """Return the `id` of an object, or a number that all arrays and tensors with the same memory have."""
    while arrays.is_any_array(obj) and obj.base is not None:
        obj = obj.base.obj if type(obj.base) is memoryview else obj.base
    contents = CONTENTS.for_class(type(obj))
    if contents is not None and contents.address is not None:
        return contents.address(obj) or id(obj)
    return arrays.address_of(obj) if arrays.is_array(obj) else id(obj)
