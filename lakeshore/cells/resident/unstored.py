"""Keep a new held group only in the worker's process, because the store could not take it."""

from __future__ import annotations

from lakeshore.cells.ending import variables_in
from lakeshore.cells.pickling.changes import names_holding
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.resident.group_parcels import table_of
from lakeshore.cells.resident.live_groups import LiveGroup
from lakeshore.cells.resident.live_objects import LiveObjects
from lakeshore.wire.held_records import HeldGroup


def keep_unstored(kept: LiveObjects, table: Table, group: HeldGroup, why: str) -> None:
    """Change a group of the job with this `table` as if ``--keep`` had excluded all of it."""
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
    live = kept.groups[group["version"]]
    of_base = table_of(live.base, table)
    kept.groups[group["version"]] = LiveGroup(group, live.base, live.values, of_base, layout=b"")
