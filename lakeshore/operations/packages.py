"""List the versions with which a job was submitted."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from lakeshore.base.text import one_line
from lakeshore.planes.requirements import PYTHON, Requirements

_MOST_PACKAGES: Final = 30
_LONGEST_ENTRY: Final = 60


def versions_of(fn: Mapping[str, Any], record: object = None) -> dict[str, str]:
    """Return the submitter's versions of Python and of the packages in an envelope's `fn` and `record`."""
    needed = Requirements.of(fn)
    versions = {PYTHON: needed.python} | {each.name: each.version for each in needed.packages}
    match record:
        case {"packages": dict(more)}:
            versions |= {str(name): str(version) for name, version in more.items()}
    return {name: version for name, version in versions.items() if name and version}


def packages_text(fn: Mapping[str, Any], record: object = None) -> str:
    """Return `versions_of` as ``Python 3.12.4, numpy 2.1.0``, or "" if none is stored."""
    entries = [one_line(" ".join(each), _LONGEST_ENTRY) for each in versions_of(fn, record).items()]
    if len(entries) > _MOST_PACKAGES:
        entries[_MOST_PACKAGES:] = [f"and {len(entries) - _MOST_PACKAGES} more"]
    return ", ".join(entries)
