"""Turn the short ids that messages print into full ids, for the Python API.

Commands also accept names, keys and other parts of an id; see `lakeshore.operations.find`. A program needs a
stricter rule, because ``q.cancel("job-1")`` must never select ``job-10``.
"""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Iterable
from typing import Final

from lakeshore.base.short_ids import shorten_ids
from lakeshore.errors import NotSupported, UnknownInvocation
from lakeshore.planes import minimal
from lakeshore.planes.contract import Plane

_SHORT_ID: Final = re.compile("[0-9A-HJKMNP-TV-Z]{8}")


def full_id(plane: Plane, id: str, *, exhaustive: bool = False) -> str:
    """Return the full form of a short id, and any other value unchanged. See `full_ids`."""
    return full_ids(plane, [id], exhaustive=exhaustive)[0] if is_short(id) else id


def full_ids(plane: Plane, ids: Iterable[str], *, exhaustive: bool = False) -> list[str]:
    """Replace each short id with the generated id that ends in it, unless a job has exactly that id.

    Other values cost no request. They are returned unchanged, like a short id that matches no job, so that
    the caller reports them in its own way.

    Parameters
    ----------
    exhaustive : bool
        Search all jobs, as a caller must before it changes one. By default, the search ends with the recent
        jobs if each short id has a match among them.

    Raises
    ------
    UnknownInvocation
        If several ids end in the same short id.
    """
    given = list(ids)
    short = {id for id in given if is_short(id) and plane.get(id) is None}
    if not short:
        return given
    minimal.require(plane, "finding a job by a short id", "invocations")
    found = {}
    for id, matches in _matches(plane, short, exhaustive=exhaustive).items():
        if len(matches) > 1:
            raise UnknownInvocation(
                f"{id!r} is the end of {len(matches)} job ids. Pass the full id of the job that you mean: "
                f"{', '.join(matches)}"
            )
        found[id] = matches[0]
    return [found.get(id, id) if is_short(id) else id for id in given]


def is_short(id: object) -> bool:
    """Return whether a value has the form of a short id."""
    return isinstance(id, str) and _SHORT_ID.fullmatch(id) is not None


def _matches(plane: Plane, short: set[str], *, exhaustive: bool) -> dict[str, list[str]]:
    """Return the full ids for each short id that has any, newest first."""
    from lakeshore.operations.find import MAX_ROWS, rows_of  # a submit does not need that module

    matches: dict[str, list[str]] = {}
    with contextlib.suppress(NotSupported):  # a legacy control plane cannot list jobs
        for n_rows, row in enumerate(rows_of(plane, limit=sys.maxsize), 1):
            end = shorten_ids(row["id"])
            if end in short:
                matches.setdefault(end, []).append(row["id"])
            if not exhaustive and n_rows >= MAX_ROWS and len(matches) == len(short):
                break
    return matches
