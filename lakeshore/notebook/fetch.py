"""`%lakeshore fetch`: download the files that a job wrote on the host of an agent."""

from __future__ import annotations

import os
import posixpath
from collections.abc import Collection, Iterator
from fnmatch import fnmatchcase
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore.cells.stored import Stored
from lakeshore.errors import NotSupported
from lakeshore.keys import KeyNotFound
from lakeshore.operations.stored import Written, key_of
from lakeshore.planes.contract import Plane
from lakeshore.planes.default import agent_url
from lakeshore.planes.hosted import host_of
from lakeshore.planes.place import working_folder
from lakeshore.planes.ssh.address import SshAddress
from lakeshore.queues.sync import SyncQueue
from lakeshore.shipping.manifest import FILE_BYTES, content_name
from lakeshore.shipping.written_files import STORED_BYTES, STORED_FILES
from lakeshore.text import size, some
from lakeshore.tracking.stamps import Stamp, stamp_of

_MOST_COMPARED: Final = 1000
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
    names = [each.name for each in stored.written if each.content]
    if names:
        yield f"wrote {some(names)} on the host. To download: %lakeshore fetch {stored.id}"
    yield from _limits(stored, stored.written)


def unsent_differences(sent: Collection[str], stored: Stored) -> list[str]:
    """Return a note if a job read files that were not `sent`, and that differ from the local ones."""
    own = {*sent, *(each.name for each in stored.written)}
    names = []
    for path, use in islice(stored.uses.items(), _MOST_COMPARED):
        if use.kind != "read" or use.stamp is None or use.stamp.is_folder:
            continue
        if not path.startswith(f"{stored.folder}/"):
            continue
        name = os.path.relpath(path, stored.folder)
        if name not in own and _differs_here(name, use.stamp):
            names.append(name)
    if not names:
        return []
    return [f"the job read the host's version of {some(names)}, which differs from yours"]


def _differs_here(name: str, theirs: Stamp) -> bool:
    """Return whether a local file exists and certainly differs. Times do not compare across machines."""
    ours = stamp_of(name, hashed_bytes=min(theirs.size_bytes, FILE_BYTES))
    if ours is None:
        return False
    if ours.digest is None or theirs.digest is None:
        return ours.size_bytes != theirs.size_bytes
    return ours.digest != theirs.digest


def _is_here(stored: Stored) -> bool:
    """Return whether a job ran in this directory, as it does for a notebook on the cluster."""
    url = agent_url(stored.plane)
    return url is not None and SshAddress.read(url).is_local and stored.folder == working_folder()


def _limits(stored: Stored, written: list[Written]) -> Iterator[str]:
    names = [each.name for each in written if not each.content]
    if names:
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
    if host_of(plane).placement() is None:
        raise NotSupported(
            "%lakeshore fetch only works for jobs on a host that you connected to with `%lakeshore connect`, "
            f"but this job is stored in {plane!r}. To get a file that the job wrote with run.write, "
            "use q.fetch(ID, KEY)."
        )
    finished = sorted((_finished_at(plane, id), id) for id in ids)
    jobs = [Stored(plane, id) for _, id in finished]
    latest = _latest_versions(jobs)
    subject = f"job {ids[0]}" if len(ids) == 1 else f"the {len(ids)} jobs"
    for pattern in patterns:
        if not any(_matches(name, pattern) for name in latest):
            known = some(list(latest)) or "none"
            raise KeyNotFound(f"{subject} wrote no file that matches {pattern!r}. Files written: {known}.")
    chosen = list(latest.values())
    if patterns:
        chosen = [each for each in chosen if any(_matches(each.file.name, pattern) for pattern in patterns)]
    outcomes: dict[str, list[str]] = {"fetched": [], "replaced": [], "already up to date:": []}
    kept = []
    for stored, each in chosen:
        if each.content is None:
            continue
        path = Path(each.name).absolute()
        local = content_name(path)
        exists = os.path.lexists(path)
        may_replace = local is not None and (force or local == stored.sent.get(each.name))
        if local == each.content:
            outcomes["already up to date:"].append(each.name)
        elif exists and not may_replace:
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
    notes: list[str] = []
    for stored in jobs:
        notes += _limits(stored, [each.file for each in chosen if each.job is stored])
    yield from dict.fromkeys(notes)


class _Version(NamedTuple):
    """A file as one job has left it."""

    job: Stored
    file: Written


def _finished_at(plane: Plane, id: str) -> float:
    row = plane.get(id)
    if row is None:
        return 0.0
    return row["finished_at"] or 0.0


def _latest_versions(jobs: list[Stored]) -> dict[str, _Version]:
    """Return the newest version of each file. Of two with the same time, that of the later job is used."""
    latest: dict[str, _Version] = {}
    for job in jobs:
        job.read()
        for file in job.written:
            if file.name not in latest or file.modified_ns >= latest[file.name].file.modified_ns:
                latest[file.name] = _Version(job, file)
    return latest


def _matches(name: str, pattern: str) -> bool:
    pattern = posixpath.normpath(pattern)
    return name == pattern or name.startswith(f"{pattern}/") or fnmatchcase(name, pattern)
