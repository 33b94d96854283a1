"""The spellings under which a path is stored, as on a laptop that ignores case, and the links between them.

A host distinguishes ``Data`` from ``data``, and a typed ``é`` from one that is stored as two characters.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterable, Mapping
from itertools import accumulate, groupby
from pathlib import Path
from typing import Final

from lakeshore.base.file_names import folded
from lakeshore.shipping.file_versions import Listings
from lakeshore.tracking.accesses import unobserved

PREFIX: Final = ".//././/"
"""The start of such a link's target, which tells it from the user's links."""
_unlink: Final = os.unlink  # its replacement would remove the stored file


def by_folded_name(folder: Path) -> dict[str, list[str]]:
    """Return the names in a directory by their `folded` forms."""
    names = sorted(Listings(folder).entries("."), key=folded)
    return {key: list(group) for key, group in groupby(names, folded)}


def spellings_of(path: str, names_in: Callable[[str], Mapping[str, list[str]]]) -> list[str]:
    """Return the stored spellings of a path, or else one in which only the existing part is changed."""
    spellings = [""]
    for name in path.split("/"):
        found = [f"{start}{each}/" for start in spellings for each in names_in(start).get(folded(name), ())]
        spellings = found or [f"{spellings[0]}{name}/"]
    return [each[:-1] for each in spellings]


# Recognize the links on a host that lead from a typed spelling of a name to the stored one beside it. They
# serve programs and C libraries, and are neither listed by Python nor reported as a job's files.


def is_spelling_link(path: str) -> bool:
    """Return whether a path is such a link. One that a program has renamed counts as its work."""
    try:
        target = os.readlink(path)  # noqa: PTH115 - `pathlib` drops the prefix
    except OSError:
        return False
    return folded(target) == PREFIX + folded(path.rpartition("/")[2])


def has_spelling_link(path: str) -> bool:
    """Return whether a path is such a link, or leads through one."""
    return any(map(is_spelling_link, accumulate(path.split("/"), "{}/{}".format)))


def remove_spelling_links(paths: Iterable[str]) -> None:
    """Remove those of some paths that are such links."""
    for path in filter(is_spelling_link, paths):
        with contextlib.suppress(OSError), unobserved():  # another job has just done the same
            _unlink(path)
