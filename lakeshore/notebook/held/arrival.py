"""Record the held groups and the live objects that a finished job has left."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Any

from lakeshore.cells.ending import Applied
from lakeshore.cells.parcel import PROGRESS_BAR
from lakeshore.cells.resident.mirror import Plan, result_serials
from lakeshore.cells.resident.request import Residency, from_runs, is_value_name, value_name
from lakeshore.cells.table import Table
from lakeshore.errors import LakeshoreError
from lakeshore.notebook.held import outdated
from lakeshore.notebook.held.ledger import Claim, Group, Ledger, Link
from lakeshore.notebook.held.placeholder import Placeholder
from lakeshore.notebook.run.notes import Remark, listed
from lakeshore.operations.stored import Ending
from lakeshore.text import size
from lakeshore.wire.held_records import HeldGroup
from lakeshore.wire.parcel_records import VALUE


@dataclass(slots=True)
class Arrival:
    """The results of one job. Call its methods while the ledger is revealed.

    Attributes
    ----------
    table : Table
        The job's objects, numbered as in the job.
    plan : Plan or None
        How this kernel planned the job, or None if it has attached to an earlier one.
    is_own : bool
        Whether the job ran in a process of this kernel.
    """

    ledger: Ledger
    link: Link
    job: str
    request: Residency | None
    table: Table
    plan: Plan | None
    is_own: bool

    def restore_groups(self) -> None:
        """Give the notebook the groups that an earlier job was given, as its other inputs were restored."""
        for given in [] if self.request is None else self.request["groups"]:
            base = list(self.table.objects[given["base_number"]])
            group = self.ledger.groups.get(given["group"]["version"])
            if group is not None and group.description["index"] == given["group"]["index"]:
                group.base = base
                continue
            # The notebook has fetched the group, or has never had it.
            names = [
                name
                for name in given["group"]["variables"]
                if name in given["wanted"] or name in self.ledger.fetched
            ]
            self._hold(Group(given["group"], base, self.link, holder=None, epoch=None), names)

    def record(self, ending: Ending, applied: Applied) -> list[str]:
        """Update the ledger after the returned results were `applied`. Return notes for the user."""
        resided = ending.get("resided")
        if resided is None or self.request is None:  # a worker or a kernel of an earlier release
            self.link.mirror.reset()
            return self._cover([])
        self._start_mirror(self.request, was_warm=resided["was_warm"])
        holder = resided["holder"] if self.is_own else None
        for given in self.request["groups"]:
            self._update_given(self.ledger.groups[given["group"]["version"]], resided["gone"], holder)
        for version in resided["superseded"]:
            self._retire(self.ledger.groups[version])

        new = []
        for description in resided["groups"]:
            base = [self.table.objects[number] for number in description["base"]]
            new.append(
                Group(description, base, self.link, holder, self.link.mirror.epoch if self.is_own else None)
            )
            placeholders = self._hold(new[-1], description["variables"])
            applied.assigned += [name for name in description["variables"] if not is_value_name(name)]
            if value_name(self.job) in placeholders:
                applied.others[VALUE] = placeholders[value_name(self.job)]
        if self.is_own:
            self.link.holder = holder
            self._finish_mirror(self.request, ending, applied, resided["groups"])
        self.ledger.settle(self._returned_values(applied))
        return self._cover(new)

    def _start_mirror(self, request: Residency, *, was_warm: bool) -> None:
        mirror = self.link.mirror
        if not self.is_own:
            return
        if self.plan is not None:
            mirror.commit(self.plan.entries, self.job, was_warm=was_warm)
        else:
            mirror.commit({}, self.job, was_warm=was_warm and request["after"] == mirror.last_job)
        for version in request["fetched"]:
            self.link.fetched.pop(version, None)

    def _finish_mirror(
        self, request: Residency, ending: Ending, applied: Applied, made: list[HeldGroup]
    ) -> None:
        mirror = self.link.mirror
        objects = self.table.objects
        sent = dict(zip(from_runs(request["numbers"]), from_runs(request["serials"]), strict=True))
        new = result_serials(sent, len(objects), request["next_serial"], made)
        if self.plan is None:  # the notebook's objects were restored after that job was planned
            new |= sent
        groups = self.ledger.groups.values()
        pinned = {id(obj) for group in groups for obj in group.base}
        mirror.record(self.table, ending["changed"], new, pinned)
        mirror.mark_outdated(
            obj for group in groups if group.epoch is mirror.epoch for obj in group.outdated()
        )
        unapplied = set(applied.stale).difference(ending["lost"])
        mirror.forget(objects[number] for number in (*ending["replaced"], *unapplied))

    def _update_given(self, group: Group, gone: Collection[str], holder: str | None) -> None:
        """Record that the job's process now has a group, apart from the variables that it reported `gone`."""
        if self.is_own:
            group.gone.update(group.description["variables"].keys() & gone)
            group.link = self.link
            group.holder = holder
            group.epoch = self.link.mirror.epoch

    def _retire(self, group: Group) -> None:
        """Remove a group that the job has replaced. Placeholders that remain say that their values are gone."""
        group.base = []
        group.needs = set()
        group.holder = None
        del self.ledger.groups[group.version]

    def _hold(self, group: Group, names: Collection[str]) -> dict[str, Placeholder]:
        """Add a group, and put placeholders in place of these variables. Return the new ones."""
        ledger = self.ledger
        ledger.groups[group.version] = group
        of_values = {claim.name: claim for claim in ledger.claims() if is_value_name(claim.name)}
        placeholders = {}
        for name in names:
            ledger.fetched.pop(name, None)
            if name in of_values:  # IPython has the placeholder, under names of its own
                of_values[name].group = group
                continue
            placeholders[name] = ledger.placeholder(name, group)
            if not is_value_name(name):
                ledger.shell.user_ns[name] = placeholders[name]
        return placeholders

    def _returned_values(self, applied: Applied) -> dict[Claim, Any]:
        """Return the values of earlier cells that were held, and that the job has now returned."""
        namespace = self.ledger.shell.user_ns
        values = {name: namespace.pop(name) for name in applied.assigned if is_value_name(name)}
        return {claim: values[claim.name] for claim in self.ledger.claims() if claim.name in values}

    def _cover(self, new: list[Group]) -> list[str]:
        """Hide the outdated objects, or fetch their groups if that is cheap or they cannot be hidden."""
        ledger = self.ledger
        notes: list[str] = []
        try:
            if self.link.is_local:
                ledger.fetch(_fetchable(ledger, [group for group in new if group.outdated()]))
        except LakeshoreError:  # a plain cell that needs the group reports the error
            pass
        exposed = outdated.cover(ledger)
        try:
            ledger.fetch(_fetchable(ledger, exposed))
        except LakeshoreError as error:
            notes.append(str(error))
        if any(group.outdated() for group in exposed):
            notes.append(
                "a module, a thread or a callback in the notebook refers to an object that the cell has "
                "changed, and still sees its old state"
            )
        return notes + [note for group in new for note in _notes_about(ledger, group)]


def _fetchable(ledger: Ledger, groups: list[Group]) -> list[Group]:
    wanted = [
        group
        for group in groups
        if not any(each.description["unkept"] for each in ledger.with_needed([group]))
    ]
    return ledger.with_needed(wanted)


def _notes_about(ledger: Ledger, group: Group) -> Iterator[str]:
    """Yield what the user should know about a new group."""
    description = group.description
    variables = description["variables"]
    claims = [
        claim
        for claim in ledger.claims()
        if group in ledger.groups_for(claim) and not claim.name.startswith(("_", "Out["))
    ]
    stored = [claim.name for claim in claims if claim.can_fetch]
    if stored and not group.link.is_local:
        verb = "stays" if len(stored) == 1 else "stay"
        yield Remark(
            f"{listed(stored)} {verb} with the worker until a plain cell needs the data ({size(description['size_bytes'])} stored)"
        )
    elif stored:
        yield Remark(f"stored {listed(stored)} ({size(description['size_bytes'])})")
    for why in dict.fromkeys(each["why_not_stored"] for each in variables.values()):
        if why is None or why == PROGRESS_BAR:  # nobody uses a bar after its loop
            continue
        names = [
            name
            for name, each in variables.items()
            if each["why_not_stored"] == why and not is_value_name(name)
        ]
        if group.holder is None:
            yield f"{listed(names)} could not be returned from the job: {why}. To use it, run the cell again"
        elif names:
            yield Remark(
                f"{listed(names)} could not be returned from the job, so only the next jobs can use it: {why}"
            )
    if description["unkept"]:
        yield Remark(
            f"the changes to {listed(description['changed_names']) or 'an object'} were not stored, so only the next jobs can use them"
        )
