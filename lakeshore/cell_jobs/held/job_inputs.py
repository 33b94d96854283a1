"""Choose the held groups that a job gets, and describe how it uses the live objects of its worker."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from lakeshore import settings
from lakeshore.cell_jobs.held import statements
from lakeshore.cell_jobs.held.placeholder import Placeholder, claim_of
from lakeshore.cell_jobs.held.variables import Claim, Group, HeldVariables, Link
from lakeshore.cell_jobs.reuse.cell_identity import HeldDigests, held_digest
from lakeshore.cells import arrays
from lakeshore.cells.pickling.changes import fast_digest
from lakeshore.cells.pickling.table import Table, without_collections
from lakeshore.cells.reachable import parts_of
from lakeshore.cells.request import Cell
from lakeshore.cells.resident.group_parcels import split_off
from lakeshore.cells.resident.live_groups import tensors_among
from lakeshore.cells.resident.mirror import Delta, Plan
from lakeshore.cells.resident.request import GivenGroup, Residency, StoredDelta, to_runs
from lakeshore.cells.resident.split_results import Keep
from lakeshore.errors import CaptureError, TransportError, VariableGone, VariableTooLarge
from lakeshore.notebook.notes import listed
from lakeshore.wire.content import Split
from lakeshore.wire.held_records import HeldGroup, gone_message
from lakeshore.wire.parcel_records import Kind, records_from_stored, records_to_stored

_INLINE_BYTES: Final = 256 * 1024
"""A delta up to this size is a part of the job's envelope."""


@dataclass(slots=True)
class _Use:
    """The variables of a group that a cell may read, and those that it needs."""

    wanted: list[str] = field(default_factory=list)
    required: list[str] = field(default_factory=list)


class JobInputs:
    """The held groups of one job. Use it within `HeldVariables.revealed`.

    Parameters
    ----------
    overwritten : collection of str
        The variables that the cell assigns or deletes.

    Attributes
    ----------
    groups : dict
        The groups that the job gets, each with how the cell uses it.
    claims : dict
        The claim of each variable that the cell may read and whose value the notebook lacks, by name.
    plan : Plan or None
        How the job uses live objects. None until `request` is called.
    """

    def __init__(self, held_variables: HeldVariables, link: Link, *, overwritten: Collection[str]) -> None:
        self.link = link
        self.groups: dict[Group, _Use] = {}
        self.claims: dict[str, Claim] = {}
        self.plan: Plan | None = None
        self._held_variables = held_variables
        self._overwritten = overwritten
        self._problems: list[str] = []
        self._covered = {id(claim.value): claim for claim in held_variables.claims() if claim.group is None}
        self._owners = held_variables.owners()
        for group in held_variables.groups.values():
            self._owners.update((id(group.base[index]), group) for index in group.description["lost"])

    def want_held(self, name: str, placeholder: Placeholder, *, is_required: bool) -> str | None:
        """Give the job a variable of a held group. Return the reason if a new job could not get it."""
        claim: Claim = claim_of(placeholder)
        group = claim.group
        assert group is not None
        is_known = group.version in self._held_variables.groups
        problem = None
        if group.is_gone(claim.name) or not is_known:
            problem = gone_message(group.description, [claim.name])
        elif group.link is not self.link and not group.is_stored(claim.name):
            problem = claim.why_not_fetched()
        if problem is not None and is_required:
            self._problems.append(problem)
        # An earlier job may have run while the variable still existed, so it counts as an input.
        if is_known and (problem is None or is_required):
            self.claims[name] = claim
            self._add([group])
            self.groups[group].wanted.append(claim.name)
            if is_required:
                self.groups[group].required.append(claim.name)
        return problem

    def has_lost_changes(self, value: object) -> bool:
        """Return whether a job has changed a value in a way that existed only in a process that has ended."""
        claim = self._covered.get(id(value))
        return claim is not None and any(map(self._lacks_changes, self._held_variables.groups_for(claim)))

    def _lacks_changes(self, group: Group) -> bool:
        return bool(group.description["unkept"]) and (group.holder is None or group.link is not self.link)

    def want_owners(self, name: str, value: object, ids: Iterable[int]) -> None:
        """Give the job the groups that have changed a value that it gets, whose objects have these `ids`."""
        claim = self._covered.get(id(value))
        if claim is not None:
            self.claims[name] = claim
            self._add(self._held_variables.groups_for(claim))
        if self._owners:
            self._add(self._owners[key] for key in self._owners.keys() & ids)

    def _add(self, groups: Iterable[Group]) -> None:
        for group in self._held_variables.with_needed(groups):
            self.groups.setdefault(group, _Use())

    def may_have_graph(self) -> bool:
        """Return whether the job may get a process with the autograd graphs of earlier cells."""
        return self.link.mirror.last_job is not None

    def has_leaves(self, name: str, value: object) -> bool:
        """Return whether a variable has tensors to which an autograd graph in the process may lead."""
        shell = self._held_variables.shell
        if type(value) is Placeholder:
            claim = claim_of(value)
            return bool(claim.name == name and claim.group.description["has_leaves"])
        tensors = tensors_among(parts_of([value], shell.user_ns, {id(shell)}))
        return any(each.requires_grad and each.is_leaf and self.link.mirror.has(each) for each in tensors)

    def memory_of_bases(self) -> list[Any]:
        """Return the arrays that the groups refer to. A tensor in their memory must be a view of them."""
        return [obj for group in self.groups for obj in group.base if arrays.has_views(obj)]

    def check_bases(self, refused: Collection[str]) -> None:
        """Raise `CaptureError` if the base of a group is among the values that could not be pickled."""
        for group in self.groups:
            if base_name(group) in refused:
                names = listed(self._held_variables.names_in(group)) or "a result of an earlier job"
                raise CaptureError(
                    f"{names} cannot be used in a job, because it refers to an object of the notebook that "
                    "can no longer be pickled. Undo that change, or run the cell without %%lakeshore."
                )

    def held_digests(self, digests: Mapping[str, bytes]) -> HeldDigests:
        """Return what identifies the job's held variables, given the digests of the values that are sent."""
        held_variables = self._held_variables
        namespace = held_variables.shell.user_ns
        held = HeldDigests(unfetched={}, fetched={})
        for name, claim in self.claims.items():
            bases = {key: digests.get(base_name(group)) for key, group in claim.identified_groups().items()}
            held.unfetched[name] = held_digest(claim.name, digests.get(name), bases)
        for name in (held_variables.fetched.keys() & digests.keys()) - self.claims.keys():
            fetched = held_variables.fetched[name]
            if fetched.digest == fast_digest(namespace[name], namespace):
                held.fetched[name] = fetched.held
            else:
                del held_variables.fetched[name]
        return held

    def fetch_unreachable(self) -> bool:
        """Fetch the groups that the job cannot get from its store. Return whether there were any."""
        groups = [group for group in self.groups if repr(group.link.plane) != repr(self.link.plane)]
        for name, claim in self.claims.items():
            if claim.group is not None and claim.name != name:  # such as `_`, which the worker does not know
                groups.append(claim.group)
        return self._fetch(groups)

    def fetch_all(self) -> bool:
        """Fetch the job's groups, as far as they fit in memory. Return whether there were any."""
        try:
            return self._fetch(list(self.groups))
        except (VariableTooLarge, TransportError):  # the job can still get them from the store
            return False

    def fetch_as_for(self, earlier: Cell) -> bool:
        """Fetch the variables that an earlier job got from its notebook. Return whether there were any."""
        sent = {record.name for record in records_from_stored(earlier["records"])}
        groups = []
        for name in sent & self.claims.keys():
            groups += self._held_variables.groups_for(self.claims[name])
        try:
            return self._fetch([group for group in groups if base_name(group) not in sent])
        except TransportError:  # a value that the kernel cannot load is not the one that it sent
            return False

    def _fetch(self, groups: list[Group]) -> bool:
        stored = [
            group
            for group in self._held_variables.fetchable(groups)
            if group.description["index"] is not None
        ]
        self._held_variables.fetch(stored)
        return bool(stored)

    def check(self) -> None:
        """Raise `VariableGone` if the cell needs something that a new job cannot get."""
        for group in self.groups:
            if self._lacks_changes(group):
                self._problems.append(gone_message(group.description, []))
        if self._problems:
            raise VariableGone(self._problems[0])

    def contents(self) -> list[str]:
        """Return the names of the content that the job's groups consist of."""
        return sorted({name for group in self.groups for name in group.description["contents"]})

    def holder(self) -> dict[str, Any] | None:
        """Return the worker that should run the job, and whether no other one can."""
        for group, use in self.groups.items():
            has_unstored_changes = group.description["unkept"] or group.description["lost"]
            needs_process = has_unstored_changes or not all(map(group.is_stored, use.wanted))
            if needs_process and group.holder is not None and group.link is self.link:
                return {"id": group.holder, "is_required": True}
        if self.link.holder is None:
            return None
        return {"id": self.link.holder, "is_required": False}

    @without_collections()
    def request(
        self, table: Table, values: Mapping[str, Any], modules: dict[str, bytes], keep: Keep, split: Split
    ) -> Residency:
        """Plan a job, and return what it is told.

        Parameters
        ----------
        values : mapping
            The values that are sent, whose objects are in `table`.
        modules : dict
            The digests of the user's modules.
        split : Split
            Collects the content of a large delta.
        """
        link = self.link
        reloads = any(link.modules.get(name, digest) != digest for name, digest in modules.items())
        if reloads:
            link.mirror.forget_own_code()
        link.awaits_job = True
        groups = self._groups_to_keep()
        plan = self._plan(table, values, modules, groups)
        after = plan.after
        delta = None
        if plan.delta is not None:
            delta = _stored(plan.delta, split)
            plan.delta = None  # its pickles may be large, and the job may run for hours
            if delta is None:
                after = None
        self.plan = plan

        remaining = statements.remaining(self._held_variables, link, groups, after)
        unread = {name for names in remaining["held"].values() for name in names} - self.claims.keys()
        return Residency(
            **remaining,
            groups=[
                self._given(group, table, values) for group in self._held_variables.with_needed(self.groups)
            ],
            numbers=to_runs(plan.serials),
            serials=to_runs(plan.serials.values()),
            bulks=[[bulk.start, len(bulk)] for bulk in table.bulks],
            next_serial=plan.next_serial,
            delta=delta,
            overwritten=sorted(unread.intersection(self._overwritten)),
            reloads=reloads,
            large_bytes=settings.large_variable_bytes(),
            keep=keep if keep is None or isinstance(keep, int) else list(keep),
        )

    def _groups_to_keep(self) -> list[Group]:
        """Return all groups but the stored changes to variables that the cell only replaces."""
        held_variables = self._held_variables
        claims = [
            each
            for each in held_variables.claims()
            if each.name not in self._overwritten or not each.can_fetch
        ]
        needed = {group for claim in claims for group in held_variables.groups_for(claim)}
        for group in held_variables.groups.values():
            if group.link is not self.link or group.description["lost"] or not group.outdated():
                needed.add(group)
        kept = held_variables.with_needed([*needed, *self.groups])
        for group in set(held_variables.groups.values()).difference(kept):
            group.epoch = None  # if the cell fails, later jobs load it from the store
        return kept

    def _plan(
        self, table: Table, values: Mapping[str, Any], modules: Iterable[str], groups: list[Group]
    ) -> Plan:
        mirror = self.link.mirror
        pinned = [obj for group in groups for obj in group.base]
        # The cell could not free the live copy of a variable that it replaces, so that is freed first.
        variables = statements.roots(self._held_variables, modules, without=self._overwritten)
        sent = [table.objects[number] for number in table.without_parts()]
        mirror.sweep([*sent, *pinned, *variables])
        ahead = {id(obj) for group in self.groups if group.epoch is mirror.epoch for obj in group.outdated()}
        return mirror.plan(table, values, set(map(id, pinned)), ahead)

    def _given(self, group: Group, table: Table, values: Mapping[str, Any]) -> GivenGroup:
        variables = {
            name: group.description["variables"][name] for name in self._held_variables.names_in(group)
        }
        return GivenGroup(
            group={**group.description, "variables": variables, "base": []},
            base_number=table.numbers[id(values[base_name(group)])],
            wanted=self.groups[group].wanted,
            required=self.groups[group].required,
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


# Hold fetched variables again, because the cell attaches to a job that got them as a held group. The cell's
# inputs then have the group's base, as the job's had. The job's changes therefore reach the notebook's
# objects in that base, such as a row that has a variable of its own.


def hold_as_for(earlier: Cell, held_variables: HeldVariables, link: Link) -> list[Any]:
    """Replace the unchanged variables of the job's groups by placeholders. Return the dropped objects."""
    dropped = []
    for given in earlier["resident"]["groups"] if "resident" in earlier else ():
        description = given["group"]
        if _is_as_fetched(description, held_variables):
            dropped += _hold(description, held_variables, link)
    return dropped


def _is_as_fetched(description: HeldGroup, held_variables: HeldVariables) -> bool:
    if (
        description["outdated"] or description["version"] in held_variables.groups
    ):  # fetching has had other effects
        return False
    namespace = held_variables.shell.user_ns
    for name in description["variables"]:
        fetched = held_variables.fetched.get(name)
        if fetched is None or fetched.version != description["version"]:
            return False
        if fetched.digest != fast_digest(namespace.get(name), namespace):
            return False
    return bool(description["variables"])


def _hold(description: HeldGroup, held_variables: HeldVariables, link: Link) -> list[Any]:
    namespace = held_variables.shell.user_ns
    names = list(description["variables"])
    base_ids = held_variables.fetched[names[0]].base_ids
    ends = set(base_ids)
    parts = {id(obj): obj for obj in parts_of(map(namespace.get, names), namespace, ends)}
    if not ends.issubset(parts):
        return []
    group = Group(description, [parts[key] for key in base_ids], link, holder=None, epoch=None)
    held_variables.groups[group.version] = group
    link.fetched.pop(group.version, None)
    for name in names:
        del held_variables.fetched[name]
        namespace[name] = held_variables.placeholder(name, group)
    return [obj for key, obj in parts.items() if key not in ends]
