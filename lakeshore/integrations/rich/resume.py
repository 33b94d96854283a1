"""Save the progress bars of Rich, so that they continue at their count."""

from __future__ import annotations

import importlib
import inspect
import itertools
from collections.abc import Iterator
from typing import Any

from lakeshore.analysis import suspended
from lakeshore.cells.resume.aspects import Rebuild
from lakeshore.cells.resume.features import SUPPORT, Support
from lakeshore.functions.iterators import advanced


def _reduce_track(generator: Any) -> Rebuild | None:
    """Reduce a started `rich.progress.track`, whose frame holds the threads that draw its bar."""
    if generator.__qualname__ != "track" or generator.gi_yieldfrom is None:
        return None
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


SUPPORT.add("rich.progress", Support(reduce_generator=_reduce_track))
