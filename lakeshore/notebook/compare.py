"""`%lakeshore compare`: show the recent runs of a cell, or any jobs, in one panel."""

from __future__ import annotations

import argparse
from typing import Any

from IPython.core.error import UsageError

from lakeshore.base.short_ids import shorten_ids
from lakeshore.base.text import plural
from lakeshore.notebook.origin import notebook_path
from lakeshore.notebook.panels.live_panel import show_jobs
from lakeshore.notebook.planes import impatient
from lakeshore.notebook.selection import find_sweep, on_one_plane
from lakeshore.notebook.tables import say
from lakeshore.operations.runs import ONLY_RUN, Runs, latest_runs, runs_of_cell
from lakeshore.planes.contract import Plane
from lakeshore.planes.default import default_plane
from lakeshore.planes.place import working_folder


class ComparedIds(list[str]):
    """The ids of the compared jobs. The panel shows them, so they are not displayed as a cell's value."""

    def __reduce__(self) -> tuple[type, tuple[list[str]]]:
        """Pickle as a plain list, so that a job can receive the value."""
        return list, (list(self),)

    def _ipython_display_(self) -> None:
        pass


def compare(shell: Any, options: argparse.Namespace, names: dict[str, Any]) -> ComparedIds:
    """Display the comparison, and return the ids of its jobs."""
    plane, runs = _selected(shell, options, names)
    if runs.n_older:
        n_all = runs.n_runs + runs.n_older
        older = f"{runs.n_older} older {plural(runs.n_older, 'run')}"
        say([f"leaving out {older}. To compare all, add --limit {n_all}"])
    elif len(runs.ids) == 1:
        say([ONLY_RUN])
    name = runs.title if len(runs.ids) > 1 else None
    show_jobs(plane, runs.ids, name=name, text=options.text, rank=options.rank)
    return ComparedIds(runs.ids)


def _selected(shell: Any, options: argparse.Namespace, names: dict[str, Any]) -> tuple[Plane, Runs]:
    if not options.refs:
        plane = default_plane()
        runs = latest_runs(impatient(plane), notebook_path(shell), working_folder(), options.limit)
        if runs is None:
            raise UsageError(
                "this notebook has no recent jobs to compare. Start a cell with %%lakeshore run, or name the "
                "jobs: %lakeshore compare REF REF ..."
            )
        return plane, runs
    plane, ids = on_one_plane("compare", [find_sweep(shell, ref, names) for ref in options.refs])
    ids = list(dict.fromkeys(ids))
    if len(ids) > 1:
        return plane, Runs(ids, "Comparison", n_runs=len(ids), n_older=0)
    runs = runs_of_cell(impatient(plane), ids[0], options.limit)
    if runs is None:
        raise UsageError(
            f"job {shorten_ids(ids[0])} was not submitted by a cell, so it has no other runs. "
            "Name at least two jobs: "
            "%lakeshore compare REF REF ..."
        )
    return plane, runs
