"""The job function of `%%lakeshore run`, which stored jobs refer to by name.

The worker calls `run_cell` in a process that runs the cells of one kernel and nothing else. A kernel imports
this module only to name the function, so the steps are in `lakeshore.cells.job_steps`.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from lakeshore.base.install import install_command
from lakeshore.cells.request import FORMATS, Cell
from lakeshore.errors import TransportError
from lakeshore.wire.codecs import fetch_result, given_results
from lakeshore.worker import output


def run_cell(
    parts: list[Any], *, cell: Cell, result: str | None = None, results: dict[str, str] | None = None
) -> Any:
    """Run a cell.

    Parameters
    ----------
    parts : list
        The bytes of the parcel that contains the cell's variables and settings.
    cell : Cell
        The cell's code, its environment and the parcel's records.
    result : str, optional
        Under ``%%lakeshore submit``, the job returns the value of these variables, such as ``"x, y"``, or the
        cell's last value if the string is empty.
    results : dict, optional
        The jobs whose results `result_of` returns in the cell: their full ids, by the ids that it passes.
    """
    sink = output.sink()
    if cell.get("format") not in FORMATS or sink is None:
        raise TransportError(
            "the cell was submitted in a format that this worker does not support (format "
            f"{cell.get('format')}). Upgrade lakeshore on the worker: {install_command(upgrade=True)}"
        )
    from lakeshore.cells.job_steps import run_steps  # a kernel does not need its hundred modules

    if results and (fetch := fetch_result.get()):
        given_results.set({id: partial(fetch, full) for id, full in results.items()})
    return run_steps(parts, cell, result, sink)
