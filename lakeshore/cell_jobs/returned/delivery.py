"""Apply a finished job's changes of files to the notebook's directory, without destroying local work."""

from __future__ import annotations

import contextlib
import functools
import os
import shlex
import tempfile
from collections import Counter
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, NamedTuple

from lakeshore.base.file_version import FileVersion
from lakeshore.base.text import some
from lakeshore.cell_jobs.returned.download import download
from lakeshore.cells.stored import Stored
from lakeshore.errors import LakeshoreError, UnknownInvocation
from lakeshore.keys import KeyNotFound
from lakeshore.notebook.notes import Remark
from lakeshore.operations.stored import StoredFacts, Written, key_of
from lakeshore.planes.contract import JobRow, Plane
from lakeshore.planes.host_files import AgentFiles, OwnFiles
from lakeshore.planes.owners import user_of
from lakeshore.shipping.conflicts import LocalUpdate, Outcome, back_up
from lakeshore.shipping.packs import unpack
from lakeshore.shipping.returned import (
    SMALL_BYTES,
    SMALL_TOTAL_BYTES,
    HostFile,
    Local,
    Origin,
    Returned,
    names_by_reason,
    noting_problem,
    state_of,
    update_pending,
)
from lakeshore.shipping.spellings import by_folded_name, spellings_of
from lakeshore.shipping.written_files import is_returnable
from lakeshore.states import State

_REMARKS: Final[dict[Outcome, str]] = {
    "written": "wrote {names}",
    "large": (
        "wrote {names} on the host, to be downloaded when a cell uses it. To download now: "
        "%lakeshore fetch {id}"
    ),
    "unlinked": "removed {names}",
    "moved": "removed {names}. Your copy is in {update.removed}",
    "output moved": "removed {names}. Your copy is in {update.outputs} for a while",
}
_WARNINGS: Final[dict[Outcome, str]] = {
    "renamed": (
        "the job replaced {names}, but had not started with your version. That version was kept, with "
        ".changed- in front of its name"
    ),
    "kept": (
        "kept your version of {names}, which changed after the job was submitted. To replace it with the "
        "job's: %lakeshore fetch {id} --force"
    ),
    "respelled": (
        "kept your version of {names}. A program or C library on the host distinguishes these spellings, and "
        "wrote a new file. To replace yours with the job's: %lakeshore fetch {id} --force"
    ),
    "not removed": "the job removed {names} on the host. Your version differs, so it was kept",
    "outside": (
        "wrote {names} on the host, which is outside this directory. To download it: %lakeshore fetch {id}"
    ),
}
_FAILED: Final = "could not update {names} ({why}). To try again: %lakeshore fetch {id}"
_UNLISTED: Final = (
    "the job ended before it could store its files, which stay in {} on the worker. To get one, run "
    "`!touch -c FILE` in a %%lakeshore run cell"
)
_UNSTORED: Final = (
    "{} was not stored with the job, and stays in {} on the worker. To get it, pack it into an archive in a "
    "%%lakeshore run cell"
)


class JobFiles:
    """The files of a finished job on a host, and their counterparts under the local directory `project`.

    Attributes
    ----------
    written : list of Written
        The files that the job wrote. A name that no worker would report is left out.
    removed : list of str
        The files and directories that it removed.
    is_of_other_owner : bool
        Whether the job is another user's, so that the local files are no earlier versions of its files.
    notes : list of str
        Sentences about the files that cannot be downloaded, because no agent serves the job's directory.
    """

    def __init__(self, row: JobRow, stored: Stored, returned: Returned, sent: Mapping[str, str]) -> None:
        self.stored = stored
        self.returned = returned
        self.sent = {**sent, **stored.sent}
        self.origin = Origin.of(row, stored)
        written = stored.written
        self.removed = stored.removed
        self.is_of_other_owner = row.get("owner") is not None and row.get("owner") != user_of(stored.plane)
        self._is_loaded = False
        was_killed = not stored.has_listed_files and row["state"] != State.SUCCEEDED
        self.notes: list[str] = []
        if row.get("owner") is not None:
            if stored.folder and was_killed:
                self.notes.append(_UNLISTED.format(stored.folder))
            if unstored := [file.name for file in written if file.content is None]:
                self.notes.append(_UNSTORED.format(some(unstored), stored.folder))
            written = [file for file in written if file.content is not None]
        elif stored.folder and was_killed and stored.area is None:
            changed = AgentFiles(stored.plane).changed(stored.folder, row["submitted_at"])
            written = [Written(*fields) for fields in changed]
        self.written = [file for file in written if is_returnable(file.name)]

    def follow(self, own: OwnFiles, *, is_loaded: bool) -> None:
        """Replace the files of a sweep's job with the versions that the host's directory has got."""
        stored = {(file.name, file.size_bytes, file.modified_ns): file.content for file in self.written}
        names = set(own.names)
        self.written = [file for file in self.written if file.name not in names and not own.is_gone]
        for name, (size_bytes, modified_ns) in own.present.items():
            if is_returnable(name):
                content = stored.get((name, size_bytes, modified_ns))
                self.written.append(Written(name, size_bytes, modified_ns, content))
        self.removed = self.removed if is_loaded else []
        self._is_loaded = is_loaded

    def has_arrived(self, name: str) -> bool:
        """Return whether a path needs no update. The loaded job of a sweep overrides later versions."""
        overrides = self._is_loaded and not self.is_appended(name)
        return not overrides and self.returned.has_seen(name, self.origin)

    def host_file(self, file: Written) -> HostFile:
        """Return what is needed to download a file."""
        project = str(self.returned.project)
        return HostFile(
            self.origin, project, file.name, file.size_bytes, file.modified_ns, file.content is not None
        )

    def local(self, name: str, file: Written | None) -> Local:
        """Compare a local path with the file that the job has left, or with None if it removed the file."""
        local = self.returned.compare(name, file, self.sent.get(name))
        is_taken = local == "replaceable" and os.path.lexists(self.returned.project / name)
        if is_taken and (self.is_of_other_owner or self._lacks_local_rows(file)):
            return "own"
        return local

    def is_appended(self, name: str) -> bool:
        """Return whether the job has only added rows to a file."""
        return name in self.stored.appended

    def is_superseded(self, file: Written) -> bool:
        """Return whether a local file is the version of a later job."""
        path = self.returned.project / file.name
        if not self.returned.is_unchanged(file.name, on=self.origin.url) or not os.path.lexists(path):
            return False
        if self._continues_local(file.name):
            local = FileVersion.of(path.stat()).portable
            return (local.modified_ns, local.size_bytes) > (file.modified_ns, file.size_bytes)
        return self.returned.results[file.name].origin.finished_at > self.origin.finished_at

    def is_needed(self, file: Written) -> bool:
        """Return whether neither a file nor a later version has arrived."""
        if self._continues_local(file.name):
            return not self.is_superseded(file)
        return not self.has_arrived(file.name)

    def _continues_local(self, name: str) -> bool:
        """Return whether the job has appended to a file whose local version is that of a finished job.

        Only the files' times show the order, since a job may finish after one that merged its rows later.
        """
        returned = self.returned
        if not (self.is_appended(name) and returned.is_unchanged(name, on=self.origin.url)):
            return False
        return bool(returned.results[name].origin.folder) and (returned.project / name).is_file()

    def has_missing_rows(self, file: Written) -> bool:
        """Return whether the local version of a later job is known to lack rows that this job has."""
        found = self._compare_rows(file) if self.is_appended(file.name) and self.is_superseded(file) else None
        return found is not None and not found.local_has_all

    def advice_on_rows(self, name: str) -> str:
        """Return the line for a version that was not fetched, although it may have other rows."""
        command = shlex.join(["lakeshore", "fetch", self.stored.id, name])
        return f"each version of {name} may have rows that the other lacks. To get a copy: {command}"

    def _compare_rows(self, file: Written) -> Coverage | None:
        """Compare the rows of a file with those of its local version, if that is possible."""
        return coverage(self.stored.plane, self.stored.id, file, self.returned.project / file.name)

    def _lacks_local_rows(self, file: Written | None) -> bool:
        """Return whether a job that has only appended would take rows away. Going back is meant to."""
        if file is None or not self.is_appended(file.name) or self.is_superseded(file):
            return False
        latest = self.returned.results.get(file.name)
        if latest is not None and latest.origin.job == f"{self.origin.job} (running)":
            return False  # a resumed job has taken those rows back
        found = self._compare_rows(file)
        return found is not None and not found.job_has_all


def _is_outside(name: str) -> bool:
    return name.startswith("../")


class Delivery:
    """The automatic return of a job's files. Repeating it changes nothing.

    Parameters
    ----------
    submitted_at : float
        When the job was submitted. A local file that has changed since then is the newer one.
    """

    def __init__(self, job: JobFiles, submitted_at: float) -> None:
        self._job = job
        self._returned = job.returned
        self._submitted_at = submitted_at
        self._update = LocalUpdate(job.returned.project, job.origin.job)
        self._problems: dict[str, str] = {}
        self._diverged: list[str] = []
        self._names_in = functools.cache(lambda start: by_folded_name(job.returned.project / start))

    def run(self) -> list[str]:
        """Update the local files, and return the notes for the user."""
        stored = self._job.stored
        wanted = []
        try:
            self._remove_all()
            for name in filter(is_returnable, stored.created):
                with noting_problem(self._problems, name):
                    self._create(name)
            # All outdated files are gone before the first transfer, which may fail or be interrupted.
            for file in self._job.written:
                with noting_problem(self._problems, file.name):
                    if self._make_room(file):
                        wanted.append(self._job.host_file(file))
                        self._link(wanted[-1])
        finally:
            self._returned.save()
            update_pending(wanted)
        self._download_small(wanted)
        return [*self._notes(), *self._job.notes]

    def run_removals(self) -> list[str]:
        """Follow only the job's removals, and return the notes for the user."""
        try:
            self._remove_all()
        finally:
            self._returned.save()
        return list(self._notes())

    def _remove_all(self) -> None:
        # In this order, files come before their folder.
        for name in sorted(filter(is_returnable, self._job.removed), reverse=True):
            with noting_problem(self._problems, name):
                self._remove(name)

    def _local(self, name: str, file: Written | None) -> Local:
        """Classify the local path of a file that the job has written, or with None, has removed."""
        if _is_outside(name) and name not in self._job.sent and name not in self._returned.results:
            return "outside"
        local = self._job.local(name, file)
        if local != "own" or file is None:
            return local
        is_edited = (self._returned.project / name).lstat().st_ctime > self._submitted_at
        return "own" if is_edited else "unsent"

    def _remove(self, name: str) -> None:
        if self._job.has_arrived(name):
            return
        if self._update.remove(name, self._local(name, None), is_output=self._returned.is_unchanged(name)):
            path = self._returned.project / name
            if path.is_symlink() and not path.exists():  # it was never downloaded
                path.unlink()
                self._update.names["unlinked"].append(name)
            self._returned.note(name, self._job.origin)

    def _create(self, name: str) -> None:
        if not _is_outside(name) and not self._job.has_arrived(name):
            (self._returned.project / name).mkdir(parents=True, exist_ok=True)
            self._returned.note(name, self._job.origin)

    def _make_room(self, file: Written) -> bool:
        """Clear a file's local place, and return True, unless what is there should stay."""
        name = file.name
        path = self._returned.project / name
        if not self._job.is_needed(file):
            if self._job.has_missing_rows(file):
                self._diverged.append(name)
            return False
        local = self._local(name, file)
        if local == "current":
            self._returned.note(name, self._job.origin)
        if local == "unsent" and name not in (stored := spellings_of(name, self._names_in)):
            self._update.names["respelled"].append(f"{stored[0]} (the job wrote {name})")
            return False
        if not self._update.accepts(name, local):
            return False
        if back_up(path, local):
            self._update.names["renamed"].append(name)
        path.unlink(missing_ok=True)
        return True

    def _link(self, file: HostFile) -> None:
        path = Path(file.path)
        path.parent.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(OSError):  # a file system without links gets every file at once
            path.symlink_to(file.link)
            self._returned.note(file.name, file.origin)

    def _download_small(self, files: list[HostFile]) -> None:
        small = []
        room_bytes = SMALL_TOTAL_BYTES
        for file in files:  # those nearest to the top are first
            if file.size_bytes <= min(SMALL_BYTES, room_bytes) or state_of(file.path) != file.link:
                small.append(file)
                room_bytes = max(0, room_bytes - file.size_bytes)
            else:
                self._update.names["large"].append(file.name)
        try:
            self._problems |= download(self._job.stored.plane, small, is_exact=False)
        except LakeshoreError as error:
            self._problems |= {file.name: str(error) for file in small if state_of(file.path) == file.link}
        self._update.names["written"] = [file.name for file in small if file.name not in self._problems]

    def _notes(self) -> Iterator[str]:
        id = self._job.origin.job
        for outcome, text in (_REMARKS | _WARNINGS).items():
            if names := self._update.names[outcome]:
                note = text.format(names=some(names), id=id, update=self._update)
                yield Remark(note) if outcome in _REMARKS else note
        yield from map(self._job.advice_on_rows, self._diverged)
        for why, names in names_by_reason(self._problems).items():
            yield _FAILED.format(names=some(names), why=why.removesuffix("."), id=id)


# Compare the rows of a local file with those of the version that a job has stored. Two versions of a table
# can each have rows that the other lacks: the user has edited it while a job appended, or jobs have appended
# on different machines. Neither the times nor the order of the jobs shows that.


class Coverage(NamedTuple):
    """Whether each version is known to have all rows of the other."""

    job_has_all: bool
    local_has_all: bool


def coverage(plane: Plane, id: str, file: Written, local: Path) -> Coverage | None:
    """Download a job's version for a comparison. Return None if the local file is absent, or one is large."""
    from lakeshore.queues.fetching import fetch  # few files are compared

    if file.content is None or not local.is_file():
        return None
    if max(file.size_bytes, local.stat().st_size) > SMALL_BYTES:
        return None
    with tempfile.TemporaryDirectory() as folder:
        try:
            theirs = dict(unpack(StoredFacts.of(plane, id), [file.name])).get(file.name)
            if theirs is None:
                theirs = fetch(plane, id, key_of(file.name), f"{folder}/rows", is_listed=True).read_bytes()
        except (KeyNotFound, UnknownInvocation):
            return Coverage(job_has_all=False, local_has_all=False)
    ours = local.read_bytes()
    return Coverage(job_has_all=has_rows(theirs, ours), local_has_all=has_rows(ours, theirs))


def has_rows(whole: bytes, part: bytes) -> bool:
    """Return whether one version has each row of another, at least as often."""
    if whole.startswith(part):
        return True
    *rows, unfinished = part.split(b"\n")  # the copy of a running job's file may end within a row
    return Counter(rows) <= Counter(whole.split(b"\n")) and unfinished in whole
