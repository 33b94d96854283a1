"""Hold fetched variables again, because the cell attaches to a job that got them as a held group.

The cell's inputs then have the group's base, as the job's had. The job's changes therefore reach the
notebook's objects in that base, such as a row that has a variable of its own.
"""

from __future__ import annotations

from typing import Any

from lakeshore.cells.pickling.hashers import fast_digest
from lakeshore.cells.reachable import parts_of
from lakeshore.cells.request import Cell
from lakeshore.notebook.held.ledger import Group, Ledger, Link
from lakeshore.wire.held_records import HeldGroup


def hold_as_for(earlier: Cell, ledger: Ledger, link: Link) -> list[Any]:
    """Replace the unchanged variables of the job's groups by placeholders. Return the dropped objects."""
    dropped = []
    for given in earlier["resident"]["groups"] if "resident" in earlier else ():
        description = given["group"]
        if _is_as_fetched(description, ledger):
            dropped += _hold(description, ledger, link)
    return dropped


def _is_as_fetched(description: HeldGroup, ledger: Ledger) -> bool:
    if description["outdated"] or description["version"] in ledger.groups:  # fetching has had other effects
        return False
    namespace = ledger.shell.user_ns
    for name in description["variables"]:
        fetched = ledger.fetched.get(name)
        if fetched is None or fetched.version != description["version"]:
            return False
        if fetched.digest != fast_digest(namespace.get(name), namespace):
            return False
    return bool(description["variables"])


def _hold(description: HeldGroup, ledger: Ledger, link: Link) -> list[Any]:
    namespace = ledger.shell.user_ns
    names = list(description["variables"])
    base_ids = ledger.fetched[names[0]].base_ids
    ends = set(base_ids)
    parts = {id(obj): obj for obj in parts_of(map(namespace.get, names), namespace, ends)}
    if not ends.issubset(parts):
        return []
    group = Group(description, [parts[key] for key in base_ids], link, holder=None, epoch=None)
    ledger.groups[group.version] = group
    link.fetched.pop(group.version, None)
    for name in names:
        del ledger.fetched[name]
        namespace[name] = ledger.placeholder(name, group)
    return [obj for key, obj in parts.items() if key not in ends]
