"""What a worker's process keeps of a notebook between its cells."""

from __future__ import annotations

import contextlib
import gc
import sys
import time
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any, Final, NamedTuple

from blake3 import blake3

from lakeshore.analysis.editable import is_editable
from lakeshore.analysis.modules import is_own_source, spec_of
from lakeshore.cells import arrays
from lakeshore.cells.ending import variables_in
from lakeshore.cells.own_modules.repeated_imports import left_over
from lakeshore.cells.pickling.changes import names_holding
from lakeshore.cells.pickling.states import content_of
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.resident.group_parcels import table_of
from lakeshore.cells.resident.live_groups import LiveGroup, pack_group
from lakeshore.cells.resident.request import Remaining, from_runs, is_value_name
from lakeshore.cells.settings.environment import Changes
from lakeshore.functions.project import module_origins
from lakeshore.wire.held_records import HeldGroup
from lakeshore.worker.children import gpu_use

_COLLECTED_BYTES: Final = 8 << 20
"""Less of a GPU's memory is not worth the time of a full garbage collection."""


class _Kept(NamedTuple):
    """A module, and the digest of the source that it was loaded from, or None if that is not known."""

    module: ModuleType
    digest: bytes | None


class OwnModules:
    """The user's modules that earlier cells have imported in this process."""

    def __init__(self) -> None:
        self._kept: dict[str, _Kept] = {}

    def clear(self) -> None:
        """Make the next cell import the modules again."""
        self._kept.clear()
        left_over.clear()
        module_origins.forget()

    @contextlib.contextmanager
    def restored(self) -> Iterator[bool]:
        """Load the modules for a block that is within the job's import context, which unloads them again.

        Yield True, or else False if one of them has been edited. None of them is loaded then.
        """
        started_at = time.time()
        before = set(sys.modules)
        is_current = self._restore()
        if not is_current:
            for name in self._kept.keys() - before:
                sys.modules.pop(name, None)
            self.clear()
        try:
            yield is_current
        finally:
            left_over.clear()
            for name in sys.modules.keys() - before:
                module = sys.modules[name]
                is_new = name not in self._kept or self._kept[name].module is not module
                if is_new and is_own_source(module) and not is_editable(name):
                    self._kept[name] = _Kept(module, _digest_if_older(module, started_at))

    @contextlib.contextmanager
    def between_jobs(self) -> Iterator[None]:
        """Load the modules as the last job had them, so that their objects can be pickled in the block."""
        absent = {name: kept.module for name, kept in self._kept.items() if name not in sys.modules}
        sys.modules.update(absent)
        try:
            yield
        finally:
            for name in absent:
                sys.modules.pop(name, None)

    def _restore(self) -> bool:
        for name in sorted(self._kept):  # a package precedes its modules
            kept = self._kept[name]
            if name in sys.modules:
                continue
            spec = spec_of(name)
            # A job that does not use a module is sent without its source.
            if spec is not None and _digest(spec) != kept.digest:
                return False
            if spec is None or name.rpartition(".")[0] in left_over:
                left_over.add(name)
            sys.modules[name] = kept.module
        return True


def _digest(spec: ModuleSpec) -> bytes:
    """Return the digest of a module's source. That of a namespace package is empty."""
    read = getattr(spec.loader, "get_data", None)
    if read is None or spec.origin is None:
        return b""
    try:
        return blake3(read(spec.origin)).digest(16)
    except OSError:
        return b""


def _digest_if_older(module: ModuleType, moment: float) -> bytes | None:
    """Return the digest of a module's source, unless its file may have been edited since it was imported."""
    spec = vars(module).get("__spec__")
    if spec is None:
        return None
    with contextlib.suppress(OSError, TypeError):  # its source was sent with the job
        if Path(spec.origin).stat().st_mtime >= moment:
            return None
    return _digest(spec)


class Returned(NamedTuple):
    """The variables that a job has returned, and the serials of its objects by their numbers."""

    values: dict[str, Any]
    serials: dict[int, int]


@dataclass(slots=True)
class LiveObjects:
    """The live objects of one notebook.

    Attributes
    ----------
    last_job : str or None
        The job after which `objects` were the same as the kernel's, or None if that is not known.
    objects : dict
        The mirrored objects, by serial.
    groups : dict
        The held groups, by version.
    credentials : dict
        The environment variables that cells have set, but that are not stored.
    returned : Returned or None
        The results of `last_job`, until the next job tells whether the kernel could load them.
    """

    last_job: str | None = None
    objects: dict[int, Any] = field(default_factory=dict)
    groups: dict[str, LiveGroup] = field(default_factory=dict)
    modules: OwnModules = field(default_factory=OwnModules)
    credentials: Changes = field(default_factory=dict)
    returned: Returned | None = None

    def release(self) -> None:
        """Free all objects."""
        self.forget_objects()
        self.groups.clear()
        self.modules.clear()
        self.credentials.clear()
        gc.collect()

    def forget_objects(self) -> None:
        """Free the mirrored objects."""
        self.last_job = None
        self.returned = None
        self.objects.clear()

    def forget_own_code(self) -> None:
        """Free the groups that refer to the user's modules, if they can be loaded again."""
        for version, group in list(self.groups.items()):
            if group.has_own_code and group.stored == group.values.keys():
                del self.groups[version]

    def has_unstored(self, request: Remaining) -> bool:
        """Return whether the notebook still has something that would be lost with this process."""
        for version in self.groups.keys() & request["held"].keys():
            group = self.groups[version]
            unstored = group.values.keys() - group.stored
            variables = [name for name in request["held"][version] if not is_value_name(name)]
            if group.has_unstored_changes or not unstored.isdisjoint(variables):
                return True
        return bool(self.credentials)

    def keep_unstored(self, table: Table, group: HeldGroup, why: str) -> None:
        """Treat a new group that the store could not take as if ``--keep`` had excluded all of it."""
        for variable in group["variables"].values():
            variable["why_not_stored"] = variable["why_not_stored"] or why
        numbers = [group["base"][index] for index in group["outdated"]]
        names = names_holding(numbers, variables_in(table.namespace), table)
        group["changed_names"] = sorted({*group["changed_names"], *names})
        group["why_unkept"] = why
        group["unkept"] += group["outdated"]
        group["outdated"] = []
        group["index"] = None
        group["contents"] = []
        group["size_bytes"] = 0
        live = self.groups[group["version"]]
        of_base = table_of(live.base, table)
        self.groups[group["version"]] = LiveGroup(group, live.base, live.values, of_base, layout=b"")

    def follow(self, request: Remaining, like: Table) -> None:
        """Catch up with what the notebook has fetched, assigned and deleted since the last job."""
        if self.last_job is None or request["after"] != self.last_job:
            self.forget_objects()
        if "unloadable" in request:
            self._hold_returned(request["unloadable"], like)
        self.returned = None
        for version, first_serial in request["fetched"].items():
            if version in self.groups:
                self.objects.update(enumerate(self.groups[version].hand_over(like), first_serial))
        dropped_bytes = self._drop_objects(from_runs(request["alive"]))
        has_dropped = self._drop_variables(request["held"])
        if has_dropped or (dropped_bytes >= _COLLECTED_BYTES and gpu_use.is_used_here()):
            gc.collect()  # a model has cycles, and the next one may need its memory

    def _drop_objects(self, alive: list[int]) -> int:
        """Free the mirrored objects that the notebook no longer has. Return the size of their arrays."""
        dropped = [self.objects.pop(serial) for serial in self.objects.keys() - alive]
        return sum(array.nbytes for array in filter(arrays.is_array, dropped))

    def _hold_returned(self, group: HeldGroup, like: Table) -> None:
        """Give a group that the kernel has made its live objects. Otherwise, jobs load it from the store."""
        if self.returned is None:
            return
        try:
            base = [self.objects[self.returned.serials[number]] for number in group["base"]]
        except KeyError:  # the job had too many objects to mirror them
            return
        at_hand = dict(self.returned.values)
        for version in self.groups.keys() & group["absorbed"]:
            at_hand |= self.groups.pop(version).values
        variables = group["variables"]
        values = {name: value for name, value in at_hand.items() if name in variables}
        stored = {name: value for name, value in values.items() if variables[name]["why_not_stored"] is None}
        outdated = [(content_of(base[index]),) for index in group["outdated"]]
        table = pack_group(base, stored, outdated, like).table  # this finds the group's objects
        self.groups[group["version"]] = LiveGroup(group, base, values, table, layout=b"")

    def _drop_variables(self, held: dict[str, list[str]]) -> bool:
        """Free the held variables that the notebook no longer has. Return whether there were any."""
        has_dropped = False
        for version, group in list(self.groups.items()):
            names: Collection[str] = held.get(version, ())
            for name in group.values.keys() - names:
                has_dropped |= name in group.stored
                group.drop(name)
            if version not in held:
                del self.groups[version]
        return has_dropped


current = LiveObjects()
"""The live objects of this process. A process runs the cells of only one kernel."""
