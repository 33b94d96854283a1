"""Concurrency limits and rate limits of a queue, and of the jobs with a given name in a queue."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

MOST_NAMES: Final = 1000
"""The maximum number of job names with limits in one queue. Every claim reads all of these limits."""
LEAST_RATE: Final = 1e-6
"""The lowest `per_minute` that can be set: about one job in two years. Stored rates may be lower."""


@dataclass(frozen=True, slots=True)
class NameLimits:
    """The limits of the jobs with a given name in a queue. See `Limits` for `running` and `per_minute`."""

    running: int | None = None
    per_minute: float | None = None

    def __post_init__(self) -> None:
        _check(self.running, self.per_minute)


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of a queue, which apply across all workers of its store.

    Attributes
    ----------
    running : int or None
        The maximum number of jobs that run at the same time, or None for no limit.
    per_minute : float or None
        The maximum number of jobs that start per minute, evenly spaced, or None for no limit.
    paused : bool
        Whether the queue is paused. No new job starts, but running jobs continue.
    names : dict of str to NameLimits
        Limits by job name, which apply in addition to the limits of the queue.
    """

    running: int | None = None
    per_minute: float | None = None
    paused: bool = False
    names: dict[str, NameLimits] = field(default_factory=dict, hash=False)

    def __post_init__(self) -> None:
        _check(self.running, self.per_minute)

    def of(self, name: str | None) -> Limits | NameLimits:
        """Return the limits of a job name, or the limits of the queue if `name` is None."""
        return self if name is None else self.names.get(name, NameLimits())


def check_changes(changes: Mapping[str, Any], name: str | None) -> None:
    """Raise an error unless `changes` contains valid fields of `Limits` (of `NameLimits`, given a name)."""
    rate = (Limits if name is None else NameLimits)(**changes).per_minute
    if rate is not None and rate < LEAST_RATE:
        raise ValueError(
            f"per_minute: expected at least {LEAST_RATE:f}, got {rate!r}. If you want no jobs to start, "
            "pause the queue instead."
        )


def _check(running: object, rate: object) -> None:
    if running is not None and (type(running) is not int or not 1 <= running < 2**31):
        raise ValueError(
            f"running: the limit on running jobs must be an integer from 1 to 2**31 - 1, got {running!r}. "
            "If you want no jobs to start, pause the queue instead."
        )
    if rate is not None and (
        isinstance(rate, bool) or not isinstance(rate, (int, float)) or not 0 < rate <= 1e6
    ):
        raise ValueError(f"per_minute: expected a number > 0 and at most 1,000,000, got {rate!r}.")


def name_in(envelope: bytes | None) -> str:
    """Return the job name that limits apply to, or an empty string for a plain payload."""
    from lakeshore.wire.envelope import stored_envelope  # imported lazily to keep submitting fast

    call = stored_envelope(envelope)
    return "" if call is None else call.name
