"""`%lakeshore rerun`: repeat jobs, and show their panel."""

from __future__ import annotations

import argparse
from typing import Any

from lakeshore.base import hooks
from lakeshore.notebook import job_refs, windows
from lakeshore.notebook.compare import ComparedIds
from lakeshore.notebook.panels.live_panel import show_jobs
from lakeshore.notebook.selection import find_sweep
from lakeshore.planes.base import existing_row


def rerun(shell: Any, options: argparse.Namespace, names: dict[str, Any]) -> str | list[str]:
    """Return the new job's id, or the ids of a new sweep."""
    plane, originals = find_sweep(shell, options.ref, names)
    ids = hooks.rerun(plane, originals)
    made = shell.user_ns["_lakeshore"] = ids[0] if len(ids) == 1 else ComparedIds(ids)
    if "origin" in getattr(job_refs.envelope_of(plane, ids[0]), "cfg", ()):  # a program has its own workers
        windows.ensure_worker(plane, existing_row(plane, ids[0])["queue"])
    with job_refs.interruptible(plane, ids):
        panel = show_jobs(
            plane, ids, name=options.ref if len(ids) > 1 else None, text=options.text, waits=options.wait
        )
        if options.wait:
            panel.wait()
    if options.wait:
        job_refs.bring_back_files(plane, ids)
        job_refs.raise_failure(job_refs.outcomes_of(plane, ids, results=False))
    return made
