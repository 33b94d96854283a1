"""The tree of an owner's job, which has its version of all the owner's projects."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from lakeshore.base import copying
from lakeshore.base.file_version import FileVersion
from lakeshore.outputs.tree_area import TreeArea
from lakeshore.planes.place import machine_id
from lakeshore.shipping.own_folders.appends import Use
from lakeshore.shipping.own_folders.baseline import Baseline, Entry
from lakeshore.shipping.own_folders.layout import Area, Change, JobFolder, Record, read_data, write_data
from lakeshore.shipping.own_folders.tree import Tree
from lakeshore.shipping.owner_trees.in_place import without_covered
from lakeshore.shipping.placed_files import adopt_written
from lakeshore.shipping.returned import free_name, state_of
from lakeshore.tracking.accesses import OWN_TREE


class PlacedJob(JobFolder):
    """The directory of a job whose tree is in a `place`.

    Attributes
    ----------
    parent : str or None
        The job that has submitted it.
    machine : str
        The machine of its last attempt.
    left : dict
        The `state_of` each path that its attempts have changed in the projects.
    inputs : set of str
        The logs and tables whose first version was sent with it, and was not that of the projects.
    """

    def __init__(self, area: TreeArea, name: str, record: Record, place: Path, parent: str | None) -> None:
        super().__init__(Area(area.path), name, record)
        self.place = place
        self.parent = parent
        self.machine = machine_id()
        self.tree = place / OWN_TREE
        self.own = Path(f"{self.tree}{record.project}")
        self.left: dict[str, str] = {}
        self.inputs: set[str] = set()

    @classmethod
    def read(cls, area: TreeArea, name: str) -> PlacedJob | None:
        """Return the directory of a job, or None if the job has not started here."""
        found = Area(area.path).job(name)
        place = area.place_of(name)
        if found is None or place is None:
            return None
        facts = read_data(found.path / "facts")
        job = cls(area, name, found.record, place, facts.get("parent"))
        job.machine = facts.get("machine", job.machine)
        job.left = facts.get("left", {})
        job.inputs = set(facts.get("inputs", ()))
        return job

    @property
    def is_swept(self) -> bool:
        """Whether it is a cell of a sweep, whose jobs share a baseline."""
        return bool(self.record.sweep)

    @property
    def baseline(self) -> Path:
        """The directory of its baseline."""
        return self.area.baseline(self.record.sweep) if self.is_swept else self.path / "baseline"

    @property
    def company(self) -> Path:
        """A file that exists if other jobs of the owner have run at the same time."""
        return self.path / "company"

    def reload_left(self) -> None:
        """Take account of the rows that another job has merged for this one. See `early_rows`."""
        self.left = read_data(self.path / "facts").get("left", self.left)

    def save_facts(self) -> None:
        """Store what the record lacks."""
        facts = {"parent": self.parent, "machine": self.machine, "left": self.left}
        write_data(self.path / "facts", {**facts, "inputs": sorted(self.inputs)})
        draft = self.path / "place.new"
        draft.unlink(missing_ok=True)
        draft.symlink_to(self.place)
        draft.replace(self.path / "place")


class OwnerTree(Tree):
    """The files of one job.

    Attributes
    ----------
    opened : set of str or None
        The linked files that were written through this tree, or None if that is not known.
    unkept : set of str
        The linked files that this job may have changed in place.
    disturbed : set of str
        Those that another job has changed in place.
    """

    job: PlacedJob

    def __init__(self, job: PlacedJob, baseline: Baseline) -> None:
        super().__init__(job, baseline)
        self.entries = without_covered(self.entries)
        self.opened: set[str] | None = None
        self.disturbed: set[str] = set()

    def changes(self) -> dict[str, Change]:
        """Return what the job has done so far."""
        for name in self.entries:
            adopt_written(f"{self.job.own}/{name}")
        found = ((name, self.change_of(name)) for name in sorted({*self.entries, *self._names()}))
        return {name: change for name, change in found if change is not None}

    def link_to_project(self, name: str, use: Use) -> None:
        """Replace a path with a link to the shared version. A newer one of the job's parent replaces that."""
        entry = self.entries.get(name)
        shared = self.job.project / name
        if self.job.parent is not None and entry is not None and entry.is_file and shared.is_file():
            is_newer = entry.modified_ns > shared.stat().st_mtime_ns
            if is_newer and use not in self.appends.uses_of(name):
                shared.rename(free_name(shared))
                copying.put(Path(self.baseline.source_of(entry)), shared)
        super().link_to_project(name, use)

    def is_linked(self, name: str) -> bool:
        """Return whether a file is still a link, to the project's or to data that the job reads in place."""
        entry = self.entries.get(name)
        if entry is not None and entry.kind == "symlink" and name in self.job.record.sent:
            path = self.job.own / name
            return state_of(path) == entry.source and path.is_file()
        return super().is_linked(name)

    def _parents(self) -> Iterator[tuple[Path, Path]]:
        return iter(())  # no relative path of a submitter leads out of the projects

    def _is_original(self, name: str, entry: Entry) -> bool:
        try:
            own = FileVersion.of((self.job.own / name).stat()).portable
            kept = FileVersion.of(Path(self.baseline.source_of(entry)).stat()).portable
        except OSError:
            return self.is_linked(name)
        if str(own) == entry.state or own != kept:
            return str(own) == entry.state
        is_of_other_job = self.opened is not None and name not in self.opened and self.job.company.exists()
        (self.disturbed if is_of_other_job else self.unkept).add(name)
        return is_of_other_job

    def _notes(self) -> Iterator[str]:
        return super()._notes() if self.job.is_swept else iter(())
