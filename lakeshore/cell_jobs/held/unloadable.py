"""Make a held group of the results that a job has returned, but that the kernel cannot load.

An example is an instance of a class that only the worker can import. The job's own groups that refer to such
a result join the new group, since the base of a group consists of objects that the notebook has.
"""

from __future__ import annotations

from typing import Final

from lakeshore.base.integrations import registry
from lakeshore.base.integrations.facts import Role
from lakeshore.base.text import first_line
from lakeshore.cell_jobs.held.job_results import JobResults
from lakeshore.cells.ending import Applied
from lakeshore.cells.parcel import Parcel, references_in
from lakeshore.cells.pickling.table import MISSING, Table
from lakeshore.cells.resident.group_parcels import Member, join, split_off
from lakeshore.errors import DispatchError
from lakeshore.operations.stored import Ending
from lakeshore.wire.content import Split
from lakeshore.wire.held_records import HeldCode, HeldGroup, HeldVariable, unloadable_version
from lakeshore.wire.parcel_records import UPDATES, numbers_of

_CHANGES: Final = ("outdated", "rebuilt", "unkept", "lost")


def hold(results: JobResults, ending: Ending, parcel: Parcel, applied: Applied) -> Ending:
    """Return the ending that a job would have had if it had held the values which failed to load."""
    if "resided" not in ending or ending.get("is_partial"):
        return ending
    resided = ending["resided"]
    names = applied.errors.keys() & resided.get("code", {}).keys()
    kept = results.held_variables.kept_on(results.link.plane) if names else None
    if kept is None:
        return ending
    failed = parcel.only(lambda record: record.name in names)
    failed.parts = [memoryview(part) for part in failed.parts]
    table = results.table
    own = _numbers_of(failed, parcel, table)
    split = Split(lambda: True)
    first = _describe(results, ending, failed)
    first["index"], first["contents"] = split_off(failed, split)
    dependent = [group for group in resided["groups"] if _lacks_base(group, table)]
    joined = _joined(first, dependent, own, split)
    error = applied.errors[failed.records[0].name]
    joined["why_unloadable"] = first_line(f"{type(error).__name__}: {error}", 200)
    try:
        kept.add({name: part.source for name, part in split.take().items()})
    except DispatchError:  # the values are then reported as missing
        return ending

    groups = [joined, *(group for group in resided["groups"] if group not in dependent)]
    ending = {**ending, "resided": {**resided, "groups": groups}}
    if UPDATES in names:
        ending["changed"] = []
        applied.stale = list(ending["lost"])
    return ending


def _lacks_base(group: HeldGroup, table: Table) -> bool:
    return any(table.objects[number] is MISSING for number in group["base"])


def _numbers_of(failed: Parcel, whole: Parcel, table: Table) -> list[int]:
    """Return the numbers of the objects of some records. The table ends with those of the `whole` parcel."""
    numbers: list[int] = []
    start = len(table.objects) - sum(record.n_objects for record in whole.records)
    for record, own in zip(whole.records, numbers_of(whole.records, start), strict=True):
        if record in failed.records:
            numbers += own
    return numbers


def _describe(results: JobResults, ending: Ending, failed: Parcel) -> HeldGroup:
    """Describe the failed records as a group. Its base includes the objects that they share."""
    resided = ending["resided"]
    count = results.cell["count"]
    names = [record.name for record in failed.records]
    variables = {}
    for name in names:
        if name != UPDATES:
            description = ending["descriptions"].get(name, "value")
            variables[name] = HeldVariable(description=description, cell=count, why_not_stored=None)
    base = sorted({number for _, parts in failed.by_record() for number in references_in(parts[0])})
    changed = set(ending["changed"] if UPDATES in names else ())
    rebuilt = changed.intersection(resided["rebuilt"])
    code = _all_of([resided["code"][name] for name in names])
    packages = map(registry.package_of, code["used"])
    may_have_tensors = any(Role.TENSOR in registry.facts_of(package).classes for package in packages)
    return HeldGroup(
        version=unloadable_version(results.job),
        cell=count,
        variables=variables,
        base=base,
        outdated=[index for index, number in enumerate(base) if number in changed],
        rebuilt=[index for index, number in enumerate(base) if number in rebuilt],
        unkept=[],
        lost=[],
        changed_names=[],
        index=None,
        contents=[],
        size_bytes=failed.size,
        code=code,
        has_graph=may_have_tensors,
        has_leaves=may_have_tensors,
        counts_by_content=True,
    )


def _joined(first: HeldGroup, dependent: list[HeldGroup], own: list[int], split: Split) -> HeldGroup:
    """Join the failed records, whose objects have the numbers `own`, with the groups that refer to them."""
    groups = [first, *dependent]
    base = sorted({number for group in groups for number in group["base"]}.difference(own))
    new = {number: place for place, number in enumerate([*base, *own], 1)}
    joined = first.copy()
    joined["base"] = base
    for key in _CHANGES:
        joined[key] = [new[group["base"][index]] - 1 for group in groups for index in group[key]]
    joined["variables"] = {name: each for group in groups for name, each in group["variables"].items()}
    joined["changed_names"] = sorted({name for group in groups for name in group["changed_names"]})
    joined["size_bytes"] = sum(group["size_bytes"] for group in groups)
    joined["code"] = _all_of([group["code"] for group in groups])
    joined["has_graph"] = any(group["has_graph"] for group in groups)
    joined["has_leaves"] = any(group["has_leaves"] for group in groups)
    joined["absorbed"] = [group["version"] for group in dependent]

    members = []
    for group in groups:
        # The returned records use the job's numbers, whereas a group's parcel numbers its base from 1.
        old = group["base"] if group is first else list(range(1, 1 + len(group["base"])))
        members.append(Member(index=group["index"], old=old, new=[new[number] for number in group["base"]]))
    index_name = join(members, len(base), split)
    joined["index"] = index_name
    joined["contents"] = sorted({index_name}.union(*(group["contents"] for group in groups)))
    return joined


def _all_of(codes: list[HeldCode]) -> HeldCode:
    return HeldCode(
        reads=sorted({name for code in codes for name in code["reads"]}),
        texts=sorted({text for code in codes for text in code["texts"]}),
        reads_any=any(code["reads_any"] for code in codes),
        own_modules=sorted({name for code in codes for name in code["own_modules"]}),
        used=sorted({name for code in codes for name in code["used"]}),
    )
