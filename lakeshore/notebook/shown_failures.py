"""Which error a panel shows. ``%debug`` opens the one shown last, unless an exception has followed it."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any, Final

from lakeshore.base.caching import remember
from lakeshore.planes.contract import Plane
from lakeshore.queues.failures import FailedJob
from lakeshore.states import TERMINAL, State

_MARK: Final = "_lakeshore_precedes_failure"
"""An attribute of the kernel's last exception. A reference to that would keep its frames alive."""

_seen: dict[tuple[str, int], None] = {}
_last: list[tuple[FailedJob, int]] = []


def error_of(row: Mapping[str, Any]) -> tuple[str | None, str | None]:
    """Return the error and the traceback to show for a job. A retry shows those of the attempt before."""
    error, traceback = row["error"], row.get("traceback")
    if row["state"] == State.FAILED or (row["state"] == State.CANCELLED and "interrupted_at" in row):
        return error, traceback
    if row["state"] not in TERMINAL and traceback:
        return f"an earlier attempt failed with {error}", traceback
    return None, None


def note(plane: Plane, row: Mapping[str, Any]) -> None:
    """Note the row that a panel shows. Only a new failure with a traceback has an effect."""
    if not error_of(row)[1]:
        return
    failed_claim = row["fence"] - (row["state"] == State.RUNNING)
    if (row["id"], failed_claim) in _seen:
        return
    remember(_seen, (row["id"], failed_claim), None, most=100_000)
    number = _last[0][1] + 1 if _last else 0
    error = getattr(sys, "last_value", None)
    if isinstance(error, BaseException):
        vars(error)[_MARK] = number
    _last[:] = [(FailedJob(plane, row["id"]), number)]


def latest() -> FailedJob | None:
    """Return the job whose failure was shown last, unless the kernel has had an exception since."""
    error = getattr(sys, "last_value", None)
    for job, number in _last:
        if not isinstance(error, BaseException) or vars(error).get(_MARK) == number:
            return job
    return None
