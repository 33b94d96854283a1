"""`%lakeshore fetch`: download the files that a job wrote on the host of an agent."""

from __future__ import annotations

import os
import posixpath
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from lakeshore.cells.shipment import content_name
from lakeshore.cells.stored import Stored
from lakeshore.cells.written import STORED_BYTES, STORED_FILES
from lakeshore.errors import NotSupported
from lakeshore.keys import KeyNotFound
from lakeshore.operations.stored import Written, key_of
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.queues.sync import SyncQueue
from lakeshore.text import size, some

_SHARED: Final = (
    "another job ran in the same directory at the same time, and may have written some of these files"
)


def describe(stored: Stored) -> Iterator[str]:
    """Yield the notes about a job's files for its status line."""
    if stored.found:
        yield (
            f"used {some(stored.found)}, which an earlier job left on the host. To start afresh, delete it "
            "in a %%lakeshore run cell"
        )
    if names := [each.name for each in stored.written if each.content]:
        yield f"wrote {some(names)} on the host. To download: %lakeshore fetch {stored.id}"
    yield from _limits(stored, stored.written)


def _limits(stored: Stored, written: list[Written]) -> Iterator[str]:
    if names := [each.name for each in written if not each.content]:
        yield (
            f"only on the host, in {stored.folder}: {some(names)}. A job stores up to {STORED_FILES} files "
            f"and {size(STORED_BYTES)}, and none if it is stopped. Copy the others with scp or rsync"
        )
    if written and stored.is_shared:
        yield _SHARED


def fetch(plane: Plane, id: str, patterns: list[str], *, force: bool) -> Iterator[str]:
    """Download the files of a finished job, or those that match `patterns`. Yield lines for the user.

    A local file is only replaced if it is the version that the job started with, or with `force`.

    Raises
    ------
    NotSupported
        If the plane is not that of an agent.
    KeyNotFound
        If a pattern matches none of the job's files.
    """
    if capabilities(plane).placement() is None:
        raise NotSupported(
            f"%lakeshore fetch needs a job on a host of `%lakeshore connect`, but job {id} is on {plane!r}. "
            "To get a file that the job wrote with run.write, use q.fetch(ID, KEY)."
        )
    stored = Stored(plane, id)
    stored.read()
    for pattern in patterns:
        if not any(_matches(each.name, pattern) for each in stored.written):
            known = some([each.name for each in stored.written]) or "no files"
            raise KeyNotFound(f"job {id} wrote no file that matches {pattern!r}. It wrote {known}.")
    chosen = [
        each for each in stored.written if not patterns or any(_matches(each.name, p) for p in patterns)
    ]
    outcomes: dict[str, list[str]] = {"fetched": [], "replaced": [], "already up to date:": []}
    kept = []
    for each in chosen:
        if each.content is None:
            continue
        path = Path(each.name).absolute()
        local, exists = content_name(path), os.path.lexists(path)
        if local == each.content:
            outcomes["already up to date:"].append(each.name)
        elif exists and (local is None or not (force or local == stored.sent.get(each.name))):
            kept.append(each.name)
        else:
            SyncQueue("-", dispatch=plane).fetch(id, key_of(each.name), path.resolve())
            os.utime(path, ns=(each.modified_ns, each.modified_ns))  # so that it never seems newer than it is
            outcomes["replaced" if exists else "fetched"].append(each.name)
    yield from (f"{verb} {some(names)}" for verb, names in outcomes.items() if names)
    if kept:
        yield f"kept your version of {some(kept)}, which differs from the job's. To replace it, add --force"
    if not chosen:
        yield f"job {id} wrote no files in its directory"
    yield from _limits(stored, chosen)


def _matches(name: str, pattern: str) -> bool:
    pattern = posixpath.normpath(pattern)
    return name == pattern or name.startswith(f"{pattern}/") or fnmatchcase(name, pattern)
