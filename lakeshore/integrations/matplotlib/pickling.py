"""Save figures with the callbacks that connect their parts, such as an image and its color bar."""

from __future__ import annotations

from typing import Any

from lakeshore.cells.pickling.reducers import REDUCERS, TRUSTED, Pickler


def _reduce_callbacks(registry: Any, pickler: Pickler) -> Any:
    """Add the library's callbacks for changes of colors, which the registry's own pickle omits."""
    if pickler.table.refine is None or "changed" not in registry.callbacks:
        return None
    reduced = registry.__reduce_ex__(5)
    callbacks = reduced[2]["callbacks"]["changed"]
    for number, reference in registry.callbacks["changed"].items():
        if str(getattr(reference(), "__module__", "")).startswith(("matplotlib.", "mpl_toolkits.")):
            callbacks[number] = reference()
    return reduced


REDUCERS.add("matplotlib.cbook:CallbackRegistry", _reduce_callbacks)
for _name in ("Artist", "CallbackRegistry", "Grouper", "TransformNode", "_AxesStack"):
    TRUSTED.add(f"matplotlib:{_name}", value=True)
