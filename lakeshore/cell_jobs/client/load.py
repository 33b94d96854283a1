"""`%lakeshore load`: bring the variables of a job into the notebook."""

from __future__ import annotations

import argparse
import shlex
from functools import partial
from typing import Any

from IPython.core.error import UsageError

from lakeshore.cell_jobs.client.session import session_of
from lakeshore.cell_jobs.sweeps.loading import best_job
from lakeshore.cell_jobs.variables import load_into, require_consent
from lakeshore.notebook.selection import find_sweep
from lakeshore.notebook.tables import say
from lakeshore.notebook.waiting import after_waiting, last_save, wait_with_workers
from lakeshore.operations.summary import name_of
from lakeshore.planes.contract import Plane


def load(shell: Any, options: argparse.Namespace, names: dict[str, Any]) -> None:
    """Wait for a job, and load its variables into the notebook. Of several jobs, take the best."""
    plane, ids = _jobs(shell, options, names)
    require_consent(shell, plane, is_given=options.allow_pickled)
    if not options.now:
        saved = last_save(plane, ids[0]) if len(ids) == 1 else ""
        if saved:
            say([f"waiting for the job, which was {saved}. To load that snapshot instead, add --now"])
        wait_with_workers(plane, ids)
    if len(ids) > 1:
        best, why = best_job(plane, ids, options)
        say([why])
        ids = [best]
    check_trust = partial(require_consent, shell, plane, ids[0], is_given=options.allow_pickled)
    after_waiting(plane, ids)
    lines = load_into(shell, plane, ids[0], check_trust, options.names, now=options.now)
    say(lines)


def _jobs(shell: Any, options: argparse.Namespace, names: dict[str, Any]) -> tuple[Plane, list[str]]:
    """Return the jobs to load. If `options` has no reference, set the one that messages should use."""
    if options.ref is None:
        session = session_of(shell)
        last = names.get("_lakeshore")
        waiting = session.unloaded.latest()
        # Each `run` cell since the background cell has become the last job.
        if waiting is not None and isinstance(last, str) and session.jobs.has_finished(last):
            plane, ids = waiting
            options.ref = shlex.quote(name_of(plane, ids[-1]) or ids[-1])
            return plane, ids
        options.ref = "_lakeshore"
        session.hook.last_job.restore()
        names = shell.user_ns
    if options.ref == "_lakeshore" and options.ref not in names:
        raise UsageError(
            "this notebook has not started a job in this store. If its jobs ran on a host, connect to that "
            "first. Otherwise pass a job's id or name, as in %lakeshore load JOB. To list jobs, run "
            "%lakeshore ls."
        )
    return find_sweep(shell, options.ref, names)
