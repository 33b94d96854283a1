"""Free the files that deleted jobs have written with `run.write`, or in the directories of their owners."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Collection, Iterable
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple, Self

from lakeshore.base.text import plural, size, visible
from lakeshore.errors import DispatchError
from lakeshore.operations.frames import newest_of
from lakeshore.operations.space import prunable
from lakeshore.outputs import freeing
from lakeshore.outputs.layout import known_ledgers
from lakeshore.outputs.owner_folders import OwnerFolder
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.space import Removal
from lakeshore.planes.store_names import store_of

_log = logging.getLogger("lakeshore.files")
_NAMES_SHOWN: Final = 20
_JOBS_AT_ONCE: Final = 500
_ON_SERVER: Final = "the control plane's storage"


class Expiry(NamedTuple):
    """The jobs that a prune is about to delete."""

    older_than: float
    states: Collection[str]


def discard_versions(plane: Plane, ids: list[str], is_last: bool) -> None:
    """Delete this machine's copies of the files of jobs that a store has just deleted."""
    for ledger in known_ledgers():
        try:
            freeing.discard(ledger, ids, store_of(plane), is_last=is_last)
        except OSError as exc:
            _log.warning("the copies of deleted jobs' files stay in %s: %s", ledger.folder, exc)


def deleted_among(plane: Plane, ids: Iterable[str], expiry: Expiry | None = None) -> set[str]:
    """Return those of the jobs that do not exist, or that a prune with `expiry` would delete."""
    deleted: set[str] = set()
    unread = list(ids)
    while batch := unread[-_JOBS_AT_ONCE:]:
        # No row has this version, so the answer has each row, but not its envelope.
        rows = newest_of(plane, dict.fromkeys(batch, -1), {}, most=2).rows
        unread[-_JOBS_AT_ONCE:] = [
            id for id in batch if rows and id not in rows
        ]  # the answer has a size limit
        deleted.update(id for id, (_, row) in rows.items() if row is None)
        if expiry is not None:
            before = time.time() - expiry.older_than
            ended = {id: row for id, (_, row) in rows.items() if row and row["state"] in expiry.states}
            old = {id for id, row in ended.items() if (row["finished_at"] or before) <= before}
            deleted |= old - capabilities(plane).delete(old, dry_run=True).refused.keys()
    return deleted


def _free_files(
    plane: Plane, root: Path, *, dry_run: bool, expiry: Expiry | None = None
) -> dict[str, freeing.Freed]:
    """Delete the files of deleted jobs on this machine and on a server. Return their size in each place."""
    assert dry_run or expiry is None
    sizes = {}
    remote = capabilities(plane).remote
    if remote is not None:
        sizes[_ON_SERVER] = freeing.Freed(remote.free_left_files(dry_run, expiry), [])
    places: dict[Path, Callable[..., freeing.Freed]] = {each.path: each.free for each in OwnerFolder.all()}
    places |= {ledger.root: partial(freeing.free, ledger) for ledger in known_ledgers(root)}
    for path, free in places.items():
        try:
            sizes[str(path)] = free(
                store_of(plane), lambda ids: deleted_among(plane, ids, expiry), dry_run=dry_run
            )
        except OSError as exc:
            raise DispatchError(
                f"cannot free the files in {path} ({exc}). Check the permissions of that directory."
            ) from None
    return {place: freed for place, freed in sizes.items() if freed.n_bytes or freed.names}


class FilePruning(NamedTuple):
    """What ``prune --files`` deletes: the number of jobs if an age was given, and the bytes in each place."""

    n_jobs: int | None
    sizes: dict[str, freeing.Freed]

    @classmethod
    def measure(cls, plane: Plane, root: Path, expiry: Expiry | None) -> Self:
        """Return what would be deleted. `root` is searched besides the roots of this user's workers."""
        sizes = _free_files(plane, root, dry_run=True, expiry=expiry)
        return cls(None if expiry is None else prunable(plane, *expiry).n_jobs, sizes)

    def delete_files(self, plane: Plane, root: Path) -> Self:
        """Delete the files, after the jobs. Return what was deleted."""
        sizes = _free_files(plane, root, dry_run=False) if self.sizes else {}
        # Pruning the jobs has already freed a part of the measured size.
        return self if self.n_jobs else self._replace(sizes=sizes)

    @property
    def removal(self) -> Removal:
        """The totals."""
        return Removal(self.n_jobs or 0, sum(freed.n_bytes for freed in self.sizes.values()), {})

    def text(self, *, dry_run: bool) -> str:
        """Return a line for the jobs, and one for each place. A dry run also names the first files."""
        verb = "would be deleted" if dry_run else "deleted"
        lines = []
        for place, freed in self.sizes.items():
            lines.append(f"{size(freed.n_bytes)} of jobs' files {verb} from {visible(place)}")
            names = freed.names if dry_run else []
            lines += [f"  {visible(name)}" for name in names[:_NAMES_SHOWN]]
            if len(names) > _NAMES_SHOWN:
                lines.append(f"  and {len(names) - _NAMES_SHOWN:,} more")
        lines = lines or ["deleted jobs have left no files"]
        if self.n_jobs is not None:
            lines.insert(0, f"{self.n_jobs:,} {plural(self.n_jobs, 'job')} {verb}")
        return "\n".join(lines)
