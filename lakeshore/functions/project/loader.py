"""Gives a job the modules of its project, on every kind of worker."""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
from collections.abc import Callable, Hashable
from typing import TYPE_CHECKING, NamedTuple

from lakeshore.analysis.source_scan import is_inert
from lakeshore.functions.project import record
from lakeshore.functions.project.in_process import ModulesOfProcess
from lakeshore.functions.project.job_modules import JobModules
from lakeshore.functions.project.kept import Kept
from lakeshore.functions.project.locations import Locations
from lakeshore.functions.project.record import OpenContent, Project
from lakeshore.planes.paths import has_files_of
from lakeshore.shipping.moved_paths import moved
from lakeshore.tracking.accesses import OWN_TREE

if TYPE_CHECKING:
    from lakeshore.shipping.git_trees.mount import Mount

_spent: set[str] = set()
_idle: list[Kept] = []
"""The kept modules that no job is using. Each of several simultaneous jobs has its own."""


class Site(NamedTuple):
    """Where and how a job runs.

    Attributes
    ----------
    is_child : bool
        Whether the job has the process to itself.
    pool : str or None
        For a call of an executor or of joblib, what identifies its pool. As in a process pool, the calls
        share the state of their modules.
    files : hashable
        On a host, what identifies the files that were sent, which an import may read.
    """

    is_child: bool
    open_content: OpenContent
    note: Callable[[str], object]
    mount: Mount | None = None
    pool: str | None = None
    files: Hashable = None


def prepare(project: Project, site: Site, ending: contextlib.ExitStack) -> JobModules:
    """Return a job's modules. Call their `needs_new_process`, `open` and `begin`, then close `ending`."""
    bundle = record.bundle_in(project.get("bundle"), site.open_content)
    try:
        kept = _idle.pop()
    except IndexError:
        kept = Kept(_spent)
    kind: Callable[..., JobModules] = ModulesOfProcess
    if not site.is_child:
        from lakeshore.functions.project.on_thread import ModulesOfThread  # a child does not need its imports

        kind = ModulesOfThread
    job = kind(project, bundle, kept, Locations(bundle, site.mount), site.note)
    ending.callback(_end, job, site)
    if (
        site.files is None
        and site.mount is None
        and _is_near(project.get("machine"), project.get("submitter"))
    ):
        job.path = list(map(os.fsdecode, project.get("path", ())))
    if "spares" in project:
        job.spares = functools.cache(functools.partial(record.read, project["spares"], site.open_content))
    owner = (project.get("submitter"), tuple(job.path), site.pool, site.files, site.mount)
    move = moved.get()
    kept.enter("" if move is None else move.new.rpartition(OWN_TREE)[0])
    kept.check(bundle, owner, project.get("copied", ()), project.get("changed", ()))
    if not _keeps_state(project, site):
        kept.drop_overwritten(project.get("at"))
    _drop_users_of_copies(job, site)
    return job


def _keeps_state(project: Project, site: Site) -> bool:
    # The functions of a program may keep a model in a global, which its later jobs must not load again.
    return site.pool is not None or "surroundings" not in project


@functools.lru_cache(maxsize=16)
def _is_near(machine: str | None, process: str | None) -> bool:
    """Return whether a submitter's paths are valid here. The answer holds for all jobs of its process."""
    return has_files_of(machine)


def _drop_users_of_copies(job: JobModules, site: Site) -> None:
    """Drop the imported modules that may have the objects of another job's copies."""
    kept = job.kept
    users = kept.importing(job.project.get("copied", ()))
    # Importing a slow module for each of a thousand calls would make a pool useless.
    if site.pool is None or all(is_inert(each.version.source) for each in kept.modules.values()):
        kept.drop(users)


def _end(job: JobModules, site: Site) -> None:
    job.close()
    _drop_users_of_copies(job, site)
    assigned = job.project.get("assigned", ()) if site.pool is None else ()
    job.kept.reset(assigned, keeps_state=_keeps_state(job.project, site))
    _idle.append(job.kept)


@atexit.register
def hand_over() -> None:
    """Let go of the kept modules, since the process is ending."""
    for kept in _idle:
        kept.hand_over()
