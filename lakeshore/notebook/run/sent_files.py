"""Compare the files of an earlier job on the host of an agent with those that a new job would get."""

from __future__ import annotations

import os
from collections.abc import Mapping
from itertools import islice
from pathlib import Path
from typing import Any, Final, NamedTuple

from lakeshore.cells.stored import Stored
from lakeshore.operations.stored import Written
from lakeshore.shipping.shipment import FILE_BYTES, content_name
from lakeshore.text import some
from lakeshore.tracking import accesses, reads

_MOST_COMPARED: Final = 1000


class Differences(NamedTuple):
    """The result of `compare`. The attributes are those of `lakeshore.notebook.run.earlier.Earlier`."""

    changed: list[str]
    unsure: list[str]
    unchecked: bool


def compare(
    old: Mapping[str, Any], new: Mapping[str, Any], stored: Stored, on_host: Mapping[str, Written]
) -> Differences:
    """Compare two results of `Shipment.identity`.

    Parameters
    ----------
    stored : Stored
        The journal of the earlier job.
    on_host : mapping
        The files that the jobs of this kernel have written, by their paths on the host.
    """
    folder = stored.folder or os.sep
    stamps = {os.path.relpath(path, folder): stamp for path, stamp in stored.files.items() if path}
    outputs = {each.name: each.content for each in stored.written}
    changed, unsure, checked = [], [], set(outputs)
    for name in sorted({*old["files"], *new["files"]}):
        was, now = old["files"].get(name), new["files"].get(name) or content_name(name)
        stamp = stamps.get(name)
        if _is_content_of(stamp, now):
            checked.add(name)
        elif now == was or (now is not None and now == outputs.get(name)):  # the second: it was fetched
            continue
        elif was is not None or isinstance(stamp, list):
            changed.append(name)
        elif name not in outputs and Path(name).stat().st_ctime > old["at"]:  # otherwise only newly named
            unsure.append(name)
    unchecked = reads.TOO_MANY in stored.files
    for name, stamp in stamps.items():
        if not isinstance(stamp, list) or name in outputs:
            continue
        if (known := on_host.get(os.path.normpath(Path(folder, name)))) is not None:
            if stamp[:2] != [known.size_bytes, known.modified_ns] and not _is_content_of(
                stamp, known.content
            ):
                changed.append(name)
        elif stamp and name not in checked:
            is_sent_folder = stamp[1] is None and any(
                f"./{each}".startswith((f"{name}/", f"./{name}/")) for each in old["files"]
            )
            unchecked = unchecked or not is_sent_folder
    return Differences(list(dict.fromkeys(changed)), unsure, unchecked)


def unsent_differences(sent: Mapping[str, Any], stored: Stored) -> list[str]:
    """Return a note if a job read files that were not sent, and that differ from the local ones."""
    names = []
    own = {*sent["files"], *(each.name for each in stored.written)}
    for path, stamp in islice(stored.files.items(), _MOST_COMPARED):
        if not (
            isinstance(stamp, list)
            and stamp
            and stamp[1] is not None
            and path.startswith(f"{stored.folder}/")
        ):
            continue
        name = os.path.relpath(path, stored.folder)
        local = [] if name in own else accesses.stamp(name, min(stamp[0], FILE_BYTES))
        if local and (local[0] != stamp[0] or (local[2] and stamp[2] and local[2] != stamp[2])):
            names.append(name)
    return [f"the job read the host's version of {some(names)}, which differs from yours"] if names else []


def _is_content_of(stamp: object, content: str | None) -> bool:
    """Return whether a job read this content. A stamp's digest is the start of a content name's."""
    if not (isinstance(stamp, list) and stamp and stamp[2] and content):
        return False
    return content.startswith(stamp[2].hex())
