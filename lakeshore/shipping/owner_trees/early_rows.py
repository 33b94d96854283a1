"""Merge the rows of a running job early, if a new job was sent a copy of them.

The owner has fetched that copy from the running job. As a newer version, it would replace the rows of other
jobs in the projects, and its own rows would be added a second time when the running job ends.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from pathlib import Path

from lakeshore.outputs import rows
from lakeshore.outputs.tree_area import TreeArea
from lakeshore.shipping.own_folders.appends import MOST_BYTES
from lakeshore.shipping.own_folders.baseline import Baseline
from lakeshore.shipping.owner_trees.leaving import Leaving
from lakeshore.shipping.owner_trees.programs import note_uses_so_far
from lakeshore.shipping.owner_trees.tree import OwnerTree, PlacedJob
from lakeshore.wire.content import name_of, size_of
from lakeshore.wire.large import Source


def merge_fetched_rows(area: TreeArea, sent: Mapping[str, str]) -> None:
    """Do so for the `sent` content names, by their paths in the projects. Call this within a turn."""
    logs = {name: content for name, content in sent.items() if rows.has_suffix(name, rows.LOGS)}
    for claim in area.running.iterdir() if logs else ():
        job = PlacedJob.read(area, claim.name)
        if job is None or job.is_swept or job.record.state != "running":  # a sweep merges its own rows
            continue
        if job.parent is not None and (area.running / job.parent).exists():  # its rows go to that job
            continue
        started_at = claim.stat().st_mtime
        names = [name for name, content in logs.items() if _is_copy_of(job.own / name, content, started_at)]
        if names:
            _merge(job, {name: size_of(logs[name]) for name in names})


def _is_copy_of(path: Path, content: str, written_since: float) -> bool:
    """Return whether a content is the beginning of a file that a job has written."""
    size_bytes = size_of(content)
    with contextlib.suppress(OSError):  # the job has no such file
        if path.is_symlink() or path.stat().st_mtime < written_since or size_bytes > MOST_BYTES:
            return False
        return name_of(Source.of(rows.start_of(path, size_bytes))) == content
    return False


def _merge(job: PlacedJob, sizes: Mapping[str, int]) -> None:
    tree = OwnerTree(job, Baseline.read(job.baseline))
    note_uses_so_far(tree)
    leaving = Leaving(tree, job.project)
    for name, size_bytes in sizes.items():
        with contextlib.suppress(FileNotFoundError):  # the job has just removed it
            if size_bytes > tree.first_size(name) and _has_only_appended(tree, name):
                leaving.merge_so_far(name)
    job.save_facts()


def _has_only_appended(tree: OwnerTree, name: str) -> bool:
    entry = tree.entries.get(name)
    original = Path(tree.baseline.source_of(entry)) if entry is not None and entry.is_file else None
    return tree.appends.is_append_only(name, original, tree.first_size(name))
