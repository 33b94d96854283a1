"""Where the trees of an owner's jobs are. See `lakeshore.shipping.owner_trees`.

::

    AREA/places/PLACE/    the tree of a running job, or else a link that leads to the owner's projects
    AREA/running/JOB      locked by the processes of a job. It remains if they are killed
    AREA/jobs/JOB/        what a retry needs, and a link to the job's place
    AREA/baselines/SWEEP/ the files with which the jobs of a sweep start
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

from lakeshore.outputs.location import hashed
from lakeshore.shipping.cluster_sharing import STATE


class TreeArea:
    """The area in an owner's directory. Jobs and sweeps are named by their `hashed` ids."""

    def __init__(self, owners_folder: Path) -> None:
        self.path = owners_folder / STATE / "trees"
        self.places = self.path / "places"
        self.running = self.path / "running"
        self.jobs = self.path / "jobs"

    def knows(self, job: str) -> bool:
        """Return whether a job has had a tree here."""
        return (self.jobs / hashed(job)).exists()

    def place_of(self, name: str) -> Path | None:
        """Return the place in which a job has last run."""
        try:
            return self.places / (self.jobs / name / "place").readlink().name
        except OSError:
            return None

    def folders_of(self, jobs: Iterable[str]) -> Iterator[Path]:
        """Yield the directories that only these jobs need, including the trees of those that were killed."""
        for name in map(hashed, jobs):
            place = self.place_of(name)
            if place is not None and (self.running / name).exists():
                yield place
            yield self.jobs / name
