"""Let a cell resume after a crash of its process alone, as it does after a crash of its worker.

Only an attempt that has stored a snapshot gets this chance. A crash that repeats comes before the next
snapshot, so it fails the job.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, Final

from lakeshore.errors import ClaimLost, DispatchError

if TYPE_CHECKING:
    from lakeshore.worker.reporting.journals import Journals

MOST_CRASHES: Final = 10
"""How many crashes one job may resume from. A loop can store snapshots without ever getting further."""
FINISHED_CALLS: Final = "has finished calls"
"""The key of a remembered value that, if it is true, counts like a snapshot."""
_KEY: Final = "crash"


def allow_retry(journals: Journals, how: str) -> bool:
    """Record how the process has crashed, and return whether the job may be retried."""
    try:
        earlier = crashes_in(journals.remembered())
        if len(earlier) >= MOST_CRASHES:
            return False
        journals.remember({_KEY: how})
    except ClaimLost:
        raise
    except DispatchError:
        return False
    return True


def has_finished_calls(value: Any) -> bool:
    """Return whether a remembered value shows that the cell has got further."""
    return type(value) is dict and bool(value.get(FINISHED_CALLS))


def crashes_in(remembered: Iterable[Any]) -> list[str]:
    """Return how the process has ended in each crash, given the values of earlier attempts."""
    return [value[_KEY] for value in remembered if type(value) is dict and _KEY in value]
