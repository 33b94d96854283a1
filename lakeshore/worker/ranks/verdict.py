"""Choose a job's outcome from those of its ranks.

When one rank fails, the others lose their connections to it, and may report that first.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from lakeshore.worker.outcome import Failed, Outcome, Stopped
from lakeshore.worker.ranks.conversation import Rank

_SETTLE_SECONDS: Final = 0.5
"""How long the other ranks have to report an earlier error."""
_CAUSE_SECONDS: Final = 10.0
"""How long a lost connection waits for its cause. The failed rank may be in a ``finally`` block."""
_NOTICE_SECONDS: Final = 0.25
"""A rank reports the time of its error, whereas the worker notices a death up to this much later."""
_DIED: Final = "ProcessDied"
_LOST_CONNECTION: Final = re.compile(
    r"^(Connection(Reset|Refused|Aborted)Error|BrokenPipeError|EOFError|DistNetworkError):"
    r"|(?i:connection (was )?(closed|reset)|broken pipe|remote process exit|ncclRemoteError)"
)


def is_over(ranks: Sequence[Rank], now: float) -> bool:
    """Return whether the job cannot succeed any more, and enough is known to say why."""
    if any(rank.error is not None or isinstance(rank.outcome, Stopped) for rank in ranks):
        return True
    times = [rank.failed_at for rank in ranks if rank.failed_at is not None]
    if not times:
        return False
    if all(rank.outcome is not None or rank.meeting is not None for rank in ranks):
        return True
    failures = _failures(ranks)
    is_explained = len(failures) == len(times) and not all(map(_is_consequence, failures.values()))
    return now >= min(times) + (_SETTLE_SECONDS if is_explained else _CAUSE_SECONDS)


def cause_of(ranks: Sequence[Rank]) -> Outcome | None:
    """Return the outcome that `is_over` has found. Call this before any rank is stopped because of it."""
    for rank in ranks:
        if isinstance(rank.outcome, Stopped):
            return rank.outcome
    failures = _failures(ranks)
    if not failures:
        return None
    first, failure = next(iter(failures.items()))
    message = f"[rank {first.number}] {failure.message}".rstrip()
    return failure if failure.refused else replace(failure, message=message)


def _failures(ranks: Sequence[Rank]) -> dict[Rank, Failed]:
    """Return the failures, starting with the one that is most likely the cause."""
    failures = {rank: rank.outcome for rank in ranks if isinstance(rank.outcome, Failed)}

    def order(rank: Rank) -> tuple[bool, float]:
        delay = _NOTICE_SECONDS if failures[rank].type == _DIED else 0.0
        return _is_consequence(failures[rank]), (rank.failed_at or 0.0) - delay

    return {rank: failures[rank] for rank in sorted(failures, key=order)}


def _is_consequence(failure: Failed) -> bool:
    is_raised = failure.type != _DIED  # the message of a death has the last output
    return is_raised and bool(_LOST_CONNECTION.search(f"{failure.type}: {failure.message}"))
