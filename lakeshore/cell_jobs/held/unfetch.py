"""Hold fetched variables again, because the cell attaches to a job that got them as a held group.

The cell's inputs then have the group's base, as the job's had. The job's changes therefore reach the
notebook's objects in that base, such as a row that has a variable of its own.
"""

from __future__ import annotations

from typing import Any

from lakeshore.cell_jobs.held.variables import Group, HeldVariables, Link
from lakeshore.cells.pickling.hashers import fast_digest
from lakeshore.cells.reachable import parts_of
from lakeshore.cells.request import Cell
from lakeshore.wire.held_records import HeldGroup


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
