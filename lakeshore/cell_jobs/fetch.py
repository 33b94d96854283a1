"""The files that jobs wrote on a host or in their owner's directory: their return, and `%lakeshore fetch`."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Collection, Iterator
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore.base.text import some
from lakeshore.cell_jobs.returned import kept_files
from lakeshore.cell_jobs.returned.delivery import Delivery, JobFiles
from lakeshore.cell_jobs.returned.download import download
from lakeshore.cell_jobs.returned.kept_files import load_notes, own_files
from lakeshore.cells.request import cell_of
from lakeshore.cells.stored import Stored
from lakeshore.errors import LakeshoreError
from lakeshore.keys import KeyNotFound
from lakeshore.notebook.notes import Remark
from lakeshore.operations.members import Members
from lakeshore.operations.stored import Written
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.default import agent_url
from lakeshore.planes.host_files import OwnFiles
from lakeshore.planes.hosted import host_of
from lakeshore.planes.live_requests import matches
from lakeshore.planes.owners import user_of
from lakeshore.planes.place import working_folder
from lakeshore.planes.ssh.address import SshAddress
from lakeshore.shipping.manifest import FILE_BYTES
from lakeshore.shipping.returned import Returned, names_by_reason
from lakeshore.shipping.shipment import SentFiles
from lakeshore.shipping.standby import is_control_plane, source_of
from lakeshore.states import TERMINAL
from lakeshore.tracking.accesses import unobserved
from lakeshore.tracking.stamps import Stamp, stamp_of
from lakeshore.wire import Envelope

_MOST_COMPARED: Final = 1000
_MOST_JOBS: Final = 50
"""The most jobs whose files come back by themselves at once. Each costs round trips, even if it has none."""
_LEFT: Final = (
    "used {}, which an earlier job left on the host. To start afresh, use a %%lakeshore run cell to delete "
    "what that job left"
)
_SHARED: Final = (
    "another job ran in the same directory at the same time, and may have written some of these files"
)


def bring_back(
    row: JobRow, stored: Stored, shipment: SentFiles | None = None, loaded: OwnFiles | None = None
) -> list[str]:
    """Apply what a finished job did to its files on a host to the working directory. Return notes."""
    folder = working_folder()
    if stored.folder is None or folder is None:
        return []
    if row.get("owner") is not None and row.get("owner") != user_of(stored.plane):
        return []  # the files of another owner's job come only on request
    sent = shipment or SentFiles(at=row["submitted_at"], files={})
    notes: list[str] = []
    with unobserved():
        found = [name for name in stored.found if not os.path.lexists(name)]
        if found:
            notes.append(Remark(_LEFT.format(some(found))))
        is_untouched = stored.has_listed_files and not (stored.written or stored.removed or stored.created)
        if (is_untouched and loaded is None) or _is_here(stored):
            return notes
        try:
            job = JobFiles(row, stored, Returned(Path(folder)), sent["files"])
            own = loaded or own_files(stored)
            if own is not None:
                job.follow(own, is_loaded=loaded is not None)
            notes += Delivery(job, sent["at"]).run()
        except (LakeshoreError, OSError) as error:  # the job's variables may still be loaded
            notes.append(
                f"the job's files did not come back: {error} To try again: %lakeshore fetch {stored.id}"
            )
    if stored.written and stored.is_shared:
        notes.append(Remark(_SHARED))
    return notes


def bring_back_all(plane: Plane, ids: list[str]) -> list[str]:
    """Call `bring_back` for those of the jobs that have finished, and were submitted from this directory."""
    if len(ids) > _MOST_JOBS:
        if is_control_plane(plane) and not Stored.of(plane, ids[0]).written:  # they may have run in place
            return []
        return ["the files that these jobs wrote are on the host. To download them, use %lakeshore fetch"]
    notes = []
    for row, stored in reversed(_finished(plane, ids)):  # so that each file is downloaded only once
        notes += _bring_back_here(row, stored)
    return list(dict.fromkeys(notes))


def _envelope_if_from_here(stored: Stored) -> Envelope | None:
    """Return the envelope of a job that was submitted from the working directory, and ran in another."""
    data = None if stored.folder is None else stored.plane.envelope(stored.id)
    if data is None:
        return None
    envelope = Envelope.from_bytes(data, copy=False)
    place = envelope.cfg.get("standby") or envelope.cfg.get("origin", {})
    return envelope if place.get("folder") == working_folder() else None


def _bring_back_here(row: JobRow, stored: Stored, loaded: OwnFiles | None = None) -> list[str]:
    envelope = _envelope_if_from_here(stored)
    if envelope is None:
        return []
    cell = cell_of(envelope)
    return bring_back(row, stored, None if cell is None else cell["identity"].get("shipment"), loaded)


def load_files(plane: Plane, id: str, check_trust: Callable[[], None], *, is_wanted: bool) -> list[str]:
    """Load the files of a sweep's finished job, or only name them unless that `is_wanted`. Return notes."""
    row = plane.get(id)
    if row is None or row["state"] not in TERMINAL:
        return []
    stored = Stored.of(plane, id, until_ending=source_of(plane) is None)
    if stored.area is not None:
        check_trust()
    loaded = own_files(stored, load=is_wanted)
    if loaded is None:
        return []
    if not is_wanted:
        note = f"the job's version of {some(loaded.unloaded)} is only loaded together with all variables"
        return [note] if loaded.unloaded else []
    notes = load_notes(loaded, is_here=stored.folder is None or _is_here(stored))
    of_job = _bring_back_here(row, stored, loaded)
    return list(dict.fromkeys([*of_job, *_bring_back_later_rows(stored), *notes]))


def _bring_back_later_rows(stored: Stored) -> Iterator[str]:
    """Get the last versions of the files to which a sweep's job has appended. Its own lack the later rows."""
    names = stored.appended
    members = Members.of(_envelope_if_from_here(stored)) if names else None
    if members is None:
        return
    others = [id for id in members.reused + members.ids() if id != stored.id]
    jobs = _finished(stored.plane, others, most=_MOST_JOBS)
    files = [file for _, other in jobs for file in other.written if file.name in other.appended]
    files.sort(key=lambda file: (file.modified_ns, file.size_bytes))
    last = {file.name: file for file in files if file.name in names}
    for row, other in jobs:
        other.written = [file for file in other.written if file is last.get(file.name)]
        other.created = []
        other.found = []
        if other.written:
            yield from _bring_back_here(row, other)


def _finished(plane: Plane, ids: list[str], *, most: int = sys.maxsize) -> list[tuple[JobRow, Stored]]:
    """Return the rows and the journals of the last finished jobs, in the order in which they finished."""
    rows = [row for row in map(plane.get, ids) if row is not None and row["state"] in TERMINAL]
    jobs = []
    for row in sorted(rows, key=lambda row: row["finished_at"] or 0.0)[-most:]:
        stored = Stored.of(plane, row["id"])
        if stored.folder is not None and not stored.has_listed_files:
            stored.read_all(row)
        jobs.append((row, stored))
    return jobs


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


def fetch(plane: Plane, ids: list[str], patterns: list[str], *, force: bool) -> Iterator[str]:
    """Download the files of finished jobs, or those that match `patterns`. Yield lines for the user.

    Of the versions that the jobs stored, the newest is used: a job may store another's unfinished file.
    A local file is only replaced if it is a version that the host has had, or with `force`, which keeps
    it under another name. The rows that later jobs have appended stay, unless their file is asked for.

    Raises
    ------
    KeyNotFound
        If a pattern matches none of the jobs' files.
    """
    finished = _finished(plane, ids)
    is_owned = is_control_plane(plane) and any(row.get("owner") for row, _ in finished)
    if host_of(plane).placement() is None and not any(each.folder or each.written for _, each in finished):
        if is_owned and (others := {row.get("owner") for row, _ in finished} - {None, user_of(plane)}):
            raise KeyNotFound(
                f"the files of this job have stayed with {some(sorted(map(str, others)))}, and are not on "
                "the server. Only those of `run.write` are, and `lakeshore fetch JOB KEY` gets them."
            )
        with unobserved():
            lines = list(kept_files.fetch(ids, patterns, force=force))
        yield from lines
        return
    returned = Returned(Path.cwd())
    jobs = [JobFiles(row, stored, returned, {}) for row, stored in finished]
    # A member may fetch a function's files without ever waiting for the job with a magic.
    follows_removals = is_owned and not patterns
    latest = _latest_versions(jobs, follows_removals=follows_removals)
    notes = list(dict.fromkeys(note for job in jobs for note in job.notes)) if is_owned else []
    if follows_removals:
        with unobserved():
            notes += _follow_removals(jobs)
    subject = f"job {ids[0]}" if len(ids) == 1 else f"the {len(ids)} jobs"
    yield from notes
    if notes and not latest:
        return
    for pattern in patterns:
        if not any(matches(name, pattern) for name in latest):
            known = some(list(latest)) or "none"
            raise KeyNotFound(f"{subject} wrote no file that matches {pattern!r}. Files written: {known}.")
    chosen = list(latest.values())
    if patterns:
        chosen = [each for each in chosen if any(matches(each.file.name, pattern) for pattern in patterns)]
    if not chosen:
        yield f"{subject} wrote no files in the working directory"
    with unobserved():
        earlier = [each for each in chosen if is_owned and each.is_superseded()]
        shorter = [each for each in earlier if each.is_appended and not (force or each.file.name in patterns)]
        wanted = [each for each in chosen if each not in shorter]
        lines = list(_fetch_chosen(plane, wanted, returned, force=force))
        replaced = [each.file.name for each in earlier if not each.is_superseded()]
        diverged = [job.advice_on_rows(file.name) for job, file in shorter if job.has_missing_rows(file)]
    yield from lines
    if shorter:
        names = some([each.file.name for each in shorter])
        yield f"kept {names}, which has the version of a later job. To go back to this one, add --force"
        yield from diverged
    if replaced:
        yield f"{some(replaced)} had the version of a later job. To get that back, fetch the later job"
    if any(each.job.stored.is_shared for each in chosen):
        yield _SHARED


def _follow_removals(jobs: list[JobFiles]) -> Iterator[str]:
    """Remove the local copies of what the user's jobs have removed, so that no later job gets them again."""
    for job in jobs:
        if not job.removed or job.stored.area is not None or job.is_of_other_owner:
            continue
        if _envelope_if_from_here(job.stored) is not None:
            yield from Delivery(job, job.origin.finished_at).run_removals()


class _Version(NamedTuple):
    """A file as one job has left it."""

    job: JobFiles
    file: Written

    @property
    def is_appended(self) -> bool:
        """Whether the job has only added rows."""
        return self.job.is_appended(self.file.name)

    def is_superseded(self) -> bool:
        """Return whether the local file is the version of a later job."""
        return self.job.is_superseded(self.file)


def _fetch_chosen(plane: Plane, chosen: list[_Version], returned: Returned, *, force: bool) -> Iterator[str]:
    current = []
    own = []
    wanted = []
    for job, file in chosen:
        local = job.local(file.name, file)
        if local == "current":
            current.append(file.name)
            returned.note(file.name, job.origin)
        elif local == "own":
            own.append(file.name)
        if local == "replaceable" or (local == "own" and force):
            wanted.append(job.host_file(file))
    returned.save()
    problems = download(plane, wanted, is_exact=True, own=set(own))
    fetched = [file.name for file in wanted if file.name not in problems]
    if fetched:
        yield f"fetched {some(fetched)}"
    if current:
        yield f"already up to date: {some(current)}"
    if renamed := sorted(set(own).intersection(fetched)):
        yield f"your earlier version of {some(renamed)} was kept, with .changed- in front of its name"
    if own and not force:
        yield f"kept your version of {some(own)}, which differs from the job's. To replace it, add --force"
        for job, file in chosen:
            if file.name in own and job.is_appended(file.name):
                yield job.advice_on_rows(file.name)
    for why, names in names_by_reason(problems).items():
        yield f"could not fetch {some(names)}: {why}"


def _latest_versions(jobs: list[JobFiles], *, follows_removals: bool = False) -> dict[str, _Version]:
    """Return the newest version of each file. Of two with the same time, that of the later job is used."""
    latest: dict[str, _Version] = {}
    for job in jobs:
        for name in job.removed if follows_removals and job.stored.area is None else ():
            latest.pop(name, None)
        for file in job.written:
            if file.name not in latest or file.modified_ns >= latest[file.name].file.modified_ns:
                latest[file.name] = _Version(job, file)
    return latest
