"""Show a job's files in the project, as far as that takes nothing from the user or from another job."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from lakeshore.base import copying
from lakeshore.shipping.own_folders.layout import Change, JobFolder, Placed, discard
from lakeshore.shipping.own_folders.tree import Tree
from lakeshore.shipping.returned import ABSENT, LINK_PREFIX, noting_problem, state_of

LIVE_BYTES: Final = 64 * 1024 * 1024
"""A larger file only appears when its job ends, and as a hard link."""


def is_vacant(state: str) -> bool:
    """Return whether the `state_of` a path is that of nothing, or of a link that stands for a file."""
    return state == ABSENT or state.startswith(LINK_PREFIX)


def publish_live(tree: Tree, names: Iterable[str]) -> None:
    """Update some paths while the job runs, so that its logs can be watched."""
    with tree.job.area.placing() as placed:
        for name in sorted(names):
            with contextlib.suppress(OSError):  # the job is changing it, and its end reports any problem
                file = tree.job.own / name
                if not file.is_symlink() and (not file.exists() or file.stat().st_size <= LIVE_BYTES):
                    _publish(tree, name, tree.change_of(name), placed)


def publish(tree: Tree) -> dict[str, str]:
    """Update all paths of a job that has ended. Return the reason for each name that failed."""
    job = tree.job
    problems: dict[str, str] = {}
    with job.area.placing() as placed:
        shown = (name for name, each in placed.items() if each.job == job.id)
        for name in [*sorted(set(shown) - job.record.changes.keys(), reverse=True), *job.record.changes]:
            with noting_problem(problems, name):
                _publish(tree, name, job.record.changes.get(name), placed)
        succeeded = [each for each in (job, *job.others()) if each.record.state == "succeeded"]
        if len(succeeded) >= min(2, len(job.record.members)):
            _replace_distinct(succeeded, job.record.sweep, placed)
    if len(succeeded) == len(job.record.members):
        discard(tree.baseline.path)
    return problems


def _publish(tree: Tree, name: str, change: Change | None, placed: dict[str, Placed]) -> None:
    job = tree.job
    shared = job.project / name
    kind = None if change is None else change.kind
    if kind != "written" and "share" in tree.appends.uses_of(name):
        placed[name] = Placed(job.id, state_of(shared), "shared")
        return
    source = (job.own if job.record.state == "running" else job.kept) / name
    if kind != "appended" and tree.appends.has_merged(name):
        _take_rows_back(tree, name, placed)
    state = state_of(shared)
    is_mine = placed.get(name) == Placed(job.id, state, "created")
    if is_mine and kind != "written":
        shared.unlink()
        del placed[name]
    if change is None:
        _remove_folder(job, name, placed)
    elif kind == "appended":
        _merge(tree, name, source, placed)
    elif kind == "folder" and state == ABSENT:
        shared.mkdir(parents=True)
        placed[name] = Placed(job.id, ABSENT, "created")
    elif kind != "written":
        return
    elif state == change.after and (name in tree.unkept or not is_mine):
        # A live copy is made again instead. If the job was writing meanwhile, that copy has the earlier
        # content with the later time.
        if name in tree.unkept:  # the job has written through a link
            placed[name] = Placed(job.id, state, "replaced")
    elif is_mine or (is_vacant(state) and is_vacant(change.before)):
        if not (is_mine and copying.extend(source, shared, LIVE_BYTES)):
            _put(source, shared)
        placed[name] = Placed(job.id, state_of(shared), "created")
    elif name in placed and placed[name].state == state and shared.lstat().st_nlink > 1:
        copying.put(shared, shared)  # a plain run of the cell would overwrite the other job's only version


def _put(source: Path, shared: Path) -> None:
    found = source.lstat()
    copying.put(source, shared, may_link=found.st_size > LIVE_BYTES and found.st_nlink == 1)


def _remove_folder(job: JobFolder, name: str, placed: dict[str, Placed]) -> None:
    if placed.get(name) == Placed(job.id, ABSENT, "created"):
        with contextlib.suppress(OSError):  # it has the files of others
            (job.project / name).rmdir()
            del placed[name]


def _merge(tree: Tree, name: str, source: Path, placed: dict[str, Placed]) -> None:
    job = tree.job
    shared = job.project / name
    entry = tree.entries.get(name)
    start = tree.first_size(name)
    with source.open("rb") as file:
        file.seek(start)
        added = file.read()
    if job.record.state == "running":  # the rows of another job must not land within a line or a record
        added = b"" if b"\0" in added else added[: added.rfind(b"\n") + 1]
    if entry is not None and entry.is_file and not shared.exists():  # a host has removed its copy
        copying.put(Path(tree.baseline.source_of(entry)), shared)
    if not shared.exists():
        shared.parent.mkdir(parents=True, exist_ok=True)
        shared.touch()
    job.release(name)
    tree.appends.merge(name, added, is_new=start == 0)
    placed[name] = Placed(job.id, state_of(shared), "merged")


def _take_rows_back(tree: Tree, name: str, placed: dict[str, Placed]) -> None:
    """Undo `_merge`, because the job has since replaced or removed the file."""
    shared = tree.job.project / name
    is_intact = name in placed and placed[name].state == state_of(shared)
    tree.appends.merge(name, b"", is_new=tree.first_size(name) == 0)
    if is_intact:
        placed[name] = placed[name]._replace(state=state_of(shared))
        if name not in tree.entries and shared.stat().st_size == 0:
            shared.unlink()
            del placed[name]


def _replace_distinct(jobs: list[JobFolder], sweep: str, placed: dict[str, Placed]) -> None:
    """Replace the older files that only one job has written, such as those of an earlier sweep."""
    writers = Counter(name for job in jobs for name in job.record.changes)
    for job in jobs:
        for name, change in job.record.changes.items():
            if (
                job.record.sweep != sweep
                or change.kind != "written"
                or writers[name] > 1
                or not change.before
            ):
                continue
            shared = job.project / name
            if state_of(shared) == change.before or (name not in placed and is_vacant(state_of(shared))):
                with contextlib.suppress(OSError):  # `load` tries again, and reports it
                    job.release(name)
                    _put(job.kept / name, shared)
                    placed[name] = Placed(job.id, state_of(shared), "replaced")
