"""Compare the user's modules as an earlier job got them with those of the present cell."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Mapping
from typing import Any

from lakeshore.cell_jobs.reuse.stale_files import Differences
from lakeshore.cells.pickling.picklers import probe
from lakeshore.cells.pickling.table import Table
from lakeshore.cells.request import Cell, has_module_places
from lakeshore.functions.project.module_origins import origin_of
from lakeshore.wire.parcel_records import Kind, label_of


def compare_modules(theirs: Cell, cell: Cell, found: Differences) -> None:
    """Add the modules whose source differs to `found`. One that only one kernel has loaded is no change."""
    old = theirs["identity"]
    new = cell["identity"]
    if has_module_places(theirs):
        changed = differing_names(old["used_modules"], new["used_modules"])
        set_ups = differing_names(old["set_ups"], new["set_ups"])
        found.unsure += [f"the set-up code of the module {name}" for name in set_ups]
    else:  # an earlier release has sent only some kinds of changes
        changed = differing_names(old["modules"], new["modules"])
        used = new["used_modules"]
        found.unsure += [f"the module {name}" for name in used if origin_of(name).has_changed()]
    changed += differing_names(old.get("editable", {}), new.get("editable", {}))
    found.changed += [f"the module {name}" for name in dict.fromkeys(changed)]


def differing_names(old: Mapping[str, object], new: Mapping[str, object]) -> list[str]:
    """Return the names that both sides have, with different values."""
    return sorted(name for name in old.keys() & new.keys() if old[name] != new[name])


def comparable_with(theirs: Cell, cell: Cell, namespace: dict[str, Any]) -> Cell:
    """Return a cell with the digests of variables that the release of an earlier job would have computed."""
    if has_module_places(theirs) or not cell["identity"]["used_modules"]:
        return cell
    old = theirs["identity"]["variables"]
    table = Table(namespace, shares_files=cell["machine"] is not None)
    table.has_module_places = False
    variables = {}
    for name, now in cell["identity"]["variables"].items():
        is_module = Kind.MODULE.includes(name)
        if is_module and name not in old:  # it has sent fewer modules
            continue
        variables[name] = now.copy()
        if name in old and old[name]["content"] != now["content"] and "held" not in now:
            with contextlib.suppress(Exception):  # a user's object may raise anything
                value = sys.modules[label_of(name)] if is_module else namespace[name]
                variables[name]["content"] = probe(value, table).digest
    comparable = cell.copy()
    comparable["identity"] = cell["identity"].copy()
    comparable["identity"]["variables"] = variables
    # The shapes of the records cover the parts of modules, so they would always differ.
    comparable["records"] = theirs["records"]
    return comparable
