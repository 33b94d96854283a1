"""Restore the variable ``_lakeshore`` after a restart.

This happens on its first use, so that ``%load_ext lakeshore`` opens no store and contacts no host.
"""

from __future__ import annotations

import re
from types import CodeType
from typing import Any, Final

from lakeshore.analysis.bytecode import globals_read, identifiers, string_constants
from lakeshore.errors import LakeshoreError
from lakeshore.notebook.origin import notebook_path
from lakeshore.notebook.planes import impatient
from lakeshore.notebook.tables import say
from lakeshore.planes.contract import Plane
from lakeshore.planes.default import chosen_plane, default_plane
from lakeshore.planes.place import working_folder

VARIABLE: Final = "_lakeshore"
_MENTION: Final = re.compile(rf"\b{VARIABLE}\b")


class LastJob:
    """Gives the variable the notebook's latest job or sweep, until the kernel or the user assigns it."""

    def __init__(self, shell: Any) -> None:
        self._shell = shell
        self._restored: str | list[str] | None = None
        self._plane: Plane | None = None

    def restore_for(self, code: CodeType) -> None:
        """Restore the variable if a statement uses it. An unavailable plane only causes a note."""
        if self._is_needed() and _uses_variable(code):
            try:
                self.restore()
            except LakeshoreError as error:
                say([f"{VARIABLE} could not be restored: {error}"])

    def restore(self) -> None:
        """Restore the variable from the default plane. It is undefined if the notebook has no job there."""
        if not self._is_needed():
            return
        from lakeshore.operations.runs import latest_jobs  # most kernels never need it

        plane = default_plane()
        notebook = notebook_path(self._shell)
        jobs = latest_jobs(impatient(plane), notebook, working_folder())
        self._restored = jobs
        self._plane = plane
        if jobs is None:
            self._shell.user_ns.pop(VARIABLE, None)
            return
        self._shell.user_ns[VARIABLE] = jobs
        what = f"job, {jobs}" if isinstance(jobs, str) else f"sweep, which starts with job {jobs[0]}"
        say([f"{VARIABLE} is this {'notebook' if notebook else 'directory'}'s latest {what}"])

    def _is_needed(self) -> bool:
        namespace = self._shell.user_ns
        if VARIABLE not in namespace:
            return True
        is_restored = self._restored is not None and namespace[VARIABLE] is self._restored
        return is_restored and chosen_plane() is not self._plane  # as after `%lakeshore connect`


def _uses_variable(code: CodeType) -> bool:
    names = identifiers(code)
    if VARIABLE in names:  # much faster than reading the instructions
        return VARIABLE in globals_read(code)
    is_magic = "get_ipython" in names
    return is_magic and any(map(_MENTION.search, string_constants(code)))
