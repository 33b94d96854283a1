"""The variables under which a notebook finds the jobs that a cell has submitted."""

from __future__ import annotations

import argparse
from typing import Any

from lakeshore.notebook import cell_targets, job_refs
from lakeshore.notebook.submit.planner import Plan


def variables_of(plan: Plan, options: argparse.Namespace) -> list[str]:
    """Return the names under which the magics find the jobs of a cell."""
    return [name for name in (*plan.targets, options.out) if name]


def assign_ids(namespace: dict[str, Any], plan: Plan, options: argparse.Namespace, shape: Any) -> None:
    """Give the notebook the ids of a cell's jobs. A whole cell leaves its own variables unchanged."""
    is_whole = plan.shape == "cell"
    for name in plan.targets if is_whole else ():
        cell_targets.remember(name, shape, job_refs.ids_in(namespace.get(name)))
    names = [name for name in (*(() if is_whole else plan.targets), options.out, "_lakeshore") if name]
    cell_targets.forget(names)
    namespace.update(dict.fromkeys(names, shape))
