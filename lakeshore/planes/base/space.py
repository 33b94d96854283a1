"""The optional methods that show and free the space of a store."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Self

from lakeshore.planes.base.core import CorePlane, finished_states, not_supported
from lakeshore.planes.contract import check_number, check_whole, ids_of
from lakeshore.states import TERMINAL

if TYPE_CHECKING:
    from lakeshore.planes.space import Removal, Space


class SpacePlane(CorePlane):
    """The part of `BasePlane` that measures and deletes stored data."""

    _pruned_owner: str | None = None
    """If this is set, `prune`, `prunable` and `drop_superseded` apply only to the jobs of this owner."""

    @contextlib.contextmanager
    def pruning_only(self, owner: str | None) -> Iterator[Self]:
        """Yield a plane on which `prune`, `prunable` and `drop_superseded` apply to the jobs of one owner.

        None means all jobs. Outside this block, they apply to the jobs of a personal token's user.
        """
        earlier = self._pruned_owner
        self._pruned_owner = owner
        try:
            yield self
        finally:
            self._pruned_owner = earlier

    def compact(self) -> None:
        """Reclaim the disk space of deleted jobs, if that is worthwhile and possible from this process."""

    def space(self, n_jobs: int = 5) -> Space:
        """Return the size of the store, the free space of its disk, and up to `n_jobs` of its largest jobs.

        Like the next four methods, this raises `NotSupported` on a control plane that is too old.
        """
        return self._space(check_whole(n_jobs, "n_jobs", 0))

    def prunable(self, older_than: float, states: Iterable[str] = tuple(sorted(TERMINAL))) -> Removal:
        """Return what `prune` would delete."""
        return self._prunable(check_number(older_than, "older_than", minimum=0), finished_states(states))

    def delete(self, ids: Iterable[str], *, dry_run: bool = False) -> Removal:
        """Delete finished jobs as `prune` does, but by id. Ids that do not exist are ignored."""
        return self._delete(list(dict.fromkeys(ids_of(ids, "ids"))), bool(dry_run))

    def drop_superseded(self, *, dry_run: bool = False) -> Removal:
        """Delete the large variables and snapshots of the cells that have succeeded again since.

        The jobs stay, and get the tag `planes.space.DROPPED_TAG`. Data that anything else uses stays too.
        """
        return self._drop_superseded(bool(dry_run))

    def delete_unknown_files(self, older_than: float, *, dry_run: bool = False, quick: bool = False) -> int:
        """Delete the large data and stored files that the database does not list, and return their size.

        With `quick`, a server leaves out the files in an object store, which is slow to list.
        """
        seconds = check_number(older_than, "older_than", minimum=0)
        return self._delete_unknown_files(seconds, bool(dry_run), bool(quick))

    def _space(self, n_jobs: int) -> Space:
        raise not_supported("space")

    def _prunable(self, older_than: float, states: list[str]) -> Removal:
        raise not_supported("prunable")

    def _delete(self, ids: list[str], dry_run: bool) -> Removal:
        raise not_supported("delete")

    def _drop_superseded(self, dry_run: bool) -> Removal:
        raise not_supported("drop_superseded")

    def _delete_unknown_files(self, older_than: float, dry_run: bool, quick: bool) -> int:
        raise not_supported("delete_unknown_files")
