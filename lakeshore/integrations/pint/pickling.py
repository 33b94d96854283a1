"""Save quantities and units with their registry. Their own pickles move them to the default one."""

from __future__ import annotations

import sys
from typing import Any

from lakeshore.cells.pickling.reducers import REDUCERS, Pickler
from lakeshore.cells.pickling.structures import structure


def _reduce(obj: Any, pickler: Pickler) -> Any:
    default = sys.modules["pint"].get_application_registry().get()
    has_own_registry = getattr(obj, "_REGISTRY", default) is not default
    return structure(obj, object) if has_own_registry and pickler.table.refine is not None else None


REDUCERS.add("pint.util:SharedRegistryObject", _reduce)
