"""Save the progress bars of tqdm, so that they continue at their count."""

from __future__ import annotations

import importlib
import sys
import weakref
from typing import Any

from lakeshore.base.integrations import libraries
from lakeshore.cells.resume.aspects import Rebuild
from lakeshore.cells.resume.features import CLASSES, REDUCERS, Usage


def _reduce_bar(bar: Any) -> Rebuild | None:
    """Reduce a tqdm bar, open or closed. The generator that iterates over it is saved like any other."""
    attributes = dict(vars(bar))
    if "fp" not in attributes:  # it was disabled from the start, and can be pickled
        return None
    attributes.pop("sp", None)  # the function that writes to `fp`
    if "container" in attributes and libraries.is_instance(bar, "tqdm.notebook", "tqdm_notebook"):
        attributes["container"] = None  # a widget
    attributes["fp"] = getattr(bar.fp, "_wrapped", bar.fp)
    return Rebuild(_blank_bar, (type(bar),), attributes, _fill_bar)


def _blank_bar(kind: Any) -> Any:
    bar = kind.__new__(kind)  # this adds it to the bars that share the screen
    bar.disable = True
    return bar


def _fill_bar(bar: Any, attributes: dict[str, Any]) -> None:
    vars(bar).update(attributes)
    bar.fp = importlib.import_module("tqdm.utils").DisableOnWriteError(bar.fp, tqdm_instance=bar)
    if not bar.gui:
        bar.sp = bar.status_printer(bar.fp)
    if attributes.get("container", True) is None:
        _add_widget(bar)
    if bar.disable:  # it was closed
        with bar.get_lock():
            bar._instances.discard(bar)
        return
    # The time between the attempts must not count as the time of an iteration.
    pause = bar._time() - bar.last_print_t
    bar.start_t += pause
    bar.last_print_t += pause


def _add_widget(bar: Any) -> None:
    bar.container = bar.status_printer(bar.fp, bar.total, bar.desc, bar.ncols)
    bar.container.pbar = weakref.proxy(bar)
    # A bar with a delay displays its widget at its next update, and thus in the cell that uses it.
    bar.displayed = bar.disable
    bar.delay = bar.delay or sys.float_info.min


CLASSES.add("tqdm.std:tqdm", Usage.MANAGER)
REDUCERS.add("tqdm.std:tqdm", _reduce_bar)
