"""Patch `ipywidgets.Output`, so that what a job displays inside one goes to the job's log."""

from __future__ import annotations

from types import ModuleType
from typing import Any

from lakeshore.base.patching import Patches
from lakeshore.worker import output
from lakeshore.worker.patches.ipython import Area, areas, wrap_clear
from lakeshore.worker.patches.wrappers import Function, around


def patch(patches: Patches, module: ModuleType) -> None:
    """Keep a job's output widget from capturing the cell's output, and from clearing the job's whole log."""
    kind: Any = module.Output

    def enter(original: Function, self: Any) -> Any:
        if output.sink() is None:
            return original(self)
        areas.set((*areas.get(), vars(self).setdefault("_lakeshore_area", Area())))
        return None

    def leave(original: Function, self: Any, *error: Any) -> Any:
        if output.sink() is None:
            return original(self, *error)
        areas.set(areas.get()[:-1])
        return None

    patches.add(lambda: module, "clear_output", wrap_clear)
    patches.add(lambda: kind, "__enter__", around(enter))
    patches.add(lambda: kind, "__exit__", around(leave))
