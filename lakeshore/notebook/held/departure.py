"""Choose the held groups that a job gets, and describe how it uses the live objects of its worker."""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from lakeshore import settings
from lakeshore.analysis.modules import loaded_own_modules
from lakeshore.analysis.primitives import ATOMS
from lakeshore.cells import arrays
from lakeshore.cells.reachable import parts_of
from lakeshore.cells.resident.footprints import tensors_among
from lakeshore.cells.resident.group_parcels import split_off
from lakeshore.cells.resident.mirror import Delta, Plan
from lakeshore.cells.resident.request import GivenGroup, Residency, StoredDelta, to_runs
from lakeshore.cells.table import Table
from lakeshore.errors import VariableGone
from lakeshore.notebook.held.ledger import Claim, Group, Ledger, Link
from lakeshore.notebook.held.placeholder import Placeholder, claim_of
from lakeshore.wire.content import Split
from lakeshore.wire.held_records import gone_message
from lakeshore.wire.parcel_records import Kind, records_to_stored

_INLINE_BYTES: Final = 256 * 1024
"""A delta up to this size is a part of the job's envelope."""


@dataclass(slots=True)
class _Use:
    """The variables of a group that a cell may read, and those that it needs."""

    wanted: list[str] = field(default_factory=list)
    required: list[str] = field(default_factory=list)


class Departure:
    """The held groups of one job. Use it while the ledger is revealed.

    Attributes
    ----------
    groups : dict
        The groups that the job gets, each with how the cell uses it.
    claims : dict
        The claim of each variable that the cell may read and whose value the notebook lacks, by name.
    """

    def __init__(self, ledger: Ledger, link: Link) -> None:
        self.ledger = ledger
        self.link = link
        self.groups: dict[Group, _Use] = {}
        self.claims: dict[str, Claim] = {}
        self._covered = {id(claim.value): claim for claim in ledger.claims() if claim.group is None}
        self._owners = ledger.owners()
        for group in ledger.groups.values():
            self._owners.update((id(group.base[index]), group) for index in group.description["lost"])

    def want_held(self, name: str, placeholder: Placeholder, *, is_required: bool) -> str | None:
        """Give the job a held variable. Return the reason if it cannot have it.

        Raises
        ------
        VariableGone
            Instead of returning the reason, if the variable `is_required`.
        """
        claim: Claim = claim_of(placeholder)
        group = claim.group
        assert group is not None
        problem = None
        if group.is_gone(claim.name) or group.version not in self.ledger.groups:
            problem = gone_message(group.description, [claim.name])
        elif group.link is not self.link and not group.is_stored(claim.name):
            problem = claim.why_not_fetched()
        if problem is not None and is_required:
            raise VariableGone(problem)
        if problem is None:
            self.claims[name] = claim
            self._add([group])
            self.groups[group].wanted.append(claim.name)
            if is_required:
                self.groups[group].required.append(claim.name)
        return problem

    def want_owners(self, name: str, value: object, ids: Iterable[int]) -> None:
        """Give the job the groups that have changed a value that it gets, whose objects have these `ids`."""
        if id(value) in self._covered:
            self.claims[name] = self._covered[id(value)]
            self._add(self.ledger.groups_for(self._covered[id(value)]))
        if self._owners:
            self._add(self._owners[key] for key in self._owners.keys() & ids)

    def _add(self, groups: Iterable[Group]) -> None:
        for group in self.ledger.with_needed(groups):
            self.groups.setdefault(group, _Use())

    def names_with_leaves(self, variables: Mapping[str, Any]) -> list[str]:
        """Return the variables with tensors to which an autograd graph in the worker's process may lead."""
        names = []
        for name, value in variables.items():
            if type(value) is Placeholder:
                has_leaves = claim_of(value).group.description["has_leaves"] and claim_of(value).name == name
            else:
                tensors = tensors_among(parts_of([value], self.ledger.shell.user_ns, {id(self.ledger.shell)}))
                has_leaves = any(
                    each.requires_grad and each.is_leaf and self.link.mirror.has(each) for each in tensors
                )
            if has_leaves and not name.startswith("_"):
                names.append(name)
        return names

    def to_fetch(self) -> list[Group]:
        """Return the groups that the notebook must fetch, because the job cannot get them from the store."""
        elsewhere = [group for group in self.groups if repr(group.link.plane) != repr(self.link.plane)]
        renamed = [claim.group for name, claim in self.claims.items() if claim.group and claim.name != name]
        return self.ledger.with_needed(
            group for group in (*elsewhere, *renamed) if group.description["index"]
        )

    def memory_of_bases(self) -> list[Any]:
        """Return the arrays that the groups refer to. A tensor in their memory must be a view of them."""
        return [obj for group in self.groups for obj in group.base if arrays.is_array(obj)]

    def contents(self) -> list[str]:
        """Return the names of the content that the job's groups consist of."""
        return sorted({name for group in self.groups for name in group.description["contents"]})

    def holder(self) -> dict[str, Any] | None:
        """Return the worker that should run the job, and whether no other one can."""
        for group, use in self.groups.items():
            description = group.description
            needs_process = (
                description["unkept"] or description["lost"] or not all(map(group.is_stored, use.wanted))
            )
            if needs_process and group.holder is not None and group.link is self.link:
                return {"id": group.holder, "is_required": True}
        if self.link.holder is None:
            return None
        return {"id": self.link.holder, "is_required": False}

    def plan(self, table: Table, values: Mapping[str, Any], modules: dict[str, bytes]) -> Plan:
        """Plan the use of live objects by a job that gets `values`, whose objects are in `table`."""
        link = self.link
        mirror = link.mirror
        if self._reloads(modules):
            mirror.forget_own_code()
        pinned = [obj for group in self.ledger.groups.values() for obj in group.base]
        mirror.sweep([*table.objects, *pinned, *self._roots()])
        ahead = {id(obj) for group in self.groups if group.epoch is mirror.epoch for obj in group.outdated()}
        return mirror.plan(table, values, set(map(id, pinned)), ahead)

    def _reloads(self, modules: dict[str, bytes]) -> bool:
        before = self.link.modules
        return any(before[name] != modules[name] for name in before.keys() & modules.keys())

    def _roots(self) -> list[Any]:
        roots = [*self.ledger.shell.user_ns.values(), *map(sys.modules.get, loaded_own_modules())]
        for value in roots:  # a tuple has no serial
            if type(value) is tuple:
                roots += [item for item in value if type(item) not in ATOMS]
        return roots

    def request(
        self,
        plan: Plan,
        table: Table,
        values: Mapping[str, Any],
        split: Split,
        *,
        modules: dict[str, bytes],
        overwritten: Collection[str],
        keep: Collection[str] | int | None,
    ) -> Residency:
        """Return what the job is told. A large delta is added to `split`."""
        ledger = self.ledger
        held = {version: ledger.names_in(group) for version, group in ledger.groups.items()}
        given = []
        for group in ledger.with_needed(self.groups):
            variables = {name: group.description["variables"][name] for name in held[group.version]}
            use = self.groups[group]
            given.append(
                GivenGroup(
                    group={**group.description, "variables": variables, "base": []},
                    base_number=table.numbers[id(values[base_name(group)])],
                    wanted=use.wanted,
                    required=use.required,
                )
            )
        delta = None if plan.delta is None else _stored(plan.delta, split)
        return Residency(
            groups=given,
            after=plan.after if delta is not None or plan.delta is None else None,
            numbers=to_runs(plan.serials),
            serials=to_runs(plan.serials.values()),
            next_serial=plan.next_serial,
            delta=delta,
            alive=to_runs(plan.alive),
            held=held,
            fetched=dict(self.link.fetched),
            overwritten=sorted(
                name
                for names in held.values()
                for name in names
                if name in overwritten and name not in self.claims
            ),
            reloads=self._reloads(modules),
            large_bytes=settings.large_variable_bytes(),
            keep=keep if keep is None or isinstance(keep, int) else list(keep),
        )


def base_name(group: Group) -> str:
    """Return the name of a group's base in a job's parcel."""
    return Kind.HELD.name_for(group.version)


def _stored(delta: Delta, split: Split) -> StoredDelta | None:
    """Return a delta as it is stored, or None if the plane cannot store one of its size."""
    stored = StoredDelta(
        known=to_runs(delta.known), numbers=to_runs(delta.numbers), records=[], parts=[], index=None
    )
    if delta.parcel.size <= _INLINE_BYTES:
        stored["records"] = records_to_stored(delta.parcel.records)
        stored["parts"] = list(map(bytes, delta.parcel.parts))
    elif split.is_possible():
        stored["index"] = split_off(delta.parcel, split).index_name
    else:
        return None
    return stored
