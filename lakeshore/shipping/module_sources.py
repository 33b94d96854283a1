"""Choose and read the user's own modules, for a job that runs on another machine."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from lakeshore.analysis.modules import is_own_source, loaded_own_modules, location_of
from lakeshore.shipping.hidden import HiddenFiles
from lakeshore.shipping.mentions import Mentions


def sources_of(names: Iterable[str]) -> dict[str, list[Any]]:
    """Return loaded modules by name, each as a list of the fields of `SentModule`."""
    sources: dict[str, list[Any]] = {}
    for name in names:
        module = sys.modules[name]
        file = location_of(module).file
        if file is None:
            sources[name] = [None, b""]
        elif is_own_source(module):
            with contextlib.suppress(OSError):  # it was removed since, and the job reports the missing module
                sources[name] = [file, Path(file).read_bytes()]
    return sources


def visible_loaded_modules(hidden: HiddenFiles) -> list[str]:
    """Return the loaded modules that may be sent even if a job is not known to use them."""
    names = []
    for name in loaded_own_modules():
        places = location_of(sys.modules.get(name)).places
        if not any(map(hidden.leads_to_hidden, places)):
            names.append(name)
    return names


def loaded_sources(folder: Path, values: Iterable[Any], sources: Iterable[str]) -> dict[str, list[Any]]:
    """Return `sources_of` the loaded modules for a cell. For the parameters, see `Shipment`."""
    loaded = loaded_own_modules()
    wanted = set(visible_loaded_modules(HiddenFiles(folder)))
    if len(wanted) < len(loaded):  # a hidden module is sent only if the cell uses it
        mentions = Mentions(folder)
        mentions.add_values([*values, *(sys.modules.get(name) for name in wanted)])
        for source in sources:
            mentions.add_source(source)
        wanted.update(mentions.modules)
    return sources_of(name for name in loaded if name in wanted)
