"""What `%%lakeshore submit` does once its jobs are stored: show notes and the panel, and wait."""

from __future__ import annotations

import argparse
import math
import time
from collections.abc import Callable
from typing import Any

from lakeshore.base.text import age, first_line
from lakeshore.notebook import job_refs
from lakeshore.notebook.submit.planner import Plan
from lakeshore.operations.interrupts import is_interrupted
from lakeshore.operations.ownership import typed_key
from lakeshore.operations.summary import name_of
from lakeshore.planes.contract import Plane


def follow(
    shell: Any, plane: Plane, shape: Any, ids: list[str], options: argparse.Namespace, show: Callable[[], Any]
) -> None:
    """Display the panel that `show` returns, and wait for the jobs if `--wait` was given.

    `shape` has the `ids` in the structure of the cell's calls.
    """
    __tracebackhide__ = True
    if options.quiet and options.wait is None:
        return
    with job_refs.interruptible(plane, ids, options.on_interrupt):
        panel = None
        if not options.quiet:
            panel = show()
        if options.wait is None:
            return
        started = time.monotonic()
        if panel is not None:
            panel.wait(None if options.wait == math.inf else options.wait)
        remaining = max(0.0, options.wait - (time.monotonic() - started))
        outcomes = job_refs.outcomes_of(plane, ids, timeout=remaining, results=bool(options.result))
    job_refs.bring_back_files(plane, ids)
    only_job_failed = isinstance(shape, str) and isinstance(outcomes[0], job_refs.Failure)
    if options.result and not only_job_failed:
        shell.user_ns[options.result] = job_refs.fill_shape(shape, outcomes)
    if panel is not None and only_job_failed:
        error = outcomes[0].error
        error.args = (first_line(str(error), 300),)  # the panel already shows the traceback
    job_refs.raise_failure(outcomes)


def existing_key_note(plane: Plane, key: str | None, id: str, *, has_changed: bool) -> str:
    """Return the note about an existing job with the same key, or an empty string if that job is gone."""
    row = plane.get(id)
    if row is None:
        return ""
    ending = " after an interrupt" if is_interrupted(row) else ""
    state = f"{row['state']}{ending}, submitted {age(row['submitted_at'])}"
    line = f"key {typed_key(row, key)!r} exists ({state}). No new job was submitted"
    if has_changed:
        line += (
            f". The cell has changed since then, but the panel shows the existing job, "
            f"{name_of(plane, id) or 'which has no name'}. Use another --key to submit the changed cell"
        )
    if row["state"] in ("failed", "cancelled"):
        line += f". Run the existing job again with %lakeshore requeue {id}"
    return line


def variables_of(plan: Plan, options: argparse.Namespace) -> list[str]:
    """Return the names under which the magics find the jobs of a cell."""
    return [name for name in (*plan.targets, options.out) if name]


def assign_ids(namespace: dict[str, Any], plan: Plan, options: argparse.Namespace, shape: Any) -> None:
    """Give the notebook the ids of a cell's jobs. A whole cell leaves its own variables unchanged."""
    is_whole = plan.shape == "cell"
    for name in plan.targets if is_whole else ():
        job_refs.remember(name, shape, job_refs.ids_in(namespace.get(name)))
    names = [name for name in (*(() if is_whole else plan.targets), options.out, "_lakeshore") if name]
    job_refs.forget(names)
    namespace.update(dict.fromkeys(names, shape))
