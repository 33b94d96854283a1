"""Save figures with the callbacks that connect their parts, such as an image and its color bar."""

from __future__ import annotations

import itertools
from typing import Any

from lakeshore.cells.pickling.reducers import REDUCERS, TRUSTED, Pickler


def _reduce_callbacks(registry: Any, pickler: Pickler) -> Any:
    """Add the library's callbacks for changes of colors, which the registry's own pickle omits."""
    if pickler.table.refine is None:
        return None
    reduced = registry.__reduce_ex__(5)
    state = reduced[2]
    if type(state.get("_cid_gen")) is int:  # pickling has drawn it, so that each save would see a change
        registry._cid_gen = itertools.count(state["_cid_gen"])
    for number, reference in registry.callbacks.get("changed", {}).items():
        if str(getattr(reference(), "__module__", "")).startswith(("matplotlib.", "mpl_toolkits.")):
            state["callbacks"]["changed"][number] = reference()
    return reduced


REDUCERS.add("matplotlib.cbook:CallbackRegistry", _reduce_callbacks)
for _name in ("Artist", "CallbackRegistry", "Grouper", "TransformNode", "_AxesStack"):
    TRUSTED.add(f"matplotlib:{_name}", value=True)
