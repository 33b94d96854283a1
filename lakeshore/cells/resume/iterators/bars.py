"""Save the progress bars of tqdm and rich, so that they continue at their count."""

from __future__ import annotations

import importlib
import inspect
import itertools
import sys
import weakref
from collections.abc import Iterator
from typing import Any

from lakeshore.analysis import suspended
from lakeshore.cells.resume.aspects import Rebuild
from lakeshore.cells.resume.iterators.wrappers import advanced
from lakeshore.integrations import libraries


def reduce_bar(bar: Any) -> Rebuild:
    """Reduce a tqdm bar, open or closed. The generator that iterates over it is saved like any other."""
    attributes = dict(vars(bar))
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


def is_started_track(generator: Any) -> bool:
    """Return whether a generator that has not finished is a `rich.progress.track` that shows its bar."""
    is_of_rich = generator.gi_frame.f_globals.get("__name__") == "rich.progress"
    return is_of_rich and generator.__qualname__ == "track" and generator.gi_yieldfrom is not None


def reduce_track(generator: Any) -> Rebuild:
    """Reduce a started `rich.progress.track`, whose frame holds the threads that draw its bar."""
    outer = suspended.read(generator)
    inner = suspended.read(generator.gi_yieldfrom)
    names = inspect.getargs(outer.position.code).args
    options = {name: outer.variables[name] for name in names if name not in ("sequence", "console")}
    options["total"] = inner.variables["total"]
    counter = inner.variables.get("track_thread") or outer.variables["progress"].tasks[0]
    taken = int(counter.completed) + 1  # the current item is not counted yet
    return Rebuild(_continue_track, (inner.stack[-1], taken, options))


def _continue_track(remaining: Iterator[Any], taken: int, options: dict[str, Any]) -> Any:
    items = itertools.chain(itertools.repeat(None, taken), remaining)
    return advanced(importlib.import_module("rich.progress").track(items, **options), taken)
