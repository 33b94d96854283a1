"""Tells whether calls are submitted by a notebook, or by one of its jobs."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from types import ModuleType
from typing import TYPE_CHECKING, Any

from lakeshore.base.processes.identity import this_process
from lakeshore.wire.parcel_calls import Environment

if TYPE_CHECKING:
    from lakeshore.functions.project.bundle import ModuleSource


@dataclass
class _OfJob:
    """What the running job has got from its submitter, and passes on to the calls that it submits."""

    kernel: str = ""
    environment: Environment | None = None
    imports: list[str] = field(default_factory=list)
    modules: Mapping[str, ModuleSource] = field(default_factory=dict)
    main: ModuleType | None = None


of_job = _OfJob()


def notebook_shell() -> Any:
    """Return the shell of a kernel, of a terminal with the extension, or of a `run` cell, or else None."""
    if "IPython" not in sys.modules:
        return None
    with contextlib.suppress(Exception):  # a stub in place of IPython may raise anything
        shell = sys.modules["IPython.core.interactiveshell"].InteractiveShell._instance
        is_of_cell = type(shell).__module__ == "lakeshore.cells.shell"
        if is_of_cell or hasattr(shell, "kernel") or hasattr(shell, "_lakeshore_session"):
            return shell
    return None


def kernel() -> str:
    """Return what identifies the notebook's process, or "" for any other submitter."""
    return of_job.kernel or ("" if notebook_shell() is None else this_process())


def is_in_notebook() -> bool:
    """Return whether a notebook or one of its jobs submits."""
    return bool(kernel())
