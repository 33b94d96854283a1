"""What follows if a kernel has run cells before it began to observe them for `run`.

Those cells may have read files, changed modules and set libraries up, and any of that may have gone into a
later random value. No value of such a kernel therefore counts as redrawn, so only equal content finds a job.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterable, Mapping
from typing import Any

from lakeshore.analysis.syntax import first_line_of
from lakeshore.cell_jobs.reuse.derivations import Derivations, may_share
from lakeshore.cell_jobs.reuse.history.records import FAILED, Executed, Execution
from lakeshore.cell_jobs.reuse.light_record import LightRecord, MissedCell


def execution_of(cell: MissedCell, values: Mapping[str, Any]) -> Execution:
    """Return a cell for the history, which infers its statements up to the one that has failed."""
    execution = Execution(cell.count, cell.id, cell.text, first_line=sys.maxsize)
    failed = cell.failed
    if failed is not None and failed.trees:
        execution.first_line = first_line_of(failed.trees[0])
        source = ast.unparse(failed.trees[0])
        record = Executed(cell.count, execution.first_line, source, obstacle=FAILED, is_block=True)
        record.reads = {name for name in failed.reads if name in values}
        record.changes = {name for name in record.reads if may_share(values[name])}
        record.changes.update(name for name in failed.stores if name in values)
        execution.statements.append(record)
    return execution


def varying_among(names: Iterable[str], light: LightRecord, variables: Derivations) -> list[str]:
    """Return those of a job's inputs that will probably have other values after a restart."""
    names = list(names)
    entries = variables.entries_of(names)
    drawn = {name for name, entry in entries.items() if variables.present_trace(name, entry).draws}
    return sorted(drawn | light.varying.intersection(names))
