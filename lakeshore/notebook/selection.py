"""Find the jobs that a REF refers to, on the default plane or on one that `--plane` has named."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import partial
from typing import Any

from IPython.core.error import UsageError

from lakeshore.base.short_ids import shorten_ids
from lakeshore.errors import DispatchError, UnknownInvocation
from lakeshore.notebook import job_refs
from lakeshore.notebook.planes import impatient, named_planes
from lakeshore.planes.contract import Plane
from lakeshore.planes.default import default_plane


def find_jobs(ref: str, names: dict[str, Any], *, newest: bool = True) -> tuple[Plane, list[str]]:
    """Return the plane and the ids that a REF refers to. Planes from an earlier `--plane` are searched too.

    If several jobs have the name, the newest is selected. Commands that change jobs pass ``newest=False``.
    """
    return on_any_plane(partial(job_refs.resolve, ref=ref, namespace=names, newest=newest))


def find_by_plane(refs: list[str], names: dict[str, Any]) -> list[tuple[Plane, list[str]]]:
    """Return the ids of the jobs to change, grouped by plane, so that one action sees all of its jobs."""
    groups: dict[int, tuple[Plane, list[str]]] = {}
    for ref in refs:
        plane, ids = find_jobs(ref, names, newest=False)
        groups.setdefault(id(plane), (plane, []))[1].extend(ids)
    return [(impatient(plane), ids) for plane, ids in groups.values()]


def on_one_plane(command: str, groups: list[tuple[Plane, list[str]]]) -> tuple[Plane, list[str]]:
    """Join the ids of several REFs, which must be on the same plane."""
    plane = groups[0][0]
    if any(other is not plane for other, _ in groups):
        raise UsageError(
            f"%lakeshore {command}: these jobs were submitted to different stores or control planes. Run a "
            f"separate %lakeshore {command} for each store or control plane."
        )
    return plane, [id for _, ids in groups for id in ids]


def on_any_plane(resolve: Callable[[Plane], list[str]]) -> tuple[Plane, list[str]]:
    """Call `resolve` with the default plane, and then with each named one until it finds the jobs."""
    try:
        return default_plane(), resolve(impatient(default_plane()))
    except UnknownInvocation:
        for plane in named_planes():
            with contextlib.suppress(DispatchError):  # the job is not there, or the plane is unavailable
                return plane, resolve(impatient(plane))
        raise


def find_sweep(shell: Any, ref: str, names: dict[str, Any]) -> tuple[Plane, list[str]]:
    """Like `find_jobs`, but a sweep's name refers to all its jobs."""
    from lakeshore.notebook import sweep_refs
    from lakeshore.notebook.origin import notebook_path

    notebook = notebook_path(shell)
    return on_any_plane(partial(sweep_refs.resolve, ref=ref, namespace=names, notebook=notebook))


def find_job(ref: str, names: dict[str, Any]) -> tuple[Plane, str]:
    """Return the plane and the id of the single job that a REF refers to."""
    plane, ids = find_jobs(ref, names)
    if len(ids) > 1:
        raise UnknownInvocation(
            f"expected one job, but {ref} holds {len(ids)} job ids. "
            f"Pass a single id, such as {shorten_ids(ids[0])}."
        )
    return impatient(plane), ids[0]
