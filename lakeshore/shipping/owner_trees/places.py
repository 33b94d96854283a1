"""Choose the directory of a job's tree, and translate the job's paths to it.

The consecutive jobs of a process use one place, since its modules and objects keep absolute paths. A job that
does not succeed keeps the place for itself, since its snapshot has such paths too.
"""

from __future__ import annotations

import re
from pathlib import Path

from lakeshore.ids import new_id
from lakeshore.outputs.tree_area import TreeArea
from lakeshore.planes.place import short_id
from lakeshore.shipping.moved_paths import Move
from lakeshore.shipping.own_folders.paths import own_move, own_path, project_path
from lakeshore.shipping.standby import StandbyMove
from lakeshore.tracking.accesses import OWN_TREE

_of_process: dict[Path, Path] = {}
"""For each area, the place of this process's last job, if that has succeeded."""


def choose(area: TreeArea, projects: Path, earlier: Path | None) -> Path:
    """Return a place that has no tree, and preferably that of the job's `earlier` attempt."""
    for place in filter(None, (earlier, _of_process.pop(area.path, None))):
        own = Path(f"{place / OWN_TREE}{projects}")
        if own.is_symlink() or not own.exists():
            return place
    return area.places / short_id(new_id())


def has_one(area: TreeArea) -> bool:
    """Return whether this process has a place for its next job."""
    return area.path in _of_process


def reuse(area: TreeArea, place: Path) -> None:
    """Offer a place to the next job of this process."""
    _of_process[area.path] = place


def _without_trees(text: str) -> str:
    """Return a string in which the paths in all trees of the owner are those in the owner's projects."""
    move = own_move.get()
    if move is None or OWN_TREE not in text:
        return text
    places = Path(move.tree).parents[1]
    return re.sub(rf"{re.escape(str(places))}/[^/]+/{re.escape(OWN_TREE)}(?=/)", "", text)


class NearTreeMove(StandbyMove):
    """The move of a job into its tree. A path that an earlier job has returned leads there too."""

    __slots__ = ()

    def to_host(self, text: str) -> str:
        """Return a string in which the project's paths are the job's own."""
        return super().to_host(own_path(_without_trees(text)))

    def to_submitter(self, text: str) -> str:
        """Return a string in which the paths in any version of the project are the submitter's."""
        return Move(self.old, project_path(self.new)).to_submitter(_without_trees(text))


class FarTreeMove(NearTreeMove):
    """The same on another machine, where an equal path is another file."""

    __slots__ = ()
    _match_to_host = Move._match_to_host
