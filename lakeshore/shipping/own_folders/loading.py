"""Give the project all files of one job, or only compare the two."""

from __future__ import annotations

import contextlib
import filecmp
import os
from collections.abc import Collection
from pathlib import Path

from lakeshore.base import copying
from lakeshore.base.file_version import FileVersion
from lakeshore.base.text import some
from lakeshore.operations.stored import StoredFacts
from lakeshore.outputs.entries import is_within
from lakeshore.outputs.finding import gone
from lakeshore.planes.contract import Plane
from lakeshore.planes.host_files import OwnFiles
from lakeshore.shipping.own_folders.baseline import Baseline
from lakeshore.shipping.own_folders.layout import Area, Change, JobFolder, Placed, discard
from lakeshore.shipping.own_folders.publishing import is_vacant, publish
from lakeshore.shipping.own_folders.tree import Tree, conflict_note
from lakeshore.shipping.returned import ABSENT, noting_problem, state_of
from lakeshore.states import TERMINAL
from lakeshore.tracking.stamps import identity_of, open_files


def own_files(stored: StoredFacts, *, load: bool) -> OwnFiles:
    """Compare the project with the files of a finished job of this machine, after loading them if asked."""
    job = Area(Path(stored.area or "")).job(stored.id)
    if job is None:
        return OwnFiles(
            notes=["the job's own files are no longer available, because they were deleted"], is_gone=True
        )
    if load or job.record.state == "running":
        _wind_up(job, stored.plane)
    read = {job.project / path for path, use in stored.uses.items() if use.kind == "read"}
    return compare(job, load=load, read=read)


def _wind_up(chosen: JobFolder, plane: Plane) -> None:
    """Do what the sweep's killed and cancelled jobs could not."""
    rows = filter(None, map(plane.get, chosen.record.members))
    unfinished = {row["id"] for row in rows if row["state"] not in TERMINAL}
    for job in (chosen, *chosen.others()):
        baseline = job.area.baseline(job.record.sweep)
        if job.record.state == "running" and job.id not in unfinished and baseline.exists():
            tree = Tree(job, Baseline.read(baseline))
            tree.finish(has_succeeded=False)
            publish(tree)
    if not unfinished:
        discard(chosen.area.baseline(chosen.record.sweep))


def compare(job: JobFolder, *, load: bool, read: Collection[Path] = ()) -> OwnFiles:
    """Return how the project compares with a job's files. A load also restores those that it has `read`."""
    os.utime(job.path)
    with job.area.placing() as placed:
        files = _Files(job, placed)
        if load:
            files.load(read)
        return files.compared()


class _Files:
    def __init__(self, job: JobFolder, placed: dict[str, Placed]) -> None:
        self._job = job
        self._placed = placed
        self._found = OwnFiles(names=list(job.record.changes), notes=list(job.record.notes))
        self._in_use = open_files()
        self._open: list[str] = []

    def load(self, read: Collection[Path]) -> None:
        changes = self._job.record.changes
        removed = [name for name, change in changes.items() if change.kind == "removed"]
        for name in dict.fromkeys([*reversed(removed), *changes]):  # files are removed before their directory
            with noting_problem(self._found.problems, name):
                self._apply(name, changes[name])
        self._undo_others(read)
        self._note_foreign()
        self._note_same_runs()
        if self._open:
            self._found.notes.append(
                f"the notebook has {some(self._open)} open, and may see the former content until you open "
                "it again"
            )

    def _put(self, source: Path, name: str) -> None:
        shared = self._job.project / name
        self._job.release(name)
        identity = identity_of(str(shared))
        descriptor = None if identity is None else self._in_use.get(identity)
        if descriptor is not None:
            self._open.append(name)
        if descriptor is None or not copying.overwrite(source, shared, descriptor):
            copying.put(source, shared)

    def _is_placed(self, name: str) -> bool:
        return name in self._placed and self._placed[name].state == state_of(self._job.project / name)

    def _is_edited(self, name: str, change: Change) -> bool:
        """Return whether a file has a version that neither the job has seen, nor a job has written."""
        job = self._job
        state = state_of(job.project / name)
        if is_vacant(state) or state in (change.before, change.after):
            return False
        if self._is_placed(name):  # merged rows may include the user's
            last = self._placed[name]
            return last.way == "shared" or (last.way == "merged" and last.job not in job.record.members)
        known = [job.kept / name]
        if state_of(job.originals / name) == change.before:
            known.append(job.originals / name)
        return not any(_is_equal(job.project / name, each) for each in known)

    def _apply(self, name: str, change: Change) -> None:
        job = self._job
        shared = job.project / name
        if change.kind == "appended" or (change.kind == "removed" and shared.parent.is_file()):
            return
        if shared.is_dir() and not shared.is_symlink():
            if change.kind != "folder":
                with contextlib.suppress(OSError):  # it has files that the job never saw
                    shared.rmdir()
            if change.kind != "written":
                return
            if shared.exists():
                raise OSError("a directory of that name has other files")
        if self._is_edited(name, change):
            self._found.kept.append(name)
        elif change.kind == "written":
            self._write(name, change)
        else:
            job.release(name)
            shared.unlink(missing_ok=True)
            if change.kind == "folder":
                shared.mkdir(parents=True)
            elif change.before:
                self._found.removed.append(name)
                self._placed[name] = Placed(job.id, ABSENT, "loaded")

    def _write(self, name: str, change: Change) -> None:
        job = self._job
        shared = job.project / name
        # Two jobs may write files of one size within one tick of the clock.
        if self._is_placed(name) and self._placed[name].job == job.id and state_of(shared) == change.after:
            return
        if state_of(job.kept / name) != change.after:
            raise OSError("the job's version has been overwritten or deleted")
        self._put(job.kept / name, name)
        self._placed[name] = Placed(job.id, state_of(shared), "loaded")
        self._found.loaded.append(name)

    def _undo_others(self, read: Collection[Path]) -> None:
        """Bring back what this job has left alone, if it has read it or another job's load has changed it."""
        job = self._job
        for other in job.others():
            for name in other.record.changes.keys() - job.record.changes.keys():
                shared = job.project / name
                before = other.record.changes[name].before
                is_others = self._is_placed(name) and self._placed[name].job == other.id
                ways = ("loaded", "replaced") if shared in read else ("loaded",)
                is_undone = is_others and self._placed[name].way in ways
                if is_undone and before and state_of(other.originals / name) == before:
                    with noting_problem(self._found.problems, name):
                        self._put(other.originals / name, name)
                        self._placed[name] = Placed(job.id, state_of(shared), "restored")
                        self._found.loaded.append(name)

    def _note_foreign(self) -> None:
        """Name what only other jobs have replaced. It stays, since its name may contain their value."""
        job = self._job
        others = set(job.record.members) - {job.id}
        replaced = {
            name
            for name, each in self._placed.items()
            if each.job in others and each.way in ("replaced", "loaded")
        }
        names = sorted(filter(self._is_placed, replaced - job.record.changes.keys()))
        names = [name for name in names if self._placed[name].state != ABSENT]
        if names:
            self._found.notes.append(
                f"{some(names)} was written by another job of the sweep, not by this one"
            )

    def _note_same_runs(self) -> None:
        """Name the numbered directories that several jobs have created, each as if it were the first."""
        changes = self._job.record.changes
        of_others = {name for other in self._job.others() for name in other.record.changes}
        common = sorted(name for name in of_others & changes.keys() if changes[name].kind == "folder")
        runs = [name for name in common if name[-1].isdigit()]
        if runs:
            self._found.notes.append(conflict_note(self._job, runs))

    def compared(self) -> OwnFiles:
        found = self._found
        changes = self._job.record.changes
        for name in dict.fromkeys([*changes, *found.loaded]):
            shared = self._job.project / name
            change = changes.get(name)
            if change is not None and change.kind == "written" and state_of(shared) != change.after:
                found.unloaded.append(name)
            is_collecting = name in self._placed and self._placed[name].way == "shared"
            if (is_collecting or self._is_placed(name)) and shared.is_file():
                found.present[name] = list(FileVersion.of(shared.stat()).portable)
            elif change is None or change.kind not in ("written", "appended"):
                continue
            elif not os.path.lexists(shared) and not change.before:
                found.missing.append(name)
            elif change.kind == "appended" or self._is_edited(name, change):
                found.edited.append(name)
        return found


def _is_equal(one: Path, other: Path) -> bool:
    return one.is_file() and other.is_file() and filecmp.cmp(one, other, shallow=False)


def kept_version(area: str, id: str, key: str) -> Path | None:
    """Return a finished job's file, or a directory with those that it wrote there. None if it has kept none.

    Raises
    ------
    KeyNotFound
        If a kept file has been changed, as happens through its hard link in the project.
    """
    job = Area(Path(area)).job(id)
    if job is None or job.record.state == "running":
        return None
    written = {
        name: change
        for name, change in job.record.changes.items()
        if change.kind == "written" and is_within(name, key) and os.path.lexists(job.kept / name)
    }
    if not written or not (job.kept / key).exists():
        return None
    for name, change in written.items():
        if state_of(job.kept / name) != change.after:
            raise gone(id, name, job.kept / name)
    return job.kept / key
