"""`Tree`: build a job's own version of the project, find what the job has changed, and keep only that."""

from __future__ import annotations

import contextlib
import os
import shutil
import stat
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from lakeshore.base import copying
from lakeshore.base.file_version import FileVersion, PortableVersion
from lakeshore.base.text import some
from lakeshore.shipping.own_folders.appends import Appends, Use
from lakeshore.shipping.own_folders.baseline import Baseline, Entry, is_private, is_users_name
from lakeshore.shipping.own_folders.layout import Change, JobFolder, discard
from lakeshore.shipping.own_folders.paths import OwnMove
from lakeshore.shipping.placed_files import adopt_written
from lakeshore.shipping.returned import ABSENT, state_of
from lakeshore.shipping.spellings import is_spelling_link
from lakeshore.tracking.stamps import identity_of

_UNKEPT: Final = (
    "{} was changed in place during the sweep, and all jobs saw that change. If the cell reads it, the job's "
    "result may be wrong. If the cell writes it, delete it before the sweep"
)


def conflict_note(job: JobFolder, names: list[str]) -> str:
    """Return the note about paths of which each job has its own version, but that may be meant for all."""
    return (
        f"each job of the sweep has its own version of {some(names)}, in "
        f"{job.path.with_name('JOB') / job.kept.name}. If each job should instead continue with the files of "
        "the others, add --share-files"
    )


class Tree:
    """The files of one job. The directories above the project have links to their real entries."""

    def __init__(self, job: JobFolder, baseline: Baseline) -> None:
        self.job = job
        self.baseline = baseline
        self.entries = baseline.entries | {name: Entry(*fields) for name, fields in job.record.sent.items()}
        shared = (each.source + os.sep for each in self.entries.values() if each.kind in ("shared", "large"))
        self.move = OwnMove(str(job.project), str(job.tree), tuple(shared))
        self.appends = Appends(job)
        self.written: set[str] = set()  # what has been seen to change while the cell ran
        self._inside = f"{job.own}{os.sep}"
        self.unkept: set[str] = set()

    def name_of(self, path: str) -> str | None:
        """Return a path relative to the job's directory, or None if it is outside."""
        return path.removeprefix(self._inside) if path.startswith(self._inside) else None

    def _is_hidden(self, name: str) -> bool:
        return self.job.record.undone.get(name, 0) is None

    def first_size(self, name: str) -> int:
        """Return the number of bytes that a file had when the job started."""
        entry = self.entries.get(name)
        return 0 if entry is None else self.job.record.undone.get(name, entry.size_bytes) or 0

    def build(self) -> None:
        """Create the tree, with the changes of earlier attempts. One that was killed has left its tree."""
        job = self.job
        if job.record.state == "running" and job.own.is_dir():
            return
        discard(job.tree)
        job.own.mkdir(parents=True)
        for real, own in self._parents():
            with contextlib.suppress(PermissionError):
                for path in real.iterdir():
                    with contextlib.suppress(FileExistsError):  # it leads to the project
                        (own / path.name).symlink_to(path)
        symbolic = job.symbolic.get(self.baseline.path, {})
        unchanged = {
            name: entry
            for name, entry in self.entries.items()
            if name not in job.record.changes and not self._is_hidden(name)
        }
        for name, entry in unchanged.items():
            if name in job.record.undone:
                shutil.copy(self.baseline.source_of(entry), job.own / name)
                os.truncate(job.own / name, self.first_size(name))
                os.utime(job.own / name, ns=(entry.modified_ns, entry.modified_ns))
            elif name in symbolic or is_private(name, entry):
                (job.own / name).symlink_to(self.baseline.source_of(entry))
            else:
                self._create(self._inside + name, entry)
        for name, entry in unchanged.items():
            if entry.kind == "folder":  # people look for the latest run
                os.utime(self._inside + name, ns=(entry.modified_ns, entry.modified_ns))
        for name, change in job.record.changes.items():
            if change.kind == "folder":
                (job.own / name).mkdir(parents=True, exist_ok=True)
            elif change.kind != "removed" and "share" not in self.appends.uses_of(name):
                copying.put(job.kept / name, job.own / name)
        for name in self.appends.names("share"):
            self.link_to_project(name, "share")
        job.record.state = "running"
        job.save()

    def link_to_project(self, name: str, use: Use) -> None:
        """Replace one of the job's paths with a link to the project's."""
        self.appends.note(use, name)
        for root in (self.job.own, self.job.project):
            (root / name).parent.mkdir(parents=True, exist_ok=True)
        (self.job.own / name).unlink(missing_ok=True)
        (self.job.own / name).symlink_to(self.job.project / name)

    def is_shared(self, name: str) -> bool:
        """Return whether a path is the result of `link_to_project`."""
        was_linked = bool(self.appends.uses_of(name) & {"share", "see"})
        return was_linked and state_of(self._inside + name) == f"{self.job.project}/{name}"

    def _parents(self) -> Iterator[tuple[Path, Path]]:
        return zip(self.job.project.parents, self.job.own.parents, strict=False)

    def _create(self, path: str, entry: Entry) -> None:
        source = self.baseline.source_of(entry)
        if entry.kind == "folder":
            Path(path).mkdir()
        elif entry.kind == "link":
            copying.link(source, path)
        elif not entry.is_file:
            Path(path).symlink_to(self.move.to_host(entry.source))
        elif entry.kind == "copy" or not copying.clone(source, path):
            shutil.copy2(source, path)

    def is_linked(self, name: str) -> bool:
        """Return whether one of the project's files is still a link, and not the job's own copy."""
        try:
            found = os.lstat(self._inside + name)
        except OSError:
            return False
        if not stat.S_ISLNK(found.st_mode):
            return stat.S_ISREG(found.st_mode) and found.st_nlink > 1
        target = state_of(self._inside + name)
        entry = self.entries.get(name)
        is_of_project = (
            entry is not None and entry.is_file and target == entry.source and not self.is_shared(name)
        )
        return is_of_project or target.startswith(f"{self.baseline.path}{os.sep}")

    def change_of(self, name: str) -> Change | None:
        """Return what the job has done to a path so far, or None."""
        path = self._inside + name
        entry = self.entries.get(name)
        before = ABSENT if entry is None else entry.state
        if self.is_shared(name):
            after = state_of(self.job.project / name)
            has_grown = "share" in self.appends.uses_of(name) and after != before
            return Change("appended", before, after) if has_grown else None
        if self._is_hidden(name):  # its absence is not the job's work, so `load` must not delete it
            entry = None
        try:
            now = Entry.of(path)
        except OSError:
            return None if entry is None else Change("removed", before, ABSENT)
        if now.kind == "folder":
            return None if entry is not None and entry.kind == "folder" else Change("folder", before, ABSENT)
        source = "" if entry is None else self.baseline.source_of(entry)
        if now.kind == "symlink" and self.is_linked(name) and now.source != source:  # it was renamed
            copying.detach(Path(path))
            now = Entry.of(path)
        after = self.move.to_submitter(now.state)
        if name in self.job.record.undone:
            if entry is not None and after == str(PortableVersion(self.first_size(name), entry.modified_ns)):
                return None
        elif now.kind == "shared" or (after == before and not self._is_lookalike(path, entry)):
            return None
        if entry is not None and entry.kind == "link" and self._is_original(name, entry):
            return None
        original = Path(source) if entry is not None and entry.is_file else None
        is_appended = now.is_file and self.appends.is_append_only(name, original, self.first_size(name))
        return Change("appended" if is_appended else "written", before, after)

    def _is_lookalike(self, path: str, entry: Entry | None) -> bool:
        """Return whether another small file of the same size and time was renamed to a path."""
        if entry is None or entry.kind != "copy":
            return False
        return Path(path).read_bytes() != Path(self.baseline.source_of(entry)).read_bytes()

    def _is_original(self, name: str, entry: Entry) -> bool:
        """Return whether a file is the baseline's. Record it if somebody has changed that in place."""
        try:
            own = FileVersion.of(Path(self._inside + name).stat()).portable
            kept = FileVersion.of(Path(self.baseline.source_of(entry)).stat()).portable
        except OSError:
            return self.is_linked(name)
        if str(own) == entry.state:
            return True
        if own == kept or identity_of(self._inside + name) == identity_of(f"{self.job.project}/{name}"):
            self.unkept.add(name)
            # If the job has written through the link, `load` needs a copy of this version.
            return name not in self.written or is_private(name, entry)
        return False

    def _names(self) -> Iterator[str]:
        for folder, folders, files in os.walk(self.job.own):
            folders[:] = filter(is_users_name, folders)
            prefix = f"{folder}{os.sep}".removeprefix(self._inside)
            yield from (prefix + last for last in (*folders, *filter(is_users_name, files)))

    def finish(self, *, has_succeeded: bool) -> None:
        """Keep the job's changes, and delete the rest."""
        job = self.job
        for name, entry in self.entries.items():
            if entry.kind == "symlink":
                adopt_written(self._inside + name)
        found = (
            (name, self.change_of(name))
            for name in sorted({*self.entries, *self._names()})
            if not is_spelling_link(self._inside + name)
        )
        job.record.changes = {name: change for name, change in found if change is not None}
        discard(job.kept)
        for name, change in job.record.changes.items():
            self._keep(name, change)
        self._move_out()
        job.record.notes = list(self._notes())
        job.record.state = "succeeded" if has_succeeded else "stopped"
        job.save()
        discard(job.tree)
        # A path that the job has written into a file or a native object now leads to the project.
        if not job.path.is_relative_to(job.project):  # which would make a cycle
            job.own.parent.mkdir(parents=True)
            job.own.symlink_to(job.project)

    def _notes(self) -> Iterator[str]:
        written = (name for name, change in self.job.record.changes.items() if change.kind == "written")
        unmerged = list(filter(self.appends.may_collect_results, written))
        # Its rows are merged, but what it has computed from the file lacks those of the other jobs.
        appended = (name for name, change in self.job.record.changes.items() if change.kind == "appended")
        unmerged += [name for name in appended if self.appends.uses_of(name) >= {"append", "read"}]
        if unmerged:
            yield conflict_note(self.job, unmerged)
        shared = list(filter(self.is_shared, self.job.record.changes))
        if shared:
            yield f"the jobs of the sweep share {some(shared)}, to which the cell adds its results"
        if self.unkept:
            yield _UNKEPT.format(some(sorted(self.unkept)))

    def _keep(self, name: str, change: Change) -> None:
        job = self.job
        entry = self.entries.get(name)
        if entry is not None and entry.is_file and change.kind != "appended" and not is_private(name, entry):
            with contextlib.suppress(OSError):  # another job's `load` then cannot bring it back
                copying.put(
                    Path(self.baseline.source_of(entry)).resolve(), job.originals / name, may_link=True
                )
        if change.kind in ("removed", "folder") or self.is_shared(name):
            return
        if (job.own / name).is_symlink():
            (job.kept / name).parent.mkdir(parents=True, exist_ok=True)
            (job.kept / name).symlink_to(change.after)
        else:
            copying.put(job.own / name, job.kept / name, may_link=not self.is_linked(name))

    def _move_out(self) -> None:
        """Move what the job has created beside the project, such as ``../models``, to its real place."""
        for real, own in self._parents():
            for entry in own.iterdir():
                if not self.job.own.is_relative_to(entry) and state_of(entry) != str(real / entry.name):
                    self._put_outside(entry, real / entry.name)

    def _put_outside(self, own: Path, real: Path) -> None:
        name = os.path.relpath(own, self.job.own)
        if own.is_dir() and not own.is_symlink():
            real.mkdir(exist_ok=True)
            for entry in own.iterdir():
                self._put_outside(entry, real / entry.name)
        elif not own.is_symlink() and self.appends.is_append_only(name, None, 0):
            with self.job.area.placing():
                self.appends.merge(name, own.read_bytes(), is_new=True, is_last=True)
        else:
            copying.put(own, real, may_link=True)
