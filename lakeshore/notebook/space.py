"""The magics that free the space of a store, and the warning before its disk fills."""

from __future__ import annotations

import argparse
import contextlib
import sys
import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, Final

from IPython.core.error import UsageError

from lakeshore.base.text import exact_duration, plural, size
from lakeshore.context import run
from lakeshore.errors import DispatchError
from lakeshore.notebook import job_refs, sweep_refs
from lakeshore.notebook.panels.surface import can_ask
from lakeshore.notebook.planes import flag, impatient
from lakeshore.notebook.tables import Count, say
from lakeshore.operations import space
from lakeshore.operations.prune_progress import ProgressLines
from lakeshore.operations.space import kept_text, unfetched_jobs
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane
from lakeshore.planes.space import Removal, Space
from lakeshore.states import TERMINAL

DEFAULT_AGE: Final = 30 * 86400.0
CHECK_SECONDS: Final = 60.0
"""How often the disk is checked after cells that store little."""
_AMPLE_BYTES: Final = 20 * 1024**3
"""More free space than this is low only for a store that grows by half as much with one cell."""


def jobs_to_delete(plane: Plane, ref: str, namespace: Mapping[str, Any], notebook: str | None) -> list[str]:
    """Return the ids that a REF refers to. Some jobs of a variable may have been deleted already."""
    ids = list(job_refs.ids_in(namespace.get(ref)))
    held = [] if job_refs.job_of(ref, ids) else [id for id in ids if plane.get(id) is not None]
    return held or sweep_refs.resolve(plane, ref, namespace, notebook, newest=False)


def delete(shell: Any, options: argparse.Namespace, plane: Plane, ids: list[str]) -> Count:
    """Carry out ``%lakeshore delete``."""
    _update_holds(plane)
    is_many = len(ids) > len(options.refs)
    if is_many and not (options.dry_run or options.yes) and can_ask(shell):
        count = space.delete(plane, ids, dry_run=True).n_jobs
        if count and not _agrees(f"Delete {count:,} {plural(count, 'job')}"):
            return Count(0, "no job was deleted")
    removal = space.delete(plane, ids, dry_run=options.dry_run)
    text = space.deleted_text(removal, dry_run=options.dry_run)
    if not removal.n_jobs:
        raise UsageError(text)
    return Count(removal.n_jobs, text)


def prune(shell: Any, options: argparse.Namespace, plane: Plane) -> Count:
    """Carry out ``%lakeshore prune``."""
    _update_holds(plane)
    if options.files:
        return _prune_files(shell, options, plane)
    if options.superseded:
        if options.older_than is not None or options.state:
            raise UsageError("--superseded cannot be combined with --older-than or --state.")
        removal = capabilities(plane).drop_superseded(dry_run=options.dry_run)
        return Count(removal.n_jobs, space.superseded_text(removal, dry_run=options.dry_run))
    older_than = DEFAULT_AGE if options.older_than is None else options.older_than
    which = "" if options.state is None else f"{' or '.join(options.state)} "
    when = f" more than {exact_duration(older_than)} ago" if older_than else ""

    def count(verb: str, removal: Removal) -> Count:
        number = removal.n_jobs
        freed = f" ({size(removal.freed_bytes)})" if removal.freed_bytes else ""
        return Count(number, f"{verb} {number} {which}{plural(number, 'job')} that finished{when}{freed}")

    _name_kept(plane, older_than, options.state)

    if options.dry_run or (not options.yes and can_ask(shell)):
        removal = space.prunable(plane, older_than, options.state)
        if options.dry_run:
            return count("would remove", removal)
        if removal.n_jobs and not _agrees(repr(count("Remove", removal))):
            return Count(0, "removed nothing")
    return count("removed", space.prune(plane, older_than, options.state, ProgressLines(print)))


def _prune_files(shell: Any, options: argparse.Namespace, plane: Plane) -> Count:
    from lakeshore.operations.left_files import Expiry, FilePruning  # every submit imports this module

    if options.superseded:
        raise UsageError("--files cannot be combined with --superseded.")
    if options.state and options.older_than is None:
        raise UsageError("with --files, --state requires --older-than, for example --older-than 30d.")
    expiry = None if options.older_than is None else Expiry(options.older_than, options.state or TERMINAL)
    if expiry is not None:
        _name_kept(plane, *expiry)
    plan = FilePruning.measure(plane, run.root, expiry)
    if options.dry_run:
        return Count(plan.removal.n_jobs, plan.text(dry_run=True))
    if plan.sizes or plan.n_jobs:
        print(plan.text(dry_run=True))  # noqa: T201 - output for the user
        if not (options.yes or can_ask(shell)):
            raise UsageError(
                "nothing was deleted, because this front end cannot ask for confirmation. Add --yes."
            )
        if not options.yes and input("Delete them permanently? [y/N] ").strip().lower() not in ("y", "yes"):
            return Count(0, "removed nothing")
    if expiry is not None:
        plan = plan._replace(n_jobs=space.prune(plane, *expiry, ProgressLines(print)).n_jobs)
    plan = plan.delete_files(plane, run.root)
    return Count(plan.removal.n_jobs, plan.text(dry_run=False))


def _update_holds(plane: Plane) -> None:
    """Take account of the placeholders that were made or deleted outside this kernel."""
    from lakeshore.shipping.holds import update_holds  # every submit imports this module

    say(update_holds(plane))


def _name_kept(plane: Plane, older_than: float, states: Collection[str] | None) -> None:
    if kept := unfetched_jobs(plane, older_than, states):
        say([kept_text(kept, command="%lakeshore")])


def _agrees(question: str) -> bool:
    return input(f"{question}, including results and logs? [y/N] ").strip().lower() in ("y", "yes")


@dataclass(slots=True)
class _Disk:
    """What the kernel knows about the disk of one store.

    Attributes
    ----------
    warned_bytes : int or None
        The free space at the time of the warning, or None if the user has not been warned.
    """

    checked_at: float = field(default_factory=time.monotonic)
    size_bytes: int | None = None
    warned_bytes: int | None = None


_disks: dict[str, _Disk] = {}


def warn_if_low(plane: Plane, *, has_grown: bool) -> None:
    """Warn if the store's disk is nearly full. The next warning comes only after space has been freed."""
    disk = _disks.setdefault(repr(plane), _Disk())
    if not has_grown and time.monotonic() < disk.checked_at + CHECK_SECONDS:
        return
    disk.checked_at = time.monotonic()
    with contextlib.suppress(DispatchError):  # the cell itself has succeeded
        found = capabilities(impatient(plane)).space(0)
        if found.free_bytes is None:
            return
        growth = 0 if disk.size_bytes is None else found.size_bytes - disk.size_bytes
        disk.size_bytes = found.size_bytes
        if not _is_low(found, growth):
            if disk.warned_bytes is not None and found.free_bytes > 2 * disk.warned_bytes:
                disk.warned_bytes = None
        elif disk.warned_bytes is None:
            disk.warned_bytes = found.free_bytes
            sys.stderr.write(f"lakeshore: {_warning(plane, found)}\n")


def _is_low(found: Space, growth: int) -> bool:
    """Return whether the store is likely to fill its disk. A small store on a crowded disk is not."""
    assert found.free_bytes is not None
    assert found.disk_bytes is not None
    is_crowded = found.free_bytes < min(found.disk_bytes / 4, _AMPLE_BYTES)
    return found.free_bytes < 2 * growth or (is_crowded and found.free_bytes < 4 * found.size_bytes)


def _warning(plane: Plane, found: Space) -> str:
    freed_bytes = 0
    with contextlib.suppress(DispatchError):
        freed_bytes = capabilities(impatient(plane)).drop_superseded(dry_run=True).freed_bytes
    amount = f"{size(freed_bytes)} at present" if freed_bytes else "there are none yet"
    return (
        f"the store's disk is nearly full. The store takes {space.space_text(found)}. To delete the "
        f"variables of cells that have run again since ({amount}), run %lakeshore prune --superseded"
        f"{flag(plane)}. %lakeshore status lists the largest jobs, and %lakeshore delete removes them"
    )
