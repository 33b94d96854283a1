"""`%lakeshore fetch`: download the files that a job wrote on the host of an agent."""

from __future__ import annotations

import os
import posixpath
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Final

from lakeshore.cells.stored import Stored
from lakeshore.errors import NotSupported
from lakeshore.keys import KeyNotFound
from lakeshore.operations.stored import Written, key_of
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.default import agent_url
from lakeshore.planes.place import working_folder
from lakeshore.planes.ssh.address import SshAddress
from lakeshore.queues.sync import SyncQueue
from lakeshore.shipping.shipment import content_name
from lakeshore.shipping.written import STORED_BYTES, STORED_FILES
from lakeshore.text import size, some

_SHARED: Final = (
    "another job ran in the same directory at the same time, and may have written some of these files"
)


def describe(stored: Stored) -> Iterator[str]:
    """Yield the notes about a job's files for its status line."""
    if stored.found:
        yield (
            f"used {some(stored.found)}, which an earlier job left on the host. To start afresh, use a "
            "%%lakeshore run cell to delete what that job left"
        )
    if _is_here(stored):
        return
    if names := [each.name for each in stored.written if each.content]:
        yield f"wrote {some(names)} on the host. To download: %lakeshore fetch {stored.id}"
    yield from _limits(stored, stored.written)


def _is_here(stored: Stored) -> bool:
    """Return whether a job ran in this directory, as it does for a notebook on the cluster."""
    url = agent_url(stored.plane)
    return url is not None and SshAddress.read(url).is_local and stored.folder == working_folder()


def _limits(stored: Stored, written: list[Written]) -> Iterator[str]:
    if names := [each.name for each in written if not each.content]:
        yield (
            f"only on the host, in {stored.folder}: {some(names)}. A job stores up to {STORED_FILES} files "
            f"for download, {size(STORED_BYTES)} in total. A job that is stopped stores none. Copy the "
            "listed files with scp or rsync"
        )
    if written and stored.is_shared:
        yield _SHARED


def fetch(plane: Plane, ids: list[str], patterns: list[str], *, force: bool) -> Iterator[str]:
    """Download the files of finished jobs, or those that match `patterns`. Yield lines for the user.

    Of the versions that the jobs stored, the newest is used: a job may store another's unfinished file.
    A local file is only replaced if it is the version that the job started with, or with `force`.

    Raises
    ------
    NotSupported
        If the plane is not that of an agent.
    KeyNotFound
        If a pattern matches none of the jobs' files.
    """
    if capabilities(plane).placement() is None:
        raise NotSupported(
            "%lakeshore fetch only works for jobs on a host that you connected to with `%lakeshore connect`, "
            f"but this job is stored in {plane!r}. To get a file that the job wrote with run.write, "
            "use q.fetch(ID, KEY)."
        )
    finished = sorted(((row["finished_at"] or 0.0) if (row := plane.get(id)) else 0.0, id) for id in ids)
    jobs = [Stored(plane, id) for _, id in finished]
    latest: dict[str, tuple[Stored, Written]] = {}
    for stored in jobs:
        stored.read()
        for each in stored.written:
            if each.name not in latest or each.modified_ns >= latest[each.name][1].modified_ns:
                latest[each.name] = stored, each
    subject = f"job {ids[0]}" if len(ids) == 1 else f"the {len(ids)} jobs"
    for pattern in patterns:
        if not any(_matches(name, pattern) for name in latest):
            known = some(list(latest)) or "none"
            raise KeyNotFound(f"{subject} wrote no file that matches {pattern!r}. Files written: {known}.")
    chosen = [
        found for name, found in latest.items() if not patterns or any(_matches(name, p) for p in patterns)
    ]
    outcomes: dict[str, list[str]] = {"fetched": [], "replaced": [], "already up to date:": []}
    kept = []
    for stored, each in chosen:
        if each.content is None:
            continue
        path = Path(each.name).absolute()
        local, exists = content_name(path), os.path.lexists(path)
        if local == each.content:
            outcomes["already up to date:"].append(each.name)
        elif exists and (local is None or not (force or local == stored.sent.get(each.name))):
            kept.append(each.name)
        else:
            SyncQueue("-", dispatch=plane).fetch(stored.id, key_of(each.name), path.resolve())
            os.utime(path, ns=(each.modified_ns, each.modified_ns))  # so that it never seems newer than it is
            outcomes["replaced" if exists else "fetched"].append(each.name)
    yield from (f"{verb} {some(names)}" for verb, names in outcomes.items() if names)
    if kept:
        yield f"kept your version of {some(kept)}, which differs from the job's. To replace it, add --force"
    if not chosen:
        yield f"{subject} wrote no files in the working directory"
    notes = (_limits(stored, [each for owner, each in chosen if owner is stored]) for stored in jobs)
    yield from dict.fromkeys(note for of_job in notes for note in of_job)


def _matches(name: str, pattern: str) -> bool:
    pattern = posixpath.normpath(pattern)
    return name == pattern or name.startswith(f"{pattern}/") or fnmatchcase(name, pattern)
