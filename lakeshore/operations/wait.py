"""Wait for a job, and report when the job is stalled.

`wait_for` is the wait loop of the Python API, the command line and the magics. Code that waits for something
other than one result, such as a stream or an event loop, uses a `Watch` to report stalls in the same way.
"""

from __future__ import annotations

import contextlib
import math
import re
import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Final

from lakeshore import settings
from lakeshore.base.warning import warn_user
from lakeshore.errors import DispatchError, WaitTimeout
from lakeshore.planes.base import capabilities
from lakeshore.planes.contract import Plane

if TYPE_CHECKING:
    from lakeshore.operations.why import Why

    Explain = Callable[[Plane, Mapping[str, Any]], Why]

FIRST_CHECK_SECONDS: Final = 5.0
"""Delay before a wait first checks whether its job is stalled. The interval doubles after each check."""
_MAX_CHECK_SECONDS: Final = 60.0
_SHORT_WAIT: Final = 1.0
"""A shorter timeout means that the caller is polling, so the timeout error skips the diagnosis."""
_DIAGNOSIS_SECONDS: Final = 2.0
"""Time limit for each request of a diagnosis, and for following a long chain of dependencies."""
_SHORT_CHAIN: Final = 3
"""A longer chain of dependencies is abbreviated to its first and last links."""
_STALLED_CAUSES: Final = (
    "paused",
    "later",
    "retry",
    "no_worker",
    "own_workers",
    "old_workers",
    "lost",
    "space",
)
_DURATIONS: Final = re.compile(r"(\b\d+(\.\d+)? [a-z]+ ?)+")


def stalled(plane: Plane, id: str, explain: Explain | None = None) -> str | None:
    """Return why a job is stalled and which command helps, or None if the job only needs more time.

    Dependencies are followed to the job that blocks this one. `explain` defaults to `why.explain_row`.
    """
    # A submit imports this module, and does not need these.
    from lakeshore.operations.status import open_needs
    from lakeshore.operations.why import explain_row

    remote = capabilities(plane).remote
    plane = plane if remote is None else remote.with_timeout(_DIAGNOSIS_SECONDS)
    waits: list[str] = []
    deadline = time.monotonic() + _DIAGNOSIS_SECONDS
    # The plane may be unavailable, or too old for a diagnosis. The wait reports its own errors.
    with contextlib.suppress(DispatchError):
        while (row := plane.get(id)) is not None:
            reason = (explain or explain_row)(plane, row)
            if reason.cause != "waits":
                shown = waits if len(waits) <= _SHORT_CHAIN else [waits[0], "...", waits[-1]]
                # SLURM may withhold an allocation for as long as the waiting process has its own.
                may_block = reason.cause == "allocation" and settings.allocation()
                is_stalled = may_block or reason.cause in _STALLED_CAUSES
                return ": ".join([*shown, str(reason)]) if is_stalled else None
            needs = open_needs(plane, id)
            if not needs or (len(waits) >= _SHORT_CHAIN and time.monotonic() > deadline):
                break
            waits.append(reason.text)
            id = needs[0].id
    return None


class Watch:
    """Checks at increasing intervals whether an awaited job is stalled."""

    def __init__(self, plane: Plane, explain: Explain | None = None) -> None:
        self._plane, self._explain = plane, explain
        self._interval = FIRST_CHECK_SECONDS
        self._due = time.monotonic() + FIRST_CHECK_SECONDS
        self._known = ""

    @property
    def pause(self) -> float:
        """Seconds until the next check."""
        return max(0.0, self._due - time.monotonic())

    def check(self, id: str) -> str | None:
        """Return the result of `stalled` if a check is due and the reason has changed, and otherwise None."""
        if self.pause:
            return None
        self._interval = min(2 * self._interval, _MAX_CHECK_SECONDS)
        reason = stalled(self._plane, id, self._explain)
        self._due = time.monotonic() + self._interval
        known, self._known = self._known, _DURATIONS.sub("", reason or "")
        return None if self._known == known else reason


def warn(id: str, reason: str | None) -> None:
    """Warn that a job is stalled, unless `reason` is None. The warning points at the user's code."""
    if reason is not None:
        warn_user(f"waiting for {id}: {reason}")


def wait_for(
    plane: Plane,
    id: str,
    timeout: float | None,
    *,
    watch: Watch,
    on_stall: Callable[[str, str], object] = warn,
    interval: float = math.inf,
    on_wake: Callable[[], object] | None = None,
) -> bytes:
    """Wait for a job to finish and return its packed result.

    Parameters
    ----------
    timeout : float or None
        Maximum seconds to wait. None waits indefinitely.
    watch : Watch
        Detects stalls. Consecutive waits can share one, so that they report each reason only once.
    on_stall : callable
        Called with the job id and the reason for each new stall. The default issues a warning.
    interval : float
        Maximum seconds that one call to the plane may block.
    on_wake : callable, optional
        Called before each call to the plane, for example to update a progress bar.

    Raises
    ------
    InvocationFailed, InvocationCancelled, UnknownInvocation
        As for `Plane.result`.
    WaitTimeout
        After `timeout` seconds. The message describes only the last call, so callers replace it.
    """
    deadline = math.inf if timeout is None else time.monotonic() + timeout
    while True:
        if on_wake is not None:
            on_wake()
        remaining = max(0.0, deadline - time.monotonic())
        pause = min(remaining, interval, watch.pause)
        try:
            return plane.result(id, timeout=pause)
        except WaitTimeout:
            if pause >= remaining:
                raise
        if (reason := watch.check(id)) is not None:
            on_stall(id, reason)


def packed_result(plane: Plane, id: str, timeout: float | None) -> bytes:
    """Wait for a packed result on behalf of Python code.

    A stall is reported in the timeout error, or as a warning if there is no timeout.
    """
    if timeout is None:
        return wait_for(plane, id, None, watch=Watch(plane))
    try:
        return plane.result(id, timeout=timeout)
    except WaitTimeout as error:
        raise timed_out(plane, id, timeout, error) from None


def timed_out(plane: Plane, id: str, timeout: float, error: WaitTimeout) -> WaitTimeout:
    """Return a timeout error that explains why the job is stalled, or `error` if it is not stalled."""
    reason = stalled(plane, id) if timeout >= _SHORT_WAIT else None
    if reason is None:
        return error
    return WaitTimeout(f"result: job {id!r} did not finish within {timeout:g} s: {reason}")
