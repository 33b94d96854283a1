"""`%lakeshore load`: bring the variables of a job into the notebook."""

from __future__ import annotations

import argparse
from functools import partial
from typing import Any

from IPython.core.error import UsageError

from lakeshore.notebook.run.grid.loading import best_job
from lakeshore.notebook.selection import find_sweep
from lakeshore.notebook.tables import say
from lakeshore.notebook.variables import load_into, require_consent
from lakeshore.notebook.waiting import after_waiting, last_save, wait_with_workers


def load(shell: Any, options: argparse.Namespace, names: dict[str, Any]) -> None:
    """Wait for a job, and load its variables into the notebook. Of several jobs, take the best."""
    if options.ref == "_lakeshore" and options.ref not in names:
        raise UsageError(
            "this kernel has not started a job. Pass a job's id or name, as in %lakeshore load JOB. To list "
            "jobs, run %lakeshore ls."
        )
    plane, ids = find_sweep(shell, options.ref, names)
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
